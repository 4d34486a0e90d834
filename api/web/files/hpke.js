// HPKE (RFC 9180) on WebCrypto, with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
// Messages use Auth mode, which also authenticates the sender. The gateway's challenges use Base
// mode.

import { concat } from "./bytes.js";

const encoder = new TextEncoder();
const KEM_ID = [0x00, 0x20];
const SUITE_ID = [...encoder.encode("HPKE"), ...KEM_ID, 0x00, 0x01, 0x00, 0x02];
const KEM_SUITE_ID = [...encoder.encode("KEM"), ...KEM_ID];
const [MODE_BASE, MODE_AUTH] = [0, 2];
const KEY_BYTES = 32;

async function hmac(key, data) {
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const hmacKey = await crypto.subtle.importKey("raw", key, algorithm, false, ["sign"]);
  return new Uint8Array(await crypto.subtle.sign("HMAC", hmacKey, data));
}

// LabeledExtract and LabeledExpand from section 4. An empty salt is replaced by zeros (RFC 5869).
// No output is longer than one SHA-256 digest, so expansion needs only one round.
const labeledExtract = (suite, salt, label, ikm) =>
  hmac(salt.length ? salt : new Uint8Array(32), concat(encoder.encode("HPKE-v1"), suite, encoder.encode(label), ikm));

async function labeledExpand(suite, secret, label, info, length) {
  const labeled = concat([0, length], encoder.encode("HPKE-v1"), suite, encoder.encode(label), info, [1]);
  return (await hmac(secret, labeled)).slice(0, length);
}

export const generateKeyPair = () => crypto.subtle.generateKey({ name: "X25519" }, false, ["deriveBits"]);

export const exportKey = async (key) => new Uint8Array(await crypto.subtle.exportKey("raw", key));

const importKey = (bytes) => crypto.subtle.importKey("raw", bytes, { name: "X25519" }, true, []);

async function diffieHellman(privateKey, publicKey) {
  return new Uint8Array(await crypto.subtle.deriveBits({ name: "X25519", public: publicKey }, privateKey, 256));
}

// Runs the key schedule from section 5.1. Returns the AES key and the nonce for the first message.
async function keySchedule(mode, dh, kemContext, info) {
  const prk = await labeledExtract(KEM_SUITE_ID, [], "eae_prk", dh);
  const sharedSecret = await labeledExpand(KEM_SUITE_ID, prk, "shared_secret", kemContext, 32);
  const pskIdHash = await labeledExtract(SUITE_ID, [], "psk_id_hash", []);
  const scheduleContext = concat([mode], pskIdHash, await labeledExtract(SUITE_ID, [], "info_hash", info));
  const secret = await labeledExtract(SUITE_ID, sharedSecret, "secret", []);
  const key = await labeledExpand(SUITE_ID, secret, "key", scheduleContext, 32);
  const iv = await labeledExpand(SUITE_ID, secret, "base_nonce", scheduleContext, 12);
  return { key: await crypto.subtle.importKey("raw", key, "AES-GCM", false, ["encrypt", "decrypt"]), iv };
}

// Encrypts `plaintext` from the owner of `keys` to `recipient`, a 32-byte public key. Returns the
// ephemeral public key followed by the ciphertext.
export async function seal(keys, recipient, info, additionalData, plaintext) {
  const ephemeral = await generateKeyPair();
  const recipientKey = await importKey(recipient);
  const dh = concat(
    await diffieHellman(ephemeral.privateKey, recipientKey),
    await diffieHellman(keys.privateKey, recipientKey),
  );
  const encapsulated = await exportKey(ephemeral.publicKey);
  const kemContext = concat(encapsulated, recipient, await exportKey(keys.publicKey));
  const { key, iv } = await keySchedule(MODE_AUTH, dh, kemContext, info);
  const ciphertext = await crypto.subtle.encrypt({ name: "AES-GCM", iv, additionalData }, key, plaintext);
  return concat(encapsulated, new Uint8Array(ciphertext));
}

// Decrypts a message from `sender`, or a Base mode message if `sender` is null. Throws if the
// message is from another sender or was modified.
export async function open(keys, sender, info, additionalData, ciphertext) {
  const encapsulated = ciphertext.slice(0, KEY_BYTES);
  const dh = concat(
    await diffieHellman(keys.privateKey, await importKey(encapsulated)),
    sender ? await diffieHellman(keys.privateKey, await importKey(sender)) : [],
  );
  const kemContext = concat(encapsulated, await exportKey(keys.publicKey), sender ?? []);
  const { key, iv } = await keySchedule(sender ? MODE_AUTH : MODE_BASE, dh, kemContext, info);
  const plaintext = await crypto.subtle.decrypt(
    { name: "AES-GCM", iv, additionalData },
    key,
    ciphertext.slice(KEY_BYTES),
  );
  return new Uint8Array(plaintext);
}
