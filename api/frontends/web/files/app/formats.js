// The messenger's links and control messages. docs/reference/messenger.md specifies both.

import { failure } from "../errors.js";
import { baseUrl } from "../nodes.js";

// Text never starts with this character, so other apps can exchange plain text with the messenger.
const CONTROL_PREFIX = "\0";
// An invitation has 20 characters.
const MAX_INVITATION_LENGTH = 64;
// The type of each field of a control message. Even a comparison can throw for another type.
const CONTROL_FIELDS = {
  string: ["type", "name", "to", "text", "emoji", "sdp", "reason", "label"],
  number: ["expiresAt", "size", "addedAt"],
  boolean: ["isAccepted", "isAsking"],
  object: ["ids", "candidates", "blocks"],
};
// The same limit as that of the name fields.
const MAX_NAME_LENGTH = 40;
// Spaces, the blank Braille pattern, and characters such as the Hangul filler that have no glyph.
const INVISIBLE = /[\s\u2800\p{Default_Ignorable_Code_Point}]/gu;
// Control characters, line breaks, and the characters that change the direction of text.
const UNSAFE = /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;
// A file's name may have 255 bytes, and a character takes up to 4.
const [MAX_STEM_LENGTH, MAX_EXTENSION_LENGTH] = [50, 12];
// A group message has at most 40 KiB. The rest is for the fields of a reply.
const MAX_TEXT_BYTES = 39 * 1024;
const GROUP_LINK_PREFIX = "heliograph:group/v1/";
// A web address ends at a space, a quotation mark, an invisible character or East Asian
// punctuation.
const ADDRESS =
  /https?:\/\/[^\s<>"«»„“”‹›\p{Cc}\p{Cf}\u3001-\u3003\u3008-\u3011\uff01\uff08\uff09\uff0c\uff1a\uff1b\uff1f]+/giu;

// Returns the id by which messages refer to a message. Its last part is the id of the SDK.
export const messageId = (user, device, id) => `${user}/${device}/${id}`;

export const localId = (ownMessageId) => ownMessageId.split("/").at(-1);

export const encodeControl = (control) => CONTROL_PREFIX + JSON.stringify(control);

export const cleanText = (text) => text.replaceAll(CONTROL_PREFIX, "").trim();

// Cleans a text that this device's user has entered. Throws if it is too long.
export function requireText(text) {
  if (new TextEncoder().encode(JSON.stringify(text)).length > MAX_TEXT_BYTES) throw failure("content_too_large");
  return cleanText(text);
}

// Returns the web addresses in a text as `{ index, address }`, without the punctuation after them.
export function findAddresses(text) {
  return [...text.matchAll(ADDRESS)].flatMap(({ index, 0: match }) => {
    let [end, surplus] = [match.length, match.split(")").length - match.split("(").length];
    while (/[.,:;!?'’…\]]/.test(match[end - 1]) || (match[end - 1] === ")" && surplus-- > 0)) end--;
    const address = match.slice(0, end);
    // In `https://bank.example@evil.example`, the first name only misleads.
    return URL.canParse(address) && !new URL(address).username && !new URL(address).password
      ? [{ index, address }]
      : [];
  });
}

// Returns the control message in `text`, `{}` if it is malformed, or `undefined` for ordinary text.
// Leaves out unknown fields, and fields of the wrong type.
export function decodeControl(text) {
  if (!text.startsWith(CONTROL_PREFIX)) return undefined;
  const fields = Object.entries(parseObject(text.slice(1)));
  return Object.fromEntries(fields.filter(([name, value]) => CONTROL_FIELDS[typeof value].includes(name)));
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
  const line = name.replace(UNSAFE, "").trim();
  const cleaned = line.slice(0, MAX_NAME_LENGTH).toWellFormed();
  return /[\p{L}\p{N}\p{P}\p{S}]/u.test(visiblePart(cleaned)) ? cleaned : "";
}

// Cleans a name that this device's user has entered. Throws if nothing remains.
export function requireName(name) {
  if (!cleanName(name)) throw failure("invalid_name");
  return cleanName(name);
}

// Returns a file name that shows its real extension, and that is neither a path nor a hidden file.
export function cleanFileName(name) {
  const line = name
    .replace(UNSAFE, "")
    .replace(INVISIBLE, " ")
    .replace(/ +/g, " ")
    .replace(/[/\\:]/g, "_");
  const trimmed = line.replace(/^[. ]+|[. ]+$/g, "");
  const dot = trimmed.includes(".") ? trimmed.lastIndexOf(".") : trimmed.length;
  const shorten = (text, length) => [...text].slice(0, length).join("");
  return (
    shorten(trimmed.slice(0, dot), MAX_STEM_LENGTH) + shorten(trimmed.slice(dot), MAX_EXTENSION_LENGTH)
  ).toWellFormed();
}

// Returns a link to the messenger. The fields are in the fragment, which browsers do not send.
export function formatLink(fields) {
  const pairs = Object.entries(fields).filter(([, value]) => value);
  return `${baseUrl}/app#${pairs.map(([key, value]) => `${key}=${encodeURIComponent(value)}`).join("&")}`;
}

// A user id is 32 bytes in canonical base64url.
export const isUserId = (id) => typeof id === "string" && /^[\w-]{42}[AEIMQUYcgkosw048]$/.test(id);

// Returns the fields `invited`, `user`, `join`, `name` and `from` of a link. Also accepts an
// invitation as the operator hands it out, and the plain user id from another app.
export function parseLink(text) {
  const link = text.trim();
  if (isUserId(link)) return { user: link };
  const [address, fragment] = link.split("#");
  const invited = address.match(/\/invited\/([^/?]+)/)?.[1];
  const fields = { invited, ...Object.fromEntries(new URLSearchParams(fragment)) };
  // The app sends its invitation with every sign-in, so a huge one would keep it offline.
  if (fields.invited?.length > MAX_INVITATION_LENGTH) fields.invited = undefined;
  return fields;
}

// Converts between the SDK's link to a group and the field `join`, which needs no escaping.
export const toJoinField = (link) => link.slice(GROUP_LINK_PREFIX.length).replaceAll("/", ".");

export function fromJoinField(join) {
  if (!/^[\w-]{43}(\.[\w-]{43}){2}$/.test(join)) throw failure("invalid_contact");
  return { group: join.split(".")[0], link: GROUP_LINK_PREFIX + join.replaceAll(".", "/") };
}
