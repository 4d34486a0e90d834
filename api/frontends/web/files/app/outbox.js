// Sends what waits in the history. Each chat has one queue for its files and one for everything
// else, so that neither another chat nor a large upload delays a text.

import { failure } from "../errors.js";
import { encodeControl, localId } from "./formats.js";
import { sleep } from "./session.js";

// Messages that arrive within this time share one confirmation.
const CONFIRMATION_DELAY_MS = 300;
// The ids of this many messages fit in one confirmation, even if they have the maximum length.
export const MAX_CONFIRMED = 100;

// Returns the group that carries a chat. Creates a one-to-one group if the two users share none.
export async function groupOf(history, session, chat) {
  if (chat.group) return session.groups.get(chat.group);
  return session.inTurn(async () => {
    const shared = await session.directGroups(chat.user);
    const known = shared.find(({ id }) => id === chat.directGroup) ?? shared[0];
    const info = known ?? (await (await session.groups.createDirect(chat.user)).info());
    history.updateChat(chat, info);
    return info.group;
  });
}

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
    this.#history.addEventListener("change", () => this.#startQueues(), { signal: this.#session.signal });
    this.#startQueues();
  }

  #startQueues() {
    for (const chat of this.#history.chats.values()) {
      this.#startQueue(`${chat.slot}/files`, () => this.#nextMessage(chat, true));
      this.#startQueue(chat.slot, () => this.#nextMessage(chat, false) ?? this.#nextControl(chat));
    }
  }

  #startQueue(name, nextTask) {
    if (this.#runningQueues.has(name) || !nextTask()) return;
    this.#runningQueues.add(name);
    const run = async () => {
      for (let task; !this.#session.signal.aborted && (task = nextTask());) await task();
      this.#runningQueues.delete(name);
    };
    run().catch(this.#listener.onFailure);
  }

  #nextMessage(chat, isFile) {
    if (!chat.pending.length) return undefined;
    const isNext = (message) =>
      message.chat === chat.id && message.state === "waiting" && Boolean(message.file) === isFile;
    const message = [...this.#history.pending.values()].find(isNext);
    return message && (() => this.#sendAndRecord(chat, message));
  }

  #nextControl(chat) {
    if (chat.status !== "active" || chat.needsReview || this.#history.chats.get(chat.id) !== chat) return undefined;
    if (chat.controls.length) return () => this.#sendQueuedControl(chat);
    if (chat.needsProfile && (chat.group ?? chat.directGroup)) return () => this.#announce(chat);
    return chat.directGroup && chat.confirmedOrder < chat.lastIncoming && (() => this.#confirm(chat));
  }

  async #sendQueuedControl(chat) {
    await this.#trySend(chat, chat.controls[0]);
    chat.controls.shift();
    await this.#history.save();
  }

  // If the profile cannot be sent now, the next message sends it.
  async #announce(chat) {
    if (!(await this.#trySend(chat))) Object.assign(chat, { announcedIn: undefined, needsProfile: false });
    await this.#history.save();
  }

  async #confirm(chat) {
    await sleep(CONFIRMATION_DELAY_MS, this.#session.signal);
    const last = Math.min(chat.lastIncoming, chat.confirmedOrder + MAX_CONFIRMED);
    const messages = await this.#history.range(chat, chat.confirmedOrder + 1, last);
    const ids = messages.filter(({ sender, call }) => sender === chat.user && !call).map(({ id }) => id);
    if (ids.length) await this.#trySend(chat, { type: "delivered", ids });
    chat.confirmedOrder = last;
    await this.#history.save();
  }

  // Sends the profile if it is due, and then `control`. Returns `false` if that has failed for good.
  async #trySend(chat, control) {
    try {
      await this.#session.retry(async () => {
        const group = await this.#openGroup(chat);
        if (control) await sendControl(group, control);
      });
      return true;
    } catch (error) {
      if (this.#session.signal.aborted || error.code === "invalid_store") throw error;
      return false;
    }
  }

  async #sendAndRecord(chat, message) {
    let result;
    try {
      result = { state: "sent", recipients: await this.#session.retry(() => this.#send(chat, message)) };
    } catch ({ name, code, message: detail }) {
      if (this.#session.signal.aborted) return;
      result = { state: "failed", error: { name, code, message: detail } };
    }
    // The confirmation of delivery can overtake the relay's response.
    await this.#history.update(chat, message.id, ({ state }) => state === "waiting" && result);
  }

  // Sends a message. In a one-to-one chat, returns the devices that can receive it.
  async #send(chat, message) {
    const { file, text, replyTo } = message;
    const id = localId(message.id);
    const checkWanted = () => {
      if (!this.#history.pending.has(message.id)) throw failure("canceled");
    };
    const onProgress = (done, total) => {
      checkWanted();
      this.#listener.onProgress(message, done / total);
    };
    checkWanted();
    const group = await this.#openGroup(chat);
    const content = file && (await this.#history.loadFile(chat, message));
    checkWanted();
    if (file) await group.sendFile(content, { id, name: file.name, onProgress });
    else await group.send(replyTo ? encodeControl({ type: "reply", to: replyTo, text }) : text, { id });
    if (chat.group) return undefined;
    const peer = this.#history.peerOf(await group.info());
    if (!peer) throw failure("not_accepted");
    return peer.devices;
  }

  // Returns the chat's group, after sending the user's name if the members may not have it.
  async #openGroup(chat) {
    // The SDK cannot take a message back, so it gets none while earlier ones cannot be sent.
    await this.#session.connected();
    if (this.#history.chats.get(chat.id) !== chat) throw failure("canceled");
    const group = await groupOf(this.#history, this.#session, chat);
    const { unsent } = await group.info();
    if (unsent.length) await this.#session.groups.sync().catch((error) => error.isRetryable && Promise.reject(error));
    if (chat.announcedIn === group.id && !chat.needsProfile) return group;
    // A request for a profile that arrives during the send must cause another one.
    Object.assign(chat, { announcedIn: group.id, needsProfile: false });
    try {
      await sendControl(group, { type: "profile", name: this.#history.account.name, isAccepted: !chat.source });
    } catch (error) {
      chat.needsProfile = true;
      throw error;
    }
    return group;
  }
}

const sendControl = (group, control) => group.send(encodeControl(control), { silent: true });
