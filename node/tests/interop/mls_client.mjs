// A member of a Heliograph group, built on the MLS library `ts-mls`. It follows the pages in
// docs/reference, and shares no code with the SDKs. `mls_group.mjs` shows how to use it.
//
// To stay short, this example keeps one group in memory, and throws an error for an invalid entry.
// An app must also store its state, recover from faults, and follow the rest of mls.md.

import assert from "node:assert";
import crypto from "node:crypto";
import { EventEmitter, on, once } from "node:events";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

import {
  Reader,
  Type,
  applyRecord,
  concat,
  devicesOf,
  fromKey,
  isListed,
  keyPair,
  memberOf,
  signAddition,
  signRecord,
  toKey,
  uint64,
  userKeyPair,
} from "./mls_roster.mjs";

const require = createRequire(import.meta.url);
const load = (name) => import(pathToFileURL(require.resolve(name)));
const WebSocket = require("ws");
const mls = await load("ts-mls");
const { decryptSenderData } = await load("ts-mls/privateMessage.js");
const { makeKeyPackageRef } = await load("ts-mls/keyPackage.js");
const { decryptGroupInfo, decryptGroupSecrets } = await load("ts-mls/welcome.js");
const suite = await mls.getCiphersuiteImpl(
  mls.getCiphersuiteFromName("MLS_128_DHKEMX25519_AES128GCM_SHA256_Ed25519"),
);

const LIFETIME_SECONDS = 2n ** 35n;
const MAX_PACKAGE_AGE_SECONDS = 37n * 86400n;

const base64 = (bytes) => Buffer.from(bytes).toString("base64");
const unbase64 = (text) => Buffer.from(text, "base64");
const decode = (text) => mls.decodeMlsMessage(new Uint8Array(unbase64(text)), 0)[0];
const encode = (wireformat, fields) =>
  base64(mls.encodeMlsMessage({ version: "mls10", wireformat, ...fields }));
const nowSeconds = () => BigInt(Math.floor(Date.now() / 1000));

// Returns the user and the device that an MLS leaf claims. Only the roster confirms the claim.
function identify({ credential, signaturePublicKey }) {
  assert.equal(credential.credentialType, "basic");
  return { user: toKey(credential.identity), key: toKey(signaturePublicKey) };
}

const leafAt = (state, index) => identify(state.ratchetTree[2 * index].leaf);
const leavesOf = (state) =>
  state.ratchetTree.filter((node) => node?.nodeType === "leaf").map(({ leaf }) => identify(leaf));
const hasOnlyListedLeaves = (state, roster) =>
  leavesOf(state).every((leaf) => isListed(roster, leaf));

// Returns the time at which a key package was created.
function createdAt({ leafNode: { lifetime } }) {
  assert(lifetime.notBefore === 0n && lifetime.notAfter >= LIFETIME_SECONDS, "invalid lifetime");
  return lifetime.notAfter - LIFETIME_SECONDS;
}

// Returns a number that orders the MLS groups and epochs of one roster.
const generationOf = (state) => Buffer.from(state.groupContext.groupId).readBigUInt64BE(32);
const versionOf = (state) => (generationOf(state) << 64n) + state.groupContext.epoch;

function newGroup(id) {
  return {
    id,
    // The verified roster after each record, and the number of records that MLS has followed.
    rosters: [],
    applied: 0,
    // The place in the relay's log.
    position: 0,
    epoch: 0,
    // The MLS state, its version, and the counter of each device's last message in this epoch.
    state: undefined,
    version: 0n,
    counters: new Map(),
  };
}

// Repeats a request while the cluster is unavailable, and throws any other problem as an error.
async function retry(request) {
  for (let attempt = 1; ; attempt++) {
    const response = await request();
    if (!response.code) return response;
    if (attempt === 30 || !["unavailable", "overloaded"].includes(response.code)) {
      throw Object.assign(new Error(response.detail), { code: response.code });
    }
    await sleep(1000);
  }
}

export class Client {
  keyPackages = [];
  frames = new EventEmitter();
  notices = on(this.frames, "group");
  // The decrypted messages that the app has not taken yet.
  inbox = [];
  group;

  // Creates a user with one device, and connects the device's WebSocket.
  static async start(url, id) {
    const [user, device] = [userKeyPair(crypto.randomBytes(16)), keyPair(crypto.randomBytes(32))];
    const addition = signAddition(user, device, id);
    const client = Object.assign(new Client(), { url, id, user: user.key, device, addition });
    await client.register();
    await client.publishKeyPackages();
    await client.http("POST", `/users/${user.key}/devices`, { records: [base64(addition)] });
    await client.connect();
    return client;
  }

  get roster() {
    return this.group.rosters.at(-1);
  }

  // The devices in the MLS group.
  get leaves() {
    return this.group.state ? leavesOf(this.group.state) : [];
  }

  http(method, path, body) {
    return retry(async () => {
      const headers = { "Content-Type": "application/json", "X-MOSA-Timestamp": Date.now() / 1000 };
      if (this.apiKey) headers.Authorization = `Bearer ${this.apiKey}`;
      const options = { method, headers, body: JSON.stringify(body) };
      return (await fetch(`${this.url}/api/v1${path}`, options)).json();
    });
  }

  frame(type, fields) {
    return retry(async () => {
      const request_id = crypto.randomUUID();
      this.socket.send(JSON.stringify({ type, request_id, ...fields }));
      return (await once(this.frames, request_id))[0];
    });
  }

  async register() {
    const { challenge, text } = await this.http(
      "GET",
      `/auth/challenge?device_id=${encodeURIComponent(this.id)}`,
    );
    const [name, host] = [text.split("\n")[0].toLowerCase(), new URL(this.url).hostname];
    assert(name === host || (host === "127.0.0.1" && /^heliograph-[0-9a-f]{16}$/.test(name)));
    const signature = base64(this.device.sign(text));
    const request = {
      device_id: this.id,
      challenge,
      public_key: base64(fromKey(this.device.key)),
      signature,
    };
    this.apiKey = (await this.http("POST", "/auth/register", request)).api_key;
  }

  newKeyPackage() {
    return mls.generateKeyPackageWithKey(
      { credentialType: "basic", identity: new Uint8Array(fromKey(this.user)) },
      mls.defaultCapabilities(),
      { notBefore: 0n, notAfter: nowSeconds() + LIFETIME_SECONDS },
      [],
      { signKey: this.device.secret, publicKey: new Uint8Array(fromKey(this.device.key)) },
      suite,
    );
  }

  async publishKeyPackages() {
    while (this.keyPackages.length < 33) this.keyPackages.push(await this.newKeyPackage());
    const [last_resort, ...single_use] = this.keyPackages.map(({ publicPackage }) =>
      encode("mls_key_package", { keyPackage: publicPackage }),
    );
    await this.http("PUT", "/key-packages", { single_use, last_resort });
  }

  async connect() {
    this.socket = new WebSocket(`${this.url.replace(/^http/, "ws")}/ws`);
    this.socket.on("message", (data) => {
      const frame = JSON.parse(data);
      this.frames.emit(frame.request_id ?? frame.type, frame);
    });
    await once(this.socket, "open");
    this.socket.send(JSON.stringify({ type: "auth", token: this.apiKey, ack: "explicit" }));
    await once(this.frames, "auth_success");
  }

  // Returns the verified device records of a user.
  async lookUp(user) {
    const { users } = await this.http("POST", "/users/lookup", { users: [{ user }] });
    const records = users.flatMap((found) => found.records);
    const devices = records.map((record) => new Reader(unbase64(record)).deviceRecord());
    assert(devices.every((device) => device.user === user));
    return devices;
  }

  // Creates a group whose only member is this user.
  async found() {
    const fields = [crypto.randomBytes(16), uint64(Date.now()), this.addition, [0]];
    const record = signRecord(undefined, this.device, Type.found, ...fields);
    this.group = newGroup(applyRecord(undefined, record).id);
    await this.upload(record);
  }

  // Appends a record. After the error `stale_roster`, call `read` and append it again.
  append(type, ...fields) {
    return this.upload(signRecord(this.roster, this.device, type, ...fields));
  }

  async upload(record) {
    const { id, rosters } = this.group;
    const records = [{ record: base64(record) }];
    await this.http("POST", `/groups/${id}/roster`, { index: rosters.length, records });
    rosters.push(applyRecord(this.roster, record));
    await this.read();
  }

  // Waits for a notice, and reads its group. There may be nothing new.
  async receive() {
    const [{ group_id, priority, seq }] = (await this.notices.next()).value;
    this.group ??= newGroup(group_id);
    if (group_id === this.group.id) await this.read();
    this.socket.send(JSON.stringify({ type: "ack", seqs: [{ priority, seq }] }));
  }

  async readRoster() {
    const { id, rosters } = this.group;
    for (;;) {
      const page = await this.http("GET", `/groups/${id}/roster?from=${rosters.length}`);
      for (const { record } of page.records) {
        const roster = applyRecord(this.roster, unbase64(record));
        assert.equal(roster.id, id);
        rosters.push(roster);
      }
      if (page.roster.head === this.roster.head) return;
      assert(page.records.length > 0, "the relay has another roster");
    }
  }

  // Reads the log to its end. This client stores nothing, so it never acknowledges the log.
  async read() {
    const [group, own] = [this.group, { user: this.user, key: this.device.key }];
    await this.readRoster();
    if (memberOf(this.roster, this.user)?.hasAccepted === false) return;
    let page;
    do {
      page = await this.http("GET", `/groups/${group.id}/log?after=${group.position}`);
      if (page.roster.head !== this.roster.head) await this.readRoster();
      for (const entry of page.entries) {
        const roster = this.followRoster(entry.roster_length);
        if (isListed(roster, own)) {
          if (entry.type === "commit") await this.applyCommit(entry, roster);
          // MLS cannot decrypt a device's own messages.
          else if (entry.sender !== own.key) await this.decrypt(entry, roster);
        }
        group.position = entry.position;
      }
    } while (page.more);
    this.followRoster(page.roster.length);
    group.epoch = page.epoch;
  }

  // Returns the roster after `length` records, but never an earlier roster than before. A record
  // that unlists a leaf ends the MLS group.
  followRoster(length) {
    const group = this.group;
    assert(length <= group.rosters.length, "the relay hides records");
    for (; group.applied < length; group.applied++) {
      const roster = group.rosters[group.applied];
      if (group.state && !hasOnlyListedLeaves(group.state, roster)) group.state = undefined;
    }
    return group.rosters[group.applied - 1];
  }

  async applyCommit(entry, roster) {
    const group = this.group;
    let state;
    if (entry.sender === this.device.key) {
      assert.equal(entry.id, group.pending.id);
      state = group.pending.newState;
    } else if (entry.add.includes(this.device.key)) {
      state = await this.join(entry);
    } else if (group.state) {
      state = await this.merge(entry);
    } else {
      return;
    }
    assert(hasOnlyListedLeaves(state, roster), "the MLS group has an unlisted leaf");
    Object.assign(group, { state, version: versionOf(state), counters: new Map() });
  }

  async merge(entry) {
    const { state } = this.group;
    let committer;
    const inspect = ({ kind, senderLeafIndex, proposals }) => {
      assert.equal(kind, "commit");
      for (const { proposal } of proposals) {
        assert.equal(proposal.proposalType, "add");
        createdAt(proposal.add.keyPackage);
      }
      committer = senderLeafIndex;
      return "accept";
    };
    const commit = decode(entry.content);
    const { newState } = await mls.processMessage(commit, state, mls.emptyPskIndex, inspect, suite);
    assert.equal(leafAt(state, committer).key, entry.sender);
    assert.deepEqual(leafAt(newState, committer), leafAt(state, committer));
    return newState;
  }

  async join(entry) {
    const { welcome } = decode(entry.welcome);
    for (const [index, { publicPackage, privatePackage }] of this.keyPackages.entries()) {
      const reference = await makeKeyPackageRef(publicPackage, suite.hash);
      if (!welcome.secrets.some(({ newMember }) => toKey(newMember) === toKey(reference))) continue;
      const noPsks = mls.emptyPskIndex;
      const state = await mls.joinGroup(welcome, publicPackage, privatePackage, noPsks, suite);
      const signer = await welcomeSigner(welcome, reference, privatePackage);
      assert.equal(leafAt(state, signer).key, entry.sender);
      assert.equal(toKey(state.groupContext.groupId.subarray(0, 32)), this.group.id);
      assert(generationOf(state) < entry.position && versionOf(state) > this.group.version);
      // Only the last-resort package, which is the first one, may be used again.
      if (index > 0) this.keyPackages.splice(index, 1);
      return state;
    }
    throw new Error("the Welcome is for an unknown key package");
  }

  async decrypt(entry, roster) {
    const [{ state, counters }, { privateMessage }] = [this.group, decode(entry.content)];
    assert.equal(privateMessage.epoch, state.groupContext.epoch);
    const result = await mls.processPrivateMessage(state, privateMessage, mls.emptyPskIndex, suite);
    const { senderDataSecret } = state.keySchedule;
    const { leafIndex } = await decryptSenderData(privateMessage, senderDataSecret, suite);
    const { user, key } = leafAt(state, leafIndex);
    const counter = Buffer.from(privateMessage.authenticatedData).readBigUInt64BE();
    assert(result.kind === "applicationMessage" && key === entry.sender);
    assert(counter > (counters.get(key) ?? 0n), "the message is a replay");
    const wasRemoved = (await this.lookUp(user)).some((it) => it.key === key && it.isRemoval);
    this.group.state = result.newState;
    counters.set(key, counter);
    const plaintext = Buffer.from(result.message);
    const end = plaintext.indexOf("\n");
    this.inbox.push({
      ...JSON.parse(plaintext.subarray(0, end)),
      sender: wasRemoved ? undefined : user,
      device: devicesOf(roster).find((device) => device.key === key).id,
      text: `${plaintext.subarray(end + 1)}`,
    });
  }

  // Sends a message. After the error `stale_epoch`, call `read` and send the message again.
  async send(text, { header = { type: "message" }, websocket = false } = {}) {
    await this.listDevices();
    await this.addLeaves();
    const [group, id] = [this.group, crypto.randomUUID()];
    const plaintext = concat(JSON.stringify({ ...header, id, sent_at_ms: Date.now() }), "\n", text);
    const counter = (group.counters.get(this.device.key) ?? 0n) + 1n;
    const { newState, privateMessage } = await mls.createApplicationMessage(
      group.state,
      plaintext,
      suite,
      uint64(counter),
    );
    group.state = newState;
    group.counters.set(this.device.key, counter);
    const messages = [{ id, content: encode("mls_private_message", { privateMessage }) }];
    const request = { ...this.expected(), messages };
    if (websocket) await this.frame("group_send", { group_id: group.id, ...request });
    else await this.http("POST", `/groups/${group.id}/messages`, request);
  }

  // Returns the state for which this device encrypts.
  expected() {
    const { epoch, rosters, applied } = this.group;
    return { epoch, roster: rosters[applied - 1].head };
  }

  // Copies the members' new additions and removals of devices into the roster.
  async listDevices() {
    for (const { user } of this.roster.members) {
      for (const device of await this.lookUp(user)) {
        const isNew = !memberOf(this.roster, user).added.includes(device.key);
        if (device.isRemoval ? isListed(this.roster, device) : isNew) {
          await this.append(Type.device, device.bytes);
        }
      }
    }
  }

  // Adds the listed devices that have no leaf. Without an MLS group, this is a restart.
  async addLeaves() {
    const { id, position } = this.group;
    let { state } = this.group;
    if (!state) {
      const groupId = new Uint8Array(concat(fromKey(id), uint64(position), crypto.randomBytes(16)));
      const { publicPackage, privatePackage } = await this.newKeyPackage();
      state = await mls.createGroup(groupId, publicPackage, privatePackage, [], suite);
    }
    const leaves = leavesOf(state).map((leaf) => leaf.key);
    const missing = devicesOf(this.roster).filter((device) => !leaves.includes(device.key));
    if (missing.length === 0 && this.group.state) return;
    const claim = { devices: missing.map((device) => device.id), group_id: id };
    const claimed = missing.length ? await this.http("POST", "/key-packages/claim", claim) : {};
    const extraProposals = missing.map(({ user, key }, index) => {
      const { keyPackage } = decode(claimed.key_packages[index].key_package);
      assert.deepEqual(identify(keyPackage.leafNode), { user, key });
      assert(nowSeconds() - createdAt(keyPackage) <= MAX_PACKAGE_AGE_SECONDS);
      return { proposalType: "add", add: { keyPackage } };
    });
    await this.commit({ extraProposals }, state);
  }

  // Sends a commit, which takes effect when `read` finds it in the log. Without proposals, it
  // replaces this device's keys. After the error `stale_epoch`, call `read` and commit again.
  async commit(options = {}, state = this.group.state) {
    const [group, id] = [this.group, crypto.randomUUID()];
    const { commit, welcome, newState } = await mls.createCommit(
      { state, cipherSuite: suite },
      { ratchetTreeExtension: true, ...options },
    );
    group.pending = { id, newState };
    await this.http("POST", `/groups/${group.id}/commits`, {
      id,
      ...this.expected(),
      commit: encode(commit.wireformat, commit),
      add: options.extraProposals?.map(({ add }) => identify(add.keyPackage.leafNode).key),
      welcome: welcome && encode("mls_welcome", { welcome }),
    });
    await this.read();
  }
}

// Returns the index of the leaf that has signed a Welcome, which ts-mls verifies but hides.
async function welcomeSigner(welcome, reference, { initPrivateKey }) {
  const key = await suite.hpke.importPrivateKey(initPrivateKey);
  const { joinerSecret } = await decryptGroupSecrets(key, reference, welcome, suite.hpke);
  const noPsk = new Uint8Array(suite.kdf.size);
  return (await decryptGroupInfo(welcome, joinerSecret, noPsk, suite)).signer;
}
