// An account's messages. Outgoing messages are stored locally, then encrypted and sent when the
// network is available. Incoming messages are decrypted only in the browser. The field names of
// accounts and messages are stored in IndexedDB and must not change.

import { fromBase64, toBase64 } from "../bytes.js";
import { relayNow } from "./clock.js";
import { coalesce } from "./coalesce.js";
import { Orders } from "./orders.js";
import {
  deriveKeyPair,
  deriveSharedKey,
  decodeReply,
  decodeText,
  encodeText,
  decrypt,
  encrypt,
} from "./radio-crypto.js";
import { RelayClient, finalError } from "./relay-client.js";
import { store } from "./store.js";
import { forgetDeletedAccount, loadAccount, storeNewAccount, updateStoredAccount } from "./stored-account.js";

// Maximum time that the relay holds a long poll open.
const LONG_POLL_SECONDS = 50;
const [MIN_BACKOFF_MS, MAX_BACKOFF_MS] = [1000, 60_000];
// One packet for the first transmission, and the maximum of three for retries that need a new
// packet id.
const PACKETS_PER_MESSAGE = 4;
// Node numbers are only 32 bits long, so the number derived from a key may already be taken.
const MAX_KEY_ATTEMPTS = 100;

// Maximum length of a name on a radio.
const MAX_NAME_BYTES = 32;
// Number of unlisted radios that one refresh checks for a new node id, with one request each.
const MAX_ID_CHECKS = 5;
// Time in which a radio's key usually follows its first message. The firmware sends its key at most
// every 10 minutes.
const KEY_WAIT_MS = 10 * 60_000;
// Number of undecryptable messages that are reported before each poll, with one request each.
const MAX_REPORTS = 10;

// The state of a message that the relay has not accepted yet.
export const UNSENT = "WRITTEN";
// States in which a message may still be refunded to the monthly quota.
export const PENDING_STATES = [UNSENT, "PENDING", "QUEUED", "TRANSMITTED"];
// Failure reason when a radio's key has changed, because it was reset or is being impersonated.
const NEW_KEY = "new_key";
// Error code when the operator has suspended the account.
export const SUSPENDED = "account_suspended";

// Truncates a name to the maximum length without splitting a character.
function truncateName(name) {
  const characters = [...name];
  while (new TextEncoder().encode(characters.join("")).length > MAX_NAME_BYTES) characters.pop();
  return characters.join("").trim();
}

// Returns the id of the message that Resend creates. Every click in every tab and browser gets the
// same id, so the relay accepts and charges only one copy. An id has at most 64 characters.
function resendId({ message_id }) {
  const [, original, count = 0] = message_id.match(/^(.*?)(?:~(\d{1,6}))?$/);
  return `${original.slice(-56)}~${Number(count) + 1}`;
}

const nodeNumber = (nodeId) => parseInt(nodeId.slice(1), 16);

// Returns the fields that make a message a reply or a reaction.
const replyFields = ({ reply_to, is_reaction }) => ({ reply_to, is_reaction });

// Waits for 75% to 100% of `ms`, or until the browser comes back online or shows the page again.
const sleepWithJitter = (ms) =>
  new Promise((resolve) => {
    const timer = setTimeout(wake, ms * (0.75 + Math.random() / 4));
    function wake() {
      clearTimeout(timer);
      removeEventListener("online", wake);
      document.removeEventListener("visibilitychange", wakeIfVisible);
      resolve();
    }
    const wakeIfVisible = () => document.hidden || wake();
    addEventListener("online", wake);
    document.addEventListener("visibilitychange", wakeIfVisible);
  });

async function registerNode(relay, { publicKey }, name) {
  return (await relay.request("PUT", "account/node", { public_key: publicKey, name: truncateName(name) })).node_id;
}

// Returns the account of `entropy`. If it is new to the relay, registers it under `name`.
async function register(baseUrl, entropy, name) {
  const key = await deriveKeyPair("Ed25519", ["sign"], entropy, "account");
  const relay = new RelayClient([baseUrl], { key });
  const [remote] = await Promise.all([relay.request("GET", "account"), relay.discoverNodes()]);
  if (!remote.node_id && name === undefined) throw finalError("phrase_not_found");
  for (let attempt = 0; attempt < MAX_KEY_ATTEMPTS; attempt++) {
    const node = await deriveKeyPair("X25519", ["deriveBits"], entropy, `node ${attempt}`);
    if (remote.public_key && remote.public_key !== node.publicKey) continue;
    try {
      const nodeId = remote.node_id ?? (await registerNode(relay, node, name));
      // The entropy is stored only to show the recovery phrase. A user who restores an account
      // already has the phrase.
      return {
        key,
        node,
        nodeId,
        name: remote.name ?? truncateName(name),
        entropy: name && entropy,
        since: relayNow(),
      };
    } catch (error) {
      if (error.code !== "node_id_taken") throw error;
    }
  }
  throw finalError(remote.node_id ? "foreign_node_key" : "node_id_taken");
}

export class Mailbox extends EventTarget {
  constructor(baseUrl, account, messages, stored) {
    super();
    // The stored state:
    // - `after`: cursor into the relay's change feed
    // - `clear`: whether the user chose unencrypted messages, by node id
    // - `nodes`, `orders`: copies of the known radios and of the plan orders
    // - `relay`: URLs of the relay's nodes
    // - `renumbered`: the new node id of each radio whose firmware was upgraded, by old node id
    // - `seen`: time of the last read message, by node id
    // - `trusted`: pinned public key, by node id
    const { after = 0, clear = {}, nodes = [], orders = [], relay = [], seen = {}, trusted = {} } = stored;
    this.relay = new RelayClient([baseUrl, ...relay], account);
    this.orders = new Orders(this.relay, orders);
    this.account = account;
    this.messages = new Map(messages.map((message) => [message.message_id, message]));
    Object.assign(this, { after, clear, nodes, seen, trusted });
    this.renumbered = stored.renumbered ?? {};
    // The unlisted radios that were checked for a new node id.
    this.checkedIds = new Set();
    this.blocked = new Set();
    // The radios whose chats were opened, with their announced keys, by node id.
    this.details = new Map();
  }

  // Loads the account stored in this browser. Returns undefined if there is none, and null if the
  // browser cannot read it.
  static async load(baseUrl) {
    const account = await loadAccount();
    if (!account) return account;
    const keys = ["after", "clear", "nodes", "orders", "relay", "renumbered", "seen", "trusted"];
    const stored = await Promise.all(keys.map(async (name) => [name, await store.get(name)]));
    return new Mailbox(baseUrl, account, await store.getMessages(), Object.fromEntries(stored));
  }

  // Creates an account from `entropy`. Without a `name`, restores the existing account instead.
  static async createOrRestore(baseUrl, entropy, name) {
    await storeNewAccount(() => register(baseUrl, entropy, name));
    return Mailbox.load(baseUrl);
  }

  // Registers this account's mesh node again if the relay has lost it in a restore.
  async ensureRegistered() {
    const remote = await this.relay.request("GET", "account");
    this.checkOwnKey(remote);
    if (!remote.node_id) await registerNode(this.relay, this.account.node, this.account.name);
  }

  // Throws if radios know the account under a key that this browser does not have.
  checkOwnKey({ public_key }) {
    if (public_key && public_key !== this.account.node.publicKey) throw finalError("own_key_changed");
  }

  async rename(name) {
    await registerNode(this.relay, this.account.node, name);
    await this.updateAccount({ name: truncateName(name) });
  }

  async updateAccount(changes) {
    await updateStoredAccount(changes);
    Object.assign(this.account, changes);
    this.emit("account");
  }

  // Sends unsent messages, then polls for changes forever.
  async run() {
    const unsent = [...this.messages.values()].filter(({ state }) => state === UNSENT);
    for (const message of unsent.sort((a, b) => a.at - b.at)) this.send(message);
    for (
      let backoffMs = MIN_BACKOFF_MS;
      ;
      backoffMs = this.lastError ? Math.min(2 * backoffMs, MAX_BACKOFF_MS) : MIN_BACKOFF_MS
    ) {
      const { signal } = this.relay.polls;
      try {
        await this.poll();
        this.lastError = undefined;
      } catch (error) {
        if (!signal.aborted) this.lastError = error;
      }
      await this.paused;
      this.emit("connection");
      if (this.lastError) this.setPlan(undefined);
      if (this.lastError) await sleepWithJitter(backoffMs);
    }
  }

  async poll() {
    if (!this.isReady) {
      await this.ensureRegistered();
      await store.put({ relay: await this.relay.discoverNodes() });
      await this.refresh();
      this.isReady = true;
    }
    // The next poll repeats a report that fails.
    await this.reportUndecryptable().catch(() => {});
    // After an error, poll without waiting so that the offline notice clears immediately. The first
    // poll does not wait either, so that it returns the epoch in which the page was loaded.
    const wait = this.lastError || !("epoch" in this) ? 0 : LONG_POLL_SECONDS;
    const path = `messages/changes?after=${this.after}&wait=${wait}`;
    const { messages, after, epoch } = await this.relay.request("GET", path, undefined, 1000 * wait);
    // In a new epoch, the relay may have lost this account's registration, plan or block list.
    if (epoch !== (this.epoch ?? epoch)) this.isReady = false;
    this.epoch = epoch;
    const decrypted = await Promise.all(messages.map((message) => this.decryptMessage(message)));
    await this.saveMessages(decrypted, { after });
    this.after = after;
    // Each message that the relay accepts, opens or refunds changes the quota.
    if (messages.length || !this.isPlanCurrent) this.refreshPlan();
  }

  // Reloads the plan and its quota. If that fails, the quota counts as unknown.
  refreshPlan = coalesce(async () => {
    this.setPlan(await this.relay.request("GET", "billing/subscription").catch(() => undefined));
  });

  setPlan(plan) {
    [this.plan, this.isPlanCurrent] = [plan ?? this.plan, Boolean(plan)];
    this.emit("plan");
  }

  // Gets a refund for the packets that contain no readable text, so that a stranger's noise cannot keep
  // real messages locked. The relay deletes them. The browser keeps them, in case their key arrives.
  // If the user is deleting the messages `deleted`, reports those without waiting for a key.
  async reportUndecryptable(deleted) {
    const received = (deleted ?? [...this.messages.values()]).filter(({ direction }) => direction === "in");
    const before = deleted || received.some(({ is_locked }) => is_locked) ? Infinity : relayNow() - KEY_WAIT_MS;
    const isDue = ({ sealed, text, radioKey, isReported, at }) =>
      sealed && text === undefined && !isReported && (radioKey || at < before);
    for (const { message_id } of received.filter(isDue).slice(0, MAX_REPORTS)) {
      const path = `messages/${encodeURIComponent(message_id)}?reason=undecryptable`;
      await this.relay.request("DELETE", path).catch((error) => error.status === 404 || Promise.reject(error));
      // The user may have deleted the message in the meantime.
      const message = this.messages.get(message_id);
      if (message) await this.saveMessages([{ ...message, isReported: true }]);
    }
  }

  // Reloads the list of radios, the plan, the block list, and the account's name and suspension.
  refresh = coalesce(async () => {
    const get = (path) => this.relay.request("GET", path);
    const requests = [this.relay.list("nodes", "nodes"), get("blocks"), get("account"), this.refreshPlan()];
    const [{ entries: nodes, isComplete }, blocks, remote] = await Promise.all(requests);
    if (remote.name && remote.name !== this.account.name) await this.updateAccount({ name: remote.name });
    this.isSuspended = remote.is_suspended;
    this.hasAllRadios = isComplete;
    await this.findNewIds(nodes);
    if (!isComplete) {
      // Keep the names of the user's chats, whose radios may be on a later page.
      const chats = new Set([...this.messages.values()].map(({ node_id }) => node_id));
      for (const { node_id } of nodes) chats.delete(node_id);
      const known = (id) => this.details.get(id) ?? this.nodes.find(({ node_id }) => node_id === id);
      // Drop their positions, because the radios may have stopped sharing them.
      const named = [...chats].map(known).filter((radio) => radio?.long_name);
      nodes.push(...named.map((radio) => ({ ...radio, position: null })));
    }
    this.blocked = new Set(blocks.nodes);
    this.nodes = nodes.filter(({ node_id }) => node_id !== this.account.nodeId);
    await store.put({ nodes: this.nodes });
    this.emit("nodes");
  });

  // Looks up the radios of the chats that are missing from `listed`, as they may have new node ids.
  async findNewIds(listed) {
    const missing = new Set([...this.messages.values()].map(({ node_id }) => node_id));
    for (const { node_id } of listed) {
      missing.delete(node_id);
      this.checkedIds.delete(node_id);
    }
    for (const nodeId of [...missing].filter((id) => !this.checkedIds.has(id)).slice(0, MAX_ID_CHECKS)) {
      this.checkedIds.add(nodeId);
      // The radio may have expired. Opening its chat repeats the lookup.
      await this.loadRadio(nodeId).catch(() => {});
    }
  }

  // Moves a chat and its settings to the radio's new node id.
  async renumber(oldId, newId) {
    const { clear, renumbered, seen, trusted } = this;
    renumbered[oldId] = newId;
    for (const byId of [clear, seen, trusted]) if (oldId in byId) byId[newId] ??= byId[oldId];
    await this.saveMessages(this.chatMessages(oldId), { clear, renumbered, seen, trusted });
    this.emit("renumbered");
  }

  // Blocks or unblocks a radio.
  async setBlocked(nodeId, isBlocked) {
    await (isBlocked
      ? this.relay.request("POST", "blocks", { node_id: nodeId })
      : this.relay.request("DELETE", `blocks/${nodeId}`));
    await this.refresh();
  }

  // Adds a radio to the plan or removes it.
  async setInPlan(nodeId, isIncluded) {
    const path = "account/nodes";
    await (isIncluded
      ? this.relay.request("POST", path, { node_id: nodeId })
      : this.relay.request("DELETE", `${path}/${nodeId}`));
    await this.refresh();
  }

  // Returns the account's messages, plan and orders as JSON.
  export() {
    const { name, nodeId } = this.account;
    const toRecord = ({ node_id, direction, state, text, at }) => ({
      node_id,
      direction,
      state,
      text,
      at: new Date(at),
    });
    const messages = [...this.messages.values()].sort((a, b) => a.at - b.at).map(toRecord);
    return JSON.stringify({ name, node_id: nodeId, plan: this.plan, orders: this.orders.list(), messages }, null, 2);
  }

  // Deletes the account on the relay and in this browser.
  async deleteAccount() {
    // Deletion revokes the token. A poll that failed for that reason would sign in again, so
    // polling stops first, and resumes only if the deletion fails.
    let resume;
    this.paused = new Promise((resolve) => (resume = resolve));
    this.relay.cancelPolls();
    try {
      await this.relay.request("DELETE", "account");
    } catch (error) {
      resume();
      throw error;
    }
    forgetDeletedAccount();
  }

  // Deletes a chat in this browser and on the relay. Pending messages remain, because they may
  // still be refunded.
  async deleteChat(nodeId) {
    await this.reportUndecryptable(this.chatMessages(nodeId));
    await this.relay.request("DELETE", `messages/conversations/${nodeId}`);
    await this.removeLocally(this.chatMessages(nodeId).filter(({ state }) => !PENDING_STATES.includes(state)));
  }

  async delete(message) {
    await this.reportUndecryptable([message]);
    try {
      await this.relay.request("DELETE", `messages/${encodeURIComponent(message.message_id)}`);
    } catch (error) {
      // The message has expired on the relay or never reached it.
      if (error.status !== 404) throw error;
    }
    await this.removeLocally([message]);
  }

  async removeLocally(messages) {
    const ids = messages.map(({ message_id }) => message_id);
    await store.put({}, [], ids);
    for (const id of ids) this.messages.delete(id);
    this.emit("deleted", ids);
  }

  async saveMessages(changed, values = {}) {
    // A message keeps the old id as `oldNodeId`, because decryption and retries need that id.
    const messages = changed.map((update) => {
      const message = this.messages.get(update.message_id)?.isResent ? { ...update, isResent: true } : update;
      const newId = this.renumbered[message.node_id];
      return newId ? { ...message, node_id: newId, oldNodeId: message.node_id } : message;
    });
    await store.put(values, messages);
    for (const message of messages) this.messages.set(message.message_id, message);
    if (messages.length) this.emit("messages", messages);
  }

  // Returns whether a radio's key matches the pinned key. The first key seen is pinned (trust on
  // first use).
  checkKey(nodeId, publicKey) {
    return (this.trusted[nodeId] ??= publicKey) === publicKey;
  }

  // Returns the public radios whose names start with `query`, or the radio with that node id.
  async searchRadios(query) {
    if (/^![0-9a-f]{8}$/.test(query)) return [await this.relay.request("GET", `nodes/${query}`)];
    return (await this.relay.request("GET", `nodes?name=${encodeURIComponent(query)}`)).nodes;
  }

  // Returns what is known about a radio, which need not be listed publicly.
  radio(nodeId) {
    const [details, listed] = [this.details.get(nodeId), this.nodes.find(({ node_id }) => node_id === nodeId)];
    const { public_key, is_unmessagable, is_licensed } = details ?? listed ?? {};
    const radio = { node_id: nodeId, ...details, ...listed, public_key, is_unmessagable, is_licensed };
    return { ...radio, long_name: radio.long_name || nodeId };
  }

  // Returns the key that this browser trusts for a radio.
  currentKey(nodeId) {
    return this.trusted[nodeId] ?? this.radio(nodeId).public_key;
  }

  // Returns whether the relay reports a key for a radio that the user has not reviewed.
  hasNewKey(nodeId) {
    const { public_key, new_public_key } = this.details.get(nodeId) ?? {};
    return [public_key, new_public_key].some((key) => key && key !== this.currentKey(nodeId));
  }

  async loadRadio(nodeId) {
    const radio = await this.relay.request("GET", `nodes/${nodeId}`);
    if (radio.node_id !== nodeId) await this.renumber(nodeId, radio.node_id);
    await this.updateRadio(radio);
  }

  // Uses `publicKey` for all further messages to a radio.
  async acceptKey(nodeId, publicKey) {
    const radio = await this.relay.request("PUT", `nodes/${nodeId}/key`, { public_key: publicKey });
    this.trusted[nodeId] = radio.public_key;
    await this.updateRadio(radio);
  }

  // Stores a radio's keys, and checks the radio's unreadable and unverified messages against them.
  async updateRadio(radio) {
    const { node_id, public_key } = radio;
    this.details.set(node_id, radio);
    const received = this.chatMessages(node_id).filter(({ direction, sealed }) => direction === "in" && sealed);
    if (public_key && received.length) this.trusted[node_id] ??= public_key;
    const changed = [];
    for (const message of received) {
      if (message.isOfNewKey && (message.radioKey ?? message.public_key) === this.trusted[node_id]) {
        changed.push({ ...message, isOfNewKey: false });
      } else if (message.text === undefined) {
        const decrypted = await this.decryptMessage(message);
        if (decrypted.text !== undefined) changed.push(decrypted);
      }
    }
    // The user may have deleted a message in the meantime.
    const remaining = changed.filter(({ message_id }) => this.messages.has(message_id));
    await this.saveMessages(remaining, { trusted: this.trusted });
    this.emit("radio", node_id);
  }

  // Returns whether messages to a radio are sent unencrypted, because the user chose that or the
  // radio's key is unknown.
  usesPlaintext({ node_id, takes_texts }) {
    return Boolean(takes_texts && (this.clear[node_id] || !this.currentKey(node_id)));
  }

  async setPlaintext(nodeId, isPlaintext) {
    this.clear[nodeId] = isPlaintext;
    await store.put({ clear: this.clear });
  }

  // Returns the message with its decrypted text. The text is missing if the message is locked, is
  // not text or fails authentication. `isClear` marks an unencrypted message, and `isOfNewKey` marks
  // a message whose key differs from the pinned key.
  async decryptMessage(message) {
    if (!message.sealed) return { ...message, isClear: !message.is_locked };
    const cached = this.messages.get(message.message_id);
    if (cached?.text !== undefined) {
      return {
        ...message,
        ...replyFields(cached),
        text: cached.text,
        isOfNewKey: cached.isOfNewKey,
        radioKey: cached.radioKey,
      };
    }
    const { node_id, direction, public_key, other_public_keys = [] } = message;
    const trustedKey = this.trusted[node_id] ?? public_key ?? this.currentKey(node_id);
    // A message can arrive before the announcement of its key, so also try the radio's latest keys.
    const announced = this.radio(node_id).announced_keys?.map((key) => key.public_key) ?? [];
    const keys = new Set([public_key, trustedKey, ...other_public_keys, ...announced].filter(Boolean));
    const sender = nodeNumber(direction === "out" ? this.account.nodeId : (message.oldNodeId ?? node_id));
    const { packet_id, payload } = message.sealed;
    for (const radioKey of keys) {
      try {
        const key = await deriveSharedKey(this.account.node.privateKey, fromBase64(radioKey));
        const plaintext = await decrypt(key, packet_id, sender, fromBase64(payload));
        const isOfNewKey = direction === "in" && radioKey !== trustedKey;
        return { ...message, ...decodeReply(plaintext), text: decodeText(plaintext), radioKey, isOfNewKey };
      } catch {
        // The message was encrypted with another key.
      }
    }
    return message;
  }

  async enqueue(nodeId, text, isPlaintext = false, reply = {}, id = crypto.randomUUID()) {
    const fields = { message_id: id, node_id: nodeId, direction: "out", isClear: isPlaintext };
    const message = { ...fields, ...reply, state: UNSENT, states: [], text, at: relayNow() };
    await this.saveMessages([message]);
    this.send(message);
  }

  // Returns whether the user has sent a message again, in any browser.
  wasResent(message) {
    return Boolean(message.isResent) || this.messages.has(resendId(message));
  }

  // Sends a message again, at most once. The radio shows plaintext in another chat, where a message
  // that was encrypted cannot be a reply or a reaction.
  resend(message, isPlaintext = message.isClear) {
    const id = resendId(message);
    return navigator.locks.request("resend", async () => {
      // Another tab may have stored the copy.
      const copy = await store.getMessage(id);
      const reply = isPlaintext === message.isClear ? replyFields(message) : {};
      if (copy) await this.saveMessages([copy]);
      else if (!(await store.getMessage(message.message_id))?.isResent) {
        await this.enqueue(message.node_id, message.text, isPlaintext, reply, id);
      }
      const original = this.messages.get(message.message_id);
      if (original) await this.saveMessages([{ ...original, isResent: true }]);
    });
  }

  // Sends a stored message, retrying temporary failures. A lock per radio keeps messages in order
  // across browser tabs.
  send({ message_id, node_id }) {
    return navigator.locks.request(`to ${node_id}`, async () => {
      for (let backoffMs = MIN_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
        const message = await store.getMessage(message_id);
        if (message?.state !== UNSENT) return;
        try {
          const content = message.isClear
            ? { text: message.text.replace(/\s+/g, " "), ...replyFields(message) }
            : await this.encryptMessage(message);
          if (!content) return await this.updateUnsynced(message, { state: "FAILED", reason: NEW_KEY });
          const body = { message_id, target_node_id: message.oldNodeId ?? node_id, ...content };
          const { state } = await this.relay.request("POST", "messages", body);
          return await this.updateUnsynced(message, { state });
        } catch (error) {
          // Another browser has resent the same message, and the change feed will bring its copy.
          if (error.code === "message_id_in_use") return await this.updateUnsynced(message, { state: "PENDING" });
          if (error.isFinal) {
            this.refreshPlan();
            return await this.updateUnsynced(message, { state: "FAILED", reason: error.code });
          }
          // Show a reason only if the relay asked for the delay.
          if (error.waitMs) await this.updateUnsynced(message, { reason: error.code });
          await sleepWithJitter(Math.max(backoffMs, error.waitMs ?? 0));
        }
      }
    });
  }

  // Updates a message unless the relay has already reported its state, which is more recent.
  async updateUnsynced({ message_id }, changes) {
    const message = this.messages.get(message_id);
    // The user may have deleted the message in the meantime.
    if (message && !message.seq) await this.saveMessages([{ ...message, reason: undefined, ...changes }]);
  }

  // Encrypts a message, or returns undefined if the radio's key has changed. The packets are stored
  // before they are sent, so that retries are idempotent.
  async encryptMessage(message) {
    if (message.packets) return { sealed: message.packets };
    const get = (path) => this.relay.request("GET", path);
    const [radio, account] = await Promise.all([`nodes/${message.node_id}`, "account"].map(get));
    this.checkOwnKey(account);
    const isTrusted = this.checkKey(message.node_id, radio.public_key);
    await store.put({ trusted: this.trusted });
    if (!isTrusted) return undefined;
    const { packet_ids } = await this.relay.request("POST", "packet-ids", { count: PACKETS_PER_MESSAGE });
    const key = await deriveSharedKey(this.account.node.privateKey, fromBase64(radio.public_key));
    const sender = nodeNumber(this.account.nodeId);
    const packets = packet_ids.map(async (packet_id) => {
      const payload = toBase64(await encrypt(key, packet_id, sender, encodeText(message.text, message)));
      return { packet_id, payload };
    });
    const sealed = await Promise.all(packets);
    await this.updateUnsynced(message, { packets: sealed });
    return { sealed };
  }

  // Returns the messages exchanged with a radio, oldest first.
  chatMessages(nodeId) {
    const messages = [...this.messages.values()].filter(({ node_id }) => node_id === nodeId);
    return messages.sort((a, b) => a.at - b.at);
  }

  isUnread({ direction, node_id, at }) {
    return direction === "in" && at > (this.seen[node_id] ?? this.account.since);
  }

  // Marks all messages from a radio as read.
  async markRead(nodeId) {
    const last = this.chatMessages(nodeId).findLast((message) => this.isUnread(message));
    if (!last) return;
    this.seen[nodeId] = last.at;
    this.emit("seen");
    await store.put({ seen: this.seen });
  }

  emit(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
