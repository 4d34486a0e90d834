// Sends the messages that wait in the history. Each chat has its own queue, which keeps the order
// of its messages without delaying other chats.

import { encodeControl } from "./formats.js";

const isWaiting = ({ isOwn, state }) => isOwn && state === "waiting";

const queueControl = (history, chat, control, to) =>
  history.add({ message_id: crypto.randomUUID(), chat: chat.id, to, control, isOwn: true, state: "waiting" });

// Queues the user's name and this device's contact link for the members of a chat.
export async function announce(history, chat) {
  chat.announcedIn = undefined;
  await queueControl(history, chat, { type: "profile" });
}

// Tells a device of a one-to-one chat that these messages have arrived.
export const confirmDelivery = (history, chat, device, ids) =>
  queueControl(history, chat, { type: "delivered", ids }, device);

export class Outbox {
  #history;
  #session;
  #listener;
  #runningQueues = new Set();

  // `listener` has the methods `onProgress(message, fraction)` and `onFailure(error)`.
  constructor(history, session, listener) {
    this.#history = history;
    this.#session = session;
    this.#listener = listener;
  }

  // Sends until the session ends.
  start() {
    const onChange = ({ detail }) => this.#startQueues(detail.map((id) => this.#history.messages.get(id) ?? {}));
    this.#history.addEventListener("change", onChange, { signal: this.#session.signal });
    this.#startQueues([...this.#history.messages.values()]);
  }

  #startQueues(messages) {
    for (const queue of messages.filter(isWaiting).map(({ chat }) => chat)) {
      if (!this.#runningQueues.has(queue)) this.#runQueue(queue).catch(this.#listener.onFailure);
    }
  }

  async #runQueue(queue) {
    const next = () =>
      [...this.#history.messages.values()].find((message) => isWaiting(message) && message.chat === queue);
    this.#runningQueues.add(queue);
    for (let message; !this.#session.signal.aborted && (message = next());) await this.#sendAndRecord(message);
    this.#runningQueues.delete(queue);
  }

  async #sendAndRecord(message) {
    const { message_id } = message;
    let result = { state: "sent" };
    try {
      await this.#session.retry(() => this.#send(message));
    } catch ({ name, code, message: detail }) {
      if (this.#session.signal.aborted) return;
      result = { state: "failed", error: { name, code, message: detail } };
    }
    if (message.control) await this.#history.remove((other) => other.message_id === message_id);
    // The confirmation of delivery can overtake the relay's response.
    else await this.#history.update(message_id, (current) => isWaiting(current) && result);
  }

  async #send(message) {
    const { message_id: id, control, to } = message;
    const chat = this.#history.chats.get(message.chat);
    // The user has deleted the chat.
    if (!chat || !this.#history.messages.has(id)) return;
    const group = chat.group ? this.#session.groups.get(chat.group) : await this.#directGroup(chat);
    await this.#sendProfile(chat, group);
    if (to) return this.#sendConfirmation(message, group);
    if (control) return;
    if (!message.file) return group.send(message.text, { id });
    const onProgress = (done, total) => this.#listener.onProgress(message, done / total);
    await group.sendFile(await this.#history.loadFile(message), { id, name: message.file.name, onProgress });
  }

  // Sends the user's name and this device's link, unless the chat's members already have them.
  async #sendProfile(chat, group) {
    const { account } = this.#history;
    const { name } = account;
    if (chat.announcedIn === group.id) return;
    await group.send(encodeControl({ type: "profile", name, link: this.#session.client.contact }));
    if (account.name === name) chat.announcedIn = group.id;
  }

  // A message in the group would wake the recipient's phone, but an envelope of low priority does not.
  async #sendConfirmation({ message_id: id, control, to }, group) {
    if (!this.#history.peerDevices(await group.info()).includes(to)) return;
    await this.#session.client.send(to, encodeControl({ ...control, group: group.id }), { id, priority: "low" });
  }

  // Returns the group of a one-to-one chat. Creates a group if the two users share none.
  async #directGroup(chat) {
    const shared = await this.#session.directGroups(chat.user);
    const known = shared.find(({ id }) => id === chat.directGroup) ?? shared[0];
    const info = known ?? (await (await this.#session.groups.createDirect(chat.user)).info());
    this.#history.updateChat(chat, info);
    return info.group;
  }
}
