// A member of a Heliograph group, built on the MLS library `ts-mls`. It is written only from the
// pages in docs/reference, and shares no code with the SDKs. `mls_group.mjs` shows how to use it.
//
// To stay short, this example keeps one group in memory and trusts every valid credential that
// another member adds. An app must also store its state, and follow the rest of mls.md.

import assert from "node:assert";
import crypto from "node:crypto";
import { EventEmitter, on, once } from "node:events";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const require = createRequire(import.meta.url);
const load = (name) => import(pathToFileURL(require.resolve(name)));
const WebSocket = require("ws");
const mls = await load("ts-mls");
const { decryptSenderData } = await load("ts-mls/privateMessage.js");
const { makeKeyPackageRef } = await load("ts-mls/keyPackage.js");
const { createGroupInfoWithRatchetTree } = await load("ts-mls/createCommit.js");
const suite = await mls.getCiphersuiteImpl(
  mls.getCiphersuiteFromName("MLS_128_DHKEMX25519_AES128GCM_SHA256_Ed25519"),
);

const base64 = (bytes, alphabet = "base64") => Buffer.from(bytes).toString(alphabet);
const unbase64 = (text) => new Uint8Array(Buffer.from(text, "base64"));
const concat = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
const decode = (text) => mls.decodeMlsMessage(unbase64(text), 0)[0];
const encode = (wireformat, fields) =>
  base64(mls.encodeMlsMessage({ version: "mls10", wireformat, ...fields }));
const escape = (text) =>
  Buffer.from(text)
    .toString("hex")
    .toUpperCase()
    .replace(/../g, (hex) => {
      const character = String.fromCharCode(parseInt(hex, 16));
      return /[A-Za-z0-9]/.test(character) ? character : `%${hex}`;
    });

function parseLink(link) {
  const [, user, key] = link.match(/^heliograph:contact\/v2\/([^/]+)\/[\w-]{43}\/([\w-]{43})\//);
  return { user: decodeURIComponent(user), userKey: unbase64(key) };
}

// Returns the user and the device of an MLS leaf. Throws an error if its credential is invalid.
async function identify({ credential, signaturePublicKey }) {
  const { link, certificates = [] } = JSON.parse(Buffer.from(credential.identity));
  const { user, userKey } = parseLink(link);
  let [device, key] = [user, userKey];
  for (const next of certificates) {
    const signed = concat(
      `heliograph device 1\n${user}\n${next.device}\n`,
      userKey,
      unbase64(next.key),
    );
    assert(await suite.signature.verify(key, signed, unbase64(next.signature)));
    [device, key] = [next.device, unbase64(next.key)];
  }
  assert.equal(base64(key), base64(signaturePublicKey));
  return { user, userKey, device };
}

const mlsConfig = {
  ...(await load("ts-mls/clientConfig.js")).defaultClientConfig,
  authService: {
    validateCredential: (credential, signaturePublicKey) =>
      identify({ credential, signaturePublicKey }).then(
        () => true,
        () => false,
      ),
  },
};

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
  // The group's id, `epoch` and `position` on the relay, and the MLS state.
  group;

  // Creates a device, publishes its key packages, and connects its WebSocket.
  static async start(url, id) {
    const client = Object.assign(new Client(), { url, id });
    await client.register();
    await client.publishKeyPackages();
    await client.connect();
    return client;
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
    const secret = crypto.randomBytes(32);
    const pkcs8 = concat(Buffer.from("302e020100300506032b657004220420", "hex"), secret);
    const privateKey = crypto.createPrivateKey({ key: pkcs8, format: "der", type: "pkcs8" });
    this.keys = { signKey: secret, publicKey: unbase64(privateKey.export({ format: "jwk" }).x) };
    const x25519 = await suite.hpke.exportPublicKey(
      (await suite.hpke.deriveKeyPair(secret)).publicKey,
    );
    const keys = [x25519, this.keys.publicKey].map((key) => base64(key, "base64url"));
    this.link = ["heliograph:contact/v2", escape(this.id), ...keys, escape(this.url)].join("/");

    const { challenge, text } = await this.http(
      "GET",
      `/auth/challenge?device_id=${escape(this.id)}`,
    );
    const [name, host] = [text.split("\n")[0].toLowerCase(), new URL(this.url).hostname];
    assert(name === host || (host === "127.0.0.1" && /^heliograph-[0-9a-f]{16}$/.test(name)));
    const signature = base64(crypto.sign(null, Buffer.from(text), privateKey));
    const request = {
      device_id: this.id,
      challenge,
      public_key: base64(this.keys.publicKey),
      signature,
    };
    this.apiKey = (await this.http("POST", "/auth/register", request)).api_key;
  }

  async publishKeyPackages() {
    const credential = {
      credentialType: "basic",
      identity: concat(JSON.stringify({ link: this.link })),
    };
    const now = BigInt(Math.floor(Date.now() / 1000));
    const lifetime = { notBefore: now - 3600n, notAfter: now + 365n * 86400n };
    while (this.keyPackages.length < 33) {
      const capabilities = mls.defaultCapabilities();
      this.keyPackages.push(
        await mls.generateKeyPackageWithKey(
          credential,
          capabilities,
          lifetime,
          [],
          this.keys,
          suite,
        ),
      );
    }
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

  // Waits for a notice, and returns the new events of its group. There may be none.
  async receive() {
    const [{ group_id, priority, seq }] = (await this.notices.next()).value;
    this.group ??= { id: group_id, position: 0 };
    const events = group_id === this.group.id ? await this.read() : [];
    this.socket.send(JSON.stringify({ type: "ack", seqs: [{ priority, seq }] }));
    return events;
  }

  // Reads the log to its end, which also makes the relay send a notice for the next entry.
  async read() {
    const [group, events] = [this.group, []];
    for (let page = { more: true }; page.more;) {
      page = await this.http("GET", `/groups/${group.id}/log?after=${group.position}`);
      for (const entry of page.entries) {
        if (entry.type === "commit") events.push(await this.applyCommit(entry));
        // MLS cannot decrypt a device's own messages.
        else if (entry.sender !== this.id) events.push(await this.decrypt(entry));
        group.position = entry.position;
      }
    }
    return events;
  }

  async applyCommit(entry) {
    const group = this.group;
    if (entry.welcome) {
      group.state = await this.join(decode(entry.welcome).welcome);
    } else if (entry.content === group.pending?.commit) {
      group.state = group.pending.newState;
    } else {
      const commit = decode(entry.content);
      const result = await mls.processMessage(
        commit,
        group.state,
        mls.emptyPskIndex,
        mls.acceptAll,
        suite,
      );
      group.state = result.newState;
    }
    group.epoch = entry.position;
    const leaves = group.state.ratchetTree.filter((node) => node?.nodeType === "leaf");
    const members = await Promise.all(leaves.map((node) => identify(node.leaf)));
    return { type: "commit", devices: members.map((member) => member.device).sort() };
  }

  async join(welcome) {
    for (const [index, { publicPackage, privatePackage }] of this.keyPackages.entries()) {
      const reference = base64(await makeKeyPackageRef(publicPackage, suite.hash));
      if (!welcome.secrets.some(({ newMember }) => base64(newMember) === reference)) continue;
      // Only the last-resort package, which is the first one, may be used again.
      if (index > 0) this.keyPackages.splice(index, 1);
      const state = await mls.joinGroup(
        welcome,
        publicPackage,
        privatePackage,
        mls.emptyPskIndex,
        suite,
        undefined,
        undefined,
        mlsConfig,
      );
      assert(Buffer.from(state.groupContext.groupId).toString().startsWith(`${this.group.id}/`));
      return state;
    }
    throw new Error("the Welcome is for an unknown key package");
  }

  async decrypt(entry) {
    const [{ state }, { privateMessage }] = [this.group, decode(entry.content)];
    const result = await mls.processPrivateMessage(state, privateMessage, mls.emptyPskIndex, suite);
    this.group.state = result.newState;
    // The relay could lie in `entry.sender`, so the sender comes from the MLS leaf.
    const { leafIndex } = await decryptSenderData(
      privateMessage,
      state.keySchedule.senderDataSecret,
      suite,
    );
    const { user, device } = await identify(state.ratchetTree[2 * leafIndex].leaf);
    const plaintext = Buffer.from(result.message);
    const end = plaintext.indexOf("\n");
    return {
      ...JSON.parse(plaintext.subarray(0, end)),
      user,
      device,
      text: `${plaintext.subarray(end + 1)}`,
    };
  }

  // Sends a message. After the error `stale_epoch`, call `read` and send the message again.
  async send(text, { header = { type: "message" }, websocket = false } = {}) {
    const [group, id] = [this.group, crypto.randomUUID()];
    const plaintext = concat(JSON.stringify({ ...header, id, sent_at_ms: Date.now() }), "\n", text);
    const { newState, privateMessage } = await mls.createApplicationMessage(
      group.state,
      plaintext,
      suite,
    );
    group.state = newState;
    const messages = [{ id, content: encode("mls_private_message", { privateMessage }) }];
    if (websocket)
      await this.frame("group_send", { group_id: group.id, epoch: group.epoch, messages });
    else await this.http("POST", `/groups/${group.id}/messages`, { epoch: group.epoch, messages });
  }

  // Adds all devices of the user with this contact link.
  async add(link) {
    const contact = parseLink(link);
    const list = await this.http("GET", `/users/${escape(contact.user)}/devices`);
    const isActive = ({ credential }) =>
      !credential || JSON.parse(Buffer.from(credential, "base64")).active;
    const devices = list.devices.filter(isActive).map(({ device }) => device);
    const { key_packages } = await this.http("POST", "/key-packages/claim", { devices });
    const extraProposals = [];
    for (const { device, key_package } of key_packages) {
      const { keyPackage } = decode(key_package);
      assert.deepEqual(await identify(keyPackage.leafNode), { ...contact, device });
      extraProposals.push({ proposalType: "add", add: { keyPackage } });
    }
    await this.commit({ extraProposals }, { add: devices });
  }

  // Sends a commit, which takes effect when `read` finds it in the log. Without proposals, it
  // replaces this device's keys. After the error `stale_epoch`, call `read` and commit again.
  async commit(options = {}, members = {}) {
    const group = this.group;
    const { commit, welcome, newState } = await mls.createCommit(
      { state: group.state, cipherSuite: suite },
      { ratchetTreeExtension: true, ...options },
    );
    group.pending = { commit: encode(commit.wireformat, commit), newState };
    await this.http("POST", `/groups/${group.id}/commits`, {
      id: crypto.randomUUID(),
      epoch: group.epoch,
      commit: group.pending.commit,
      welcome: welcome && encode("mls_welcome", { welcome }),
      group_info: encode("mls_group_info", { groupInfo: await groupInfo(newState) }),
      ...members,
    });
  }
}

// ts-mls 1.6.4 omits the length that RFC 9420 puts before the key in the `external_pub` extension,
// so this function builds the extension itself.
async function groupInfo(state) {
  const { publicKey } = await suite.hpke.deriveKeyPair(state.keySchedule.externalSecret);
  const key = await suite.hpke.exportPublicKey(publicKey);
  const extensions = [{ extensionType: "external_pub", extensionData: concat([key.length], key) }];
  const { groupContext, confirmationTag, ratchetTree } = state;
  return createGroupInfoWithRatchetTree(
    groupContext,
    confirmationTag,
    state,
    ratchetTree,
    extensions,
    suite,
  );
}
