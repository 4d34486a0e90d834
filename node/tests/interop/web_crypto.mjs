// Tests the messaging page's cryptography. Meshtastic firmware 2.7.26 accepted the encryption test
// vector. The recovery phrase vectors are from BIP 39. Also tests which packets the
// page reports as unreadable.
//
// Usage: node web_crypto.mjs SCRIPT_FOLDER. Prints "passed".

import assert from "node:assert";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

const folder = resolve(process.argv[2], "messages");
const load = (name) => import(pathToFileURL(resolve(folder, name)));
const { deriveSharedKey, decodeReply, decodeText, encodeText, decrypt, encrypt } = await load("radio-crypto.js");
const { deriveKeyPair } = await load("radio-crypto.js");
const { generateEntropy, phraseToEntropy, entropyToPhrase } = await load("../recovery-phrase.js");
const hex = (bytes) => Buffer.from(bytes).toString("hex");
const unhex = (text) => new Uint8Array(Buffer.from(text, "hex"));

const PKCS8 = "302e020100300506032b656e04220420";
const importKey = (secret) =>
  crypto.subtle.importKey("pkcs8", unhex(PKCS8 + secret), { name: "X25519" }, false, ["deriveBits"]);
const web = {
  secret: "eadbcc07a7e5ff629c164c8e112ca146ea7408bfd4ecf2d464409f4f7ea61623",
  publicKey: "76d7a1b53e8ae6d69e40ebdac9df4e69056724c66d20b4b127e2f3fbdd468359",
  node: 0x580e288e,
};
const radio = {
  secret: "70afe8494427bcafc869820261243c07ceb7035db2b1cbd0ded8cc38442bc365",
  publicKey: "2ab0e58b8cba3adf6be05ac6f97cec02331856e38ae9652b4e1458720f2f2579",
};
const PACKET_ID = 0x1122aa02;
const EXPECTED_PACKET = "34ef012f2ea513aeed4a6c5de5507bdd4b6d301e9fa1f10fa501bc3845803d9cba0a869011b2e775aea1b2c3d4";

const encoded = encodeText("hello over PKI from the web");
assert.equal(hex(encoded), `0801121b${hex(Buffer.from("hello over PKI from the web"))}4801`);
const key = await deriveSharedKey(await importKey(web.secret), unhex(radio.publicKey));
const packet = await encrypt(key, PACKET_ID, web.node, encoded, unhex("a1b2c3d4"));
assert.equal(hex(packet), EXPECTED_PACKET);

const radioKey = await deriveSharedKey(await importKey(radio.secret), unhex(web.publicKey));
assert.equal(decodeText(await decrypt(radioKey, PACKET_ID, web.node, packet)), "hello over PKI from the web");
for (const index of packet.keys()) {
  const tampered = packet.with(index, packet[index] ^ 1);
  await assert.rejects(decrypt(radioKey, PACKET_ID, web.node, tampered), `byte ${index}`);
}
await assert.rejects(decrypt(radioKey, PACKET_ID + 1, web.node, packet));
await assert.rejects(decrypt(radioKey, PACKET_ID, web.node + 1, packet));

// Lengths around the AES block boundaries, around the switch to a 2-byte varint, and at the
// maximum.
for (const length of [0, 1, 10, 11, 12, 26, 27, 28, 127, 128, 200]) {
  const text = "x".repeat(length);
  const packet = await encrypt(key, length, web.node, encodeText(text));
  assert.equal(packet.length, encodeText(text).length + 12);
  assert.equal(decodeText(await decrypt(radioKey, length, web.node, packet)), text);
}
// A position is not text. Unknown fields are skipped.
assert.equal(decodeText(unhex("08031200")), undefined);
assert.equal(decodeText(unhex("0801120161350a0000003801f206021234")), "a");
// A reply names a packet id in field 7, and a reaction also sets field 8.
const reaction = { reply_to: 0xf122aa02, is_reaction: true };
assert.equal(hex(encodeText("👍", reaction)), "08011204f09f918d3d02aa22f145010000004801");
assert.deepEqual(decodeReply(encodeText("👍", reaction)), reaction);
assert.deepEqual(decodeReply(encodeText("yes", { reply_to: 7 })), { reply_to: 7, is_reaction: false });
assert.deepEqual(decodeReply(encodeText("👍", { is_reaction: true })), {});

// A packet without a text is reported for a refund at once, and one without a known key only later.
globalThis.location = new URL("http://localhost/");
const textContent = readFileSync(resolve(folder, "../locales/en.json"), "utf8");
globalThis.document = { querySelector: () => ({ textContent }) };
const { Mailbox } = await load("mailbox.js");
const received = { direction: "in", sealed: {}, at: Date.now() };
const messages = new Map(
  [
    { ...received, message_id: "empty", radioKey: radio.publicKey, text: "" },
    { ...received, message_id: "position", radioKey: radio.publicKey },
    { ...received, message_id: "recent" },
    { ...received, message_id: "old", at: 0 },
  ].map((message) => [message.message_id, message]),
);
const reported = [];
const relay = { request: async (_, path) => reported.push(path.split(/[/?]/)[1]) };
await Mailbox.prototype.reportUndecryptable.call({ messages, relay, saveMessages() {} });
assert.deepEqual(reported, ["position", "old"]);

const wordList = readFileSync(resolve(folder, "../words.txt"), "utf8").trim().split("\n");
for (const [entropy, words] of [
  ["00000000000000000000000000000000", `${"abandon ".repeat(11)}about`],
  ["7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f", "legal winner thank year wave sausage worth useful legal winner thank yellow"],
  ["ffffffffffffffffffffffffffffffff", `${"zoo ".repeat(11)}wrong`],
  ["9e885d952ad362caeb4efe34a8e91bd2", "ozone drill grab fiber curtain grace pudding thank cruise elder eight picnic"],
]) {
  assert.equal((await entropyToPhrase(unhex(entropy), wordList)).join(" "), words);
  assert.equal(hex(await phraseToEntropy(words, wordList)), entropy);
}
const randomEntropy = generateEntropy();
const typed = (await entropyToPhrase(randomEntropy, wordList)).map(
  (word, index) => ` ${index + 1}. ${word.slice(0, 4).toUpperCase()}`,
);
assert.equal(hex(await phraseToEntropy(typed.join("\n"), wordList)), hex(randomEntropy));
for (const invalid of ["", "abandon", "abandon ".repeat(12), `${"abandon ".repeat(11)}heliograph`]) {
  assert.equal(await phraseToEntropy(invalid, wordList), undefined, invalid);
}

// Key derivation must never change, or existing recovery phrases would stop working.
const entropy = unhex("9e885d952ad362caeb4efe34a8e91bd2");
const account = await deriveKeyPair("Ed25519", ["sign"], entropy, "account");
assert.equal(account.publicKey, "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04=");
const node = await deriveKeyPair("X25519", ["deriveBits"], entropy, "node 0");
assert.equal(node.publicKey, "7vUf9cWqZJKavRgeIFZQrvMNdxiRzrmuI/EF8IfyyRs=");
assert(!account.privateKey.extractable && !node.privateKey.extractable);
console.log("passed");
