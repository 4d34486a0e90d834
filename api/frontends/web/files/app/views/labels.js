// The texts and labels that several views show.

import { renderStatusLabel } from "../../chat-view.js";
import { createElement } from "../../dom.js";
import { failure, isStorageFull } from "../../errors.js";
import { translate } from "../../i18n.js";
import { visiblePart } from "../formats.js";

// The color in chat.css, the icon and the label of each state of an outgoing message.
const STATUSES = {
  sending: ["SENDING", "…", translate("status_sending")],
  offline: ["WAITING", "◷", translate("status_offline")],
  postponed: ["WAITING", "◷", translate("status_postponed")],
  sent: ["SENT", "✓", translate("status_sent")],
  delivered: ["DELIVERED", "✓✓", translate("status_delivered")],
  unknown: ["FAILED", "?", translate("status_unknown")],
  failed: ["FAILED", "✗", translate("status_failed")],
};
const NOTICES = {
  added: translate("notice_added"),
  joined_by_link: translate("notice_joined"),
  removed: translate("notice_removed"),
  left: translate("notice_left"),
  renamed: translate("notice_renamed"),
  ended: translate("notice_ended"),
  device_skipped: translate("notice_device_skipped"),
  device_missed: translate("notice_device_missed"),
  gap: translate("notice_gap"),
  unreadable: translate("notice_unreadable"),
};
const CALLS = {
  missed: [translate("call_missed"), translate("call_no_answer")],
  declined: [translate("call_was_declined"), translate("call_was_declined")],
  answered: [translate("call_incoming"), translate("call_outgoing")],
};
// With this step, the first hues are far apart, however many there are.
const GOLDEN_ANGLE = 137.5;
// Matching this many characters of another user's id takes about 2⁶⁰ attempts.
const SHORT_ID_LENGTH = 10;

const nameCollator = new Intl.Collator("en", { sensitivity: "base", ignorePunctuation: true });

export const chatHash = (chat) => `#chat=${encodeURIComponent(chat.id)}`;

// Returns a text from `translate`, with each placeholder replaced by a label.
export function withLabels(text, labels) {
  const fragment = new DocumentFragment();
  fragment.append(...text.split(/{(\w+)}/).map((part, index) => (index % 2 ? labels[part] : part)));
  return fragment;
}

// A name and its tag are separate elements, so no name can imitate a tag or push it out of view.
function renderLabel(first, second) {
  const label = createElement("span", first, "label");
  if (second) label.append(" ", second);
  return label;
}

const nameOf = ({ account, history }, user) => (user === account.user ? account.name : history.names.get(user));

// Returns one of the icons in app.html.
export function renderIcon(name) {
  const [icon, use] = ["svg", "use"].map((tag) => document.createElementNS("http://www.w3.org/2000/svg", tag));
  use.setAttribute("href", `#icon-${name}`);
  icon.append(use);
  icon.ariaHidden = "true";
  return icon;
}

// Gives an element the color of a user. Colors follow the order in which this device has met the
// users, so a user cannot choose to look like another.
export function paint(element, { history }, user) {
  const index = [...history.names.keys()].indexOf(user);
  element.classList.toggle("person", index >= 0);
  element.style.setProperty("--hue", (250 + index * GOLDEN_ANGLE) % 360);
  return element;
}

// Returns a circle with a person's initial, or a square with the symbol of a group.
export function renderAvatar(messenger, { user }) {
  const [initial] = new Intl.Segmenter().segment(visiblePart(nameOf(messenger, user) ?? ""));
  const avatar = createElement("span", user ? (initial?.segment.toUpperCase() ?? "?") : renderIcon("group"), "avatar");
  avatar.ariaHidden = "true";
  avatar.classList.toggle("group", !user);
  return paint(avatar, messenger, user);
}

// Returns a user's name and the start of the user's id.
export function labelWithId(messenger, user, name = nameOf(messenger, user)) {
  const id = createElement("span", `#${user.slice(0, SHORT_ID_LENGTH)}`, "user-id");
  return renderLabel(createElement("bdi", name || translate("unnamed_user")), id);
}

// Anyone can choose a name that looks like another. The id is therefore left out only for this
// device's user, and for a contact that still has the accepted name, if no other user has that name.
export function userLabel(messenger, user) {
  const { account, history } = messenger;
  const [name, chat] = [nameOf(messenger, user), history.directChat(user)];
  const isTaken = ([other, otherName = ""]) =>
    other !== user && nameCollator.compare(visiblePart(name), visiblePart(otherName)) === 0;
  const isKnown = user === account.user || (chat?.status === "active" && !chat.isRenamed);
  const needsId = !name || !isKnown || [[account.user, account.name], ...history.names].some(isTaken);
  return needsId ? labelWithId(messenger, user) : renderLabel(createElement("bdi", name));
}

// Names the sender of a message. A removed device may be a thief's, so it never passes as its user.
export function authorLabel(messenger, { sender, removedBy }) {
  const name = userLabel(messenger, sender ?? removedBy);
  return sender ? name : withLabels(translate("removed_device"), { name });
}

// A group can have the name of a user. Its avatar tells the two apart, and so does a tag for screen
// readers and notifications.
export function chatTitle(messenger, chat) {
  if (chat.user) return userLabel(messenger, chat.user);
  const tag = createElement("span", translate("unnamed_group"), chat.name ? "visually-hidden" : "");
  return renderLabel(tag, chat.name && createElement("bdi", chat.name));
}

// A user chooses both the old and the new name, so the notice of a new name always has the id.
export function renderNotice(messenger, notice) {
  const { kind, user, previous, name, sender, removedBy } = notice;
  const author = (sender ?? removedBy) && authorLabel(messenger, notice);
  const labels = previous
    ? { previous: labelWithId(messenger, user, previous), name: labelWithId(messenger, user, name) }
    : { name: user && userLabel(messenger, user), author };
  const text = withLabels(NOTICES[kind], labels);
  if (removedBy && !NOTICES[kind].includes("{author}"))
    text.append(" ", createElement("small", author, "removed-device"));
  return text;
}

// Returns the text of a message, or a description of another kind of message.
export function messageText({ text, file, call, isOwn, isDeleted }) {
  if (isDeleted) return translate("message_deleted");
  if (call) return CALLS[call][Number(isOwn)];
  if (!file) return text;
  if (/^voice\.(weba|m4a|oga)$/.test(file.name)) return translate("voice_message");
  return file.name === "photo.jpg" ? translate("photo") : file.name || translate("unnamed_file");
}

// Returns the `status` of a message, which is a key of `STATUSES`, and the `error` that explains it.
// The status of a waiting message follows from the connection.
export function describeDelivery(messenger, { chat, state, error }) {
  if (state !== "waiting") return { status: error?.code === "unconfirmed" ? "unknown" : state, error };
  if (messenger.account.isRemoved) return { status: "failed" };
  const delay = messenger.delays.get(chat);
  // The usual sentence would ask the user to send the message again.
  if (delay) return { status: "postponed", error: isStorageFull(delay) ? failure("waits_for_space") : delay };
  if (messenger.node) return { status: "sending" };
  return { status: messenger.error && !messenger.error.isRetryable ? "postponed" : "offline" };
}

export function renderStatus(messenger, message) {
  return renderStatusLabel(...STATUSES[describeDelivery(messenger, message).status]);
}

// Formats a time in milliseconds as minutes and seconds.
export const formatDuration = (ms) =>
  `${Math.floor(ms / 60_000)}:${String(Math.floor(ms / 1000) % 60).padStart(2, "0")}`;
