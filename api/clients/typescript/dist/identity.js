// A device's keys and the envelope of an encrypted message (docs/reference/encryption.md).
import { concat, startsWith, uint64, utf8 } from "./bytes.js";
import { HeliographError } from "./errors.js";
import * as hpke from "./hpke.js";
export const MESSAGE_MAGIC = utf8("HGS1");
const MESSAGE_INFO = utf8("heliograph 1");
const SEED_LABEL = utf8("heliograph typescript ephemeral keys 1");
export async function deriveIdentity(deviceId, secret) {
    try {
        return {
            deviceId,
            signing: await hpke.importKeyPair("Ed25519", secret),
            encryption: await hpke.deriveKeyPair(secret),
            seed: await hpke.hmac(secret, SEED_LABEL),
        };
    }
    catch (cause) {
        throw new HeliographError("unsupported", "WebCrypto with Ed25519 and X25519 is not available. Use Node.js 20 or later, or a current " +
            "browser on a page that is served over HTTPS or from localhost.", { cause });
    }
}
export async function sign({ signing }, text) {
    return new Uint8Array(await crypto.subtle.sign("Ed25519", signing.privateKey, utf8(text)));
}
/** Binds a ciphertext to its sender, recipient and id, so that the relay cannot change them. */
export const associatedData = (from, to, id) => utf8([from, to, id].join("\n"));
export const decryptionFailed = (cause) => new HeliographError("decryption_failed", "The data was modified, or the claimed sender did not encrypt it for this device. If either " +
    "device has a new key, exchange contact links again.", { cause });
/**
 * Derives the secret input of an ephemeral key from everything that the key will encrypt.
 *
 * A repeated send therefore has the same bytes, even after a restart, and two different plaintexts
 * never share a key.
 */
export const deriveIkm = (own, ...inputs) => hpke.hmac(own.seed, concat(...inputs.flatMap((input) => [uint64(input.length), input])));
/** Encrypts a message. Only the test vectors pass `ephemeralIkm`. */
export async function encryptMessage(own, to, id, plaintext, ephemeralIkm) {
    const aad = associatedData(own.deviceId, to.deviceId, id);
    const ikm = ephemeralIkm ?? (await deriveIkm(own, MESSAGE_INFO, to.publicKey, aad, plaintext));
    const sender = await hpke.setupSender(own.encryption, to.publicKey, MESSAGE_INFO, ikm);
    return concat(MESSAGE_MAGIC, sender.encapsulated, await sender.context.seal(0, aad, plaintext));
}
/** Decrypts a message. Throws unless `from` encrypted it for this device with this id. */
export async function decryptMessage(own, from, id, envelope) {
    if (!startsWith(envelope, MESSAGE_MAGIC))
        throw decryptionFailed();
    const keyEnd = MESSAGE_MAGIC.length + hpke.KEY_BYTES;
    const key = envelope.subarray(MESSAGE_MAGIC.length, keyEnd);
    const aad = associatedData(from.deviceId, own.deviceId, id);
    try {
        const context = await hpke.setupRecipient(own.encryption, from.publicKey, MESSAGE_INFO, key);
        return await context.open(0, aad, envelope.subarray(keyEnd));
    }
    catch (cause) {
        throw decryptionFailed(cause);
    }
}
