// An account's messages. What it writes is kept, sealed and sent as soon as there is a network; what radios answer is
// opened here alone.

import { fromBase64, toBase64 } from "../bytes.js";
import { agree, decode, encode, open, seal } from "./radio-crypto.js";
import { Relay } from "./relay-client.js";
import * as store from "./store.js";
import { makeKey } from "./recovery-phrase.js";

// How long the relay waits for something new before it answers.
const WAIT_SECONDS = 50;
const [PAUSE_MIN, PAUSE_MAX] = [1000, 60_000];
// One to send, and others for when the radio asks for it anew: each goes on the air under an id of its own.
const PACKETS = 3;
// Node numbers are short, so a key's may be taken.
const KEYS_MAX = 100;

// What radios have room for.
const NAME_BYTES_MAX = 32;
// How long the relay looks after an order: somebody may pay late.
const ORDER_MS = 3 * 86_400_000;

// The state of what the relay does not have yet.
export const WRITTEN = "WRITTEN";
// What may still be given back to its month.
export const WAITS = [WRITTEN, "PENDING", "QUEUED"];
// Why something was not sent to a radio that was reset, or that somebody pretends to be.
const NEW_KEY = "new_key";

// As much of a name as fits, in whole letters.
function fit(name) {
  const letters = [...name];
  while (new TextEncoder().encode(letters.join("")).length > NAME_BYTES_MAX) letters.pop();
  return letters.join("").trim();
}

const numberOf = (nodeId) => parseInt(nodeId.slice(1), 16);

// Until then, or until the network is back.
const rest = (ms) =>
  new Promise((resolve) => {
    const timer = setTimeout(end, ms * (0.75 + Math.random() / 4));
    function end() {
      clearTimeout(timer);
      removeEventListener("online", end);
      resolve();
    }
    addEventListener("online", end);
  });

export class Mailbox extends EventTarget {
  constructor(home, account, messages, kept) {
    super();
    const { after = 0, clear = {}, nodes = [], orders = [], relay = [], seen = {}, trusted = {} } = kept;
    this.relay = new Relay([home, ...relay], account.key);
    this.account = account;
    this.messages = new Map(messages.map((message) => [message.message_id, message]));
    Object.assign(this, { after, clear, nodes, orders, seen, trusted });
    this.blocked = new Set();
  }

  // The account of this browser, if there is one.
  static async load(home) {
    const account = await store.get("account");
    if (!account) return undefined;
    const names = ["after", "clear", "nodes", "orders", "relay", "seen", "trusted"];
    const kept = await Promise.all(names.map(async (name) => [name, await store.get(name)]));
    return new Mailbox(home, account, await store.getMessages(), Object.fromEntries(kept));
  }

  // A new account, or without a `name` the one that was made of this entropy; nothing where there is none.
  static async begin(home, entropy, name) {
    const key = await makeKey("Ed25519", ["sign"], entropy, "account");
    const known = await new Relay([home], key).ask("GET", "account");
    if (!known.node_id && !name) return undefined;
    for (let draw = 0; draw < KEYS_MAX; draw++) {
      const node = await makeKey("X25519", ["deriveBits"], entropy, `node ${draw}`);
      if (known.public_key && known.public_key !== node.publicKey) continue;
      // Whoever types the words has them written down.
      const account = { key, node, name: name ?? known.name, entropy: name && entropy, since: Date.now() };
      const mailbox = new Mailbox(home, account, [], {});
      try {
        await mailbox.join();
        return mailbox;
      } catch (error) {
        if (error.code !== "node_id_taken") throw error;
      }
    }
    throw new Error("no key has a number that is free");
  }

  // Makes sure that the relay knows this account's node.
  async join() {
    const { account, relay } = this;
    const known = await relay.ask("GET", "account");
    await this.keep({ name: known.name ?? account.name, nodeId: known.node_id ?? (await this.announce(account.name)) });
  }

  async announce(name) {
    const node = { public_key: this.account.node.publicKey, name: fit(name) };
    return (await this.relay.ask("PUT", "account/node", node)).node_id;
  }

  async rename(name) {
    await this.announce(name);
    await this.keep({ name: fit(name) });
  }

  async keep(changes) {
    Object.assign(this.account, changes);
    await store.put({ account: this.account });
  }

  // Never ends: sends what waits, and takes what is new.
  async run() {
    const waiting = [...this.messages.values()].filter(({ state }) => state === WRITTEN);
    for (const message of waiting.sort((one, other) => one.at - other.at)) this.send(message);
    for (let pause = PAUSE_MIN; ; pause = this.trouble ? Math.min(2 * pause, PAUSE_MAX) : PAUSE_MIN) {
      try {
        await this.hear();
        this.trouble = undefined;
      } catch (error) {
        this.trouble = error;
      }
      await this.paused;
      this.tell("link");
      if (this.trouble) await rest(pause);
    }
  }

  async hear() {
    if (!this.isReady) {
      await this.join();
      await store.put({ relay: await this.relay.learnNodes() });
      await this.look();
      this.isReady = true;
    }
    // After trouble an answer comes at once, and says that it is over.
    const wait = this.trouble ? 0 : WAIT_SECONDS;
    const path = `messages/changes?after=${this.after}&wait=${wait}`;
    const { messages, after } = await this.relay.ask("GET", path, undefined, 1000 * wait);
    const read = await Promise.all(messages.map((message) => this.read(message)));
    await this.update(read, { after, trusted: this.trusted });
    this.after = after;
  }

  // Whom one may write to, how often, and whom one wants nothing of.
  async look() {
    const ask = (path) => this.relay.ask("GET", path);
    const [{ nodes }, plan, blocks] = await Promise.all(["nodes", "billing/subscription", "blocks"].map(ask));
    this.plan = plan;
    this.blocked = new Set(blocks.nodes);
    this.nodes = nodes.filter(({ node_id }) => node_id !== this.account.nodeId);
    await store.put({ nodes: this.nodes });
    this.tell("nodes");
    this.tell("plan");
  }

  // Wants nothing more of a radio, or does again.
  async block(nodeId, isBlocked) {
    await (isBlocked ? this.relay.ask("POST", "blocks", { node_id: nodeId }) : this.relay.ask("DELETE", `blocks/${nodeId}`));
    await this.look();
  }

  // Names a radio that the plan is for, or takes it back.
  async name(nodeId, isNamed) {
    const path = "account/nodes";
    await (isNamed ? this.relay.ask("POST", path, { node_id: nodeId }) : this.relay.ask("DELETE", `${path}/${nodeId}`));
    await this.look();
  }

  // Orders a plan, to be paid elsewhere.
  async order(plan, months) {
    const order = await this.relay.ask("POST", "billing/invoices", { plan, months });
    await this.keepOrders([{ ...order, plan, months, state: "open", at: Date.now() }, ...this.orders]);
  }

  // Asks whether what was ordered is paid.
  async settleOrders() {
    const settle = async (order) => {
      if (order.state === "paid" || Date.now() - order.at > ORDER_MS) return order;
      const { state } = await this.relay.ask("GET", `billing/invoices/${order.order_id}`);
      return { ...order, state };
    };
    const orders = await Promise.all(this.orders.map(settle));
    const isPaid = orders.some(({ state }, at) => state !== this.orders[at].state);
    await this.keepOrders(orders);
    if (isPaid) await this.look();
  }

  async keepOrders(orders) {
    this.orders = orders;
    await store.put({ orders });
  }

  // All that was said, for whoever wants to keep it.
  export() {
    const { name, nodeId } = this.account;
    const plain = ({ node_id, direction, state, text, at }) => ({ node_id, direction, state, text, at: new Date(at) });
    const messages = [...this.messages.values()].sort((one, other) => one.at - other.at).map(plain);
    return JSON.stringify({ name, node_id: nodeId, plan: this.plan, orders: this.orders, messages }, null, 2);
  }

  // The relay forgets the account, and so does this browser.
  async leave() {
    // Deletion revokes the token. A poll that failed for that reason would sign in again, so
    // polling stops first, and resumes only if the deletion fails.
    let resume;
    this.paused = new Promise((resolve) => (resume = resolve));
    this.relay.cancelPolls();
    try {
      await this.relay.ask("DELETE", "account");
    } catch (error) {
      resume();
      throw error;
    }
    store.forget();
  }

  // Deletes what was said with a radio, here and at the relay. What waits for a gateway stays: it may be given back.
  async deleteTalk(nodeId) {
    await this.relay.ask("DELETE", `messages/conversations/${nodeId}`);
    await this.drop(this.talk(nodeId).filter(({ state }) => !WAITS.includes(state)));
  }

  async delete(message) {
    try {
      await this.relay.ask("DELETE", `messages/${encodeURIComponent(message.message_id)}`);
    } catch (error) {
      // Time has deleted it there, or it never arrived.
      if (error.status !== 404) throw error;
    }
    await this.drop([message]);
  }

  async drop(messages) {
    const ids = messages.map(({ message_id }) => message_id);
    await store.put({}, [], ids);
    for (const id of ids) this.messages.delete(id);
    this.tell("dropped", ids);
  }

  async update(messages, values = {}) {
    await store.put(values, messages);
    for (const message of messages) this.messages.set(message.message_id, message);
    if (messages.length) this.tell("messages", messages);
  }

  // Whether a radio's key is the one that it had.
  trust(nodeId, publicKey) {
    return (this.trusted[nodeId] ??= publicKey) === publicKey;
  }

  // Whether texts to a radio go out in clear: where somebody wants that, or there is no other way.
  isClear({ node_id, public_key, takes_texts }) {
    return Boolean(takes_texts && (this.clear[node_id] || !public_key));
  }

  async setClear(nodeId, isClear) {
    this.clear[nodeId] = isClear;
    await store.put({ clear: this.clear });
  }

  // With its text, if it is one and was sealed by who is said to have written it.
  async read(message) {
    if (!message.sealed) return { ...message, isClear: true };
    const known = this.messages.get(message.message_id);
    if (known?.text !== undefined) return { ...message, text: known.text, isOfNewKey: known.isOfNewKey };
    // What goes to a radio that nobody has found yet has none.
    if (!message.public_key) return message;
    const isOfNewKey = !this.trust(message.node_id, message.public_key);
    try {
      const key = await agree(this.account.node.privateKey, fromBase64(message.public_key));
      const writer = message.direction === "out" ? this.account.nodeId : message.node_id;
      const { packet_id, payload } = message.sealed;
      const plain = await open(key, packet_id, numberOf(writer), fromBase64(payload));
      return { ...message, text: decode(plain), isOfNewKey };
    } catch {
      return message;
    }
  }

  async write(nodeId, text, isClear = false) {
    const about = { message_id: crypto.randomUUID(), node_id: nodeId, direction: "out", isClear };
    const message = { ...about, state: WRITTEN, states: [], text, at: Date.now() };
    await this.update([message]);
    this.send(message);
  }

  // Writes what was not delivered anew. Who does so although the key is new trusts that one.
  again({ node_id, text, reason, isClear }) {
    if (reason === NEW_KEY) delete this.trusted[node_id];
    return this.write(node_id, text, isClear);
  }

  // Texts reach a radio in the order in which they were written, whichever window they were written in.
  send({ message_id, node_id }) {
    return navigator.locks.request(`to ${node_id}`, async () => {
      for (let pause = PAUSE_MIN; ; pause = Math.min(2 * pause, PAUSE_MAX)) {
        const message = await store.getMessage(message_id);
        if (message?.state !== WRITTEN) return;
        try {
          const said = message.isClear ? { text: message.text.replace(/\s+/g, " ") } : await this.seal(message);
          if (!said) return await this.settle(message, { state: "FAILED", reason: NEW_KEY });
          const body = { message_id, target_node_id: node_id, ...said };
          const { state } = await this.relay.ask("POST", "messages", body);
          return await this.settle(message, { state });
        } catch (error) {
          if (error.isFinal) return await this.settle(message, { state: "FAILED", reason: error.code });
          // Said only where it is the relay that has it wait.
          if (error.waitMs) await this.settle(message, { reason: error.code });
          await rest(Math.max(pause, error.waitMs ?? 0));
        }
      }
    });
  }

  // What the relay has told since is newer.
  async settle({ message_id }, changes) {
    const message = this.messages.get(message_id);
    // Somebody may have deleted it meanwhile.
    if (message && !message.seq) await this.update([{ ...message, reason: undefined, ...changes }]);
  }

  // Kept before it is sent, so that it is sent once, however often. Nothing where the radio has a new key.
  async seal(message) {
    if (message.packets) return { sealed: message.packets };
    const radio = await this.relay.ask("GET", `nodes/${message.node_id}`);
    const isTrusted = this.trust(message.node_id, radio.public_key);
    await store.put({ trusted: this.trusted });
    if (!isTrusted) return undefined;
    const { packet_ids } = await this.relay.ask("POST", "packet-ids", { count: PACKETS });
    const key = await agree(this.account.node.privateKey, fromBase64(radio.public_key));
    const own = numberOf(this.account.nodeId);
    const packets = packet_ids.map(async (packet_id) => {
      const payload = toBase64(await seal(key, packet_id, own, encode(message.text)));
      return { packet_id, payload };
    });
    const sealed = await Promise.all(packets);
    await this.settle(message, { packets: sealed });
    return { sealed };
  }

  // What was said with a radio, the first of it first.
  talk(nodeId) {
    const said = [...this.messages.values()].filter(({ node_id }) => node_id === nodeId);
    return said.sort((one, other) => one.at - other.at);
  }

  isNew({ direction, node_id, at }) {
    return direction === "in" && at > (this.seen[node_id] ?? this.account.since);
  }

  // Somebody has read what this radio wrote.
  async see(nodeId) {
    const last = this.talk(nodeId).findLast((message) => this.isNew(message));
    if (!last) return;
    this.seen[nodeId] = last.at;
    this.tell("seen");
    await store.put({ seen: this.seen });
  }

  tell(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
