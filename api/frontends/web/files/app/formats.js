// The messenger's links and control messages. docs/reference/messenger.md specifies both.

import { failure } from "../errors.js";
import { baseUrl } from "../nodes.js";

// Text never starts with this character, so other apps can exchange plain text with the messenger.
const CONTROL_PREFIX = "\0";
// The same limit as that of the name fields.
const MAX_NAME_LENGTH = 40;
// Spaces, the blank Braille pattern, and characters such as the Hangul filler that have no glyph.
const INVISIBLE = /[\s\u2800\p{Default_Ignorable_Code_Point}]/gu;
const ID_PREFIX = "web-";
// With 96 bits, nobody can guess an id or find other keys for it.
const ID_BYTES = 12;

export const encodeControl = (control) => CONTROL_PREFIX + JSON.stringify(control);

export const cleanText = (text) => text.replaceAll(CONTROL_PREFIX, "").trim();

// Returns the control message in `text`, `{}` if it is malformed, or `undefined` for ordinary text.
export function decodeControl(text) {
  return text.startsWith(CONTROL_PREFIX) ? parseObject(text.slice(1)) : undefined;
}

// Returns the fields of a JSON object from another device, or `{}` if the text is malformed.
export function parseObject(text) {
  try {
    return { ...JSON.parse(text) };
  } catch {
    return {};
  }
}

export const visiblePart = (name) => name.replace(INVISIBLE, "");

// Removes the characters with which a name could break a line or reorder the text around it. Returns
// an empty string for a name without a visible character.
export function cleanName(name) {
  if (typeof name !== "string") return "";
  const line = name.replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, "").trim();
  const cleaned = line.slice(0, MAX_NAME_LENGTH).toWellFormed();
  return /[\p{L}\p{N}\p{P}\p{S}]/u.test(visiblePart(cleaned)) ? cleaned : "";
}

// Cleans a name that this device's user has entered. Throws if nothing remains.
export function requireName(name) {
  if (!cleanName(name)) throw failure("invalid_name");
  return cleanName(name);
}

// Returns a link to the messenger. The fields are in the fragment, which browsers do not send.
export function formatLink(fields) {
  const pairs = Object.entries(fields).filter(([, value]) => value);
  return `${baseUrl}/app#${pairs.map(([key, value]) => `${key}=${encodeURIComponent(value)}`).join("&")}`;
}

// A user id is 32 bytes in canonical base64url.
export const isUserId = (id) => typeof id === "string" && /^[\w-]{42}[AEIMQUYcgkosw048]$/.test(id);

// Returns the fields `invited`, `user` and `name` of a link. Also accepts an invitation as the
// operator hands it out, and the plain user id from another app.
export function parseLink(text) {
  const link = text.trim();
  if (isUserId(link)) return { user: link };
  const [address, fragment] = link.split("#");
  const invited = address.match(/\/invited\/([^/?]+)/)?.[1];
  return { invited, ...Object.fromEntries(new URLSearchParams(fragment)) };
}

// Returns the device id in a contact link (docs/reference/encryption.md). The SDK checks the rest
// of the link when it saves the contact.
export function deviceOf(link) {
  try {
    return decodeURIComponent(link.match(/^heliograph:contact\/v2\/([^/]+)\//)[1]);
  } catch {
    throw failure("invalid_contact");
  }
}

// Returns the id that the messenger gives the device with the keys in this contact link.
export async function deriveDeviceId(link) {
  const keys = link.split("/").slice(3, 5).join("/");
  const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(keys)));
  return ID_PREFIX + Array.from(digest.slice(0, ID_BYTES), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

const isMessengerId = (id) => id.startsWith(ID_PREFIX) && id.length === ID_PREFIX.length + 2 * ID_BYTES;

// Returns whether a contact link pairs the id of a messenger's device with other keys. Anyone can
// make such a link, and saving it would lock out the id's real owner.
export async function isForged(link) {
  const id = deviceOf(link);
  return isMessengerId(id) && id !== (await deriveDeviceId(link));
}
