// Opens the files that the SDK of format 2 has written. See fixtures/format-2/clients/README.md.
// `check-groups` opens their groups, which need the MLS module.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { Client } from "heliograph-client";
import { FileStore } from "heliograph-client/node";

import { copyStore, readFixture } from "./fixture.js";
import { startRelay } from "./relay.js";

const expected = readFixture("typescript", "expected.json");
const options = { timeout: 20_000 };

async function setUp(t) {
  t.mock.timers.enable({ apis: ["Date"], now: expected.time_ms });
  const relay = await startRelay(t);
  const keyFile = join(copyStore(t, "typescript", relay.url), "device.key");
  const connect = async () => {
    const client = await Client.connect(relay.url, "alice", new FileStore(keyFile));
    t.after(() => client.close());
    return client;
  };
  const bodies = (path) => relay.requests.filter((r) => r.path === path).map((r) => r.body);
  return { relay, keyFile, connect, bodies };
}

test("a store of format 2 keeps its key and its contacts", options, async (t) => {
  const client = await (await setUp(t)).connect();
  // The last part of a link is the relay's URL.
  const withoutUrl = (link) => link.split("/").slice(0, -1);
  assert.deepEqual(withoutUrl(client.contact), withoutUrl(expected.contact));
  const contacts = (await client.listContacts()).map(({ deviceId, link }) => [deviceId, link]);
  assert.deepEqual(Object.fromEntries(contacts), expected.contacts);
});

test("a store of format 2 keeps its API key and its replay records", options, async (t) => {
  const { relay, connect } = await setUp(t);
  const first = (await connect()).messages().next();
  const stream = await relay.nextStream();
  assert.equal(stream.token, expected.api_key);
  stream.accept();
  for (const frame of [...expected.acknowledged, expected.unread]) stream.send(frame);
  const { type, sender, text } = (await first).value;
  assert.deepEqual([type, sender, text], ["message", "bob", "Sent after the upgrade"]);
});

test("an unsent message of format 2 keeps its envelope", options, async (t) => {
  const { connect, bodies } = await setUp(t);
  await (await connect()).send("bob", "Not accepted yet", { id: "unsent" });
  assert.equal(bodies("messages/send")[0].content, expected.unsent_envelope);
});

test("an upload of format 2 resumes with its key", options, async (t) => {
  const { relay, connect, bodies } = await setUp(t);
  relay.respond = () => [200, { received_chunks: 1, complete: true, file_id: "f" }];
  const file = new File(["Rope, lamp and tea."], "list.txt");
  await (await connect()).sendFile("bob", file, { uploadId: expected.unsent_upload.message_id });
  assert.partialDeepStrictEqual(bodies("files/chunk"), [expected.unsent_upload]);
});

test("a store of a newer format is refused and kept", options, async (t) => {
  const { relay, keyFile, connect } = await setUp(t);
  const text = "format 40\nsecret\n";
  writeFileSync(keyFile, text);
  await assert.rejects(connect(), { code: "store_too_new", message: /format 40/ });
  assert.equal(readFileSync(keyFile, "utf8"), text);
  assert.deepEqual(relay.requests, []);
});
