// Bytes in one piece, and as text.

// Arguments that a function takes in every browser.
const ARGUMENTS_MAX = 1 << 15;

export function join(...parts) {
  const all = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let at = 0;
  for (const part of parts) {
    all.set(part, at);
    at += part.length;
  }
  return all;
}

export function toBase64(data) {
  let characters = "";
  for (let at = 0; at < data.length; at += ARGUMENTS_MAX) {
    characters += String.fromCharCode(...data.subarray(at, at + ARGUMENTS_MAX));
  }
  return btoa(characters);
}

export const fromBase64 = (data) => Uint8Array.from(atob(data), (character) => character.charCodeAt(0));
