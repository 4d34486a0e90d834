// An account in twelve words. They are 128 random bits as BIP 39 writes them, from which all its keys come: whoever has
// the words has the account, on any device.

import { join } from "../bytes.js";

const ENTROPY_BYTES = 16;
const WORDS = 12;
const BITS = 11n;
// What tells a word from all others.
const LETTERS = 4;
// A private key in PKCS #8 (RFC 8410), up to the number of its algorithm, and from there to its 32 bytes.
const PKCS8 = [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65];
const OCTETS = [0x04, 0x22, 0x04, 0x20];
const ALGORITHMS = { X25519: 0x6e, Ed25519: 0x70 };

// The 2048 words of the scheme.
export async function loadWords() {
  const answer = await fetch(new URL("words.txt", import.meta.url));
  return (await answer.text()).trim().split("\n");
}

export const draw = () => crypto.getRandomValues(new Uint8Array(ENTROPY_BYTES));

// The entropy, and behind it four bits that show a wrong word.
async function bits(entropy) {
  const [check] = new Uint8Array(await crypto.subtle.digest("SHA-256", entropy));
  return join(entropy, [check]).reduce((number, byte) => (number << 8n) | BigInt(byte), 0n) >> 4n;
}

export async function toWords(entropy, list) {
  const number = await bits(entropy);
  const place = (_, at) => Number((number >> (BITS * BigInt(WORDS - 1 - at))) & 2047n);
  return Array.from({ length: WORDS }, place).map((place) => list[place]);
}

// Of what somebody typed; nothing where those are not the words of an account. Four letters of each do.
export async function fromWords(text, list) {
  const short = (word) => word.slice(0, LETTERS);
  const places = text.toLowerCase().match(/[a-z]+/g)?.map((word) => list.findIndex((one) => short(one) === short(word)));
  if (places?.length !== WORDS || places.includes(-1)) return undefined;
  const number = places.reduce((number, place) => (number << BITS) | BigInt(place), 0n);
  const byte = (_, at) => Number((number >> BigInt(4 + 8 * (ENTROPY_BYTES - 1 - at))) & 255n);
  const entropy = Uint8Array.from({ length: ENTROPY_BYTES }, byte);
  return (await bits(entropy)) === number ? entropy : undefined;
}

// One of the account's keys, by the algorithm and what it is for. The private one never leaves the browser; the public
// one is in Base64.
export async function makeKey(name, uses, entropy, purpose) {
  const material = await crypto.subtle.importKey("raw", entropy, "HKDF", false, ["deriveBits"]);
  const info = new TextEncoder().encode(`heliograph messages 1 ${purpose}`);
  const algorithm = { name: "HKDF", hash: "SHA-256", salt: new Uint8Array(), info };
  const secret = new Uint8Array(await crypto.subtle.deriveBits(algorithm, material, 256));
  const file = join(PKCS8, [ALGORITHMS[name]], OCTETS, secret);
  const load = (isOpen) => crypto.subtle.importKey("pkcs8", file, { name }, isOpen, uses);
  const { x } = await crypto.subtle.exportKey("jwk", await load(true));
  return { privateKey: await load(false), publicKey: x.replaceAll("-", "+").replaceAll("_", "/") + "=" };
}
