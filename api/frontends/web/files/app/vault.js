// Encryption of the stored data, which makes a deletion final.
//
// A browser's database keeps deleted values in its files for an unknown time. It stores each `Blob`
// as a file of its own, however, and deletes that file once no page refers to the blob. Keys are
// therefore stored as blobs, which are read once and then dropped.

import { concat } from "../bytes.js";

const [KEY_BYTES, NONCE_BYTES, TAG_BYTES] = [32, 12, 16];
// Files are encrypted in parts of this size, so that a large file does not have to fit in memory.
const PART_BYTES = 1 << 20;
const [GROUP_KEY, GROUP_RECORDS] = ["groups-key", "groups/"];

const [encoder, decoder] = [new TextEncoder(), new TextDecoder()];
const randomBytes = (length) => crypto.getRandomValues(new Uint8Array(length));
const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

// Returns a function that runs tasks one at a time, in the order of the calls.
export function createQueue() {
  let last = Promise.resolve();
  return (task) => {
    const done = last.then(task);
    last = done.catch(() => {});
    return done;
  };
}

// An AES-GCM key.
export class Key {
  #bytes;
  #key;

  constructor(bytes = randomBytes(KEY_BYTES)) {
    this.#bytes = bytes;
    this.#key = crypto.subtle.importKey("raw", bytes, "AES-GCM", false, ["encrypt", "decrypt"]);
  }

  static async fromBlob(blob) {
    return new Key(new Uint8Array(await blob.arrayBuffer()));
  }

  toBlob() {
    return new Blob([this.#bytes]);
  }

  // Returns a name for `text` that reveals nothing without this key.
  async hash(text) {
    const digest = await crypto.subtle.digest("SHA-256", concat(this.#bytes, encoder.encode(text)));
    return toHex(new Uint8Array(digest, 0, 16));
  }

  async encrypt(bytes) {
    const iv = randomBytes(NONCE_BYTES);
    return concat(iv, new Uint8Array(await crypto.subtle.encrypt({ name: "AES-GCM", iv }, await this.#key, bytes)));
  }

  async decrypt(bytes) {
    const algorithm = { name: "AES-GCM", iv: bytes.subarray(0, NONCE_BYTES) };
    return new Uint8Array(await crypto.subtle.decrypt(algorithm, await this.#key, bytes.subarray(NONCE_BYTES)));
  }

  encryptJson(json) {
    return this.encrypt(encoder.encode(json));
  }

  async decryptJson(bytes) {
    return JSON.parse(decoder.decode(await this.decrypt(bytes)));
  }

  encryptBlob(blob) {
    return mapParts(blob, PART_BYTES, (bytes) => this.encrypt(bytes));
  }

  decryptBlob(blob) {
    return mapParts(blob, NONCE_BYTES + PART_BYTES + TAG_BYTES, (bytes) => this.decrypt(bytes));
  }
}

async function mapParts(blob, partBytes, transform) {
  const parts = [];
  for (let start = 0; start < blob.size; start += partBytes) {
    const bytes = new Uint8Array(await blob.slice(start, start + partBytes).arrayBuffer());
    parts.push(new Blob([await transform(bytes)]));
  }
  return new Blob(parts);
}

// The SDK's `GroupStore`. Each message passes through its records, so their key is replaced when a
// chat is deleted. It needs no lock, because only the tab that has claimed the database can write.
export class GroupStore {
  #database;
  #key;
  #enqueue = createQueue();
  #sizes = new Map();

  constructor(database) {
    this.#database = database;
  }

  // The total size of the records that were read or written, in bytes.
  get size() {
    return [...this.#sizes.values()].reduce((sum, size) => sum + size, 0);
  }

  async lock() {
    await this.#enqueue(async () => (await this.#loadKey()) ?? this.#replaceAll([]));
    return this;
  }

  async unlock() {}

  readAll() {
    return this.#enqueue(() => this.#readAll());
  }

  write(name, bytes) {
    return this.#enqueue(async () => {
      await this.#database.put({ [GROUP_RECORDS + name]: bytes && [name, await this.#key.encrypt(bytes)] });
      if (bytes) this.#sizes.set(name, bytes.length);
      else this.#sizes.delete(name);
    });
  }

  // Encrypts the current records with a new key, which makes all earlier versions unreadable.
  replaceKey() {
    return this.#enqueue(async () => this.#replaceAll(await this.#readAll()));
  }

  clear() {
    return this.#enqueue(() => this.#replaceAll([]));
  }

  async #loadKey() {
    const blob = !this.#key && (await this.#database.get(GROUP_KEY));
    if (blob) this.#key = await Key.fromBlob(blob);
    return this.#key;
  }

  async #readAll() {
    const key = await this.#loadKey();
    const records = await this.#database.getRange(GROUP_RECORDS);
    const decrypted = await Promise.all(records.map(async ([name, bytes]) => [name, await key.decrypt(bytes)]));
    this.#sizes = new Map(decrypted.map(([name, bytes]) => [name, bytes.length]));
    return decrypted;
  }

  async #replaceAll(records) {
    const key = new Key();
    const values = { [GROUP_RECORDS]: undefined, [GROUP_KEY]: key.toBlob() };
    for (const [name, bytes] of records) values[GROUP_RECORDS + name] = [name, await key.encrypt(bytes)];
    await this.#database.put(values);
    this.#key = key;
  }
}
