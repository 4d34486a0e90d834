// Checks that the independent client in `mls_client.mjs` can take part in a group. That client is
// Dana. The `heliograph-group` program plays Alice, and Bob with two devices.
//
// Usage: node mls_group.mjs HELIOGRAPH_BINARY GROUP_BINARY KEY_DIRECTORY NODE_URL OTHER_NODE_URL

import assert from "node:assert";
import { execFile } from "node:child_process";
import { mkdirSync } from "node:fs";
import { promisify } from "node:util";

import { Client } from "./mls_client.mjs";

const [, , heliograph, heliographGroup, keyDirectory, commandUrl, danaUrl] = process.argv;

let step;
setTimeout(() => assert.fail(`timed out in the step: ${step}`), 300_000).unref();

async function run(device, ...args) {
  // Each device has its own directory, and therefore its own contacts.
  mkdirSync(`${keyDirectory}/${device}`, { recursive: true });
  args.push("--device", device, "--key-file", `${keyDirectory}/${device}/key`);
  const command = args[0] === "group" ? [heliographGroup, [...args.slice(1), "--url", commandUrl]] : [heliograph, args];
  return (await promisify(execFile)(...command)).stdout.trim();
}

// Waits until a device prints `expected`. A device must never lose or discard an entry.
async function prints(device, expected) {
  for (let output = ""; !output.includes(expected);) {
    output = await run(device, "group", "receive", "--ack", "--wait", "10s");
    assert.doesNotMatch(output, /unreadable|missing/);
  }
}

// Waits until notices on Dana's WebSocket have led her to exactly these events.
async function danaReceives(...expected) {
  const events = [];
  while (events.length < expected.length) events.push(...(await dana.receive()));
  assert.deepEqual(events.map(describe), expected);
}

function describe({ type, devices, user, device, name, text }) {
  return type === "commit"
    ? `members: ${devices}`
    : `${type} of ${user} on ${device}: ${name ?? text}`;
}

step = "Alice invites Dana";
const dana = await Client.start(danaUrl, "dana");
await run("alice", "contact", "add", dana.link);
await run("alice", "group", "create", "dana", "--name", "Hike");
await danaReceives("members: alice,dana", "name of alice on alice: Hike");

step = "Alice and Dana exchange messages";
await run("alice", "group", "send", "Hike", "Are you there?");
await danaReceives("message of alice on alice: Are you there?");
await dana.send("Yes, over HTTP");
await prints("alice", 'from "dana": Yes, over HTTP');
await dana.send("And over the WebSocket", { websocket: true });
await prints("alice", 'from "dana": And over the WebSocket');

step = "Bob gets a second device";
const bob = await run("bob", "group", "init");
const tablet = await run("tablet", "group", "init");
await Promise.all([
  run("tablet", "group", "device", "join", bob),
  run("bob", "group", "device", "add", tablet),
]);
for (const device of ["bob", "tablet"]) await run(device, "contact", "add", dana.link);

step = "Dana loses a commit race, and then adds Bob";
await run("alice", "group", "update-keys", "Hike");
await assert.rejects(dana.add(bob), { code: "stale_epoch" });
await danaReceives("members: alice,dana");
await dana.add(bob);
assert.deepEqual((await dana.read()).map(describe), ["members: alice,bob,dana,tablet"]);
await dana.send("", { header: { type: "name", name: "Hike" } });
await dana.send("Welcome, Bob");
for (const device of ["alice", "bob", "tablet"]) await prints(device, 'from "dana": Welcome, Bob');
await run("tablet", "group", "send", "Hike", "Thank you");
await danaReceives("message of bob on tablet: Thank you");

step = "Dana and Bob replace their keys";
await dana.commit({ wireAsPublicMessage: true });
await run("bob", "group", "update-keys", "Hike");
await danaReceives("members: alice,bob,dana,tablet", "members: alice,bob,dana,tablet");
await dana.send("New keys");
for (const device of ["alice", "bob", "tablet"]) await prints(device, 'from "dana": New keys');

step = "Alice removes Dana";
await run("alice", "group", "remove", "Hike", "dana");
await run("alice", "group", "send", "Hike", "Dana is gone");
await danaReceives("members: alice,bob,tablet");
await prints("bob", 'from "alice": Dana is gone');
const { id, epoch } = dana.group;
const refused = { code: "not_a_member" };
const messages = [{ id: "late", content: "AAEC" }];
await assert.rejects(dana.read(), refused);
await assert.rejects(dana.http("GET", `/groups/${id}/info`), refused);
await assert.rejects(dana.frame("group_send", { group_id: id, epoch, messages }), refused);
await assert.rejects(
  dana.http("POST", `/groups/${id}/commits`, { id: "late", epoch, commit: "AAEC" }),
  refused,
);

dana.socket.terminate();
console.log("passed");
