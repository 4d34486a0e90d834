// The format of an encrypted file (docs/reference/encryption.md), and resumable transfers.

import { type Bytes, concat, fromUtf8, startsWith, toBase64, uint64, utf8 } from "./bytes.js";
import type { Contact } from "./contact.js";
import { HeliographError } from "./errors.js";
import * as hpke from "./hpke.js";
import { type Identity, associatedData, decryptionFailed, deriveIkm } from "./identity.js";
import type { Relay } from "./relay.js";

const FILE_MAGIC = utf8("HGSF1\n");
const FILE_INFO = utf8("heliograph file 1");
/** The plaintext size of every segment except the last, as the format defines it. */
const SEGMENT_BYTES = 64 * 1024;
const MAX_NAME_BYTES = 255;
/** The time and the length of the name, which precede the name in a file's plaintext. */
const FIXED_METADATA_BYTES = 9;
/** Requests are small, so that a dropped connection loses little progress. */
const MAX_REQUEST_BYTES = 512 * 1024;
/** The most segments that fit into one request together with their tags. */
const SEGMENTS_PER_CHUNK = 7;
const CHUNK_PLAINTEXT_BYTES = SEGMENTS_PER_CHUNK * SEGMENT_BYTES;

/** Receives the number of encrypted bytes that have been transferred, and their total. */
export type OnProgress = (done: number, total: number) => void;

/** The authenticated metadata of a file. */
export interface FileInfo {
  /** The name that the sender chose. Never use this name as a path. */
  name: string;
  /** The time at which the upload began, by the sender's clock. */
  sentAt: Date;
}

/** Options for downloading a file. */
export interface DownloadOptions {
  onProgress?: OnProgress;
  /** Receives the encrypted bytes as they arrive. Save the bytes to be able to resume. */
  onEncrypted?: (bytes: Bytes) => void | Promise<void>;
  /** The bytes that `onEncrypted` received in earlier attempts to download the same file. */
  resumeFrom?: Iterable<Uint8Array> | AsyncIterable<Uint8Array>;
}

/**
 * Returns a new id for `Client.sendFile`. Save the id to be able to resume the upload.
 *
 * The id contains the current time, because a resumed upload must encrypt the same time again.
 */
export const createUploadId = (): string =>
  `${Math.floor(Date.now() / 1000)}.${crypto.randomUUID()}`;

const fileInfo = (from: string, to: string) => concat(FILE_INFO, associatedData(from, to, ""));

const sha256 = async (bytes: Bytes) => new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));

/** An encrypted file whose chunks are computed on demand, in any order. */
export interface EncryptedFile {
  size: number;
  chunkCount: number;
  /** Returns the offset in the encrypted file at which the first `count` chunks end. */
  endOf(count: number): number;
  chunk(index: number): Promise<Bytes>;
}

/**
 * Prepares the encryption of a file. The same arguments always give the same bytes.
 *
 * This function reads the file once to derive the ephemeral key from the content. Only the test
 * vectors pass `ephemeralIkm`.
 */
export async function encryptFile(
  own: Identity,
  to: Contact,
  file: { content: Blob; name: string; uploadId: string },
  ephemeralIkm?: Bytes,
): Promise<EncryptedFile> {
  const seconds = /^(\d{1,12})\.[\w-]{1,64}$/.exec(file.uploadId)?.[1];
  if (seconds === undefined) {
    throw new HeliographError("invalid_argument", "Invalid upload id. Use `createUploadId()`.");
  }
  // `encodeInto` stops before a character that does not fit.
  const name = new Uint8Array(MAX_NAME_BYTES);
  const { written } = new TextEncoder().encodeInto(file.name, name);
  const metadata = concat(uint64(Number(seconds)), [written], name.subarray(0, written));
  const plaintextBytes = metadata.length + file.content.size;
  const segmentCount = Math.floor(plaintextBytes / SEGMENT_BYTES) + 1;
  const chunkCount = Math.ceil(segmentCount / SEGMENTS_PER_CHUNK);
  const read = async (index: number) => {
    const start = index * CHUNK_PLAINTEXT_BYTES - metadata.length;
    const slice = file.content.slice(Math.max(start, 0), start + CHUNK_PLAINTEXT_BYTES);
    return concat(index === 0 ? metadata : [], new Uint8Array(await slice.arrayBuffer()));
  };

  const digests: Bytes[] = [];
  for (let index = 0; index < chunkCount; index++) digests.push(await sha256(await read(index)));
  const info = fileInfo(own.deviceId, to.deviceId);
  const ikm =
    ephemeralIkm ??
    (await deriveIkm(own, info, to.publicKey, utf8(file.uploadId), concat(...digests)));
  const { encapsulated, context } = await hpke.setupSender(own.encryption, to.publicKey, info, ikm);
  const header = concat(FILE_MAGIC, [utf8(own.deviceId).length], utf8(own.deviceId), encapsulated);
  const size = header.length + plaintextBytes + segmentCount * hpke.TAG_BYTES;

  const chunk = async (index: number) => {
    const plaintext = await read(index);
    // Encrypting other content with the same key would break AES-GCM.
    if (!startsWith(await sha256(plaintext), digests[index]!)) {
      const message = "The file changed during the upload. Send it again with a new upload id.";
      throw new HeliographError("file_changed", message);
    }
    const parts = index === 0 ? [header] : [];
    const first = index * SEGMENTS_PER_CHUNK;
    for (
      let number = first;
      number < Math.min(first + SEGMENTS_PER_CHUNK, segmentCount);
      number++
    ) {
      const segment = plaintext
        .subarray((number - first) * SEGMENT_BYTES)
        .subarray(0, SEGMENT_BYTES);
      parts.push(await context.seal(number, lastFlag(number === segmentCount - 1), segment));
    }
    return concat(...parts);
  };
  const endOf = (count: number) =>
    Math.min(header.length + count * SEGMENTS_PER_CHUNK * (SEGMENT_BYTES + hpke.TAG_BYTES), size);
  return { size, chunkCount, endOf, chunk };
}

/** The associated data of a segment. It prevents truncation at the end of a segment. */
const lastFlag = (isLast: boolean) => Uint8Array.of(Number(isLast));

/** Decrypts a file from `from` into `write`. Discard all output if this function throws. */
export async function decryptFile(
  own: Identity,
  from: Contact,
  encrypted: AsyncIterator<Uint8Array> | Iterator<Uint8Array>,
  write: (bytes: Bytes) => void | Promise<void>,
): Promise<FileInfo> {
  let buffer: Bytes = new Uint8Array();
  /** Returns the next `length` bytes, or fewer at the end of the file. */
  const read = async (length: number) => {
    while (buffer.length < length) {
      const { done, value } = await encrypted.next();
      if (done) break;
      buffer = concat(buffer, value);
    }
    const bytes = buffer.subarray(0, length);
    buffer = buffer.subarray(length);
    return bytes;
  };
  const fail = (cause?: unknown): never => {
    throw decryptionFailed(cause);
  };

  if (!startsWith(await read(FILE_MAGIC.length), FILE_MAGIC)) {
    throw new HeliographError("not_encrypted", "The sender did not encrypt the file.");
  }
  const sender = concat([utf8(from.deviceId).length], utf8(from.deviceId));
  if (!startsWith(await read(sender.length), sender)) fail();
  const [info, key] = [fileInfo(from.deviceId, own.deviceId), await read(hpke.KEY_BYTES)];
  const context = await hpke.setupRecipient(own.encryption, from.publicKey, info, key).catch(fail);
  let metadata: FileInfo | undefined;
  for (let number = 0; ; number++) {
    const segment = await read(SEGMENT_BYTES + hpke.TAG_BYTES);
    const isLast = segment.length < SEGMENT_BYTES + hpke.TAG_BYTES;
    let plaintext = await context.open(number, lastFlag(isLast), segment).catch(fail);
    if (!metadata) {
      const nameEnd = FIXED_METADATA_BYTES + (plaintext[FIXED_METADATA_BYTES - 1] ?? 0);
      if (plaintext.length < nameEnd) fail();
      metadata = {
        name: fromUtf8(plaintext.subarray(FIXED_METADATA_BYTES, nameEnd)),
        sentAt: new Date(1000 * Number(new DataView(plaintext.buffer).getBigUint64(0))),
      };
      plaintext = plaintext.subarray(nameEnd);
    }
    await write(plaintext);
    if (isLast) return metadata;
  }
}

/** Uploads the chunks that the relay does not have yet. Returns the file id. */
export async function upload(
  relay: Relay,
  file: EncryptedFile,
  fields: object,
  onProgress?: OnProgress,
): Promise<string> {
  for (let index = 0; index < file.chunkCount;) {
    const chunk_data = toBase64(await file.chunk(index));
    const status = await relay.json<{
      received_chunks: number;
      complete: boolean;
      file_id: string;
    }>({
      path: "/api/v1/files/chunk",
      body: { ...fields, chunk_index: index, total_chunks: file.chunkCount, chunk_data },
      transferBytes: chunk_data.length,
    });
    // Chunks are uploaded in order, so a resumed upload learns here where it had stopped.
    index = Math.max(index + 1, status.received_chunks);
    onProgress?.(file.endOf(index), file.size);
    if (status.complete) return status.file_id;
  }
  const message = "The relay no longer has every chunk. Send the file again with a new upload id.";
  throw new HeliographError("chunks_missing", message);
}

/** Yields the encrypted bytes of a file: first those of earlier attempts, and then the rest. */
export async function* download(
  relay: Relay,
  { fileId, size }: { fileId: string; size: number },
  { onProgress, onEncrypted, resumeFrom = [] }: DownloadOptions,
): AsyncGenerator<Uint8Array> {
  let offset = 0;
  for await (const bytes of resumeFrom) {
    offset += bytes.length;
    yield bytes;
  }
  if (offset) onProgress?.(offset, size);
  const path = `/api/v1/files/${encodeURIComponent(fileId)}`;
  while (offset < size) {
    const bytes = await relay.range(path, offset, Math.min(offset + MAX_REQUEST_BYTES, size));
    if (!bytes.length) return;
    await onEncrypted?.(bytes);
    offset += bytes.length;
    onProgress?.(offset, size);
    yield bytes;
  }
}
