// Texts as Meshtastic radios seal them for one another: X25519 and SHA-256 make the key, AES-256-CCM with a tag of 8
// bytes seals. WebCrypto has no CCM, but the two it is made of: a counter (CTR) and a chain (CBC).

import { concat } from "../bytes.js";

const BLOCK_BYTES = 16;
const TAG_BYTES = 8;
const EXTRA_NONCE_BYTES = 4;
// What begins a block of the chain, and one of the counter (RFC 3610 with a nonce of 13 bytes).
const CBC_MAC_FLAGS = 0x19;
const CTR_FLAGS = 0x01;
// Of the protobuf message `Data`: the fields, and a text's port.
const [PORTNUM_FIELD, PAYLOAD_FIELD, BITFIELD_FIELD, TEXT_MESSAGE_PORT] = [1, 2, 9, 1];

// What a private key and a radio's public key (32 bytes) make, for both directions.
export async function deriveSharedKey(privateKey, radioPublicKey) {
  const publicKey = await crypto.subtle.importKey("raw", radioPublicKey, { name: "X25519" }, false, []);
  const secret = await crypto.subtle.deriveBits({ name: "X25519", public: publicKey }, privateKey, 256);
  const key = await crypto.subtle.digest("SHA-256", secret);
  const [ctr, cbc] = ["AES-CTR", "AES-CBC"].map((name) =>
    crypto.subtle.importKey("raw", key, name, false, ["encrypt"]),
  );
  return { ctr: await ctr, cbc: await cbc };
}

// `from` is the writer's node number. The relay gives each packet id once, so no nonce comes twice.
function buildNonce(packetId, extraNonce, from) {
  const bytes = new Uint8Array(13);
  const view = new DataView(bytes.buffer);
  view.setUint32(0, packetId, true);
  bytes.set(extraNonce, 4);
  view.setUint32(8, from, true);
  return bytes;
}

async function computeTag(key, nonce, plaintext) {
  const blocks = new Uint8Array(BLOCK_BYTES * (1 + Math.ceil(plaintext.length / BLOCK_BYTES)));
  blocks.set([CBC_MAC_FLAGS, ...nonce, plaintext.length >> 8, plaintext.length & 255]);
  blocks.set(plaintext, BLOCK_BYTES);
  const algorithm = { name: "AES-CBC", iv: new Uint8Array(BLOCK_BYTES) };
  const encrypted = new Uint8Array(await crypto.subtle.encrypt(algorithm, key.cbc, blocks));
  // WebCrypto adds a block of its own.
  return encrypted.slice(blocks.length - BLOCK_BYTES, blocks.length - BLOCK_BYTES + TAG_BYTES);
}

// Masks, or unmasks: the counter's first block is the tag's.
async function applyKeystream(key, nonce, tag, data) {
  const algorithm = { name: "AES-CTR", counter: concat([CTR_FLAGS], nonce, [0, 0]), length: 16 };
  const input = concat(tag, new Uint8Array(BLOCK_BYTES - TAG_BYTES), data);
  const output = new Uint8Array(await crypto.subtle.encrypt(algorithm, key.ctr, input));
  return [output.slice(0, TAG_BYTES), output.slice(BLOCK_BYTES)];
}

// Answers ciphertext, tag and `extra` (4 random bytes), as they go on the air.
export async function encrypt(
  key,
  packetId,
  from,
  plaintext,
  extraNonce = crypto.getRandomValues(new Uint8Array(EXTRA_NONCE_BYTES)),
) {
  const nonce = buildNonce(packetId, extraNonce, from);
  const [encryptedTag, ciphertext] = await applyKeystream(
    key,
    nonce,
    await computeTag(key, nonce, plaintext),
    plaintext,
  );
  return concat(ciphertext, encryptedTag, extraNonce);
}

// Throws where authentication tag mismatch, or anything was changed.
export async function decrypt(key, packetId, from, packet) {
  const end = packet.length - EXTRA_NONCE_BYTES;
  const nonce = buildNonce(packetId, packet.slice(end), from);
  const [receivedTag, plaintext] = await applyKeystream(
    key,
    nonce,
    packet.slice(end - TAG_BYTES, end),
    packet.slice(0, end - TAG_BYTES),
  );
  const expectedTag = await computeTag(key, nonce, plaintext);
  if (receivedTag.some((byte, index) => byte !== expectedTag[index])) throw new Error("authentication tag mismatch");
  return plaintext;
}

const encodeVarint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...encodeVarint(number >> 7)]);

// A text as a `Data` message, which says that gateways may pass it on.
export function encodeText(text) {
  const payload = new TextEncoder().encode(text);
  const header = [PORTNUM_FIELD << 3, TEXT_MESSAGE_PORT, (PAYLOAD_FIELD << 3) | 2, ...encodeVarint(payload.length)];
  return concat(header, payload, [BITFIELD_FIELD << 3, 1]);
}

// The text of a `Data` message; nothing where it is something else, such as a position.
export function decodeText(data) {
  const fields = {};
  let offset = 0;
  const readVarint = () => {
    let value = 0;
    for (let factor = 1; ; factor *= 128) {
      const byte = data[offset++];
      value += (byte & 127) * factor;
      if (!(byte & 128)) return value;
    }
  };
  const readBytes = (length) => data.slice(offset, (offset += length));
  while (offset < data.length) {
    const key = readVarint();
    // By the field's type.
    const read = { 0: readVarint, 1: () => readBytes(8), 2: () => readBytes(readVarint()), 5: () => readBytes(4) }[
      key & 7
    ];
    if (!read) return undefined;
    fields[key >> 3] = read();
  }
  return fields[PORTNUM_FIELD] === TEXT_MESSAGE_PORT ? new TextDecoder().decode(fields[PAYLOAD_FIELD]) : undefined;
}
