// The messenger without its views: the connection to the relay, and the actions of the user.

import { failure } from "../errors.js";
import { entropyToPhrase, generateEntropy, loadWordList, phraseToEntropy } from "../recovery-phrase.js";
import { encodeBackup, restoreBackup } from "./backup.js";
import { adoptBlocks, recordBlock } from "./blocks.js";
import { scheduleSharing, shareState } from "./devices.js";
import {
  cleanFileName,
  cleanName,
  encodeControl,
  fromJoinField,
  isUserId,
  messageId,
  requireName,
  requireText,
  toJoinField,
} from "./formats.js";
import { directChatId, groupChatId } from "./history.js";
import { applyControl, Inbox } from "./inbox.js";
import { groupOf, Outbox } from "./outbox.js";
import { discoverRelay, loadMls, Session, sleep } from "./session.js";

// The name of the SDK's key store. The service worker recognizes the messenger by its database.
const STORE_NAME = "messenger";
// Pause before the next session after one has failed.
const RESTART_MS = 5000;
// The first session downloads the MLS module, which takes this long on a slow mobile network.
const START_TIMEOUT_MS = 60_000;
// Pause before the device's state is sent again, after the relay has refused it.
const SHARING_PAUSE_MS = 60_000;
// A device that has just connected needs this long to learn that another device has ended a block.
const BLOCK_REVIEW_MS = 5000;
// The most users that one link can admit.
const LINK_USES = 32;

const toPhrase = async (entropy) => (await entropyToPhrase(Uint8Array.from(entropy), await loadWordList())).join(" ");

// Returns the recovery phrase that the user has typed, in the spelling that the SDK needs.
export async function readPhrase(text) {
  const entropy = await phraseToEntropy(text, await loadWordList());
  if (!entropy) throw failure("invalid_phrase");
  return toPhrase(entropy);
}

const deleteKeyStore = () =>
  new Promise((onsuccess, onerror) =>
    Object.assign(indexedDB.deleteDatabase(`heliograph:${STORE_NAME}`), { onsuccess, onerror }),
  );

// Emits these events:
// - `connection`: `node`, `error`, `session` or `delays` has changed
// - `relay`: `account.relay` has been refreshed
// - `message`: a new message has arrived
// - `progress`: `{ message, fraction }` of an upload or a download
// - `signal`: a control message of a call, with its `chat`, `group`, `sender` and `device`
export class Messenger extends EventTarget {
  // The URL of the connected node.
  node;
  // The error that ended the last session.
  error;
  session;
  // The error with which the relay postpones the messages of a chat, by the chat's id.
  delays = new Map();
  #groupStore;
  // The chats that the user has just blocked on this device.
  #newBlocks = new WeakSet();
  #running;
  // The phrase of the last attempt to sign in.
  #lastPhrase;

  constructor(history, groupStore) {
    super();
    this.history = history;
    this.#groupStore = groupStore;
  }

  // Returns the time on the relay's clock, on which two devices agree.
  now() {
    return Date.now() + this.account.relay.clockOffsetMs;
  }

  get account() {
    return this.history.account;
  }

  // Returns the session, for actions that fail rather than wait while the app is offline. Waits for a
  // session that is still starting.
  async startedSession() {
    const isSettled = () => this.session || this.account.isRemoved;
    if (this.#running) await this.#waitFor(isSettled, AbortSignal.timeout(START_TIMEOUT_MS));
    if (!this.session) throw failure(this.account.isRemoved ? "device_removed" : "unreachable");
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

  // Creates a user. On a relay that requires invitations, the device needs an `invite`, or the
  // `join` field of a group's link. A repeated attempt uses the same device and phrase.
  async createUser(name, { invite, join }) {
    const { account } = this;
    Object.assign(account, { name: requireName(name), invite });
    if (!account.entropy) await this.#resetDevice();
    account.entropy ??= [...generateEntropy()];
    const groupLink = join && fromJoinField(join).link;
    await this.#register(await toPhrase(account.entropy), groupLink).catch((error) => {
      throw join && !invite && error.code === "invitation_invalid" ? failure("link_ended") : error;
    });
  }

  // Adds this device to the user with this phrase, and restores the user's contacts and groups.
  async signIn(phrase) {
    Object.assign(this.account, { name: undefined, invite: undefined, entropy: undefined });
    if (phrase !== this.#lastPhrase) await this.#resetDevice();
    this.#lastPhrase = phrase;
    await this.#register(phrase).catch((error) => {
      throw error.code === "invitation_invalid" ? failure("phrase_not_found") : error;
    });
  }

  // A device belongs to one user for good, so an attempt with another phrase needs a new device.
  async #resetDevice() {
    this.#lastPhrase = undefined;
    await Promise.all([deleteKeyStore(), this.#groupStore.clear()]);
    this.account.deviceId = `web-${crypto.randomUUID()}`;
  }

  async #register(phrase, groupLink) {
    const { account, history } = this;
    account.relay = await discoverRelay();
    // A new phrase must be on disk before its user exists.
    await history.save();
    const session = await Session.connect(STORE_NAME, account, { phrase, groupLink, mlsModule: await loadMls() });
    try {
      await session.openGroups(this.#groupStore);
      const backups = await session.groups.link(phrase);
      const infos = await session.groups.list();
      // Any valid phrase is a user, but only one that has used the relay has data or other devices.
      // A thief can destroy the data, but needs to remain one of the devices.
      const hasData = infos.length || backups.some(({ data }) => data.length);
      if (!account.entropy && !hasData && (await session.groups.devices()).length === 1)
        throw failure("phrase_not_found");
      Object.assign(account, { user: session.groups.user, addedAt: this.now() });
      for (const backup of backups) restoreBackup(history, backup, infos);
      await history.save();
    } finally {
      await session.close();
    }
  }

  // Erases the recovery phrase, after the user has saved it.
  erasePhrase() {
    this.account.entropy = undefined;
    return this.history.save();
  }

  // Ends the device's push subscription and deletes its keys.
  async signOut() {
    // This fails while the device is offline, which must not keep the user from erasing the data.
    await this.session?.client.unsubscribePush().catch(() => {});
    await this.stop();
    await deleteKeyStore();
  }

  // Connects, and stays connected until `stop` is called or the user removes this device.
  start() {
    if (this.#running) return;
    const controller = new AbortController();
    this.#running = { controller, done: this.#run(controller.signal) };
    // The user may have corrected the device's clock in another app.
    const refresh = () => document.hidden || this.#refreshRelay();
    document.addEventListener("visibilitychange", refresh, { signal: controller.signal });
  }

  async stop() {
    this.#running?.controller.abort();
    await this.#running?.done;
    this.#running = undefined;
  }

  async #run(signal) {
    while (!signal.aborted && !this.account.isRemoved) {
      this.#refreshRelay();
      await this.#runSession(signal).catch((error) => signal.aborted || (this.error = error));
      this.session = this.node = undefined;
      this.delays.clear();
      if (this.error?.code === "device_removed") {
        this.account.isRemoved = true;
        // If this fails, the relay reports the removal again at the next start.
        await this.history.save().catch(() => {});
      }
      this.#emit("connection");
      await sleep(RESTART_MS, signal);
    }
  }

  // The next session uses the result. The saved details remain if the relay is unreachable.
  async #refreshRelay() {
    const relay = await discoverRelay().catch(() => undefined);
    if (!relay) return;
    this.account.relay = relay;
    this.#emit("relay");
  }

  async #runSession(signal) {
    const session = await Session.connect(STORE_NAME, this.account, {
      onConnectionChange: (node) => {
        this.node = node;
        if (node) this.error = undefined;
        this.#emit("connection");
      },
    });
    signal.addEventListener("abort", () => session.close(), { signal: session.signal });
    try {
      signal.throwIfAborted();
      await session.openGroups(this.#groupStore);
      this.session = session;
      this.#emit("connection");
      await new Promise((resolve, onFailure) => {
        const listener = {
          onFailure,
          onMessage: (message) => this.#emit("message", message),
          onSignal: (signal) => this.#emit("signal", signal),
          onProgress: (message, fraction) => this.#emit("progress", { message, fraction }),
          onDelay: (chat, error) => {
            if (error ? this.delays.set(chat.id, error) : this.delays.delete(chat.id)) this.#emit("connection");
          },
        };
        new Outbox(this.history, session, listener).start();
        this.#applyPolicies(session).catch(onFailure);
        this.#updateBackup(session).catch(onFailure);
        this.#shareState(session).catch(onFailure);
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
  // therefore works offline. An approved device can wake this device with a call.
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
      if (!this.#newBlocks.delete(chat)) await sleep(BLOCK_REVIEW_MS, session.signal);
      if (chat.status !== "blocked") return;
      for (const { group } of await session.directGroups(chat.user)) await attempt(() => group.leave());
      Object.assign(chat, { directGroup: undefined, needsReview: false });
      await history.save();
    };
    return this.#followHistory(session, () => {
      const policiesOf = (status, field, policy) =>
        [...history.chats.values()].flatMap(
          (chat) => (chat.status === status && chat[field]?.map((id) => [id, policy])) || [],
        );
      const wanted = new Map([
        ...policiesOf("active", "devices", "approved"),
        ...policiesOf("blocked", "authors", "blocked"),
      ]);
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

  #shareState(session) {
    const share = () =>
      session.retry(() => shareState(this.history, session)).catch(() => sleep(SHARING_PAUSE_MS, session.signal));
    return this.#followHistory(session, () => (this.account.dueSharing ? share : undefined));
  }

  // Finds the removals of the user's devices that no group has reported.
  async #checkSources(session) {
    const { chats, blocks } = this.history;
    const sources = new Set([...chats.values(), ...blocks.values()].flatMap(({ source }) => source ?? []));
    if (!sources.size) return;
    for (const { id } of await session.retry(() => session.groups.devices())) sources.delete(id);
    for (const device of sources) this.history.distrust(device);
    await this.history.save();
  }

  // Removes another device of the user. Unless it `wasErased`, a thief may have used the device, so
  // the user must check the contacts that came from it. Its groups always need a review.
  async removeDevice(phrase, device, { wasErased } = {}) {
    const [{ history }, groups] = [this, await this.groups()];
    const isTrusted = ({ source, status }) => wasErased && source === device && status !== "request";
    const trusted = [...history.chats.values()].filter(isTrusted);
    for (const chat of trusted) chat.source = undefined;
    if (wasErased) {
      adoptBlocks(history, device);
      scheduleSharing(history);
    }
    await history.save();
    // The relay deletes the backup of a removed device. The next sync repeats a failed upload.
    await groups.setBackup(new TextEncoder().encode(encodeBackup(history))).catch(() => {});
    const failed = await groups.removeDevice(phrase, device).catch((error) => {
      // A thief can cause other errors, but the removal holds on this device despite them.
      if (error.code === "invalid_phrase") throw error;
      return error;
    });
    history.distrust(device);
    // The profile tells the user's other devices to keep these contacts too.
    for (const chat of trusted) chat.needsProfile = true;
    await history.save();
    if (failed) throw failed;
  }

  // Returns the current state of the group that carries a chat, and creates the group if necessary.
  async openGroup(chat) {
    const group = await groupOf(this.history, await this.startedSession(), chat);
    chat.needsProfile ||= chat.announcedIn !== group.id;
    await this.history.save();
    return group.info();
  }

  // Sends a signal of a call. Unlike other control messages, it does not wait for a connection.
  async sendSignal(group, signal, options) {
    await (await this.groups()).get(group).send(encodeControl(signal), options);
  }

  rename(name) {
    this.account.name = requireName(name);
    for (const chat of this.history.chats.values()) chat.needsProfile ||= Boolean(chat.announcedIn);
    return this.history.save();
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
    const chat = this.history.ensureChat(directChatId(user), { user, status: "active", awaitsPeer: true });
    await this.history.save();
    return chat;
  }

  async sendText(chat, text, replyTo) {
    await this.#queue(chat, { text: requireText(text), replyTo });
  }

  // A repeated call with the same `id` has no effect.
  async sendFile(chat, file, id) {
    await this.#queue(chat, { file: { name: cleanFileName(file.name), size: file.size } }, file, id);
  }

  #queue(chat, fields, content, localId = crypto.randomUUID()) {
    const { user, deviceId } = this.account;
    const id = messageId(user, deviceId, localId);
    return this.history.add(chat, { ...fields, id, sender: user, isOwn: true, state: "waiting" }, content);
  }

  // Downloads a file that is large or has failed.
  download(chat, { id }) {
    return this.history.update(chat, id, () => ({ isRequested: true, error: undefined }));
  }

  // Sends a failed message again. It keeps its id, so no member gets it twice.
  async resend(chat, message) {
    const [{ history }, { id, text, replyTo, file, error }] = [this, message];
    if (error?.code !== "unconfirmed") {
      const retry = { state: "waiting", error: undefined, heldIn: undefined };
      await history.update(chat, id, ({ state }) => state === "failed" && retry);
      return;
    }
    // The relay has accepted the message, so the SDK would ignore its id. A copy replaces the message,
    // also for a recipient that has it after all.
    const content = file && (await history.loadFile(chat, message));
    await this.#queue(chat, { text, replyTo, file }, content, await history.deriveId(chat, id));
    await this.deleteMessage(chat, message);
  }

  // Sets the user's reaction to a message. The same emoji again removes the reaction.
  react(chat, { id, reactions }, emoji) {
    return this.#queueControl(chat, {
      type: "reaction",
      to: id,
      emoji: reactions?.[this.account.user] === emoji ? "" : emoji,
    });
  }

  // Deletes one of the user's messages for all members, and cancels it if it is still being sent. A
  // message that this device has not sent disappears without a trace.
  async deleteMessage(chat, { id, state }) {
    if (["waiting", "failed"].includes(state))
      await this.history.update(chat, id, () => ({ isDeleted: true, isHidden: true }));
    await this.#queueControl(chat, { type: "delete", to: id });
  }

  async #queueControl(chat, control) {
    if (chat.group ?? chat.directGroup) chat.controls.push(control);
    await applyControl(this.history, chat, this.account.user, control);
    await this.history.save();
  }

  async markRead(chat) {
    if (chat.lastIncoming <= chat.readAt) return;
    chat.readAt = chat.lastIncoming;
    await this.history.save();
  }

  // Accepts a request, or unblocks a user.
  accept(chat) {
    if (chat.status === "blocked") this.#recordBlock(chat, false);
    chat.needsProfile ||= chat.status === "request";
    this.history.decide(chat, "active");
    return this.history.save();
  }

  // Blocks a user on all devices of this device's user.
  block(chat) {
    this.#recordBlock(chat, true);
    this.#newBlocks.add(chat);
    this.history.decide(chat, "blocked");
    return this.history.cancelWaiting(chat);
  }

  #recordBlock({ user }, isBlocked) {
    recordBlock(this.history, user, isBlocked, this.now());
    scheduleSharing(this.history);
  }

  // Deletes a chat and its messages from this device. Leaves the chat's group first, and the groups of
  // a stranger's request, which no longer count toward the limit of requests.
  async deleteChat(chat) {
    if (!this.account.isRemoved) {
      if (chat.group && chat.status !== "left") await this.leaveGroup(chat);
      const isRequest = chat.user && chat.requestedBy;
      const requested = isRequest ? await (await this.startedSession()).directGroups(chat.user) : [];
      for (const { group } of requested) await group.leave();
    }
    await this.history.deleteChat(chat);
    await this.#groupStore.replaceKey();
  }

  async createGroup(name, users) {
    return this.#startGroupChat(await (await this.groups()).create(users, { name: requireName(name) }), name);
  }

  // Joins the group of a link. The names in the link are shown until the members send the real
  // ones.
  async joinGroup({ join, name, from }) {
    const group = await (await this.groups()).join(fromJoinField(join).link);
    const [admin, ...others] = (await group.info()).members.filter(({ isAdmin }) => isAdmin);
    const { names } = this.history;
    if (admin && !others.length && !names.has(admin.user) && cleanName(from)) names.set(admin.user, cleanName(from));
    return this.#startGroupChat(group, name);
  }

  async #startGroupChat(group, name) {
    const info = await group.info();
    const chat = this.history.ensureChat(groupChatId(group.id), { group: group.id });
    Object.assign(chat, { name: chat.name || cleanName(name), needsProfile: true });
    this.history.decide(chat, "active");
    await this.#recordMembers(chat, info);
    return chat;
  }

  // Returns the `join` field of an open link to a group. Creates the link if this device has none.
  async invitationLink(chat) {
    return (await this.startedSession()).inTurn(() => this.#findOrCreateLink(chat));
  }

  async #findOrCreateLink(chat) {
    const group = await this.#group(chat);
    const keys = async () => (await group.info()).links.map(({ key }) => key);
    const before = await keys();
    if (before.includes(chat.link?.key)) return chat.link.join;
    const join = toJoinField(await group.createLink(LINK_USES));
    chat.link = { join, key: (await keys()).at(-1) };
    await this.history.save();
    return join;
  }

  // Ends all links to a group, including those of other admins.
  async cancelLinks(chat) {
    const group = await this.#group(chat);
    for (let info = await group.info(); info.links.length;) info = await group.cancelLink(info.links[0].key);
    chat.link = undefined;
    await this.history.save();
  }

  async addMembers(chat, users) {
    await this.#recordMembers(chat, await (await this.#group(chat)).add(users));
  }

  async removeMember(chat, user) {
    await this.#recordMembers(chat, await (await this.#group(chat)).remove([user]));
  }

  // Ends a review. `roster` identifies the members that the user has seen.
  async confirmMembers(chat, { id, roster }) {
    const info = await (await this.groups()).get(id).confirm(roster);
    if (chat.group) this.history.decide(chat, "active");
    await this.#recordMembers(chat, info);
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
