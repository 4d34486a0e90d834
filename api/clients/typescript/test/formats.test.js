import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { concat, randomBytes } from "../dist/bytes.js";
import { publicUrl } from "../dist/contact.js";
import * as files from "../dist/files.js";
import { deriveIdentity } from "../dist/identity.js";
import { SignalFilter } from "../dist/replay.js";
import { vectorChecks } from "./vectors.js";

const vectors = JSON.parse(
  readFileSync(new URL("../../conformance/vectors.json", import.meta.url)),
);
const alice = await deriveIdentity("alice", new Uint8Array(32).fill(1));
const bob = await deriveIdentity("bob", new Uint8Array(32).fill(2));
const contactOf = ({ deviceId, encryption }) => ({ deviceId, publicKey: encryption.publicKey });
async function encrypt(content) {
  const source = { content, digests: await files.digestChunks(content), uploadId: "u" };
  return files.encryptFile(alice, contactOf(bob), source, randomBytes(32));
}

for (const [name, check] of await vectorChecks(vectors)) test(name, check);

test("a contact link has no credentials and no invitation", () => {
  assert.equal(publicUrl("https://me:secret@a.example/x/invited/token"), "https://a.example/x");
  assert.equal(publicUrl("https://invited/x"), "https://invited/x");
  assert.throws(() => publicUrl(`https://${"a".repeat(248)}`), { code: "invalid_argument" });
});

test("signal filter rejects old and repeated signals, and fails closed", () => {
  const [filter, window] = [new SignalFilter(), 600_000];
  assert(!filter.admit("a", "old", 0, window + 1) && !filter.admit("a", "early", window + 1, 0));
  assert(filter.admit("a", "ahead", window, 0));
  for (let id = 1; id < 4096; id++) assert(filter.admit("a", `${id}`, 0, 0));
  assert(!filter.admit("a", "overflow", 0, 0));
  assert(!filter.admit("a", "ahead", window, 2 * window));
  assert(filter.admit("a", "later", 2 * window, 2 * window));
});

test("content that changes during an upload is not encrypted", async () => {
  let text = "before";
  const file = await encrypt({ size: 6, slice: () => new Blob([text]) });
  text = "after!";
  await assert.rejects(file.chunk(0), { code: "file_changed" });
});

test("files round-trip at the boundaries of upload chunks", async () => {
  const fullChunk = 7 * 65536;
  for (const length of [fullChunk - 1, fullChunk, fullChunk + 1, 3 * fullChunk]) {
    const content = Uint8Array.from({ length }, (_, index) => index % 251);
    const file = await encrypt(new Blob([content]));
    const [chunks, output] = [[], []];
    for (let index = 0; index < file.chunkCount; index++) {
      chunks.push(await file.chunk(index));
      assert.equal(concat(...chunks).length, file.endOf(index + 1));
    }
    const message = { id: "u", size: length, encapsulatedKey: file.encapsulatedKey };
    await files.decryptFile(bob, contactOf(alice), message, chunks.values(), (bytes) =>
      output.push(bytes),
    );
    assert(Buffer.concat(output).equals(content), `${length} bytes`);
  }
});

test("a long file name is shortened between characters", async () => {
  const details = { encapsulatedKey: new Uint8Array(32), size: 0, name: "ü".repeat(200) };
  const { name } = files.parseAnnouncement(files.formatAnnouncement(details));
  assert.equal(name, "ü".repeat(127));
});
