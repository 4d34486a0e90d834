// Contact links, which carry a device's id and public encryption key.

import { type Bytes, fromBase64, toBase64Url, utf8 } from "./bytes.js";
import { HeliographError } from "./errors.js";

const PREFIX = "heliograph:contact/";
/** The relay's limit for device ids and message ids. */
const MAX_ID_BYTES = 128;

/** A device's id and its X25519 public key. */
export interface Contact {
  deviceId: string;
  publicKey: Bytes;
}

/** Throws unless `id` is a valid device id or message id. */
export function checkId(kind: string, id: string): void {
  if (typeof id === "string" && /^[^\p{Cc}\p{Cs}]+$/u.test(id) && utf8(id).length <= MAX_ID_BYTES) {
    return;
  }
  throw new HeliographError(
    "invalid_argument",
    `Invalid ${kind}. Use a string of 1 to ${MAX_ID_BYTES} bytes without control characters.`,
  );
}

/** Returns the `heliograph:contact/…` link of a contact. */
export function formatContact({ deviceId, publicKey }: Contact): string {
  const escape = (character: string) => `%${character.charCodeAt(0).toString(16).toUpperCase()}`;
  const id = encodeURIComponent(deviceId).replace(/[^A-Za-z0-9%]/g, escape);
  return `${PREFIX}${id}/${toBase64Url(publicKey)}`;
}

/** Parses a `heliograph:contact/…` link. Throws `invalid_contact` if the link is malformed. */
export function parseContact(link: string): Contact {
  try {
    const [, id, key] = /^heliograph:contact\/([^/]+)\/([\w-]{43})$/.exec(link.trim())!;
    const contact = { deviceId: decodeURIComponent(id!), publicKey: fromBase64(key!) };
    checkId("device id", contact.deviceId);
    if (toBase64Url(contact.publicKey) === key) return contact;
  } catch {
    // All malformed links get the error below.
  }
  throw new HeliographError(
    "invalid_contact",
    `Invalid contact link. Expected ${PREFIX}ID/KEY, as in \`client.contact\` or the output of ` +
      "`heliograph contact show`.",
  );
}
