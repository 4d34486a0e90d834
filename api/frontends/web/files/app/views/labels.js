// The texts and labels that several views show.

import { renderStatusLabel } from "../../chat-view.js";
import { translate } from "../../i18n.js";

// The icon and label of each state of an outgoing message. The keys select the colors in chat.css.
const STATUSES = {
  SENDING: ["…", translate("status_sending")],
  WAITING: ["◷", translate("status_offline")],
  SENT: ["✓", translate("status_sent")],
  DELIVERED: ["✓✓", translate("status_delivered")],
  FAILED: ["✗", translate("status_failed")],
};
const NOTICES = {
  added: (values) => translate("notice_added", values),
  removed: (values) => translate("notice_removed", values),
  renamed: (values) => translate("notice_renamed", values),
  ended: () => translate("notice_ended"),
  gap: () => translate("notice_gap"),
  unreadable: () => translate("notice_unreadable"),
};
// Matching this many characters of another user's id takes about 2⁶⁰ attempts.
const SHORT_ID_LENGTH = 10;

const nameCollator = new Intl.Collator("en", { sensitivity: "base", ignorePunctuation: true });

export const chatHash = (chat) => `#chat=${encodeURIComponent(chat.id)}`;

// Anyone can choose any name, so a name that two users share is followed by a part of the id.
export function userName({ account, history }, user) {
  const name = user === account.user ? account.name : history.names.get(user);
  const id = user.slice(0, SHORT_ID_LENGTH);
  if (!name) return translate("unnamed_user", { id });
  const isTaken = ([other, otherName]) => other !== user && nameCollator.compare(name, otherName ?? "") === 0;
  return [[account.user, account.name], ...history.names].some(isTaken) ? `${name} (${id})` : name;
}

// Names the sender of a message. A removed device may be a thief's, so it never passes as its user.
export const authorName = (messenger, { sender, removedBy }) =>
  sender ? userName(messenger, sender) : translate("removed_device", { name: userName(messenger, removedBy) });

export const chatTitle = (messenger, chat) =>
  chat.user ? userName(messenger, chat.user) : chat.name || translate("unnamed_group");

// Returns the text of a message or a notice, or the name of a file.
export function messageText(messenger, { text, file, notice }) {
  if (notice) return NOTICES[notice.kind]({ ...notice, name: notice.user && userName(messenger, notice.user) });
  return file ? file.name || translate("unnamed_file") : text;
}

export function renderStatus({ node }, { state }) {
  const key = state === "waiting" && node ? "SENDING" : state.toUpperCase();
  return renderStatusLabel(key, ...STATUSES[key]);
}
