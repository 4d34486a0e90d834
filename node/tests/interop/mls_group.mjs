// Checks that the independent client in `mls_client.mjs` can take part in a group. That client is
// Dana. The `heliograph-group` program plays Alice, Carol, and Bob with two devices.
//
// Usage: node mls_group.mjs GROUP_BINARY KEY_DIRECTORY NODE_URL OTHER_NODE_URL

import assert from "node:assert";
import { execFile } from "node:child_process";
import { mkdirSync } from "node:fs";
import { promisify } from "node:util";

import { Client } from "./mls_client.mjs";
import { Type, applyRecord, fromKey, memberOf, signRecord, userKeyPair } from "./mls_roster.mjs";

const [, , heliographGroup, keyDirectory, commandUrl, danaUrl] = process.argv;

// A test vector of BIP 39, which encodes 16 bytes of 0x7f.
const BOBS_PHRASE = "legal winner thank year wave sausage worth useful legal winner thank yellow";
const bob = userKeyPair(Buffer.alloc(16, 0x7f)).key;

let step;
setTimeout(() => assert.fail(`timed out in the step: ${step}`), 300_000).unref();

async function run(device, command, operands = [], input = "") {
  mkdirSync(`${keyDirectory}/${device}`, { recursive: true });
  const options = ["--device", device, "--key-file", `${keyDirectory}/${device}/key`];
  // An id can start with a dash.
  const args = [...command.split(" "), ...options, "--url", commandUrl, "--", ...operands];
  const running = promisify(execFile)(heliographGroup, args);
  running.child.stdin.end(input || undefined);
  return (await running).stdout.trim();
}

const init = async (device) => (await run(device, "init")).match(/[\w-]{43}/)[0];
const inGroup = (device, command, ...operands) =>
  run(device, command, [dana.group.id, ...operands]);

// Waits until a device prints an event with these fields. It must never lose or discard an entry.
async function prints(device, expected) {
  const matches = (event) => Object.entries(expected).every(([key, value]) => event[key] === value);
  for (let events = []; !events.some(matches);) {
    const output = await run(device, "receive --ack --wait 10s --output json");
    events = output ? output.split("\n").map((text) => JSON.parse(text)) : [];
    for (const { type } of events) assert.doesNotMatch(type, /unreadable|gap|skipped/, output);
  }
}

async function read(devices, sender, text) {
  const data = Buffer.from(text).toString("base64");
  for (const device of devices) await prints(device, { type: "message", sender, data });
}

async function accepts(device) {
  await prints(device, { type: "invitation" });
  await inGroup(device, "accept");
}

// Waits until notices on Dana's WebSocket have led her to exactly this message. Returns the names
// of the group that came with it.
async function danaReads(sender, device, text) {
  const isMessage = (event) => event.type === "message";
  while (!dana.inbox.some(isMessage)) await dana.receive();
  const events = dana.inbox.splice(0);
  const messages = events.filter(isMessage).map((it) => [it.sender, it.device, it.text]);
  assert.deepEqual(messages, [[sender, device, text]]);
  return events.filter((event) => event.type === "name").map((event) => event.name);
}

step = "Dana founds a group with Alice";
const dana = await Client.start(danaUrl, "dana");
const alice = await init("alice");
await dana.found();
await dana.append(Type.add, fromKey(alice));
await dana.send("", { header: { type: "name", name: "Hike" } });
await accepts("alice");
await prints("alice", { type: "name", sender: dana.user, name: "Hike" });

step = "Alice and Dana exchange messages";
await inGroup("alice", "send", "Are you there?");
await danaReads(alice, "alice", "Are you there?");
await dana.send("Yes, over HTTP");
await read(["alice"], dana.user, "Yes, over HTTP");
await dana.send("And over the WebSocket", { websocket: true });
await read(["alice"], dana.user, "And over the WebSocket");

step = "Dana adds Bob, who has two devices";
for (const device of ["bob", "tablet"]) await run(device, "device link", [], `${BOBS_PHRASE}\n`);
await dana.append(Type.add, fromKey(bob));
await dana.send("Welcome, Bob");
await accepts("bob");
await read(["alice", "bob", "tablet"], dana.user, "Welcome, Bob");
await inGroup("tablet", "send", "Thank you");
await danaReads(bob, "tablet", "Thank you");

step = "Dana loses a commit race, and then replaces her keys";
await inGroup("bob", "update-keys");
await assert.rejects(dana.commit(), { code: "stale_epoch" });
await dana.read();
await dana.commit({ wireAsPublicMessage: true });
await dana.send("New keys");
await read(["alice", "bob", "tablet"], dana.user, "New keys");

step = "Alice becomes an admin, and adds Carol";
const carol = await init("carol");
await dana.append(Type.setAdmin, fromKey(alice), [1]);
await inGroup("alice", "add", carol);
await inGroup("alice", "send", "Carol is invited");
assert((await danaReads(alice, "alice", "Carol is invited")).includes("Hike"));
assert.equal(dana.leaves.length, 5);

step = "Dana removes Carol, and restarts the group";
await dana.append(Type.remove, fromKey(carol));
assert.equal(dana.leaves.length, 0);
await dana.send("Carol is gone");
assert.equal(dana.leaves.length, 4);
await read(["alice", "bob", "tablet"], dana.user, "Carol is gone");

step = "Alice removes Dana";
await inGroup("alice", "remove", dana.user);
await inGroup("alice", "send", "Dana is gone");
await read(["bob"], alice, "Dana is gone");
while (memberOf(dana.roster, dana.user)) await dana.receive();
assert.deepEqual(dana.leaves, []);
const [{ id }, refused] = [dana.group, { code: "not_a_member" }];
const late = { ...dana.expected(), id: "late" };
const messages = [{ id: "late", content: "AAEC" }];
await assert.rejects(dana.frame("group_send", { group_id: id, ...late, messages }), refused);
await assert.rejects(
  dana.http("POST", `/groups/${id}/commits`, { ...late, commit: "AAEC" }),
  refused,
);

step = "Dana's client and the relay reject the same record";
const comeback = signRecord(dana.roster, dana.device, Type.add, fromKey(dana.user));
assert.throws(() => applyRecord(dana.roster, comeback), /not an admin/);
assert.throws(() => applyRecord(dana.group.rosters[0], comeback), /does not follow/);
await assert.rejects(dana.upload(comeback), refused);
comeback[70] ^= 1;
assert.throws(() => applyRecord(dana.roster, comeback), /invalid signature/);

step = "Alice invites Dana again, who reads nothing from the time in between";
await inGroup("alice", "add", dana.user);
await inGroup("alice", "send", "Welcome back");
while (!memberOf(dana.roster, dana.user)) await dana.receive();
await dana.append(Type.accept);
await danaReads(alice, "alice", "Welcome back");
await dana.send("Hello again");
await read(["alice", "bob", "tablet"], dana.user, "Hello again");

dana.socket.terminate();
console.log("passed");
