// Everything that the messenger keeps on the device, apart from the keys, which the SDK stores.
//
// - `account`: `{ deviceId, user, name, phrase, invite, relay, pendingLink }`. The recovery `phrase`
//   is kept only until the user has saved it.
// - `chats`, by id: `{ id, status, readAt, createdAt, requestedBy, announcedIn, needsReview }`. The
//   status is `request`, `active`, `blocked`, `left` or `ended`. A one-to-one chat has the other
//   `user`, the `device` from which that user last wrote, and the `directGroup` that carries the
//   messages. `isRenamed` marks a contact whose name is not the one that the user accepted.
//   `source` is the user's other device from which the contact or block came. A group chat has
//   `group`, `name` and `members`.
// - `names`: the name of each user
// - `announced`: for each user, the devices that have sent their contact link in a one-to-one group
// - `policies`: whether the relay has been told to approve or block each device
// - `messages`, by `message_id`: `{ chat, sender, isOwn, at, order, state, error }`, and one of
//   `text`, `file`, `notice` and `control`. The state of an outgoing message is `waiting`, `sent`,
//   `delivered` or `failed`. A received file has the field `download` until its content is stored.
//   A message from a removed device has `removedBy`, and its `sender` is `null`.

import { cleanName } from "./formats.js";

const TABLES = ["chats", "names", "announced", "policies"];
const fileKey = (messageId) => `file/${messageId}`;

export const directChatId = (user) => `user/${user}`;
export const groupChatId = (group) => `group/${group}`;

// Emits `change` after each write, with the ids of the changed messages as its `detail`.
export class History extends EventTarget {
  #database;
  #writes = Promise.resolve();
  #lastOrder = 0;

  static async load(database) {
    const history = new History();
    history.#database = database;
    history.account = (await database.get("account")) ?? {};
    for (const table of TABLES) history[table] = (await database.get(table)) ?? new Map();
    const messages = (await database.getMessages()).sort((a, b) => a.order - b.order);
    history.messages = new Map(messages.map((message) => [message.message_id, message]));
    history.#lastOrder = messages.at(-1)?.order ?? 0;
    return history;
  }

  // Returns the visible messages of a chat, oldest first.
  messagesOf(chat) {
    return [...this.messages.values()].filter((message) => message.chat === chat.id && !message.control);
  }

  // Returns the chat with this id, and creates it with `fields` if there is none.
  ensureChat(id, fields) {
    if (!this.chats.has(id)) this.chats.set(id, { id, readAt: 0, createdAt: Date.now(), ...fields });
    return this.chats.get(id);
  }

  directChat(user) {
    return this.chats.get(directChatId(user));
  }

  // Records the user's own decision about a chat, without saving.
  decide(chat, status) {
    Object.assign(chat, { status, source: undefined, requestedBy: undefined });
  }

  // Turns the contacts and blocks from a removed device of the user into requests, without saving.
  // A thief may have made them.
  distrust(device) {
    for (const chat of this.chats.values()) if (chat.source === device) chat.status = "request";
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

  // Returns the other user's devices that have announced themselves, and that a one-to-one group
  // still lists. Call signals and confirmations are exchanged only with these devices.
  peerDevices(info) {
    const peer = info.status === "active" && this.peerOf(info);
    return peer ? (this.announced.get(peer.user) ?? []).filter((device) => peer.devices.includes(device)) : [];
  }

  // Copies the state of a group into its chat, without saving.
  updateChat(chat, { id, name, members, status, needsReview }) {
    if (status === "active") {
      chat.needsReview = needsReview;
      if (chat.user) return void (chat.directGroup = id);
      if (chat.status === "left") Object.assign(chat, { status: "request", announcedIn: undefined });
      Object.assign(chat, { members: members.map(({ user }) => user), name: cleanName(name) || chat.name });
    } else if (chat.directGroup === id) {
      // The next message creates a new group.
      Object.assign(chat, { directGroup: undefined, needsReview: false });
    } else if (chat.group && status !== "invited") {
      Object.assign(chat, { status: status === "ended" ? "ended" : "left", needsReview: false });
    }
  }

  loadFile({ message_id }) {
    return this.#database.get(fileKey(message_id));
  }

  // Writes the account and the tables, which callers change in place.
  save() {
    return this.#enqueue(() => this.#write({}));
  }

  // Adds a message and its file. Returns `false` if the message is already there.
  add(message, content) {
    return this.#enqueue(async () => {
      if (this.messages.has(message.message_id)) return false;
      await this.#write({ changed: [{ at: Date.now(), ...message, order: ++this.#lastOrder }], content });
      return true;
    });
  }

  // Merges the result of `change` into a message, unless the message has been deleted.
  update(messageId, change, content) {
    return this.#enqueue(async () => {
      const message = this.messages.get(messageId);
      const fields = message && change(message);
      if (fields) await this.#write({ changed: [{ ...message, ...fields }], content });
    });
  }

  remove(predicate) {
    return this.#enqueue(() => {
      const deleted = [...this.messages.values()].filter(predicate).map(({ message_id }) => message_id);
      return this.#write({ deleted });
    });
  }

  #enqueue(task) {
    const done = this.#writes.then(task);
    this.#writes = done.catch(() => {});
    return done;
  }

  // A message appears in memory only when it is on disk. Otherwise a failed write would make the
  // next delivery look like a duplicate, and the message would be acknowledged and lost.
  async #write({ changed = [], deleted = [], content }) {
    const values = Object.fromEntries(["account", ...TABLES].map((key) => [key, this[key]]));
    if (content) values[fileKey(changed[0].message_id)] = content;
    for (const id of deleted) values[fileKey(id)] = undefined;
    await this.#database.put(values, changed, deleted);
    for (const message of changed) this.messages.set(message.message_id, message);
    for (const id of deleted) this.messages.delete(id);
    const detail = [...changed.map(({ message_id }) => message_id), ...deleted];
    this.dispatchEvent(new CustomEvent("change", { detail }));
  }
}
