// Everything that the messenger keeps on the device, apart from the SDK's keys. Messages stay on
// disk until a view asks for them, so no operation depends on the length of the history.
//
// - `account`: `{ deviceId, user, name, entropy, invite, relay, pendingLink, dismissed, isRemoved }`.
//   The `entropy` of the recovery phrase is kept only until the user has saved the phrase. The fields
//   `addedAt`, `deviceLabels`, `deviceDates`, `ownGroup` and `dueSharing` belong to devices.js.
// - `names`: the name of each user
// - `policies`: whether the relay has been told to approve or block each device
// - `blocks`: the latest `{ isBlocked, at, source }` of each user who was ever blocked
// - `chats`, by id. The `status` is `request`, `active`, `blocked`, `left` or `ended`.
//   - A one-to-one chat has the other `user`, the `directGroup` that carries the messages, the
//     `devices` that this group lists for the user, and the `authors` among them that have written.
//     `isRenamed` marks a contact whose name is not the one that the user accepted. `awaitsPeer`
//     marks a chat that the user has started, until the other user accepts it.
//   - A group chat has `group`, `name`, `members`, `isAdmin` and the invitation `link` made here.
//   - `source` is the user's other device from which the contact, group or block came.
//   - `needsProfile`, `controls` and `confirmedOrder` are the outbox's work besides messages.
//   - `draft`, `draftReplyTo` and `recording` are what the user has not sent yet.
//   - Only this module changes `lastOrder`, `lastIncoming`, `last` and `pending`.
// - A message is `{ id, chat, order, sender, isOwn, at, replyTo, reactions }`, and one of `text`,
//   `file`, `call`, `notice` and `isDeleted`. The `state` of an outgoing message is `waiting`,
//   `sent`, `delivered` or `failed`. A received file has the field `download` until its content is
//   stored, and `isDeferred` if there was no room for an automatic download. A message from a
//   removed device has `removedBy`, and its `sender` is `null`.
//   - A waiting message has `heldIn` if the SDK holds it for that group, and will send it.
//   - A waiting file `isAnnounced` if a later text has overtaken it. The members then have a message
//     that `isExpected`, which keeps the file's place.
//
// Each chat has a random `slot`, under which it is stored with its messages, and its own key.

import { cleanName } from "./formats.js";
import { createQueue, Key } from "./vault.js";

// Number of characters of the latest message that a chat keeps for the list of chats.
const PREVIEW_LENGTH = 200;
// Larger files are downloaded only when the user asks for them.
const MAX_AUTOMATIC_BYTES = 32 * 1024 * 1024;
// With this many digits, the keys of messages sort like their numbers.
const ORDER_DIGITS = 12;

const TABLES = ["names", "policies", "blocks"];

const orderKey = ({ slot }, kind, order) => `${slot}/${kind}/${String(order).padStart(ORDER_DIGITS, "0")}`;

const isAutomatic = ({ sender, file, isDeferred }) => sender && !isDeferred && file.size <= MAX_AUTOMATIC_BYTES;
const isPending = (message) =>
  message.state === "waiting" ||
  Boolean(message.download && !message.error && (message.isRequested || isAutomatic(message)));

export const isOver = ({ status }) => status === "left" || status === "ended";

export const directChatId = (user) => `user/${user}`;
export const groupChatId = (group) => `group/${group}`;

// Emits `change` after each write. If a message has changed, the `detail` is that message.
export class History extends EventTarget {
  account;
  names;
  policies;
  blocks;
  chats = new Map();
  // The messages that wait to be sent or downloaded, by id.
  pending = new Map();
  #database;
  #enqueue = createQueue();
  // The key of each slot.
  #keys = new Map();
  // The JSON that was last written for the account, each table and each slot.
  #saved = new Map();

  static async load(database) {
    const history = new History();
    history.#database = database;
    history.account = JSON.parse((await (await database.get("account"))?.text()) ?? "{}");
    for (const table of TABLES) history[table] = new Map(JSON.parse((await database.get(table)) ?? "[]"));
    const chats = await Promise.all((await database.getRange("key/")).map((entry) => history.#loadChat(entry)));
    for (const chat of chats.sort((a, b) => a.createdAt - b.createdAt)) history.chats.set(chat.id, chat);
    if (history.account.dueSharing === undefined) history.#startSharing();
    return history;
  }

  // Prepares a device that has never exchanged its state with the user's other devices.
  #startSharing() {
    this.account.dueSharing = { isAsking: true };
    for (const { user, status, source } of this.chats.values())
      if (status === "blocked") this.blocks.set(user, { isBlocked: true, at: 0, source });
  }

  async #loadChat({ slot, blob }) {
    const key = await Key.fromBlob(blob);
    const chat = await key.decryptJson(await this.#database.get(`${slot}/chat`));
    this.#keys.set(slot, key);
    this.#saved.set(slot, JSON.stringify(chat));
    for (const order of chat.pending) {
      for (const message of await this.range(chat, order, order)) this.pending.set(message.id, message);
    }
    return chat;
  }

  // Returns the chat with this id, and creates it with `fields` if there is none.
  ensureChat(id, fields) {
    if (this.chats.has(id)) return this.chats.get(id);
    const counters = { readAt: 0, lastOrder: 0, lastIncoming: 0, confirmedOrder: 0 };
    const chat = {
      id,
      slot: crypto.randomUUID(),
      createdAt: Date.now(),
      ...counters,
      pending: [],
      controls: [],
      ...fields,
    };
    this.#keys.set(chat.slot, new Key());
    this.chats.set(id, chat);
    return chat;
  }

  directChat(user) {
    return this.chats.get(directChatId(user));
  }

  // Records the user's own decision about a chat, without saving.
  decide(chat, status) {
    Object.assign(chat, { status, source: undefined, requestedBy: undefined });
  }

  // Turns the contacts, groups and blocks from a removed device of the user into requests, without
  // saving. A thief may have made them.
  distrust(device) {
    for (const chat of this.chats.values()) if (chat.source === device && !isOver(chat)) chat.status = "request";
    for (const [user, { source }] of this.blocks) if (source === device) this.blocks.delete(user);
  }

  // Returns whether the user can write in a chat.
  canWrite(chat) {
    return chat.status === "active" && !chat.needsReview && !this.account.isRemoved;
  }

  // Returns whether `user` is a member of a group in which the user takes part.
  sharesGroupWith(user) {
    return [...this.chats.values()].some((chat) => chat.members?.includes(user) && this.canWrite(chat));
  }

  // Returns the other member of a one-to-one group, unless one of the two users has left.
  peerOf({ isDirect, members }) {
    return isDirect ? members.find(({ user }) => user !== this.account.user) : undefined;
  }

  // Returns the chat that a group carries, if that chat exists.
  chatOf(info) {
    if (!info.isDirect) return this.chats.get(groupChatId(info.id));
    const peer = this.peerOf(info);
    return peer ? this.directChat(peer.user) : [...this.chats.values()].find((chat) => chat.directGroup === info.id);
  }

  // Copies the state of a group into its chat, without saving.
  updateChat(chat, info) {
    const { id, name, members, status, needsReview } = info;
    if (status === "active") {
      chat.needsReview = needsReview;
      if (chat.user) return void Object.assign(chat, { directGroup: id, devices: this.peerOf(info)?.devices });
      if (isOver(chat)) Object.assign(chat, { status: "request", announcedIn: undefined });
      chat.isAdmin = members.some(({ user, isAdmin }) => isAdmin && user === this.account.user);
      Object.assign(chat, { members: members.map(({ user }) => user), name: cleanName(name) || chat.name });
    } else if (chat.directGroup === id) {
      // The next message creates a new group.
      Object.assign(chat, { directGroup: undefined, needsReview: false });
    } else if (chat.group && status !== "invited") {
      Object.assign(chat, { status: status === "ended" ? "ended" : "left", needsReview: false });
    }
  }

  // Returns the messages of a chat whose `order` is from `first` to `last`, oldest first.
  async range(chat, first, last) {
    const key = this.#keys.get(chat.slot);
    if (!key || last < Math.max(first, 1)) return [];
    const values = await this.#database.getRange(
      orderKey(chat, "message", Math.max(first, 1)),
      orderKey(chat, "message", last),
    );
    return Promise.all(values.map((value) => key.decryptJson(value)));
  }

  // Returns the message of a chat that has this id, if there is one.
  async find(chat, id) {
    const order = this.#keys.has(chat.slot) && (await this.#database.get(await this.#idKey(chat, id)));
    return order ? (await this.range(chat, order, order))[0] : undefined;
  }

  loadFile(chat, { order }) {
    return this.#loadBlob(chat, orderKey(chat, "file", order));
  }

  loadRecording(chat) {
    return this.#loadBlob(chat, `${chat.slot}/recording`);
  }

  async #loadBlob(chat, name) {
    const blob = await this.#database.get(name);
    return blob && this.#keys.get(chat.slot)?.decryptBlob(blob);
  }

  // Replaces the voice message that a chat has as a draft. Without a `recording`, deletes it.
  saveRecording(chat, recording, content) {
    chat.recording = recording;
    return this.#enqueue(async () => {
      const key = this.#keys.get(chat.slot);
      if (key) await this.#write({ [`${chat.slot}/recording`]: content && (await key.encryptBlob(content)) });
    });
  }

  // Returns the messages of a chat that wait to be sent, oldest first.
  waiting(chat) {
    if (!chat.pending.length) return [];
    const isWaiting = (message) => message.chat === chat.id && message.state === "waiting";
    return [...this.pending.values()].filter(isWaiting).sort((a, b) => a.order - b.order);
  }

  // Saves, and deletes everything that waits to be sent in a chat.
  async cancelWaiting(chat) {
    chat.controls = [];
    await this.save();
    for (const { id } of this.waiting(chat)) await this.update(chat, id, () => ({ isDeleted: true, isHidden: true }));
  }

  // Returns an id that depends only on the chat and on the id of one of its messages.
  deriveId(chat, id) {
    return this.#keys.get(chat.slot).hash(`derived/${id}`);
  }

  // Writes the account, the tables and the chats, which callers change in place.
  save() {
    return this.#enqueue(() => this.#write({}));
  }

  // Adds a message and its file. Returns the stored message, or nothing if it was already there.
  async add(chat, fields, content) {
    const file = content && (await this.#keys.get(chat.slot)?.encryptBlob(content));
    return this.#enqueue(async () => {
      const idKey = this.#keys.has(chat.slot) && (await this.#idKey(chat, fields.id));
      if (!idKey || (await this.#database.get(idKey))) return undefined;
      const message = { at: Date.now(), ...fields, chat: chat.id, order: chat.lastOrder + 1 };
      await this.#writeMessage(chat, message, file, { [idKey]: message.order });
      return message;
    });
  }

  // Merges the result of `change` into a message, unless that result is falsy or the message is
  // missing. Returns the message if it has changed.
  async update(chat, id, change, content) {
    const file = content && (await this.#keys.get(chat.slot)?.encryptBlob(content));
    return this.#enqueue(async () => {
      const message = await this.find(chat, id);
      const fields = message && !message.isDeleted && change(message);
      if (!fields) return undefined;
      const { order, sender, isOwn, at } = message;
      const kept = fields.isDeleted ? { id, chat: chat.id, order, sender, isOwn, at } : message;
      const changed = { ...kept, ...fields };
      await this.#writeMessage(chat, changed, file, {});
      return changed;
    });
  }

  // Deletes a chat with its messages and its key.
  deleteChat(chat) {
    return this.#enqueue(async () => {
      await this.#database.put({ [`key/${chat.slot}`]: undefined, [`${chat.slot}/`]: undefined });
      if (this.chats.get(chat.id) === chat) this.chats.delete(chat.id);
      this.#keys.delete(chat.slot);
      this.#saved.delete(chat.slot);
      for (const [id, message] of this.pending) if (message.chat === chat.id) this.pending.delete(id);
      this.dispatchEvent(new CustomEvent("change"));
    });
  }

  async #idKey(chat, id) {
    return `${chat.slot}/id/${await this.#keys.get(chat.slot).hash(id)}`;
  }

  // A message appears in memory only when it is on disk, so that it is never confirmed too early.
  async #writeMessage(chat, message, file, values) {
    const { id, order, isOwn, notice, text, isDeleted } = message;
    values[orderKey(chat, "message", order)] = await this.#keys.get(chat.slot).encryptJson(JSON.stringify(message));
    if (file || isDeleted) values[orderKey(chat, "file", order)] = file;
    const others = chat.pending.filter((other) => other !== order);
    const fields = { pending: isPending(message) ? [...others, order].sort((a, b) => a - b) : others };
    if (order >= chat.lastOrder) {
      fields.lastOrder = order;
      fields.last = { ...message, text: text?.slice(0, PREVIEW_LENGTH).toWellFormed(), download: undefined };
      if (!isOwn && !notice) fields.lastIncoming = order;
    }
    await this.#write(values, { chat, fields, message }, () => {
      Object.assign(chat, fields);
      if (isPending(message)) this.pending.set(id, message);
      else this.pending.delete(id);
    });
  }

  // Writes `values` and everything that has changed in place, with `fields` merged into `chat`.
  async #write(values, { chat: changed, fields, message } = {}, onWritten) {
    const chats = [...this.chats.values()].map((chat) => [chat.slot, chat === changed ? { ...chat, ...fields } : chat]);
    const all = [["account", this.account], ...TABLES.map((table) => [table, [...this[table]]]), ...chats];
    const dirty = all
      .map(([name, value]) => [name, JSON.stringify(value)])
      .filter(([name, json]) => json !== this.#saved.get(name));
    for (const [name, json] of dirty) {
      const key = this.#keys.get(name);
      // The account is a blob, so that its earlier versions with the recovery phrase are erased.
      if (!key) values[name] = name === "account" ? new Blob([json]) : json;
      else values[`${name}/chat`] = await key.encryptJson(json);
      if (key && !this.#saved.has(name)) values[`key/${name}`] = { slot: name, blob: key.toBlob() };
    }
    if (Object.keys(values).length) await this.#database.put(values);
    for (const [name, json] of dirty) this.#saved.set(name, json);
    onWritten?.();
    this.dispatchEvent(new CustomEvent("change", { detail: message }));
  }
}
