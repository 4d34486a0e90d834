// The part of the package that runs in both browsers and Node.js.
export { Client } from "./client.js";
export { ERROR_CODES, HeliographError } from "./errors.js";
export { createUploadId } from "./files.js";
export { IndexedDbGroupStore, MemoryGroupStore } from "./group-store.js";
export { IndexedDbStore, MemoryStore } from "./store.js";
