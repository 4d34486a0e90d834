// Sends what waits in the history. Each chat has one queue for its files and one for everything
// else, so that neither another chat nor a large upload delays a text. A text that overtakes a file
// announces the file first, so the members see the messages in the order in which they were written.
//
// The SDK cannot take a message back, and repeats it by itself. A message has therefore failed only
// if the SDK does not hold it.

import { failure } from "../errors.js";
import { encodeControl, localId } from "./formats.js";
import { groupInfo, sleep } from "./session.js";

// Messages that arrive within this time share one confirmation.
const CONFIRMATION_DELAY_MS = 300;
// While the relay postpones a chat's messages, the outbox looks this often whether the SDK has sent
// them, which takes no request. After the last look, the outbox makes an attempt of its own.
const [BACKLOG_POLL_MS, BACKLOG_POLLS] = [1000, 60];
// These errors end the session, and the next session continues the work.
const SESSION_ERRORS = ["invalid_store", "device_removed"];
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

  // `listener` has the methods `onProgress(message, fraction)`, `onDelay(chat, error)` and
  // `onFailure(error)`. `onDelay` gets no error when the chat's messages are no longer postponed.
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
      this.#startQueue(`${chat.slot}/files`, () => this.#nextFile(chat));
      this.#startQueue(chat.slot, () => this.#nextText(chat) ?? this.#nextControl(chat));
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

  // A file waits for all earlier messages.
  #nextFile(chat) {
    const [message] = this.#history.waiting(chat);
    return message?.file && (() => this.#sendAndRecord(chat, message.id));
  }

  #nextText(chat) {
    const message = this.#history.waiting(chat).find(({ file }) => !file);
    return message && (() => this.#sendAndRecord(chat, message.id));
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
    const hasArrived = ({ sender, call, isExpected }) => sender === chat.user && !call && !isExpected;
    const ids = messages.filter(hasArrived).map(({ id }) => id);
    if (ids.length) await this.#trySend(chat, { type: "delivered", ids });
    chat.confirmedOrder = last;
    await this.#history.save();
  }

  // Sends the profile if it is due, and then `control`. Returns `false` if that has failed for good.
  async #trySend(chat, control) {
    const error = await this.#persevere(chat, async () => {
      const group = await this.#openGroup(chat);
      if (control) await sendControl(group, control);
    });
    return !error;
  }

  // Repeats `send` until it succeeds, or until it fails and the SDK holds nothing for the chat. Returns
  // the error in the second case.
  async #persevere(chat, send) {
    for (;;) {
      const error = await this.#session.retry(send).catch((error) => error);
      this.#session.signal.throwIfAborted();
      if (SESSION_ERRORS.includes(error?.code)) throw error;
      const isPostponed = error && (await this.#backlog(chat)).length > 0;
      if (!isPostponed) this.#listener.onDelay(chat, undefined);
      if (!isPostponed || error.code === "canceled") return error;
      this.#listener.onDelay(chat, error);
      for (let polls = 0; polls < BACKLOG_POLLS && (await this.#backlog(chat)).length; polls++)
        await sleep(BACKLOG_POLL_MS, this.#session.signal);
    }
  }

  // Returns the ids of the messages that the SDK holds for a chat.
  async #backlog(chat) {
    const id = chat.group ?? chat.directGroup;
    return id ? (await groupInfo(this.#session.groups.get(id))).unsent : [];
  }

  async #sendAndRecord(chat, id) {
    let recipients;
    const error = await this.#persevere(chat, async () => {
      recipients = await this.#send(chat, id).catch(async (error) => {
        if ((await this.#backlog(chat)).includes(localId(id)))
          await this.#history.update(chat, id, ({ heldIn }) => !heldIn && { heldIn: chat.group ?? chat.directGroup });
        throw error;
      });
    });
    const result = error ? { state: "failed", error: { name: error.name, code: error.code } } : { state: "sent" };
    // The confirmation of delivery can overtake the relay's response.
    await this.#history.update(chat, id, ({ state }) => state === "waiting" && { ...result, recipients });
  }

  // Sends a message. In a one-to-one chat, returns the devices that can receive it.
  async #send(chat, id) {
    const message = this.#requireWaiting(id);
    const group = await (message.heldIn ? this.#awaitHeld(message) : this.#handOver(chat, message));
    if (chat.group) return undefined;
    const peer = this.#history.peerOf(await group.info());
    if (!peer) throw failure("not_accepted");
    return peer.devices;
  }

  // Returns a message. Throws if the user has deleted it, or if its outcome is known.
  #requireWaiting(id) {
    if (!this.#history.pending.has(id)) throw failure("canceled");
    return this.#history.pending.get(id);
  }

  // Returns the message's group when the SDK no longer holds the message. If the SDK has given up, the
  // inbox gets the update `send_failed`.
  async #awaitHeld({ id, heldIn }) {
    await this.#session.connected();
    const group = this.#session.groups.get(heldIn);
    const error = await this.#session.flush(group);
    if ((await group.info()).unsent.includes(localId(id))) throw error ?? failure("review_required");
    return group;
  }

  // Gives a message to the SDK, and returns its group.
  async #handOver(chat, message) {
    const { file, text, replyTo } = message;
    const id = localId(message.id);
    const onProgress = (done, total) => {
      this.#requireWaiting(message.id);
      this.#listener.onProgress(message, done / total);
    };
    const group = await this.#openGroup(chat);
    const content = file && (await this.#history.loadFile(chat, message));
    if (!file) await this.#announceFiles(chat, group, message);
    this.#requireWaiting(message.id);
    if (file) await group.sendFile(content, { id, name: file.name, onProgress });
    else await group.send(replyTo ? encodeControl({ type: "reply", to: replyTo, text }) : text, { id });
    return group;
  }

  // Announces the files that a text is about to overtake.
  async #announceFiles(chat, group, text) {
    for (const { id, file, order, isAnnounced } of this.#history.waiting(chat)) {
      if (!file || isAnnounced || order > text.order) continue;
      await sendControl(group, { type: "upload", to: id, ...file });
      await this.#history.update(chat, id, () => ({ isAnnounced: true }));
    }
  }

  // Returns the chat's group, after sending the user's name if the members may not have it.
  async #openGroup(chat) {
    // The SDK gets no message while earlier ones cannot be sent.
    await this.#session.connected();
    if (this.#history.chats.get(chat.id) !== chat) throw failure("canceled");
    const group = await groupOf(this.#history, this.#session, chat);
    await this.#session.flush(group);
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
