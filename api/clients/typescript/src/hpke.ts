// HPKE (RFC 9180) with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM, in Auth mode.
//
// X25519, HMAC and AES-GCM come from WebCrypto. This module only combines them as the RFC
// describes. The tests compare the result with vectors from an independent HPKE library.

import { type Bytes, concat, fromBase64, uint64, utf8 } from "./bytes.js";

/** Length of an X25519 key, and therefore of HPKE's encapsulated key. */
export const KEY_BYTES = 32;
/** Length of an AES-GCM authentication tag. */
export const TAG_BYTES = 16;

const KEM_ID = [0x00, 0x20];
const SUITE_ID = concat(utf8("HPKE"), KEM_ID, [0x00, 0x01, 0x00, 0x02]);
const KEM_SUITE_ID = concat(utf8("KEM"), KEM_ID);
const VERSION = utf8("HPKE-v1");
const MODE_AUTH = 2;
const EMPTY = new Uint8Array();

export interface KeyPair {
  privateKey: CryptoKey;
  publicKey: Bytes;
}

async function hmac(key: Bytes, data: Bytes): Promise<Bytes> {
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const hmacKey = await crypto.subtle.importKey("raw", key, algorithm, false, ["sign"]);
  return new Uint8Array(await crypto.subtle.sign("HMAC", hmacKey, data));
}

/** LabeledExtract from section 4. An empty salt is replaced by zeros (RFC 5869). */
const extract = (suite: Bytes, salt: Bytes, label: string, ikm: Bytes) =>
  hmac(salt.length ? salt : new Uint8Array(32), concat(VERSION, suite, utf8(label), ikm));

/** LabeledExpand from section 4, for outputs no longer than one SHA-256 digest. */
async function expand(suite: Bytes, secret: Bytes, label: string, info: Bytes, length: number) {
  const labeled = concat([0, length], VERSION, suite, utf8(label), info, [1]);
  return (await hmac(secret, labeled)).slice(0, length);
}

/** Imports a 32-byte private key. WebCrypto accepts such a key only in PKCS #8 (RFC 8410). */
export async function importKeyPair(name: "X25519" | "Ed25519", secret: Bytes): Promise<KeyPair> {
  const [oid, usage] =
    name === "X25519" ? ([110, "deriveBits"] as const) : ([112, "sign"] as const);
  const pkcs8 = concat([48, 46, 2, 1, 0, 48, 5, 6, 3, 43, 101, oid, 4, 34, 4, 32], secret);
  // WebKitGTK rejects a key whose first byte is 0. X25519 ignores the lowest bits of that byte.
  if (name === "X25519") pkcs8[pkcs8.length - KEY_BYTES]! |= 1;
  const privateKey = await crypto.subtle.importKey("pkcs8", pkcs8, name, true, [usage]);
  const { x } = await crypto.subtle.exportKey("jwk", privateKey);
  return { privateKey, publicKey: fromBase64(x!) };
}

/** DeriveKeyPair from section 7.1.3. */
export async function deriveKeyPair(ikm: Bytes): Promise<KeyPair> {
  const prk = await extract(KEM_SUITE_ID, EMPTY, "dkp_prk", ikm);
  return importKeyPair("X25519", await expand(KEM_SUITE_ID, prk, "sk", EMPTY, KEY_BYTES));
}

/** WebCrypto rejects an all-zero result, as section 7.1.4 requires. */
async function diffieHellman({ privateKey }: KeyPair, publicKey: Bytes): Promise<Bytes> {
  const peer = await crypto.subtle.importKey("raw", publicKey, "X25519", true, []);
  const algorithm = { name: "X25519", public: peer };
  return new Uint8Array(await crypto.subtle.deriveBits(algorithm, privateKey, 8 * KEY_BYTES));
}

/** The key that encrypts or decrypts one message or the chunks of one file. */
export class Context {
  #key: CryptoKey;
  #baseNonce: Bytes;

  constructor(key: CryptoKey, baseNonce: Bytes) {
    this.#key = key;
    this.#baseNonce = baseNonce;
  }

  /** Encrypts `plaintext`. A sequence number must never be used for two different plaintexts. */
  async seal(sequence: number, aad: Bytes, plaintext: Bytes): Promise<Bytes> {
    const algorithm = this.#algorithm(sequence, aad);
    return new Uint8Array(await crypto.subtle.encrypt(algorithm, this.#key, plaintext));
  }

  /** Decrypts `ciphertext`, and throws if it is not authentic. */
  async open(sequence: number, aad: Bytes, ciphertext: Bytes): Promise<Bytes> {
    const algorithm = this.#algorithm(sequence, aad);
    return new Uint8Array(await crypto.subtle.decrypt(algorithm, this.#key, ciphertext));
  }

  #algorithm(sequence: number, additionalData: Bytes): AesGcmParams {
    const counter = concat([0, 0, 0, 0], uint64(sequence));
    const iv = this.#baseNonce.map((byte, index) => byte ^ counter[index]!);
    return { name: "AES-GCM", iv, additionalData };
  }
}

/** ExtractAndExpand from section 4.1, followed by KeySchedule from section 5.1. */
async function keySchedule(dh: Bytes, kemContext: Bytes, info: Bytes): Promise<Context> {
  const prk = await extract(KEM_SUITE_ID, EMPTY, "eae_prk", dh);
  const sharedSecret = await expand(KEM_SUITE_ID, prk, "shared_secret", kemContext, 32);
  const context = concat(
    [MODE_AUTH],
    await extract(SUITE_ID, EMPTY, "psk_id_hash", EMPTY),
    await extract(SUITE_ID, EMPTY, "info_hash", info),
  );
  const secret = await extract(SUITE_ID, sharedSecret, "secret", EMPTY);
  const key = await expand(SUITE_ID, secret, "key", context, 32);
  return new Context(
    await crypto.subtle.importKey("raw", key, "AES-GCM", false, ["encrypt", "decrypt"]),
    await expand(SUITE_ID, secret, "base_nonce", context, 12),
  );
}

/** SetupAuthS from section 5.1.3. The ephemeral key is derived from the secret `ephemeralIkm`. */
export async function setupSender(own: KeyPair, to: Bytes, info: Bytes, ephemeralIkm: Bytes) {
  const ephemeral = await deriveKeyPair(ephemeralIkm);
  const dh = concat(await diffieHellman(ephemeral, to), await diffieHellman(own, to));
  const context = await keySchedule(dh, concat(ephemeral.publicKey, to, own.publicKey), info);
  return { encapsulated: ephemeral.publicKey, context };
}

/** SetupAuthR from section 5.1.3. */
export async function setupRecipient(own: KeyPair, from: Bytes, info: Bytes, encapsulated: Bytes) {
  const dh = concat(await diffieHellman(own, encapsulated), await diffieHellman(own, from));
  return keySchedule(dh, concat(encapsulated, own.publicKey, from), info);
}
