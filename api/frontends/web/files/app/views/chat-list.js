// The list of chats, with the most recent first, and the state of the connection.

import { renderChatRow, replaceChatRows } from "../../chat-view.js";
import { $, createElement } from "../../dom.js";
import { errorMessage, failure } from "../../errors.js";
import { translate } from "../../i18n.js";
import { closeNotifications, notifyIfHidden } from "../../service-worker.js";
import { throttle } from "./forms.js";
import { authorLabel, chatHash, chatTitle, messageText, renderAvatar, renderNotice, renderStatus } from "./labels.js";

// A change of node or a start of the app is shorter than this, and is not worth a warning.
const OFFLINE_DELAY_MS = 3000;
// Number of characters of a message that a row shows at most.
const PREVIEW_LENGTH = 200;

const STATUS_PREVIEWS = {
  blocked: translate("chat_blocked"),
  ended: translate("ended_notice"),
};

function statusPreview(messenger, chat, message) {
  if (chat.status !== "request") return STATUS_PREVIEWS[chat.status];
  if (chat.source && chat.user) return translate("chat_restored");
  // A request from a removed device must not appear as the wish of that device's user.
  return message && (message.removedBy ? authorLabel(messenger, message) : translate("chat_request"));
}

function preview(messenger, chat, message) {
  if (message.isHidden) return "";
  if (message.notice) return renderNotice(messenger, message.notice);
  const text = createElement("span", messageText(message).slice(0, PREVIEW_LENGTH));
  const hasAuthor = message.removedBy || (chat.group && message.sender && !message.isOwn);
  if (hasAuthor) text.prepend(authorLabel(messenger, message), ": ");
  return text;
}

const isUnread = ({ lastIncoming, readAt }) => lastIncoming > readAt;

function renderRow(messenger, chat) {
  const { last } = chat;
  const state = chat.needsReview ? translate("review_members") : statusPreview(messenger, chat, last);
  return renderChatRow({
    hash: chatHash(chat),
    avatar: renderAvatar(messenger, chat),
    title: chatTitle(messenger, chat),
    preview: state ?? (last ? preview(messenger, chat, last) : translate("no_messages")),
    status: chat.status === "active" && last?.state && renderStatus(messenger, last),
    time: last?.at,
    isUnread: isUnread(chat),
  });
}

// Reports a new message to screen readers, and with a notification.
function announceMessage(messenger, message) {
  const chat = messenger.history.chats.get(message.chat);
  // The title of a one-to-one chat would name the user as the sender.
  const title = message.removedBy && chat.user ? translate("notification") : chatTitle(messenger, chat).textContent;
  const content = statusPreview(messenger, chat, message) ?? preview(messenger, chat, message);
  const body = content.textContent ?? content;
  $("#announcements").textContent = `${title}: ${body}`;
  // A browser keeps notifications in its files, where deleting the chat would not erase them.
  notifyIfHidden(title, translate("notification"));
}

function initConnectionStatus(messenger) {
  let timer;
  const show = (text) => {
    for (const status of document.querySelectorAll(".connection-status")) status.textContent = text;
  };
  const update = () => {
    const { isRemoved } = messenger.account;
    const [{ node }, error] = [messenger, isRemoved ? failure("device_removed") : messenger.error];
    document.body.classList.toggle("removed", Boolean(isRemoved));
    if (node) {
      timer = clearTimeout(timer);
      show("");
    } else if (error && !error.isRetryable) {
      timer = clearTimeout(timer);
      show(errorMessage(error));
    } else {
      timer ??= setTimeout(() => show(translate("offline")), OFFLINE_DELAY_MS);
    }
  };
  messenger.addEventListener("connection", update);
  update();
}

export function initChatList(messenger) {
  const { history } = messenger;
  const { title } = document;
  let rendered;
  const render = () => {
    const activity = ({ last, createdAt }) => last?.at ?? createdAt;
    const chats = [...history.chats.values()].sort((a, b) => activity(b) - activity(a));
    const unread = chats.filter(isUnread).length;
    const rows = chats.map((chat) => renderRow(messenger, chat));
    // A row that is replaced during a tap would miss the tap.
    const markup = rows.map(({ outerHTML }) => outerHTML).join("");
    if (markup !== rendered) replaceChatRows($("#chats"), rows);
    rendered = markup;
    $("#no-chats").hidden = chats.length > 0;
    $("#open-account").textContent = history.account.name || translate("account");
    document.title = unread ? `(${unread}) ${title}` : title;
  };
  const renderSoon = throttle(render);
  history.addEventListener("change", renderSoon);
  messenger.addEventListener("connection", renderSoon);
  const closeIfVisible = () => document.hidden || closeNotifications().catch(() => {});
  document.addEventListener("visibilitychange", closeIfVisible);
  closeIfVisible();
  messenger.addEventListener("message", ({ detail }) => announceMessage(messenger, detail));
  addEventListener("hashchange", render);
  initConnectionStatus(messenger);
  render();
}
