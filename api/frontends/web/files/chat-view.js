// The components that the messenger and the radio page share. Their styles are in chat.css.

import { createElement } from "./dom.js";
import { translate } from "./i18n.js";

// Within this distance of the bottom, a list keeps scrolling to new messages.
const SCROLL_THRESHOLD_PX = 80;

const language = document.documentElement.lang;
const timeFormat = new Intl.DateTimeFormat(language, { hour: "numeric", minute: "2-digit" });
const shortDateFormat = new Intl.DateTimeFormat(language, { day: "numeric", month: "short" });

const isTouchScreen = () => matchMedia("(pointer: coarse)").matches;

// Formats the time of day of a Unix time in milliseconds.
export const formatClock = (timestamp) => timeFormat.format(timestamp);

// Formats a Unix time in milliseconds. Includes the date unless it is today.
export function formatTime(timestamp) {
  const isToday = new Date(timestamp).toDateString() === new Date().toDateString();
  return isToday
    ? timeFormat.format(timestamp)
    : `${shortDateFormat.format(timestamp)}, ${timeFormat.format(timestamp)}`;
}

// Returns the icon and label of a delivery state. `state` selects the color.
export function renderStatusLabel(state, symbol, label) {
  const status = createElement("span", "", "message-status");
  status.dataset.status = state;
  const icon = createElement("span", symbol, "status-icon");
  icon.ariaHidden = "true";
  status.append(icon, " ", createElement("span", label, "status-label"));
  return status;
}

// Returns a row of a chat list. `status`, `time` and `isUnread` describe the last message, if any.
// The row shows the element `avatar`, or else the `initials`.
export function renderChatRow({ hash, initials, avatar, title, preview, status, time, isUnread }) {
  const [row, link] = [createElement("li"), createElement("a")];
  link.href = hash;
  if (location.hash === link.hash) link.ariaCurrent = "true";
  const summary = createElement("span", "", "chat-summary");
  avatar ??= createElement("span", initials, "avatar");
  avatar.ariaHidden = "true";
  const previewLine = createElement("span", preview, "preview");
  if (status) previewLine.prepend(status, " ");
  summary.append(createElement("b", title), time ? createElement("time", formatTime(time)) : "", previewLine);
  if (isUnread) summary.append(createElement("span", translate("unread"), "unread-badge"));
  link.append(avatar, summary);
  row.append(link);
  return row;
}

// Replaces the rows of a chat list, and keeps the keyboard focus on the same chat.
export function replaceChatRows(list, rows) {
  const focusedHash = list.contains(document.activeElement) && document.activeElement.hash;
  list.replaceChildren(...rows);
  if (focusedHash) [...list.querySelectorAll("a")].find(({ hash }) => hash === focusedHash)?.focus();
}

// Keeps a message list at its end, unless the user has scrolled up. Call `update` after the list
// has changed, and `jump` to return to the end.
export function followMessages(list) {
  let isAtBottom = true;
  const update = () => isAtBottom && (list.scrollTop = list.scrollHeight);
  list.onscroll = () => (isAtBottom = list.scrollHeight - list.scrollTop - list.clientHeight < SCROLL_THRESHOLD_PX);
  // A notice or the on-screen keyboard can shrink the list.
  new ResizeObserver(update).observe(list);
  const jump = () => {
    isAtBottom = true;
    update();
  };
  return { update, jump, isAtBottom: () => isAtBottom };
}

// Makes Enter submit the form of a text area. Shift+Enter starts a new line, and so does Enter on a
// touch screen, whose keyboard has no other way to do that.
export function submitOnEnter(input) {
  input.onkeydown = (event) => {
    // Safari ends a composition before it reports the Enter that confirms it, with the code 229.
    const isComposing = event.isComposing || event.keyCode === 229;
    if (event.key !== "Enter" || event.shiftKey || isComposing || isTouchScreen()) return;
    event.preventDefault();
    input.form.requestSubmit();
  };
}

// Moves the focus into a chat that the user has opened. On a touch device, the on-screen keyboard
// would cover the messages, so the list gets the focus.
export function focusChat(list, input) {
  (isTouchScreen() || input.form.hidden ? list : input).focus();
}
