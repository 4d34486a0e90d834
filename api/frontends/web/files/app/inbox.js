// Writes what the SDK receives into the history. An event is acknowledged only after it is on disk,
// so the SDK delivers it again if the page closes earlier.
//
// At a limit for strangers, the inbox declines or leaves a group, which the sender sees. It discards
// the messages beyond the limit only if storage is short, and then shows the gap in the chat.

import { isEmoji } from "../reply-view.js";
import { isOwnGroup, receiveState, scheduleSharing } from "./devices.js";
import { cleanFileName, cleanName, cleanText, decodeControl, localId, messageId } from "./formats.js";
import { directChatId, groupChatId, isOver } from "./history.js";
import { MAX_CONFIRMED } from "./outbox.js";
import { groupInfo, sleep } from "./session.js";

// The number of unanswered requests from one user, and from all users together.
const [MAX_REQUESTS_PER_USER, MAX_REQUESTS] = [5, 1000];
// The device stays in the groups of this many requests, because it reads each group at every start,
// and a roster can take 9 MB. Older requests keep their messages, and an answer creates a new group.
const MAX_JOINED_REQUESTS = 20;
// The SDK cannot open a group store of 400 MB. This limit leaves room for the joined groups to grow.
const MAX_STORE_BYTES = 100_000_000;
// Contacts have more room, so that strangers cannot block their invitations.
const MAX_STORE_BYTES_FOR_CONTACTS = 2 * MAX_STORE_BYTES;
// The device leaves a request's group after this many characters. An event counts as at least 100.
const [MAX_REQUEST_SIZE, MIN_EVENT_SIZE] = [100_000, 100];
// Each lost entry makes this device pay for a restart of the group, so a request may have only 5.
const LOSS_SIZE = MAX_REQUEST_SIZE / 5;
// Two devices of a user can each create a group for the same one-to-one chat.
const MAX_DIRECT_GROUPS = 2;
// A group lists at most this many devices of one user.
const MAX_USER_DEVICES = 16;
// This many of a chat's latest messages are checked when a device of the recipient is gone.
const MAX_UNCONFIRMED = 500;
// The pause before each further attempt to join or leave a busy group. An attempt can take seconds,
// during which all other groups wait.
const BUSY_PAUSE_MS = 20_000;
// Two at a time, so that one large file does not delay the photos that follow.
const MAX_DOWNLOADS = 2;
// Automatic downloads and full requests stop at this share of the browser's quota, so that other
// messages always have room.
const MAX_AUTOMATIC_USAGE = 0.5;
// The SDK orders events only within a group, so a block from another device can arrive after the
// messages to which it applies. The inbox remembers this many messages for this long.
const [MAX_RECENT, RECENT_MS] = [1000, 60_000];
// The SDK's limit for the id of a message.
const MAX_ID_LENGTH = 128;
// Another download cannot succeed after these errors. Leaving a group ends the access to its files.
const LOST_FILE_CODES = [
  "decryption_failed",
  "protocol_error",
  "file_expired",
  "file_lost",
  "not_found",
  "not_a_member",
];
const MEMBER_CHANGES = ["added", "joined_by_link", "removed", "left"];
const CALL_SIGNALS = ["offer", "answer", "candidates", "hangup"];
const DISCARDED_FILE = { download: undefined, error: { code: "file_discarded" } };

const isBusy = (error) => error.code === "group_busy";
// A request with a `source` is a former contact, group or block, which only the user can confirm.
const isNewRequest = ({ status, source }) => status === "request" && !source;
// The limits apply to the chats that have `requestedBy`.
const isFull = ({ requestedBy, requestSize }) => Boolean(requestedBy) && requestSize >= MAX_REQUEST_SIZE;
// Leaving affects all devices of the user. The inbox therefore leaves a group chat only if it has
// itself accepted a stranger's invitation, and not if the user has joined by a link or a contact.
const canLeave = (chat) => chat.requestedBy && chat.status === "request" && (chat.user || chat.isUnsolicited);

// Applies a control message of the user `sender` to the earlier message that it refers to. The
// messenger also calls this for the control messages that it sends.
export function applyControl(history, chat, sender, { type, to, emoji, reason }) {
  const change = (message) => {
    if (type === "reaction" && (emoji === "" || isEmoji(emoji)) && !message.notice && !message.call) {
      return { reactions: { ...message.reactions, [sender]: emoji || undefined } };
    }
    if (type === "delete") {
      const isHidden = message.isHidden || message.isExpected;
      return message.sender === sender && !message.call && { isDeleted: true, isHidden };
    }
    if (message.call !== "missed" || message.sender === sender) return undefined;
    if (type === "answer") return { call: "answered" };
    return type === "hangup" && reason === "declined" && { call: "declined" };
  };
  return typeof to === "string" ? history.update(chat, to, change) : undefined;
}

export class Inbox {
  #history;
  #session;
  #listener;
  #downloads = new Set();
  // The tasks for busy groups, oldest first.
  #postponed = new Map();
  #isResuming = false;
  // The latest messages of other users as `{ event, chat, id }`. A message that was discarded because
  // of a block has no `chat`.
  #recent = new Set();

  // `listener` has the methods `onMessage(message)`, `onSignal(signal)`, `onProgress(message,
  // fraction)` and `onFailure(error)`.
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

  // Entries outside of groups are not for the messenger. Left in the mailbox, they would block it.
  async #handle(event) {
    if (event.type === "group_invitation") return this.#attempt(event, () => this.#answerInvitation(event));
    if (event.type === "group_update") await this.#handleGroupUpdate(event);
    else if (event.group) await this.#handleContent(event);
    this.#acknowledge(event.ack);
  }

  // If this fails for good, the next session gets the event again and finds it in the history.
  #acknowledge(ack) {
    this.#session.retry(ack).catch(() => {});
  }

  // Runs `task`, and postpones it if its group is busy. A stranger who keeps changing a roster could
  // otherwise stop the inbox. Does nothing while an earlier task with this `key` is postponed.
  async #attempt(key, task) {
    if (this.#postponed.has(key)) return;
    await task().catch((error) => {
      if (!isBusy(error)) throw error;
      this.#postponed.set(key, task);
      if (!this.#isResuming)
        this.#resume().catch((error) => this.#session.signal.aborted || this.#listener.onFailure(error));
    });
  }

  async #resume() {
    this.#isResuming = true;
    try {
      // The loop also visits the tasks that are postponed meanwhile.
      for (const [key, task] of this.#postponed) {
        await sleep(BUSY_PAUSE_MS, this.#session.signal);
        this.#session.signal.throwIfAborted();
        this.#postponed.delete(key);
        await this.#attempt(key, task);
      }
    } finally {
      this.#isResuming = false;
    }
  }

  // Leaves a group or declines its invitation. After a refusal, there is nothing more to do.
  #withdraw(action) {
    return this.#session.retry(action, isBusy).catch((error) => {
      if (isBusy(error)) throw error;
      this.#session.signal.throwIfAborted();
    });
  }

  #statusOf(user) {
    return this.#history.directChat(user)?.status;
  }

  // The inviter's name and messages are readable only after joining. The inbox therefore answers
  // without asking the user, although the answer shows the inviter that the device is online.
  async #answerInvitation({ group, sender, removedBy, device, accept, decline, ack }) {
    const user = sender ?? removedBy;
    const status = this.#statusOf(user);
    if (status === "blocked") {
      addAuthor(this.#history.directChat(user), device);
      await this.#history.save();
    }
    const isTrusted = sender && status === "active" && this.#session.groupStore.size < MAX_STORE_BYTES_FOR_CONTACTS;
    const isWanted = isTrusted || (status !== "blocked" && (await this.#addRequest(group, user)));
    if (!isWanted) return this.#withdraw(decline);
    await this.#session.retry(accept, isBusy).catch(async (error) => {
      // Only a refusal is final. After another failure, the next session gets the invitation again.
      if (error.code === "invalid_store" || isBusy(error) || this.#session.signal.aborted) throw error;
      await this.#withdraw((await groupInfo(group)).status === "invited" ? decline : ack);
    });
    const info = await groupInfo(group);
    const chat = this.#history.chatOf(info);
    if (chat && !chat.directGroup) this.#history.updateChat(chat, info);
    const isJoined = (chat) => canLeave(chat) && (chat.directGroup || chat.members);
    const joined = [...this.#history.chats.values()].filter(isJoined);
    for (const old of joined.slice(0, -MAX_JOINED_REQUESTS))
      if (old !== chat) await this.#attempt(old, () => this.#leave(old));
    await this.#history.save();
  }

  // Shows a stranger's invitation as a request. Returns `false` if it exceeds a limit.
  async #addRequest(group, user) {
    const { chats } = this.#history;
    const info = await groupInfo(group);
    // Another device of the user has answered, or the inviter has withdrawn the invitation.
    if (info.status !== "invited") return info.status === "active";
    if (this.#session.groupStore.size >= MAX_STORE_BYTES) return false;
    if (info.isDirect && (await this.#session.directGroups(user)).length >= MAX_DIRECT_GROUPS) return false;
    const chat = chats.get(info.isDirect ? directChatId(user) : groupChatId(info.id));
    // A group that is over becomes a new request, but a former request keeps its size.
    if (chat && (chat.requestedBy || !isOver(chat))) return !isFull(chat);
    const requests = [...chats.values()].filter(({ requestedBy }) => requestedBy);
    const ofUser = requests.filter(({ requestedBy }) => requestedBy === user);
    if (requests.length >= MAX_REQUESTS || ofUser.length >= MAX_REQUESTS_PER_USER) return false;
    Object.assign(this.#chatFor(info, user), { requestedBy: user, requestSize: 0, isUnsolicited: true });
    await this.#history.save();
    return true;
  }

  // Leaves the groups of a request. The messages that were sent before still arrive.
  async #leave(chat) {
    // The user may have accepted the request while this was postponed.
    if (!canLeave(chat)) return;
    const infos = chat.user
      ? await this.#session.directGroups(chat.user)
      : [{ group: this.#session.groups.get(chat.group) }];
    for (const { group } of infos) {
      await this.#withdraw(() => group.leave());
      this.#history.updateChat(chat, await groupInfo(group));
    }
    chat.directGroup = undefined;
  }

  async #handleGroupUpdate(event) {
    const history = this.#history;
    const { kind, change, user, sender, removedBy, device } = event;
    const info = await groupInfo(event.group);
    const chat = history.chatOf(info);
    if (chat && (chat.directGroup ?? info.id) === info.id) history.updateChat(chat, info);
    if (removedBy === history.account.user) history.distrust(device);
    // A new member or device cannot read the profiles that were sent earlier.
    const hasNewReader = ["added", "joined_by_link", "device_added"].includes(change) && user !== history.account.user;
    if (hasNewReader && chat?.status === "active") chat.needsProfile = true;
    if (["gap", "unreadable"].includes(kind) && !chat && isOwnGroup(history, info)) scheduleSharing(history, true);
    await history.save();
    if (chat && kind === "send_failed") {
      const id = messageId(history.account.user, history.account.deviceId, event.id);
      await this.#settle(chat, id, { state: "failed", error: { code: event.reason } });
    }
    if (chat?.user && change === "device_removed")
      this.#listener.onSignal({ chat, type: "device_removed", sender: user, device });
    if (chat?.directGroup === info.id && chat.user === user && ["left", "device_removed"].includes(change)) {
      await this.#failUnconfirmed(chat, change === "device_removed" && device);
    }
    if (chat?.status === "active") {
      if (["gap", "unreadable", "ended"].includes(kind)) await this.#addNotice(chat, { kind });
      if (kind === "device_skipped") {
        await this.#addNotice(chat, { kind: event.reason === "missed" ? "device_missed" : kind, user });
      }
    }
    if (chat?.group && MEMBER_CHANGES.includes(change) && !chat.requestedBy) {
      await this.#addNotice(chat, { kind: change, user, sender, removedBy });
    }
    if (chat?.status !== "active") await this.#leaveIfAbandoned(info);
    if (chat) await this.#countEvent(chat, info, ["gap", "unreadable"].includes(kind) ? LOSS_SIZE : 0);
  }

  // Counts an event of the group `info` toward the limit of a request.
  async #countEvent(chat, { members }, size) {
    if (!chat.requestedBy) return;
    chat.requestSize = (chat.requestSize ?? 0) + Math.max(size, MIN_EVENT_SIZE);
    const isMember = members.some(({ user }) => user === this.#history.account.user);
    if (isFull(chat) && canLeave(chat) && isMember) await this.#attempt(chat, () => this.#leave(chat));
    await this.#history.save();
  }

  // Marks the messages that no device of the recipient can receive anymore, so that the user can
  // send them again. Without a `removed` device, the recipient has left.
  async #failUnconfirmed(chat, removed) {
    const isLost = ({ state, recipients }) =>
      state === "sent" && recipients && (!removed || !recipients.some((device) => chat.devices?.includes(device)));
    const latest = await this.#history.range(chat, chat.lastOrder - MAX_UNCONFIRMED, chat.lastOrder);
    for (const { id } of latest.filter(isLost))
      await this.#settle(chat, id, { state: "failed", error: { code: "unconfirmed" } });
  }

  // A stranger could otherwise create and leave any number of one-to-one groups.
  async #leaveIfAbandoned(info) {
    if (info.status !== "active" || !info.isDirect || this.#history.peerOf(info)) return;
    await this.#attempt(info.id, () => this.#withdraw(() => info.group.leave()));
  }

  // A notice that repeats the chat's last one is left out, so that a sender cannot flood the chat.
  async #addNotice(chat, notice) {
    if (JSON.stringify(chat.last?.notice) === JSON.stringify(notice)) return;
    await this.#history.add(chat, { id: crypto.randomUUID(), notice });
  }

  // Records the final state of an outgoing message.
  #settle(chat, id, result) {
    return this.#history.update(
      chat,
      id,
      ({ state }) => state && state !== "delivered" && { error: undefined, ...result },
    );
  }

  // Returns the chat in which a message of `user` belongs, and creates it as a request if
  // necessary. Only the user's own message to someone who has left can have no chat.
  #chatFor(info, user) {
    const history = this.#history;
    const request = { status: "request", requestedBy: user };
    if (!info.isDirect) return history.ensureChat(groupChatId(info.id), { group: info.id, ...request });
    const peer = user === history.account.user ? history.peerOf(info)?.user : user;
    return peer ? history.ensureChat(directChatId(peer), { user: peer, ...request }) : history.chatOf(info);
  }

  // Handles a message or a file of a group. Without a `sender`, it may come from a thief, so it is
  // shown with a warning and has no other effect.
  async #handleContent(event) {
    const history = this.#history;
    const { sender, removedBy, device } = event;
    const [user, isOwn] = [sender ?? removedBy, sender === history.account.user];
    const control = event.type === "group_file" ? undefined : decodeControl(event.text);
    const content = describeContent(event, control);
    if (removedBy === history.account.user) history.distrust(device);
    if (isOwn && control?.type === "device") return this.#handleOwnDevice(event, control);
    if (this.#statusOf(user) === "blocked") return this.#remember({ event });
    if (!(sender || content)) return;
    const info = await groupInfo(event.group);
    // Only a message or a profile starts a chat. Other control messages refer to an existing one.
    const chat =
      content || ["profile", "offer"].includes(control.type) ? this.#chatFor(info, user) : history.chatOf(info);
    if (!chat) return;
    if (sender || !chat.directGroup) history.updateChat(chat, info);
    // The user's other device, or a contact in a group, writes only in a chat that it has accepted.
    // The other device sends control messages unasked, so its profile says whether the user has
    // decided there.
    const isAccepted =
      isOwn && control?.isAccepted === true && (chat.status === "request" || (chat.source && chat.status === "active"));
    if (isAccepted || (isNewRequest(chat) && (isOwn ? content : sender && this.#statusOf(user) === "active"))) {
      const isRenamed = chat.status === "request" || chat.isRenamed;
      history.decide(chat, "active");
      chat.needsProfile ||= !isOwn;
      // A group is trusted only as long as the contact that has made it active.
      chat.source = isOwn ? device : history.directChat(user).source;
      // This device does not know under which name the user has accepted the contact.
      if (chat.user) chat.isRenamed = isRenamed;
    }
    // Leaving a group would also end the chat on the device on which the user has accepted it.
    if (isOwn) chat.requestedBy = undefined;
    if (isFull(chat) && !(await hasRoom())) return content && this.#addNotice(chat, { kind: "gap" });
    if (sender === chat.user) addAuthor(chat, device);
    if (sender === chat.user && !CALL_SIGNALS.includes(control?.type)) chat.awaitsPeer = undefined;
    const id = content?.isExpected ? localId(control.to).slice(0, MAX_ID_LENGTH) : event.id;
    const origin = { id: messageId(user, device, id), sender, removedBy, isOwn };
    origin.at = Math.min(event.sentAt.getTime(), Date.now());
    const state = isOwn && !content?.isExpected ? "sent" : undefined;
    if (content) await this.#addMessage(chat, { ...origin, ...content, state });
    else await this.#handleControl(chat, { ...origin, device, group: info.id }, control);
    if (content && !isOwn) this.#remember({ event, chat, id: origin.id });
    await this.#countEvent(chat, info, event.text?.length ?? 0);
  }

  async #addMessage(chat, fields) {
    const message = (await this.#history.add(chat, fields)) ?? (fields.download && (await this.#fill(chat, fields)));
    if (message && !message.isOwn && !message.call && !message.isExpected) this.#listener.onMessage(message);
  }

  // Puts a file into the place that its announcement has kept. Returns the message, if there is one.
  async #fill(chat, fields) {
    const fill = ({ isExpected, at }) => isExpected && { ...fields, at, isExpected: undefined };
    const message = await this.#history.update(chat, fields.id, fill);
    if (message?.sender && message.sender === chat.user) {
      chat.controls.push({ type: "delivered", ids: [message.id] });
      await this.#history.save();
    }
    return message;
  }

  #remember(entry) {
    this.#recent.add(entry);
    if (this.#recent.size > MAX_RECENT) this.#recent.delete(this.#recent.values().next().value);
    setTimeout(() => this.#recent.delete(entry), RECENT_MS);
  }

  // Applies the blocks of another device of the user, also to the messages that have overtaken them.
  async #handleOwnDevice(origin, state) {
    const history = this.#history;
    const decisions = receiveState(history, origin, state);
    await history.save();
    for (const { user, isBlocked, at } of decisions) {
      if (isBlocked) await history.cancelWaiting(history.directChat(user));
      const later = [...this.#recent].filter(({ event }) => event.sender === user && at > 0 && event.sentAt >= at);
      for (const { event, chat, id } of later) {
        if (chat) await history.update(chat, id, () => ({ isHidden: isBlocked }));
        else if (!isBlocked) await this.#handleContent(event);
      }
    }
  }

  async #handleControl(chat, { device, group, ...origin }, control) {
    const { type, ids } = control;
    if (type === "profile") return this.#handleProfile(origin, control);
    if (type === "delivered" && origin.sender === chat.user && chat.status === "active" && Array.isArray(ids)) {
      for (const id of ids.slice(0, MAX_CONFIRMED))
        if (typeof id === "string") await this.#settle(chat, id, { state: "delivered" });
    }
    const isSignal = chat.user && CALL_SIGNALS.includes(type);
    if (isSignal && type === "offer") {
      // The SDK repeats an event whose acknowledgment has failed.
      if (await this.#history.find(chat, origin.id)) return;
      await this.#addMessage(chat, { ...origin, call: "missed" });
    }
    await applyControl(this.#history, chat, origin.sender, control);
    // A fellow member of a group can call before the user has accepted the one-to-one chat.
    const canRing = () => chat.status === "active" || (isNewRequest(chat) && this.#history.sharesGroupWith(chat.user));
    if (!isSignal || !canRing()) return;
    const to = type === "offer" ? origin.id : control.to;
    this.#listener.onSignal({ ...control, to, chat, group, device, sender: origin.sender });
  }

  async #handleProfile({ sender: user, isOwn }, profile) {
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

  #startDownloads() {
    for (const message of this.#history.pending.values()) {
      if (this.#downloads.size >= MAX_DOWNLOADS) return;
      const chat = this.#history.chats.get(message.chat);
      const isWanted = message.download && (message.isRequested || chat.status === "active");
      if (isWanted && !this.#downloads.has(message.id)) this.#download(chat, message).catch(this.#listener.onFailure);
    }
  }

  async #download(chat, message) {
    const { id, download, at } = message;
    const onProgress = (done, total) => this.#listener.onProgress(message, done / total);
    this.#downloads.add(id);
    try {
      const source = { ...download, name: "", sentAt: new Date(at) };
      if (message.isRequested || (await hasRoom())) {
        const content = await this.#session.retry(() => this.#session.client.downloadFile(source, { onProgress }));
        await this.#history.update(chat, id, () => ({ download: undefined }), content);
      } else {
        await this.#history.update(chat, id, () => ({ isDeferred: true }));
      }
    } catch ({ name, code }) {
      if (this.#session.signal.aborted) return;
      const result = LOST_FILE_CODES.includes(code) ? DISCARDED_FILE : { error: { name, code } };
      await this.#history.update(chat, id, () => result);
    }
    this.#downloads.delete(id);
    this.#startDownloads();
  }
}

// Returns `true` also if the browser gives no estimate.
async function hasRoom() {
  const estimate = await navigator.storage?.estimate?.().catch(() => undefined);
  return !estimate || estimate.usage < estimate.quota * MAX_AUTOMATIC_USAGE;
}

// A roster can list any device id, but the relay checks the id of a device that writes. Only such
// devices are blocked, so that a blocked user cannot have another user's device blocked.
function addAuthor(chat, device) {
  if (!chat.authors?.includes(device)) chat.authors = [...(chat.authors ?? []), device].slice(-MAX_USER_DEVICES);
}

// Returns the fields of a text, a reply, a file or its announcement, or nothing for another control
// message. `download` is what the SDK needs to fetch a file.
function describeContent(event, control) {
  const { type, group, file, name, size } = event;
  if (type === "group_file")
    return { file: { name: cleanFileName(name), size }, download: { group: { id: group.id }, file } };
  if (!control) return { text: event.text };
  const { to, text } = control;
  if (control.type === "upload" && to && Number.isSafeInteger(control.size) && control.size >= 0)
    return { file: { name: cleanFileName(control.name ?? ""), size: control.size }, isExpected: true };
  const isReply = control.type === "reply" && typeof text === "string";
  return isReply
    ? { text: cleanText(text), replyTo: typeof to === "string" ? to.slice(0, 512) : undefined }
    : undefined;
}
