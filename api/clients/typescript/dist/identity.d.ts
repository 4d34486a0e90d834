import { type Bytes } from "./bytes.js";
import type { Contact } from "./contact.js";
import { HeliographError } from "./errors.js";
import * as hpke from "./hpke.js";
export declare const MESSAGE_MAGIC: Bytes;
/** The private keys of a device. All of them are derived from one 32-byte secret. */
export interface Identity {
    deviceId: string;
    signing: hpke.KeyPair;
    encryption: hpke.KeyPair;
    /** The secret from which the ephemeral key of each message is derived. */
    seed: Bytes;
}
export declare function deriveIdentity(deviceId: string, secret: Bytes): Promise<Identity>;
export declare function sign({ signing }: Identity, text: string): Promise<Bytes>;
/** Binds a ciphertext to its sender, recipient and id, so that the relay cannot change them. */
export declare const associatedData: (from: string, to: string, id: string) => Bytes;
export declare const decryptionFailed: (cause?: unknown) => HeliographError;
/**
 * Derives the secret input of an ephemeral key from everything that the key will encrypt.
 *
 * A repeated send therefore has the same bytes, even after a restart, and two different plaintexts
 * never share a key.
 */
export declare const deriveIkm: (own: Identity, ...inputs: Bytes[]) => Promise<Bytes>;
/** Encrypts a message. Only the test vectors pass `ephemeralIkm`. */
export declare function encryptMessage(own: Identity, to: Contact, id: string, plaintext: Bytes, ephemeralIkm?: Bytes): Promise<Bytes>;
/** Decrypts a message. Throws unless `from` encrypted it for this device with this id. */
export declare function decryptMessage(own: Identity, from: Contact, id: string, envelope: Bytes): Promise<Bytes>;
