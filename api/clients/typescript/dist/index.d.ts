export { Client } from "./client.js";
export type { ClientOptions, DeliveryOptions, SenderPolicy, SendFileOptions, SendOptions, SignalOptions, } from "./client.js";
export { ERROR_CODES, HeliographError } from "./errors.js";
export { createUploadId } from "./files.js";
export type { DownloadOptions, FileInfo, OnProgress } from "./files.js";
export type { ContactRequest, DecryptedMessage, FileMessage, Message, Receipt, UnreadableMessage, } from "./messages.js";
export { IndexedDbStore, MemoryStore } from "./store.js";
export type { KeyStore, RecordKind, UpdateRecord } from "./store.js";
