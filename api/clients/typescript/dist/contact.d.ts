import { type Bytes } from "./bytes.js";
/** A device's id and its X25519 public key. */
export interface Contact {
    deviceId: string;
    publicKey: Bytes;
}
/** Throws unless `id` is a valid device id or message id. */
export declare function checkId(kind: string, id: string): void;
/** Returns the `heliograph:contact/…` link of a contact. */
export declare function formatContact({ deviceId, publicKey }: Contact): string;
/** Parses a `heliograph:contact/…` link. Throws `invalid_contact` if the link is malformed. */
export declare function parseContact(link: string): Contact;
