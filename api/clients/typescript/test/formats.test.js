import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { concat } from "../dist/bytes.js";
import { createUploadId, decryptFile, encryptFile } from "../dist/files.js";
import { deriveIdentity, encryptMessage } from "../dist/identity.js";
import { vectorChecks } from "./vectors.js";

const vectors = JSON.parse(
  readFileSync(new URL("../../conformance/vectors.json", import.meta.url)),
);
const alice = await deriveIdentity("alice", new Uint8Array(32).fill(1));
const bob = await deriveIdentity("bob", new Uint8Array(32).fill(2));
const contactOf = ({ deviceId, encryption }) => ({ deviceId, publicKey: encryption.publicKey });
const hex = (bytes) => Buffer.from(bytes).toString("hex");
const uploadId = createUploadId();
const encrypt = (content, options) =>
  encryptFile(alice, contactOf(bob), { content, name: "a", uploadId, ...options });

for (const [name, check] of await vectorChecks(vectors)) test(name, check);

test("only identical messages share an ephemeral key", async () => {
  const key = async (to, id, byte) =>
    hex((await encryptMessage(alice, contactOf(to), id, Uint8Array.of(byte))).subarray(4, 36));
  const keys = [key(bob, "a", 1), key(bob, "a", 2), key(bob, "b", 1), key(alice, "a", 1)];
  assert.equal(new Set(await Promise.all(keys)).size, keys.length);
  assert.equal(await key(bob, "a", 1), await keys[0]);
});

test("only identical uploads share an ephemeral key", async () => {
  const key = async (lastByte, options) => {
    const file = await encrypt(new Blob([new Uint8Array(1e6), lastByte]), options);
    return hex((await file.chunk(0)).subarray(12, 44));
  };
  const keys = [
    key("x"),
    key("y"),
    key("x", { name: "b" }),
    key("x", { uploadId: createUploadId() }),
  ];
  assert.equal(new Set(await Promise.all(keys)).size, keys.length);
  assert.equal(await key("x"), await keys[0]);
});

test("content that changes during an upload is not encrypted", async () => {
  let text = "before";
  const file = await encrypt({ size: 6, slice: () => new Blob([text]) });
  text = "after!";
  await assert.rejects(file.chunk(0), { code: "file_changed" });
});

test("files round-trip at the boundaries of upload chunks", async () => {
  // The metadata of a file named "a" takes 10 bytes.
  const fullChunk = 7 * 65536 - 10;
  for (const length of [fullChunk - 1, fullChunk, fullChunk + 1, 3 * fullChunk]) {
    const content = Uint8Array.from({ length }, (_, index) => index % 251);
    const file = await encrypt(new Blob([content]));
    const [chunks, output] = [[], []];
    for (let index = 0; index < file.chunkCount; index++) {
      chunks.push(await file.chunk(index));
      assert.equal(concat(...chunks).length, file.endOf(index + 1));
    }
    await decryptFile(bob, contactOf(alice), chunks.values(), (bytes) => output.push(bytes));
    assert(Buffer.concat(output).equals(content), `${length} bytes`);
  }
});

test("a long file name is shortened between characters", async () => {
  const file = await encrypt(new Blob([]), { name: "ü".repeat(200) });
  const { name } = await decryptFile(
    bob,
    contactOf(alice),
    [await file.chunk(0)].values(),
    () => {},
  );
  assert.equal(name, "ü".repeat(127));
});
