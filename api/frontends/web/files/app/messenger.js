// The messenger without its views: the connection to the relay, and the actions of the user.

import { failure } from "../errors.js";
import { encodeBackup, restoreBackup } from "./backup.js";
import { cleanName, cleanText, isUserId, parseObject, requireName } from "./formats.js";
import { directChatId, groupChatId } from "./history.js";
import { Inbox } from "./inbox.js";
import { announce, confirmDelivery, Outbox } from "./outbox.js";
import { createDeviceId, discoverRelay, Session, sleep } from "./session.js";

// Pause before the next session after one has failed.
const RESTART_MS = 5000;
// The first session downloads the MLS module, which takes this long on a slow mobile network.
const START_TIMEOUT_MS = 60_000;
// What the relay does with the devices of a chat, by the chat's status. An approved device can wake
// this device with a call.
const POLICIES = { active: "approved", blocked: "blocked" };
// A call needs a few dozen signals. Further signals are dropped while this many wait for their check.
const MAX_PENDING_SIGNALS = 256;

// Emits these events:
// - `connection`: `node`, `error` or `session` has changed
// - `message`: a new message has arrived
// - `progress`: `{ message, fraction }` of an upload or a download
// - `signal`: `{ chat, peer, signal }` of a call, where `peer` is `{ group, device }`
export class Messenger extends EventTarget {
  // The URL of the connected node.
  node;
  // The error that ended the last session.
  error;
  session;
  #storeName;
  #running;
  // Signals are checked one at a time, which keeps their order.
  #signals = Promise.resolve();
  #pendingSignals = 0;

  // `storeName` names the SDK's databases.
  constructor(history, storeName) {
    super();
    this.history = history;
    this.#storeName = storeName;
  }

  get account() {
    return this.history.account;
  }

  // Returns the session, for actions that fail rather than wait while the app is offline. Waits for a
  // session that is still starting.
  async startedSession() {
    if (!this.session && this.#running) await this.#waitFor(() => this.session, AbortSignal.timeout(START_TIMEOUT_MS));
    if (!this.session) throw failure("unreachable");
    return this.session;
  }

  async groups() {
    return (await this.startedSession()).groups;
  }

  // Resolves when a node has accepted the connection.
  connected() {
    return this.#waitFor(() => this.node);
  }

  #waitFor(condition, signal) {
    return new Promise((resolve) => {
      const check = () => {
        if (!condition() && !signal?.aborted) return;
        this.removeEventListener("connection", check);
        resolve();
      };
      this.addEventListener("connection", check);
      signal?.addEventListener("abort", check);
      check();
    });
  }

  // Registers the device, and links it to the user with this recovery phrase. Creates a user if there
  // is no phrase. A repeated attempt uses the same id, keys and new phrase.
  async register(invite, phrase) {
    const { account, history } = this;
    const deviceId = await createDeviceId(this.#storeName);
    Object.assign(account, { deviceId, invite, relay: await discoverRelay() });
    await history.save();
    const session = await Session.connect(this.#storeName, account);
    try {
      await session.openGroups(this.#storeName);
      const { groups } = session;
      if (phrase === undefined) account.phrase ??= await groups.generatePhrase();
      // A new phrase must be on disk before its user exists.
      await history.save();
      const backups = await groups.link(phrase ?? account.phrase);
      const infos = await groups.list();
      account.user = groups.user;
      if (phrase !== undefined) account.phrase = undefined;
      for (const backup of backups) restoreBackup(history, backup, infos);
      await history.save();
    } finally {
      await session.close();
    }
  }

  // Erases the recovery phrase, after the user has saved it.
  erasePhrase() {
    this.account.phrase = undefined;
    return this.history.save();
  }

  // Connects, and stays connected until `stop` is called.
  start() {
    if (this.#running) return;
    const controller = new AbortController();
    this.#running = { controller, done: this.#run(controller.signal) };
  }

  async stop() {
    this.#running?.controller.abort();
    await this.#running?.done;
    this.#running = undefined;
  }

  async #run(signal) {
    while (!signal.aborted) {
      this.#refreshRelay();
      await this.#runSession(signal).catch((error) => signal.aborted || (this.error = error));
      this.session = this.node = undefined;
      this.#emit("connection");
      await sleep(RESTART_MS, signal);
    }
  }

  // The next session uses the result. The saved details remain if the relay is unreachable.
  async #refreshRelay() {
    const relay = await discoverRelay().catch(() => undefined);
    if (relay) this.account.relay = relay;
  }

  async #runSession(signal) {
    const session = await Session.connect(this.#storeName, this.account, {
      onSignal: (device, bytes) => this.#queueSignal(session, device, bytes),
      onConnectionChange: (node) => {
        this.node = node;
        if (node) this.error = undefined;
        this.#emit("connection");
      },
    });
    signal.addEventListener("abort", () => session.close(), { signal: session.signal });
    try {
      signal.throwIfAborted();
      await session.openGroups(this.#storeName);
      this.session = session;
      this.#emit("connection");
      await new Promise((resolve, onFailure) => {
        const listener = {
          onFailure,
          onMessage: (message) => this.#emit("message", message),
          onProgress: (message, fraction) => this.#emit("progress", { message, fraction }),
        };
        new Outbox(this.history, session, listener).start();
        this.#applyPolicies(session).catch(onFailure);
        this.#updateBackup(session).catch(onFailure);
        this.#checkSources(session).catch(onFailure);
        new Inbox(this.history, session, listener).run().then(resolve, onFailure);
      });
    } finally {
      await session.close();
    }
  }

  // Runs the tasks that `nextTask` returns until the session ends. If there is no task, waits for a
  // change of the history.
  async #followHistory(session, nextTask) {
    let wake;
    this.history.addEventListener("change", () => wake?.(), { signal: session.signal });
    while (!session.signal.aborted) await (nextTask()?.() ?? new Promise((resolve) => (wake = resolve)));
  }

  // Keeps the relay's list of approved and blocked devices in step with the chats. Blocking
  // therefore works offline, and covers devices that become known later.
  #applyPolicies(session) {
    const { history } = this;
    const { client } = session;
    // If the relay refuses, the inbox still discards the messages of a blocked user.
    const attempt = (action) => session.retry(action).catch(() => session.signal.throwIfAborted());
    const apply = async (device, policy) => {
      const method = { approved: "approveContact", blocked: "blockContact" }[policy] ?? "resetContact";
      await attempt(() => client[method](device));
      if (policy) history.policies.set(device, policy);
      else history.policies.delete(device);
      await history.save();
    };
    // A block does not apply to the groups that the two users already share.
    const leave = async (chat) => {
      for (const { group } of await session.directGroups(chat.user)) await attempt(() => group.leave());
      Object.assign(chat, { directGroup: undefined, needsReview: false });
      await history.save();
    };
    return this.#followHistory(session, () => {
      const wanted = new Map();
      for (const [user, devices] of history.announced) {
        for (const device of devices) wanted.set(device, POLICIES[history.directChat(user)?.status]);
      }
      const isOutdated = (device) => wanted.get(device) !== history.policies.get(device);
      const device = [...wanted.keys(), ...history.policies.keys()].find(isOutdated);
      if (device) return () => apply(device, wanted.get(device));
      const chat = [...history.chats.values()].find(({ status, directGroup }) => status === "blocked" && directGroup);
      return chat && (() => leave(chat));
    });
  }

  #updateBackup(session) {
    let saved;
    return this.#followHistory(session, () => {
      const backup = encodeBackup(this.history);
      if (backup === saved) return undefined;
      saved = backup;
      // The SDK stores the backup first, and its next sync repeats a failed upload.
      return () => session.groups.setBackup(new TextEncoder().encode(backup)).catch(() => {});
    });
  }

  // Finds the removals of the user's devices that no group has reported.
  async #checkSources(session) {
    const sources = new Set([...this.history.chats.values()].flatMap(({ source }) => source ?? []));
    if (!sources.size) return;
    for (const { id } of await session.retry(() => session.groups.devices())) sources.delete(id);
    for (const device of sources) this.history.distrust(device);
    await this.history.save();
  }

  async removeDevice(phrase, device) {
    await (await this.groups()).removeDevice(phrase, device);
    this.history.distrust(device);
    await this.history.save();
  }

  #queueSignal(session, device, bytes) {
    if (this.#pendingSignals >= MAX_PENDING_SIGNALS) return;
    this.#pendingSignals++;
    const signal = parseObject(new TextDecoder().decode(bytes));
    // A signal that cannot be checked is dropped, like a signal that the network has lost.
    this.#signals = this.#signals.then(() => this.#receiveSignal(session, device, signal)).catch(() => {});
    this.#signals.then(() => this.#pendingSignals--);
  }

  // Emits a signal if the group that it names has authenticated its device.
  async #receiveSignal(session, device, signal) {
    const info = await session.findGroup(signal.group);
    const chat = info && this.history.peerDevices(info).includes(device) && this.history.chatOf(info);
    if (!chat || chat.status !== "active") return;
    if (signal.description?.type === "offer" && !(await this.#currentDevices(info.group)).includes(device)) return;
    this.#emit("signal", { chat, peer: { group: info.id, device }, signal });
  }

  // Returns the `{ group, device }` that a call in this chat rings.
  async findCallee(chat) {
    const group = chat.directGroup;
    const devices = group ? await this.#currentDevices(await this.#group(chat)) : [];
    if (!devices.length) throw failure("no_callee");
    return { group, device: devices.includes(chat.device) ? chat.device : devices.at(-1) };
  }

  // Before a key update, the SDK reads the group and unlists the devices that their users have removed.
  async #currentDevices(group) {
    return this.history.peerDevices(await group.updateKeys());
  }

  async rename(name) {
    this.account.name = requireName(name);
    for (const chat of [...this.history.chats.values()]) {
      if (chat.status === "active" && chat.announcedIn) await announce(this.history, chat);
    }
    await this.history.save();
  }

  // Returns the `user` and `name` of a link, or throws. Anyone can change the name in a link, so it
  // never replaces a name that the user has sent.
  checkLink({ user, name }) {
    if (!isUserId(user)) throw failure("invalid_contact");
    if (user === this.account.user) throw failure("own_link");
    return { user, name: this.history.names.get(user) ?? cleanName(name) };
  }

  // Returns the chat with the user of a link. Sends nothing to that user.
  async startChat(link) {
    const { user, name } = this.checkLink(link);
    if (name) this.history.names.set(user, name);
    const chat = this.history.ensureChat(directChatId(user), { user, status: "active" });
    await this.history.save();
    return chat;
  }

  sendText(chat, text) {
    return this.#queue(chat, { message_id: crypto.randomUUID(), text: cleanText(text) });
  }

  sendFile(chat, file) {
    return this.#queue(chat, { message_id: crypto.randomUUID(), file: { name: file.name, size: file.size } }, file);
  }

  #queue(chat, fields, content) {
    const message = { ...fields, chat: chat.id, sender: this.account.user, isOwn: true, state: "waiting" };
    return this.history.add(message, content);
  }

  // Sends a failed message again, or downloads a file that is large or has failed.
  retry({ message_id }) {
    return this.history.update(message_id, ({ download }) => ({
      ...(download ? { isRequested: true } : { state: "waiting" }),
      error: undefined,
    }));
  }

  async markRead(chat) {
    const order = this.history.messagesOf(chat).at(-1)?.order ?? 0;
    if (order <= chat.readAt) return;
    chat.readAt = order;
    await this.history.save();
  }

  // Accepts a request, or unblocks a user.
  async accept(chat) {
    const wasRequest = chat.status === "request";
    this.history.decide(chat, "active");
    if (!wasRequest || !(chat.group ?? chat.directGroup)) return this.history.save();
    await announce(this.history, chat);
    const received = this.history.messagesOf(chat).flatMap(({ confirmation }) => confirmation ?? []);
    for (const [device, confirmations] of Map.groupBy(received, ({ device }) => device)) {
      const ids = confirmations.map(({ id }) => id);
      await confirmDelivery(this.history, chat, device, ids);
    }
  }

  async block(chat) {
    this.history.decide(chat, "blocked");
    await this.history.remove(({ chat: id, isOwn, state }) => id === chat.id && isOwn && state === "waiting");
  }

  // Deletes a chat and its messages from this device. Leaves the chat's group first, and the groups of
  // a stranger's request, which no longer count toward the limit of requests.
  async deleteChat(chat) {
    if (chat.group && chat.status !== "left") await this.leaveGroup(chat);
    const requested = chat.user && chat.requestedBy ? await (await this.startedSession()).directGroups(chat.user) : [];
    for (const { group } of requested) await group.leave();
    this.history.chats.delete(chat.id);
    await this.history.remove((message) => message.chat === chat.id);
  }

  async createGroup(name, users) {
    const { id } = await (await this.groups()).create(users, { name: requireName(name) });
    const chat = this.history.ensureChat(groupChatId(id), { group: id });
    Object.assign(chat, { name: cleanName(name), members: [this.account.user, ...users], status: "active" });
    await announce(this.history, chat);
    return chat;
  }

  async addMembers(chat, users) {
    await this.#recordMembers(chat, await (await this.#group(chat)).add(users));
    await announce(this.history, chat);
  }

  async removeMember(chat, user) {
    await this.#recordMembers(chat, await (await this.#group(chat)).remove([user]));
  }

  // Ends a review. `roster` identifies the members that the user has seen.
  async confirmMembers(chat, { id, roster }) {
    await this.#recordMembers(chat, await (await this.groups()).get(id).confirm(roster));
  }

  async groupInfo(chat) {
    return (await this.#group(chat)).info();
  }

  async #group(chat) {
    return (await this.groups()).get(chat.group ?? chat.directGroup);
  }

  #recordMembers(chat, info) {
    this.history.updateChat(chat, info);
    return this.history.save();
  }

  async leaveGroup(chat) {
    try {
      await (await this.#group(chat)).leave();
    } catch (error) {
      if (!["group_not_found", "not_a_member", "group_ended"].includes(error.code)) throw error;
    }
    Object.assign(chat, { status: "left", needsReview: false });
    await this.history.save();
  }

  #emit(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
