// Meshtastic's public-key encryption for direct messages. The key is the SHA-256 hash of an X25519
// shared secret, and the cipher is AES-256-CCM with an 8-byte tag. WebCrypto has no CCM, so this
// module builds it from AES-CTR and AES-CBC.

import { concat } from "../bytes.js";

const BLOCK_BYTES = 16;
const TAG_BYTES = 8;
const EXTRA_NONCE_BYTES = 4;
// Flag bytes of the first CBC-MAC block and of the counter blocks (RFC 3610, 13-byte nonce).
const CBC_MAC_FLAGS = 0x19;
const CTR_FLAGS = 0x01;
// The PKCS #8 encoding of a private key (RFC 8410) is the prefix, the last byte of the algorithm's
// OID, the key header, and the 32 key bytes.
const PKCS8_PREFIX = [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65];
const PKCS8_KEY_HEADER = [0x04, 0x22, 0x04, 0x20];
const OID_SUFFIXES = { X25519: 0x6e, Ed25519: 0x70 };
// Field numbers of the protobuf message `Data`, and the port number for text messages.
const [PORTNUM_FIELD, PAYLOAD_FIELD, BITFIELD_FIELD, TEXT_MESSAGE_PORT] = [1, 2, 9, 1];
// Radios also show the payloads of detection sensors and alerts as texts.
const TEXT_PORTS = [TEXT_MESSAGE_PORT, 10, 11];
const [REPLY_ID_FIELD, EMOJI_FIELD] = [7, 8];

// Derives the key for both directions from a private key and a radio's 32-byte public key.
export async function deriveSharedKey(privateKey, radioPublicKey) {
  const publicKey = await crypto.subtle.importKey("raw", radioPublicKey, { name: "X25519" }, false, []);
  const secret = await crypto.subtle.deriveBits({ name: "X25519", public: publicKey }, privateKey, 256);
  const key = await crypto.subtle.digest("SHA-256", secret);
  const [ctr, cbc] = ["AES-CTR", "AES-CBC"].map((name) =>
    crypto.subtle.importKey("raw", key, name, false, ["encrypt"]),
  );
  return { ctr: await ctr, cbc: await cbc };
}

// `from` is the sender's node number. The relay issues each packet id only once, so a nonce is
// never reused.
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
  // Skip the padding block that WebCrypto appends.
  return encrypted.slice(blocks.length - BLOCK_BYTES, blocks.length - BLOCK_BYTES + TAG_BYTES);
}

// Encrypts or decrypts with AES-CTR. The first keystream block is used for the tag.
async function applyKeystream(key, nonce, tag, data) {
  const algorithm = { name: "AES-CTR", counter: concat([CTR_FLAGS], nonce, [0, 0]), length: 16 };
  const input = concat(tag, new Uint8Array(BLOCK_BYTES - TAG_BYTES), data);
  const output = new Uint8Array(await crypto.subtle.encrypt(algorithm, key.ctr, input));
  return [output.slice(0, TAG_BYTES), output.slice(BLOCK_BYTES)];
}

// Returns the packet payload: the ciphertext, the tag and 4 random nonce bytes.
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

// Decrypts a packet payload. Throws if it is from another sender or was modified.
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

// Protobuf omits a field whose value is 0.
const encodeFixed32 = (field, value) =>
  value ? [(field << 3) | 5, ...[0, 8, 16, 24].map((shift) => (value >>> shift) & 255)] : [];

// Encodes text as a `Data` message with the "OK to MQTT" bit set, so that gateways may forward it.
export function encodeText(text, { reply_to, is_reaction } = {}) {
  const payload = new TextEncoder().encode(text);
  const header = [PORTNUM_FIELD << 3, TEXT_MESSAGE_PORT, (PAYLOAD_FIELD << 3) | 2, ...encodeVarint(payload.length)];
  const reply = [encodeFixed32(REPLY_ID_FIELD, reply_to), encodeFixed32(EMOJI_FIELD, is_reaction && 1)];
  return concat(header, payload, ...reply, [BITFIELD_FIELD << 3, 1]);
}

// Returns the fields of a protobuf message by number, or no fields if the message is invalid.
function decodeFields(data) {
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
    // Select the reader by protobuf wire type.
    const read = { 0: readVarint, 1: () => readBytes(8), 2: () => readBytes(readVarint()), 5: () => readBytes(4) }[
      key & 7
    ];
    if (!read) return {};
    fields[key >> 3] = read();
  }
  return fields;
}

// Returns the text of a `Data` message, or undefined for other content such as a position.
export function decodeText(data) {
  const fields = decodeFields(data);
  return TEXT_PORTS.includes(fields[PORTNUM_FIELD]) ? new TextDecoder().decode(fields[PAYLOAD_FIELD]) : undefined;
}

// Returns the packet id that a `Data` message replies or reacts to, and whether it is a reaction.
export function decodeReply(data) {
  const fields = decodeFields(data);
  const readFixed32 = (bytes) => (bytes?.length === 4 ? bytes.reduceRight((value, byte) => 256 * value + byte, 0) : 0);
  const reply_to = readFixed32(fields[REPLY_ID_FIELD]);
  if (!reply_to || fields[PORTNUM_FIELD] !== TEXT_MESSAGE_PORT) return {};
  return { reply_to, is_reaction: readFixed32(fields[EMOJI_FIELD]) !== 0 };
}

export const importPrivateKey = (name, usages, pkcs8, extractable = false) =>
  crypto.subtle.importKey("pkcs8", pkcs8, { name }, extractable, usages);

// Derives the account's key pair for an algorithm and a purpose from the recovery phrase's entropy.
// The public key is in Base64, and `pkcs8` is the form in which the private key is stored.
export async function deriveKeyPair(name, usages, entropy, purpose) {
  const material = await crypto.subtle.importKey("raw", entropy, "HKDF", false, ["deriveBits"]);
  const info = new TextEncoder().encode(`heliograph messages 1 ${purpose}`);
  const algorithm = { name: "HKDF", hash: "SHA-256", salt: new Uint8Array(), info };
  const secret = new Uint8Array(await crypto.subtle.deriveBits(algorithm, material, 256));
  // WebKitGTK rejects a key whose first byte is 0. X25519 ignores the lowest bits of that byte.
  if (name === "X25519") secret[0] |= 1;
  const pkcs8 = concat(PKCS8_PREFIX, [OID_SUFFIXES[name]], PKCS8_KEY_HEADER, secret);
  const { x } = await crypto.subtle.exportKey("jwk", await importPrivateKey(name, usages, pkcs8, true));
  const publicKey = x.replaceAll("-", "+").replaceAll("_", "/") + "=";
  return { privateKey: await importPrivateKey(name, usages, pkcs8), pkcs8, publicKey };
}
