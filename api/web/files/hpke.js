// Sealing for one recipient, so that nobody else can read it and the recipient knows who wrote it: HPKE in Auth mode
// (RFC 9180), and in Base mode for what the gateway seals, with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM, over WebCrypto.

import { join } from "./bytes.js";

const text = new TextEncoder();
const KEM = [0x00, 0x20];
const SUITE = [...text.encode("HPKE"), ...KEM, 0x00, 0x01, 0x00, 0x02];
const KEM_SUITE = [...text.encode("KEM"), ...KEM];
const [BASE, AUTH] = [0, 2];
const KEY_BYTES = 32;

async function hmac(key, data) {
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const hmacKey = await crypto.subtle.importKey("raw", key, algorithm, false, ["sign"]);
  return new Uint8Array(await crypto.subtle.sign("HMAC", hmacKey, data));
}

// LabeledExtract and LabeledExpand of section 4. An empty salt is one of zeros (RFC 5869); nothing here is longer than
// one block of the hash.
const extract = (suite, salt, label, material) =>
  hmac(salt.length ? salt : new Uint8Array(32), join(text.encode("HPKE-v1"), suite, text.encode(label), material));

async function expand(suite, secret, label, info, bytes) {
  const labeled = join([0, bytes], text.encode("HPKE-v1"), suite, text.encode(label), info, [1]);
  return (await hmac(secret, labeled)).slice(0, bytes);
}

export const makeKeys = () => crypto.subtle.generateKey({ name: "X25519" }, false, ["deriveBits"]);

export const exportKey = async (key) => new Uint8Array(await crypto.subtle.exportKey("raw", key));

const importKey = (bytes) => crypto.subtle.importKey("raw", bytes, { name: "X25519" }, true, []);

async function agree(mine, theirs) {
  return new Uint8Array(await crypto.subtle.deriveBits({ name: "X25519", public: theirs }, mine, 256));
}

// The key schedule of section 5.1, to the cipher of the first message.
async function cipher(mode, exchanged, context, info) {
  const prk = await extract(KEM_SUITE, [], "eae_prk", exchanged);
  const shared = await expand(KEM_SUITE, prk, "shared_secret", context, 32);
  const nothing = await extract(SUITE, [], "psk_id_hash", []);
  const schedule = join([mode], nothing, await extract(SUITE, [], "info_hash", info));
  const secret = await extract(SUITE, shared, "secret", []);
  const key = await expand(SUITE, secret, "key", schedule, 32);
  const iv = await expand(SUITE, secret, "base_nonce", schedule, 12);
  return { key: await crypto.subtle.importKey("raw", key, "AES-GCM", false, ["encrypt", "decrypt"]), iv };
}

// Seals bytes by `keys` for `recipient` (a public key, 32 bytes): the ephemeral key, then the ciphertext.
export async function seal(keys, recipient, info, additionalData, plain) {
  const ephemeral = await makeKeys();
  const theirs = await importKey(recipient);
  const exchanged = join(await agree(ephemeral.privateKey, theirs), await agree(keys.privateKey, theirs));
  const encapsulated = await exportKey(ephemeral.publicKey);
  const context = join(encapsulated, recipient, await exportKey(keys.publicKey));
  const { key, iv } = await cipher(AUTH, exchanged, context, info);
  const sealed = await crypto.subtle.encrypt({ name: "AES-GCM", iv, additionalData }, key, plain);
  return join(encapsulated, new Uint8Array(sealed));
}

// Opens what `sender` sealed, or anybody where there is none; throws where it was somebody else, or anything was changed.
export async function open(keys, sender, info, additionalData, sealed) {
  const encapsulated = sealed.slice(0, KEY_BYTES);
  const exchanged = join(
    await agree(keys.privateKey, await importKey(encapsulated)),
    sender ? await agree(keys.privateKey, await importKey(sender)) : [],
  );
  const context = join(encapsulated, await exportKey(keys.publicKey), sender ?? []);
  const { key, iv } = await cipher(sender ? AUTH : BASE, exchanged, context, info);
  const plain = await crypto.subtle.decrypt({ name: "AES-GCM", iv, additionalData }, key, sealed.slice(KEY_BYTES));
  return new Uint8Array(plain);
}
