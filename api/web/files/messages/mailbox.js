// An account's messages. What it writes is kept, sealed and sent as soon as there is a network; what radios answer is
// opened here alone.

import { fromBase64, toBase64 } from "../bytes.js";
import { deriveSharedKey, decodeText, encodeText, decrypt, encrypt } from "./radio-crypto.js";
import { RelayClient } from "./relay-client.js";
import * as store from "./store.js";
import { deriveKeyPair } from "./recovery-phrase.js";

// How long the relay waits for something new before it answers.
const LONG_POLL_SECONDS = 50;
const [MIN_BACKOFF_MS, MAX_BACKOFF_MS] = [1000, 60_000];
// One to send, and others for when the radio asks for it anew: each goes on the air under an id of its own.
const PACKETS_PER_MESSAGE = 3;
// Node numbers are short, so a key's may be taken.
const MAX_KEY_ATTEMPTS = 100;

// What radios have room for.
const MAX_NAME_BYTES = 32;
// How long the relay looks after an order: somebody may pay late.
const ORDER_TRACKING_MS = 3 * 86_400_000;

// The state of what the relay does not have yet.
export const UNSENT = "WRITTEN";
// What may still be given back to its month.
export const PENDING_STATES = [UNSENT, "PENDING", "QUEUED"];
// Why something was not sent to a radio that was reset, or that somebody pretends to be.
const NEW_KEY = "new_key";

// As much of a name as fits, in whole letters.
function truncateName(name) {
  const characters = [...name];
  while (new TextEncoder().encode(characters.join("")).length > MAX_NAME_BYTES) characters.pop();
  return characters.join("").trim();
}

const nodeNumber = (nodeId) => parseInt(nodeId.slice(1), 16);

// Until then, or until the network is back.
const sleepWithJitter = (ms) =>
  new Promise((resolve) => {
    const timer = setTimeout(wake, ms * (0.75 + Math.random() / 4));
    function wake() {
      clearTimeout(timer);
      removeEventListener("online", wake);
      resolve();
    }
    addEventListener("online", wake);
  });

export class Mailbox extends EventTarget {
  constructor(baseUrl, account, messages, stored) {
    super();
    const { after = 0, clear = {}, nodes = [], orders = [], relay = [], seen = {}, trusted = {} } = stored;
    this.relay = new RelayClient([baseUrl, ...relay], account.key);
    this.account = account;
    this.messages = new Map(messages.map((message) => [message.message_id, message]));
    Object.assign(this, { after, clear, nodes, orders, seen, trusted });
    this.blocked = new Set();
  }

  // The account of this browser, if there is one.
  static async load(baseUrl) {
    const account = await store.get("account");
    if (!account) return undefined;
    const keys = ["after", "clear", "nodes", "orders", "relay", "seen", "trusted"];
    const stored = await Promise.all(keys.map(async (name) => [name, await store.get(name)]));
    return new Mailbox(baseUrl, account, await store.getMessages(), Object.fromEntries(stored));
  }

  // A new account, or without a `name` the one that was made of this entropy; nothing where there is none.
  static async createOrRestore(baseUrl, entropy, name) {
    const key = await deriveKeyPair("Ed25519", ["sign"], entropy, "account");
    const remote = await new RelayClient([baseUrl], key).request("GET", "account");
    if (!remote.node_id && !name) return undefined;
    for (let attempt = 0; attempt < MAX_KEY_ATTEMPTS; attempt++) {
      const node = await deriveKeyPair("X25519", ["deriveBits"], entropy, `node ${attempt}`);
      if (remote.public_key && remote.public_key !== node.publicKey) continue;
      // Whoever types the words has them written down.
      const account = { key, node, name: name ?? remote.name, entropy: name && entropy, since: Date.now() };
      const mailbox = new Mailbox(baseUrl, account, [], {});
      try {
        await mailbox.ensureRegistered();
        return mailbox;
      } catch (error) {
        if (error.code !== "node_id_taken") throw error;
      }
    }
    throw new Error("all node numbers derived from this recovery phrase are taken");
  }

  // Makes sure that the relay knows this account's node.
  async ensureRegistered() {
    const { account, relay } = this;
    const remote = await relay.request("GET", "account");
    await this.updateAccount({
      name: remote.name ?? account.name,
      nodeId: remote.node_id ?? (await this.registerNode(account.name)),
    });
  }

  async registerNode(name) {
    const node = { public_key: this.account.node.publicKey, name: truncateName(name) };
    return (await this.relay.request("PUT", "account/node", node)).node_id;
  }

  async rename(name) {
    await this.registerNode(name);
    await this.updateAccount({ name: truncateName(name) });
  }

  async updateAccount(changes) {
    Object.assign(this.account, changes);
    await store.put({ account: this.account });
  }

  // Never ends: sends what waits, and takes what is new.
  async run() {
    const unsent = [...this.messages.values()].filter(({ state }) => state === UNSENT);
    for (const message of unsent.sort((a, b) => a.at - b.at)) this.send(message);
    for (
      let backoffMs = MIN_BACKOFF_MS;
      ;
      backoffMs = this.lastError ? Math.min(2 * backoffMs, MAX_BACKOFF_MS) : MIN_BACKOFF_MS
    ) {
      try {
        await this.poll();
        this.lastError = undefined;
      } catch (error) {
        this.lastError = error;
      }
      await this.paused;
      this.emit("connection");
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
    // After trouble an answer comes at once, and says that it is over.
    const wait = this.lastError ? 0 : LONG_POLL_SECONDS;
    const path = `messages/changes?after=${this.after}&wait=${wait}`;
    const { messages, after } = await this.relay.request("GET", path, undefined, 1000 * wait);
    const decrypted = await Promise.all(messages.map((message) => this.decryptMessage(message)));
    await this.saveMessages(decrypted, { after, trusted: this.trusted });
    this.after = after;
  }

  // Whom one may write to, how often, and whom one wants nothing of.
  async refresh() {
    const get = (path) => this.relay.request("GET", path);
    const [{ nodes }, plan, blocks] = await Promise.all(["nodes", "billing/subscription", "blocks"].map(get));
    this.plan = plan;
    this.blocked = new Set(blocks.nodes);
    this.nodes = nodes.filter(({ node_id }) => node_id !== this.account.nodeId);
    await store.put({ nodes: this.nodes });
    this.emit("nodes");
    this.emit("plan");
  }

  // Wants nothing more of a radio, or does again.
  async setBlocked(nodeId, isBlocked) {
    await (isBlocked
      ? this.relay.request("POST", "blocks", { node_id: nodeId })
      : this.relay.request("DELETE", `blocks/${nodeId}`));
    await this.refresh();
  }

  // Names a radio that the plan is for, or takes it back.
  async setInPlan(nodeId, isIncluded) {
    const path = "account/nodes";
    await (isIncluded
      ? this.relay.request("POST", path, { node_id: nodeId })
      : this.relay.request("DELETE", `${path}/${nodeId}`));
    await this.refresh();
  }

  // Orders a plan, to be paid elsewhere.
  async createOrder(plan, months) {
    const order = await this.relay.request("POST", "billing/invoices", { plan, months });
    await this.saveOrders([{ ...order, plan, months, state: "open", at: Date.now() }, ...this.orders]);
  }

  // Asks whether what was ordered is paid.
  async refreshOrders() {
    const refreshOrder = async (order) => {
      if (order.state === "paid" || Date.now() - order.at > ORDER_TRACKING_MS) return order;
      const { state } = await this.relay.request("GET", `billing/invoices/${order.order_id}`);
      return { ...order, state };
    };
    const orders = await Promise.all(this.orders.map(refreshOrder));
    const hasChanged = orders.some(({ state }, index) => state !== this.orders[index].state);
    await this.saveOrders(orders);
    if (hasChanged) await this.refresh();
  }

  async saveOrders(orders) {
    this.orders = orders;
    await store.put({ orders });
  }

  // All that was said, for whoever wants to keep it.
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
    return JSON.stringify({ name, node_id: nodeId, plan: this.plan, orders: this.orders, messages }, null, 2);
  }

  // The relay forgets the account, and so does this browser.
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
    store.deleteDatabase();
  }

  // Deletes what was said with a radio, here and at the relay. What waits for a gateway stays: it may be given back.
  async deleteChat(nodeId) {
    await this.relay.request("DELETE", `messages/conversations/${nodeId}`);
    await this.removeLocally(this.chatMessages(nodeId).filter(({ state }) => !PENDING_STATES.includes(state)));
  }

  async delete(message) {
    try {
      await this.relay.request("DELETE", `messages/${encodeURIComponent(message.message_id)}`);
    } catch (error) {
      // Time has deleted it there, or it never arrived.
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

  async saveMessages(messages, values = {}) {
    await store.put(values, messages);
    for (const message of messages) this.messages.set(message.message_id, message);
    if (messages.length) this.emit("messages", messages);
  }

  // Whether a radio's key is the one that it had.
  checkKey(nodeId, publicKey) {
    return (this.trusted[nodeId] ??= publicKey) === publicKey;
  }

  // Whether texts to a radio go out in clear: where somebody wants that, or there is no other way.
  usesPlaintext({ node_id, public_key, takes_texts }) {
    return Boolean(takes_texts && (this.clear[node_id] || !public_key));
  }

  async setPlaintext(nodeId, isPlaintext) {
    this.clear[nodeId] = isPlaintext;
    await store.put({ clear: this.clear });
  }

  // With its text, if it is one and was sealed by who is said to have written it.
  async decryptMessage(message) {
    if (!message.sealed) return { ...message, isClear: true };
    const cached = this.messages.get(message.message_id);
    if (cached?.text !== undefined) return { ...message, text: cached.text, isOfNewKey: cached.isOfNewKey };
    // What goes to a radio that nobody has found yet has none.
    if (!message.public_key) return message;
    const hasNewKey = !this.checkKey(message.node_id, message.public_key);
    try {
      const key = await deriveSharedKey(this.account.node.privateKey, fromBase64(message.public_key));
      const sender = message.direction === "out" ? this.account.nodeId : message.node_id;
      const { packet_id, payload } = message.sealed;
      const plaintext = await decrypt(key, packet_id, nodeNumber(sender), fromBase64(payload));
      return { ...message, text: decodeText(plaintext), isOfNewKey: hasNewKey };
    } catch {
      return message;
    }
  }

  async enqueue(nodeId, text, isPlaintext = false) {
    const fields = { message_id: crypto.randomUUID(), node_id: nodeId, direction: "out", isClear: isPlaintext };
    const message = { ...fields, state: UNSENT, states: [], text, at: Date.now() };
    await this.saveMessages([message]);
    this.send(message);
  }

  // Writes what was not delivered anew. Who does so although the key is new trusts that one.
  resend({ node_id, text, reason, isClear: isPlaintext }) {
    if (reason === NEW_KEY) delete this.trusted[node_id];
    return this.enqueue(node_id, text, isPlaintext);
  }

  // Texts reach a radio in the order in which they were written, whichever window they were written in.
  send({ message_id, node_id }) {
    return navigator.locks.request(`to ${node_id}`, async () => {
      for (let backoffMs = MIN_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
        const message = await store.getMessage(message_id);
        if (message?.state !== UNSENT) return;
        try {
          const content = message.isClear
            ? { text: message.text.replace(/\s+/g, " ") }
            : await this.encryptMessage(message);
          if (!content) return await this.updateUnsynced(message, { state: "FAILED", reason: NEW_KEY });
          const body = { message_id, target_node_id: node_id, ...content };
          const { state } = await this.relay.request("POST", "messages", body);
          return await this.updateUnsynced(message, { state });
        } catch (error) {
          if (error.isFinal) return await this.updateUnsynced(message, { state: "FAILED", reason: error.code });
          // Said only where it is the relay that has it wait.
          if (error.waitMs) await this.updateUnsynced(message, { reason: error.code });
          await sleepWithJitter(Math.max(backoffMs, error.waitMs ?? 0));
        }
      }
    });
  }

  // What the relay has told since is newer.
  async updateUnsynced({ message_id }, changes) {
    const message = this.messages.get(message_id);
    // Somebody may have deleted it meanwhile.
    if (message && !message.seq) await this.saveMessages([{ ...message, reason: undefined, ...changes }]);
  }

  // Kept before it is sent, so that it is sent once, however often. Nothing where the radio has a new key.
  async encryptMessage(message) {
    if (message.packets) return { sealed: message.packets };
    const radio = await this.relay.request("GET", `nodes/${message.node_id}`);
    const isTrusted = this.checkKey(message.node_id, radio.public_key);
    await store.put({ trusted: this.trusted });
    if (!isTrusted) return undefined;
    const { packet_ids } = await this.relay.request("POST", "packet-ids", { count: PACKETS_PER_MESSAGE });
    const key = await deriveSharedKey(this.account.node.privateKey, fromBase64(radio.public_key));
    const sender = nodeNumber(this.account.nodeId);
    const packets = packet_ids.map(async (packet_id) => {
      const payload = toBase64(await encrypt(key, packet_id, sender, encodeText(message.text)));
      return { packet_id, payload };
    });
    const sealed = await Promise.all(packets);
    await this.updateUnsynced(message, { packets: sealed });
    return { sealed };
  }

  // What was said with a radio, the first of it first.
  chatMessages(nodeId) {
    const messages = [...this.messages.values()].filter(({ node_id }) => node_id === nodeId);
    return messages.sort((a, b) => a.at - b.at);
  }

  isUnread({ direction, node_id, at }) {
    return direction === "in" && at > (this.seen[node_id] ?? this.account.since);
  }

  // Somebody has read what this radio wrote.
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
