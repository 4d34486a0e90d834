// Texts as Meshtastic radios seal them for one another: X25519 and SHA-256 make the key, AES-256-CCM with a tag of 8
// bytes seals. WebCrypto has no CCM, but the two it is made of: a counter (CTR) and a chain (CBC).

import { join } from "../bytes.js";

const BLOCK_BYTES = 16;
const TAG_BYTES = 8;
const EXTRA_BYTES = 4;
// What begins a block of the chain, and one of the counter (RFC 3610 with a nonce of 13 bytes).
const CHAIN = 0x19;
const COUNTER = 0x01;
// Of the protobuf message `Data`: the fields, and a text's port.
const [PORT, PAYLOAD, BITS, TEXT] = [1, 2, 9, 1];

// What a private key and a radio's public key (32 bytes) make, for both directions.
export async function agree(privateKey, radio) {
  const theirs = await crypto.subtle.importKey("raw", radio, { name: "X25519" }, false, []);
  const secret = await crypto.subtle.deriveBits({ name: "X25519", public: theirs }, privateKey, 256);
  const key = await crypto.subtle.digest("SHA-256", secret);
  const [counter, chain] = ["AES-CTR", "AES-CBC"].map((name) =>
    crypto.subtle.importKey("raw", key, name, false, ["encrypt"]),
  );
  return { counter: await counter, chain: await chain };
}

// `from` is the writer's node number. The relay gives each packet id once, so no nonce comes twice.
function nonce(packetId, extra, from) {
  const made = new Uint8Array(13);
  const view = new DataView(made.buffer);
  view.setUint32(0, packetId, true);
  made.set(extra, 4);
  view.setUint32(8, from, true);
  return made;
}

async function tag(key, nonce, plain) {
  const blocks = new Uint8Array(BLOCK_BYTES * (1 + Math.ceil(plain.length / BLOCK_BYTES)));
  blocks.set([CHAIN, ...nonce, plain.length >> 8, plain.length & 255]);
  blocks.set(plain, BLOCK_BYTES);
  const algorithm = { name: "AES-CBC", iv: new Uint8Array(BLOCK_BYTES) };
  const chained = new Uint8Array(await crypto.subtle.encrypt(algorithm, key.chain, blocks));
  // WebCrypto adds a block of its own.
  return chained.slice(blocks.length - BLOCK_BYTES, blocks.length - BLOCK_BYTES + TAG_BYTES);
}

// Masks, or unmasks: the counter's first block is the tag's.
async function mask(key, nonce, tag, data) {
  const algorithm = { name: "AES-CTR", counter: join([COUNTER], nonce, [0, 0]), length: 16 };
  const input = join(tag, new Uint8Array(BLOCK_BYTES - TAG_BYTES), data);
  const masked = new Uint8Array(await crypto.subtle.encrypt(algorithm, key.counter, input));
  return [masked.slice(0, TAG_BYTES), masked.slice(BLOCK_BYTES)];
}

// Answers ciphertext, tag and `extra` (4 random bytes), as they go on the air.
export async function seal(key, packetId, from, plain, extra = crypto.getRandomValues(new Uint8Array(EXTRA_BYTES))) {
  const once = nonce(packetId, extra, from);
  const [sealedTag, sealed] = await mask(key, once, await tag(key, once, plain), plain);
  return join(sealed, sealedTag, extra);
}

// Throws where somebody else sealed it, or anything was changed.
export async function open(key, packetId, from, sealed) {
  const end = sealed.length - EXTRA_BYTES;
  const once = nonce(packetId, sealed.slice(end), from);
  const [said, plain] = await mask(key, once, sealed.slice(end - TAG_BYTES, end), sealed.slice(0, end - TAG_BYTES));
  const expected = await tag(key, once, plain);
  if (said.some((byte, at) => byte !== expected[at])) throw new Error("somebody else sealed it");
  return plain;
}

const varint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...varint(number >> 7)]);

// A text as a `Data` message, which says that gateways may pass it on.
export function encode(text) {
  const payload = new TextEncoder().encode(text);
  const head = [PORT << 3, TEXT, (PAYLOAD << 3) | 2, ...varint(payload.length)];
  return join(head, payload, [BITS << 3, 1]);
}

// The text of a `Data` message; nothing where it is something else, such as a position.
export function decode(data) {
  const fields = {};
  let at = 0;
  const number = () => {
    let value = 0;
    for (let factor = 1; ; factor *= 128) {
      const byte = data[at++];
      value += (byte & 127) * factor;
      if (!(byte & 128)) return value;
    }
  };
  const bytes = (length) => data.slice(at, (at += length));
  while (at < data.length) {
    const key = number();
    // By the field's type.
    const read = { 0: number, 1: () => bytes(8), 2: () => bytes(number()), 5: () => bytes(4) }[key & 7];
    if (!read) return undefined;
    fields[key >> 3] = read();
  }
  return fields[PORT] === TEXT ? new TextDecoder().decode(fields[PAYLOAD]) : undefined;
}
