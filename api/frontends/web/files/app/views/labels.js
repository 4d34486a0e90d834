// The texts and labels that several views show.

import { renderStatusLabel } from "../../chat-view.js";
import { createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { visiblePart } from "../formats.js";

// The icon and label of each state of an outgoing message. The keys select the colors in chat.css.
const STATUSES = {
  SENDING: ["…", translate("status_sending")],
  WAITING: ["◷", translate("status_offline")],
  SENT: ["✓", translate("status_sent")],
  DELIVERED: ["✓✓", translate("status_delivered")],
  FAILED: ["✗", translate("status_failed")],
};
const NOTICES = {
  added: translate("notice_added"),
  removed: translate("notice_removed"),
  renamed: translate("notice_renamed"),
  ended: translate("notice_ended"),
  device_skipped: translate("notice_device_skipped"),
  gap: translate("notice_gap"),
  unreadable: translate("notice_unreadable"),
};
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

// A group can have the name of a user, so its title has a tag.
export function chatTitle(messenger, chat) {
  if (chat.user) return userLabel(messenger, chat.user);
  const tag = createElement("span", translate("unnamed_group"), "group-tag");
  return renderLabel(tag, chat.name && createElement("bdi", chat.name));
}

// A user chooses both the old and the new name, so the notice of a new name always has the id.
export function renderNotice(messenger, notice) {
  const { kind, user, previous, name, removedBy } = notice;
  const labels = previous
    ? { previous: labelWithId(messenger, user, previous), name: labelWithId(messenger, user, name) }
    : { name: user && userLabel(messenger, user) };
  const text = withLabels(NOTICES[kind], labels);
  if (removedBy) text.append(" ", createElement("small", authorLabel(messenger, notice), "removed-device"));
  return text;
}

// Returns the text of a message, or the name of a file.
export const messageText = ({ text, file }) => (file ? file.name || translate("unnamed_file") : text);

export function renderStatus({ node }, { state }) {
  const key = state === "waiting" && node ? "SENDING" : state.toUpperCase();
  return renderStatusLabel(key, ...STATUSES[key]);
}
