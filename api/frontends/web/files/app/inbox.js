// Writes what the SDK receives into the history. An event is acknowledged only after it is on disk,
// so the SDK delivers it again if the page closes earlier.

import { cleanName, decodeControl, deviceOf, isForged } from "./formats.js";
import { directChatId, groupChatId } from "./history.js";
import { announce, confirmDelivery } from "./outbox.js";

// The number of unanswered requests from one user, and from all users together. Their groups take
// places among the 700 groups of the SDK's backup.
const [MAX_REQUESTS_PER_USER, MAX_REQUESTS] = [5, 50];
// Two devices of a user can each create a group for the same one-to-one chat.
const MAX_DIRECT_GROUPS = 2;
// Further messages in a chat are discarded until the user accepts the chat.
const MAX_REQUEST_MESSAGES = 100;
// A confirmation can overtake the announcement of its device, so this many envelopes of unknown
// devices are kept in memory. An envelope has up to 720 KiB.
const MAX_EARLY_ENVELOPES = 32;
// A group lists at most this many devices of one user.
const MAX_USER_DEVICES = 16;
// Larger files are downloaded only when the user asks for them.
const MAX_AUTOMATIC_BYTES = 32 * 1024 * 1024;
// Another download cannot succeed after these errors. Leaving a group ends the access to its files.
const LOST_FILE_CODES = [
  "decryption_failed",
  "protocol_error",
  "file_expired",
  "file_lost",
  "not_found",
  "not_a_member",
  "group_not_found",
];
// The notice for each change of a group's members.
const MEMBER_NOTICES = { added: "added", joined_by_link: "added", removed: "removed", left: "removed" };
const DISCARDED_FILE = { download: undefined, error: { code: "file_discarded" } };

// A request with a `source` is a former contact or block, which only the user can confirm.
const isNewRequest = ({ status, source }) => status === "request" && !source;

export class Inbox {
  #history;
  #session;
  #listener;
  #earlyEnvelopes = [];
  #downloads = new Set();

  // `listener` has the methods `onMessage(message)`, `onProgress(message, fraction)` and
  // `onFailure(error)`.
  constructor(history, session, listener) {
    this.#history = history;
    this.#session = session;
    this.#listener = listener;
  }

  // Receives until the session ends. Throws if the stream or the storage fails.
  async run() {
    this.#history.addEventListener("change", () => this.#startDownloads(), { signal: this.#session.signal });
    this.#startDownloads();
    for await (const event of this.#session.client.messages()) await this.#handle(event);
  }

  async #handle(event) {
    if (event.type === "group_invitation") return this.#answerInvitation(event);
    if (event.type === "group_update") await this.#handleGroupUpdate(event);
    else if (event.group) await this.#handleContent(event);
    else if (event.type === "message" || event.type === "contact_request") await this.#handleEnvelope(event);
    this.#acknowledge(event.ack);
  }

  // If this fails for good, the next session gets the event again and finds it in the history.
  #acknowledge(ack) {
    this.#session.retry(ack).catch(() => {});
  }

  #statusOf(user) {
    return this.#history.directChat(user)?.status;
  }

  // The inviter's name and messages are readable only after joining. The inbox therefore answers
  // without asking the user, although the answer shows the inviter that the device is online.
  async #answerInvitation({ group, sender, removedBy, accept, decline }) {
    const user = sender ?? removedBy;
    const status = this.#statusOf(user);
    const isWanted = (sender && status === "active") || (status !== "blocked" && (await this.#addRequest(group, user)));
    if (!isWanted) return this.#acknowledge(decline);
    await this.#session.retry(accept).catch(() => this.#acknowledge(decline));
  }

  // Shows a stranger's invitation as a request. Returns `false` if it exceeds a limit.
  async #addRequest(group, user) {
    const info = await this.#groupInfo(group);
    // Another device of the user has answered, or the inviter has withdrawn the invitation.
    if (info.status !== "invited") return info.status === "active";
    if (info.isDirect && (await this.#session.directGroups(user)).length >= MAX_DIRECT_GROUPS) return false;
    const chat = this.#chatFor(info, { user });
    await this.#history.save();
    return Boolean(chat);
  }

  async #groupInfo(group) {
    try {
      return await group.info();
    } catch (error) {
      if (error.code !== "group_not_found") throw error;
      return { id: group.id, name: null, members: [], status: "removed" };
    }
  }

  async #handleGroupUpdate(event) {
    const history = this.#history;
    const { kind, change, user, removedBy } = event;
    const info = await this.#groupInfo(event.group);
    const chat = history.chatOf(info);
    if (chat && (chat.directGroup ?? info.id) === info.id) history.updateChat(chat, info);
    if (removedBy) this.#forgetDevice(event);
    await history.save();
    if (kind === "send_failed") await this.#settle(event.id, { state: "failed", error: { code: event.reason } });
    if (chat?.status !== "active") return this.#leaveIfAbandoned(info);
    if (["gap", "unreadable", "ended"].includes(kind)) await this.#addNotice(chat, { kind });
    if (kind === "device_skipped") await this.#addNotice(chat, { kind, user });
    const notice = MEMBER_NOTICES[change];
    if (notice && chat.group) await this.#addNotice(chat, { kind: notice, user, removedBy });
    // A new member or device cannot read the profiles that were sent earlier.
    const hasNewReader = notice === "added" || change === "device_added";
    if (hasNewReader && user !== history.account.user) await announce(history, chat);
  }

  // A stranger could otherwise create and leave any number of one-to-one groups.
  async #leaveIfAbandoned(info) {
    if (info.status !== "active" || !info.isDirect || this.#history.peerOf(info)) return;
    await this.#session.retry(() => info.group.leave()).catch(() => this.#session.signal.throwIfAborted());
  }

  // A notice that repeats the chat's last one is left out, so that a sender cannot flood the chat.
  async #addNotice(chat, notice) {
    if (JSON.stringify(this.#history.messagesOf(chat).at(-1)?.notice) === JSON.stringify(notice)) return;
    await this.#history.add({ message_id: crypto.randomUUID(), chat: chat.id, notice });
  }

  // Records the final state of an outgoing message.
  #settle(id, result) {
    return this.#history.update(id, ({ isOwn, state }) => isOwn && state !== "delivered" && result);
  }

  // Returns the chat with this id. Creates it as a request, unless too many requests are waiting.
  #requestChat(id, fields, { user, isTrusted }) {
    const requests = [...this.#history.chats.values()].filter(({ requestedBy }) => requestedBy);
    const ofUser = requests.filter(({ requestedBy }) => requestedBy === user);
    const isFull = requests.length >= MAX_REQUESTS || ofUser.length >= MAX_REQUESTS_PER_USER;
    if (isFull && !isTrusted) return this.#history.chats.get(id);
    return this.#history.ensureChat(id, { ...fields, status: "request", requestedBy: user });
  }

  // Returns the chat that a message belongs in, or nothing if the message must be discarded.
  #chatFor(info, origin) {
    const history = this.#history;
    if (!info.isDirect) return this.#requestChat(groupChatId(info.id), { group: info.id }, origin);
    const peer = origin.user === history.account.user ? history.peerOf(info)?.user : origin.user;
    return peer ? this.#requestChat(directChatId(peer), { user: peer }, origin) : history.chatOf(info);
  }

  // Handles a message or a file of a group. Without a `sender`, it may come from a thief, so it is
  // shown with a warning and has no other effect.
  async #handleContent(event) {
    const history = this.#history;
    const { id, sender, removedBy, device, sentAt } = event;
    const [user, isOwn] = [sender ?? removedBy, sender === history.account.user];
    const origin = { device, user, isOwn, isTrusted: isOwn || (sender && this.#statusOf(user) === "active") };
    const isFile = event.type === "group_file";
    const control = isFile ? undefined : decodeControl(event.text);
    if (!sender) this.#forgetDevice(event);
    if (this.#statusOf(user) === "blocked" || (control && !(sender && control.type === "profile"))) return;
    const info = await this.#groupInfo(event.group);
    const chat = this.#chatFor(info, origin);
    if (!chat) return;
    if (sender || !chat.directGroup) history.updateChat(chat, info);
    // The user's other device, or a contact in a group, writes only in a chat that it has accepted.
    // The other device sends its profile unasked, also in a chat that a thief has accepted.
    if (isNewRequest(chat) && origin.isTrusted && !(isOwn && control)) {
      history.decide(chat, "active");
      // This device does not know under which name the user has accepted the contact.
      if (chat.user) Object.assign(chat, { source: device, isRenamed: true });
      if (!isOwn) await announce(history, chat);
    }
    const isFromPeer = sender === chat.user;
    if (isFromPeer) chat.device = device;
    if (control && isFromPeer) await this.#saveDevice(origin, control.link);
    if (control) return this.#handleProfile(origin, control);
    if (isNewRequest(chat) && history.messagesOf(chat).length >= MAX_REQUEST_MESSAGES) return;

    const message = { message_id: `${user}/${device}/${id}`, chat: chat.id, sender, removedBy, isOwn };
    message.at = Math.min(sentAt.getTime(), Date.now());
    Object.assign(message, isFile ? describeFile(event) : { text: event.text });
    if (isOwn) message.state = "sent";
    if (isFromPeer) message.confirmation = { device, id };
    if (!(await history.add(message))) return;
    if (isFromPeer && chat.status === "active") await confirmDelivery(history, chat, device, [id]);
    if (!isOwn) this.#listener.onMessage(message);
  }

  // An envelope proves only a device, so it can confirm a delivery but is never shown.
  async #handleEnvelope(event) {
    const history = this.#history;
    if (![...history.announced.values()].some((devices) => devices.includes(event.sender))) {
      this.#earlyEnvelopes = [...this.#earlyEnvelopes, event].slice(-MAX_EARLY_ENVELOPES);
      return;
    }
    // The announced keys are saved by now, so `accept` fails for an envelope with other keys.
    const envelope = event.type === "message" ? event : await event.accept().catch(ignoreInvalidContact);
    const { type, group, ids } = decodeControl(envelope?.text ?? "") ?? {};
    const info = type === "delivered" && Array.isArray(ids) && (await this.#session.findGroup(group));
    const chat = info && history.peerDevices(info).includes(event.sender) && history.chatOf(info);
    if (!chat) return;
    for (const id of new Set(ids)) {
      if (history.messages.get(id)?.chat === chat.id) await this.#settle(id, { state: "delivered" });
    }
  }

  async #handleProfile({ user, isOwn }, profile) {
    const [name, previous] = [cleanName(profile.name), this.#history.names.get(user)];
    const isNew = name && name !== previous && !isOwn;
    if (isNew && this.#statusOf(user) === "active") this.#history.directChat(user).isRenamed = true;
    if (isNew && previous) {
      const isShared = (chat) => chat.status === "active" && (chat.user === user || chat.members?.includes(user));
      const chats = [...this.#history.chats.values()].filter(isShared);
      for (const chat of chats) await this.#addNotice(chat, { kind: "renamed", user, previous, name });
    }
    if (name && isOwn) this.#history.account.name = name;
    else if (name) this.#history.names.set(user, name);
    await this.#history.save();
  }

  // Saves the link of a user's device, with which the device can call and confirm deliveries.
  async #saveDevice({ user, device }, link) {
    try {
      // A sender must not choose the key of another device.
      if (deviceOf(link) !== device || (await isForged(link))) return;
      await this.#session.client.addContact(link);
    } catch (error) {
      return ignoreInvalidContact(error);
    }
    const devices = new Set(this.#history.announced.get(user)).add(device);
    this.#history.announced.set(user, [...devices].slice(-MAX_USER_DEVICES));
    for (const event of this.#earlyEnvelopes.splice(0)) await this.#handleEnvelope(event);
  }

  // A removal applies at once, even if another group of the two users still lists the device.
  #forgetDevice({ removedBy, device }) {
    if (removedBy === this.#history.account.user) this.#history.distrust(device);
    const others = this.#history.announced.get(removedBy)?.filter((other) => other !== device);
    if (others) this.#history.announced.set(removedBy, others);
  }

  #isWanted(message) {
    if (!message?.download || message.error) return false;
    const isActive = this.#history.chats.get(message.chat)?.status === "active";
    return message.isRequested || (isActive && message.sender && message.file.size <= MAX_AUTOMATIC_BYTES);
  }

  #startDownloads() {
    const { messages } = this.#history;
    // Two at a time, so that one large file does not delay the photos that follow.
    for (const message of messages.values()) {
      if (this.#downloads.size >= 2) return;
      if (this.#isWanted(message) && !this.#downloads.has(message.message_id)) {
        this.#download(message).catch(this.#listener.onFailure);
      }
    }
  }

  async #download(message) {
    const { message_id, download } = message;
    const onProgress = (done, total) => this.#listener.onProgress(message, done / total);
    this.#downloads.add(message_id);
    try {
      const content = await this.#session.retry(() => this.#session.client.downloadFile(download, { onProgress }));
      await this.#history.update(message_id, () => ({ download: undefined }), content);
    } catch ({ name, code, message: detail }) {
      if (this.#session.signal.aborted) return;
      const result = LOST_FILE_CODES.includes(code) ? DISCARDED_FILE : { error: { name, code, message: detail } };
      await this.#history.update(message_id, () => result);
    }
    this.#downloads.delete(message_id);
    this.#startDownloads();
  }
}

function ignoreInvalidContact(error) {
  if (!["invalid_contact", "contact_conflict"].includes(error.code)) throw error;
}

// Returns the fields of a received file. `download` is what the SDK needs to fetch the content.
function describeFile({ group, file, name, size, sentAt }) {
  return { file: { name, size }, download: { group: { id: group.id }, file, name, sentAt } };
}
