// What the messaging page seals is what a Meshtastic radio took: the vectors were accepted by firmware 2.7.26. And its
// twelve words are those of BIP 39.
//
// node radio.mjs PAGE: the folder of the page's scripts. Prints "passed".

import assert from "node:assert";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

const folder = resolve(process.argv[2], "messages");
const load = (name) => import(pathToFileURL(resolve(folder, name)));
const { agree, decode, encode, open, seal } = await load("radio-crypto.js");
const { draw, fromWords, makeKey, toWords } = await load("recovery-phrase.js");
const hex = (bytes) => Buffer.from(bytes).toString("hex");
const unhex = (text) => new Uint8Array(Buffer.from(text, "hex"));

const PKCS8 = "302e020100300506032b656e04220420";
const importKey = (secret) =>
  crypto.subtle.importKey("pkcs8", unhex(PKCS8 + secret), { name: "X25519" }, false, ["deriveBits"]);
const web = {
  secret: "eadbcc07a7e5ff629c164c8e112ca146ea7408bfd4ecf2d464409f4f7ea61623",
  open: "76d7a1b53e8ae6d69e40ebdac9df4e69056724c66d20b4b127e2f3fbdd468359",
  node: 0x580e288e,
};
const radio = {
  secret: "70afe8494427bcafc869820261243c07ceb7035db2b1cbd0ded8cc38442bc365",
  open: "2ab0e58b8cba3adf6be05ac6f97cec02331856e38ae9652b4e1458720f2f2579",
};
const ID = 0x1122aa02;
const SEALED = "34ef012f2ea513aeed4a6c5de5507bdd4b6d301e9fa1f10fa501bc3845803d9cba0a869011b2e775aea1b2c3d4";

const written = encode("hello over PKI from the web");
assert.equal(hex(written), `0801121b${hex(Buffer.from("hello over PKI from the web"))}4801`);
const key = await agree(await importKey(web.secret), unhex(radio.open));
const sealed = await seal(key, ID, web.node, written, unhex("a1b2c3d4"));
assert.equal(hex(sealed), SEALED);

const theirs = await agree(await importKey(radio.secret), unhex(web.open));
assert.equal(decode(await open(theirs, ID, web.node, sealed)), "hello over PKI from the web");
for (const at of sealed.keys()) {
  const changed = sealed.with(at, sealed[at] ^ 1);
  await assert.rejects(open(theirs, ID, web.node, changed), `byte ${at}`);
}
await assert.rejects(open(theirs, ID + 1, web.node, sealed));
await assert.rejects(open(theirs, ID, web.node + 1, sealed));

// Every length that goes on the air, around the blocks of the cipher and where the length takes two bytes.
for (const length of [0, 1, 10, 11, 12, 26, 27, 28, 127, 128, 200]) {
  const text = "x".repeat(length);
  const sealed = await seal(key, length, web.node, encode(text));
  assert.equal(sealed.length, encode(text).length + 12);
  assert.equal(decode(await open(theirs, length, web.node, sealed)), text);
}
// A position is no text; fields that nobody knows are passed over.
assert.equal(decode(unhex("08031200")), undefined);
assert.equal(decode(unhex("0801120161350a0000003801f206021234")), "a");

const list = readFileSync(resolve(folder, "words.txt"), "utf8").trim().split("\n");
for (const [entropy, words] of [
  ["00000000000000000000000000000000", `${"abandon ".repeat(11)}about`],
  ["7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f", "legal winner thank year wave sausage worth useful legal winner thank yellow"],
  ["ffffffffffffffffffffffffffffffff", `${"zoo ".repeat(11)}wrong`],
  ["9e885d952ad362caeb4efe34a8e91bd2", "ozone drill grab fiber curtain grace pudding thank cruise elder eight picnic"],
]) {
  assert.equal((await toWords(unhex(entropy), list)).join(" "), words);
  assert.equal(hex(await fromWords(words, list)), entropy);
}
const drawn = draw();
const typed = (await toWords(drawn, list)).map((word, at) => ` ${at + 1}. ${word.slice(0, 4).toUpperCase()}`);
assert.equal(hex(await fromWords(typed.join("\n"), list)), hex(drawn));
for (const wrong of ["", "abandon", "abandon ".repeat(12), `${"abandon ".repeat(11)}heliograph`]) {
  assert.equal(await fromWords(wrong, list), undefined, wrong);
}

// Whoever wrote words down a year ago gets the same keys.
const entropy = unhex("9e885d952ad362caeb4efe34a8e91bd2");
const account = await makeKey("Ed25519", ["sign"], entropy, "account");
assert.equal(account.publicKey, "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04=");
const node = await makeKey("X25519", ["deriveBits"], entropy, "node 0");
assert.equal(node.publicKey, "7vUf9cWqZJKavRgeIFZQrvMNdxiRzrmuI/EF8IfyyRs=");
assert(!account.privateKey.extractable && !node.privateKey.extractable);
console.log("passed");
