// The recovery phrase: 128 random bits encoded as 12 BIP 39 words. All of an account's keys are
// derived from these bits, so the phrase gives full access to the account on any device.

import { concat } from "./bytes.js";

const ENTROPY_BYTES = 16;
const WORD_COUNT = 12;
const BITS_PER_WORD = 11n;
// The first 4 letters identify a BIP 39 word.
const UNIQUE_PREFIX_LENGTH = 4;

// Loads the 2,048 words of the BIP 39 list.
export async function loadWordList() {
  const response = await fetch(new URL("words.txt", import.meta.url));
  return (await response.text()).trim().split("\n");
}

export const generateEntropy = () => crypto.getRandomValues(new Uint8Array(ENTROPY_BYTES));

// Returns the entropy followed by its 4-bit checksum, as a BigInt.
async function withChecksum(entropy) {
  const [checksum] = new Uint8Array(await crypto.subtle.digest("SHA-256", entropy));
  return concat(entropy, [checksum]).reduce((number, byte) => (number << 8n) | BigInt(byte), 0n) >> 4n;
}

export async function entropyToPhrase(entropy, wordList) {
  const number = await withChecksum(entropy);
  const wordIndexAt = (_, index) => Number((number >> (BITS_PER_WORD * BigInt(WORD_COUNT - 1 - index))) & 2047n);
  return Array.from({ length: WORD_COUNT }, wordIndexAt).map((wordIndex) => wordList[wordIndex]);
}

// Parses a recovery phrase. Returns undefined if it is invalid. Each word may be shortened to 4
// letters.
export async function phraseToEntropy(text, wordList) {
  const prefix = (word) => word.slice(0, UNIQUE_PREFIX_LENGTH);
  const wordIndexes = text
    .toLowerCase()
    .match(/[a-z]+/g)
    ?.map((word) => wordList.findIndex((candidate) => prefix(candidate) === prefix(word)));
  if (wordIndexes?.length !== WORD_COUNT || wordIndexes.includes(-1)) return undefined;
  const number = wordIndexes.reduce((number, wordIndex) => (number << BITS_PER_WORD) | BigInt(wordIndex), 0n);
  const byte = (_, index) => Number((number >> BigInt(4 + 8 * (ENTROPY_BYTES - 1 - index))) & 255n);
  const entropy = Uint8Array.from({ length: ENTROPY_BYTES }, byte);
  return (await withChecksum(entropy)) === number ? entropy : undefined;
}
