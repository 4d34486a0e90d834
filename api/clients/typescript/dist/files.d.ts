import { type Bytes } from "./bytes.js";
import type { Contact } from "./contact.js";
import { type Identity } from "./identity.js";
import type { Relay } from "./relay.js";
/** Receives the number of bytes that have been transferred, and their total. */
export type OnProgress = (done: number, total: number) => void;
/** The authenticated metadata of a file. */
export interface FileInfo {
    /** The name that the sender chose. Never use this name as a path. */
    name: string;
    /** The time at which the upload began, by the sender's clock. */
    sentAt: Date;
}
/** The content of the envelope that announces a file. */
export interface Announcement {
    /** The name that the sender chose. Never use this name as a path. */
    name: string;
    /** The size of the decrypted file in bytes. */
    size: number;
    /** The file's ephemeral public key, which ties the download to this announcement. */
    encapsulatedKey: Bytes;
}
/** Options for downloading a file. A file of a group uses only `onProgress`. */
export interface DownloadOptions {
    onProgress?: OnProgress;
    /** Receives the encrypted bytes as they arrive. Save the bytes to be able to resume. */
    onEncrypted?: (bytes: Bytes) => void | Promise<void>;
    /** The bytes that `onEncrypted` received in earlier attempts to download the same file. */
    resumeFrom?: Iterable<Uint8Array> | AsyncIterable<Uint8Array>;
}
/** Returns a new id for `Client.sendFile`. Save the id to be able to resume the upload. */
export declare const createUploadId: () => string;
export declare function checkBlob(content: unknown): void;
export declare function formatAnnouncement({ encapsulatedKey, size, name }: Announcement): Bytes;
export declare function parseAnnouncement(content: Bytes): Announcement;
/** Reads a file once, and returns the digest of each chunk. */
export declare function digestChunks(content: Blob): Promise<Bytes[]>;
/** An encrypted file whose chunks are computed on demand, in any order. */
export interface EncryptedFile {
    encapsulatedKey: Bytes;
    size: number;
    chunkCount: number;
    /** Returns the offset in the encrypted file at which the first `count` chunks end. */
    endOf(count: number): number;
    chunk(index: number): Promise<Bytes>;
}
/**
 * Prepares the encryption of a file. The same arguments always give the same bytes.
 *
 * `ephemeralIkm` must be random, and must never be used with other `digests`.
 */
export declare function encryptFile(own: Identity, to: Contact, { content, digests, uploadId }: {
    content: Blob;
    digests: Bytes[];
    uploadId: string;
}, ephemeralIkm: Bytes): Promise<EncryptedFile>;
/** Decrypts the announced file into `write`. Discard all output if this function throws. */
export declare function decryptFile(own: Identity, from: Contact, { id, size, encapsulatedKey }: Announcement & {
    id: string;
}, encrypted: AsyncIterator<Uint8Array> | Iterator<Uint8Array>, write: (bytes: Bytes) => void | Promise<void>): Promise<void>;
/** Uploads the chunks that the relay does not have yet. Returns the file id. */
export declare function upload(relay: Relay, file: EncryptedFile, fields: object, onProgress?: OnProgress): Promise<string>;
/** Yields the encrypted bytes of a file: first those of earlier attempts, and then the rest. */
export declare function download(relay: Relay, { fileId, size: contentBytes }: {
    fileId: string;
    size: number;
}, { onProgress, onEncrypted, resumeFrom }: DownloadOptions): AsyncGenerator<Uint8Array>;
