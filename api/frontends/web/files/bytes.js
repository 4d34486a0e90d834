// Helpers for byte arrays and Base64.

// Browsers limit the number of arguments in a function call. All of them support this many.
const MAX_CALL_ARGUMENTS = 1 << 15;

export function concat(...parts) {
  const result = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    result.set(part, offset);
    offset += part.length;
  }
  return result;
}

export function toBase64(data) {
  let binary = "";
  for (let offset = 0; offset < data.length; offset += MAX_CALL_ARGUMENTS) {
    binary += String.fromCharCode(...data.subarray(offset, offset + MAX_CALL_ARGUMENTS));
  }
  return btoa(binary);
}

export const fromBase64 = (data) => Uint8Array.from(atob(data), (character) => character.charCodeAt(0));
