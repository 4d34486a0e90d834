// The open chat: its messages, the compose form and the chat's menu.

import { focusChat, followMessages, submitOnEnter } from "../../chat-view.js";
import { $ } from "../../dom.js";
import { translate } from "../../i18n.js";
import { cleanText, parseLink } from "../formats.js";
import { onClick, showError } from "./forms.js";
import { chatHash, chatTitle, userLabel, withLabels } from "./labels.js";
import { MessageView } from "./message.js";

// Number of messages that a chat shows at first, and that "Show earlier messages" adds.
const PAGE_SIZE = 100;

// Returns why the user cannot write in a chat, if the reason is not an unanswered request.
function restriction(chat) {
  if (chat.status === "blocked") return translate("blocked_notice");
  if (chat.status === "left") return translate("left_notice");
  return chat.status === "ended" ? translate("ended_notice") : "";
}

function requestQuestion(messenger, chat) {
  if (chat.group) return translate("request_group");
  const question = chat.source ? translate("request_restored") : translate("request_user");
  return withLabels(question, { peer: chatTitle(messenger, chat) });
}

function renderHeader(messenger, chat) {
  const { relay } = messenger.account;
  const isActive = chat.status === "active";
  const canWrite = isActive && !chat.needsReview;
  const title = chatTitle(messenger, chat);
  // Anyone can choose any name, so a one-to-one chat also shows the user's id.
  const members = (chat.members ?? []).flatMap((user) => [", ", userLabel(messenger, user)]).slice(1);
  $("#chat-title").replaceChildren(title);
  $("#chat-details").replaceChildren(...(chat.user ? [chat.user] : members));
  $("#message-input").ariaLabel = translate("compose_to", { peer: title.textContent });
  $("#chat .message-list").ariaLabel = translate("messages_with", { peer: title.textContent });
  // Each device accepts calls only from devices whose profile it has.
  const hasDevice = messenger.history.announced.get(chat.user)?.length;
  $("#start-call").hidden = !(relay.hasCalls && canWrite && hasDevice && chat.announcedIn);
  $("#attach").hidden = !relay.hasFiles;
  $("#request").hidden = chat.status !== "request";
  $("#request p").replaceChildren(requestQuestion(messenger, chat));
  $("#restriction").textContent = restriction(chat);
  $("#restriction").hidden = !$("#restriction").textContent;
  $("#review").hidden = !(isActive && chat.needsReview);
  $("#compose").hidden = !canWrite;
  $("#block").hidden = $("#block-request").hidden = !chat.user;
  $("#block").textContent = chat.status === "blocked" ? translate("unblock") : translate("block");
  $("#open-members").hidden = $("#leave-group").hidden = !(chat.group && isActive);
  // Deleting the chat would lift the block.
  $("#delete-chat").hidden = chat.status === "blocked";
}

// `actions` has the functions `call(chat)` and `showMembers(chat)`.
export function initChat(messenger, actions) {
  const { history } = messenger;
  const [view, list, form, input] = [$("#chat"), $("#chat .message-list"), $("#compose"), $("#message-input")];
  const scrolling = followMessages(list);
  const [views, drafts] = [new Map(), new Map()];
  let chat;
  // The `order` of the oldest visible message.
  let firstVisible;

  const renderMessages = () => {
    const all = chat ? history.messagesOf(chat) : [];
    const visible = new Map(
      all.filter(({ order }) => order >= firstVisible).map((message) => [message.message_id, message]),
    );
    for (const [id, messageView] of views) if (!visible.has(id) && views.delete(id)) messageView.remove();
    let previous = $("#earlier");
    previous.hidden = visible.size === all.length;
    for (const [id, message] of visible) {
      const messageView = views.get(id) ?? new MessageView(messenger, chat, message, scrolling.update);
      if (!views.has(id)) previous.after(messageView.element);
      views.set(id, messageView);
      messageView.update(message);
      previous = messageView.element;
    }
    scrolling.update();
  };
  const showEarlier = () => {
    const earlier = history.messagesOf(chat).filter(({ order }) => order < firstVisible);
    firstVisible = earlier.at(-PAGE_SIZE)?.order ?? 0;
  };
  const render = () => {
    const current = history.chats.get(parseLink(location.hash).chat);
    const isOtherChat = current !== chat;
    if (isOtherChat) {
      drafts.set(chat?.id, input.value);
      [chat, firstVisible, input.value] = [current, Infinity, drafts.get(current?.id) ?? ""];
      $("#chat [role=alert]").textContent = "";
      $("#chat-menu").open = false;
      if (chat) showEarlier();
    }
    view.hidden = !chat;
    $("#no-chat-selected").hidden = Boolean(chat) || !history.chats.size;
    if (chat) renderHeader(messenger, chat);
    renderMessages();
    if (isOtherChat) scrolling.jump();
    if (chat && !document.hidden) messenger.markRead(chat).catch((error) => showError(view, error));
  };
  // The control that starts an action is often hidden afterward, so the focus needs a new place.
  const bind = (selector, action) =>
    onClick($(selector), async () => {
      $("#chat-menu").open = false;
      await action();
      if (chat) focusChat(list, input);
      else $("#open-new-chat").focus();
    });
  const deleteChat = async () => {
    await messenger.deleteChat(chat);
    location.hash = "";
  };
  const toggleBlock = () => (chat.status === "blocked" ? messenger.accept(chat) : messenger.block(chat));
  const send = async (queue) => {
    $("#chat [role=alert]").textContent = "";
    await queue();
    scrolling.jump();
  };

  bind("#accept-request", () => messenger.accept(chat));
  bind("#delete-request", () => (!chat.source || confirm(translate("delete_history_confirm"))) && deleteChat());
  bind("#block-request", toggleBlock);
  bind("#block", toggleBlock);
  bind("#leave-group", () => confirm(translate("leave_group_confirm")) && messenger.leaveGroup(chat));
  bind("#delete-chat", () => confirm(translate("delete_history_confirm")) && deleteChat());
  const menu = $("#chat-menu");
  addEventListener("click", ({ target }) => menu.contains(target) || (menu.open = false));
  menu.onkeydown = ({ key }) => {
    if (key !== "Escape") return;
    menu.open = false;
    $("summary", menu).focus();
  };
  for (const button of [$("#open-members"), $("#review button")]) {
    button.onclick = () => actions.showMembers(chat).catch((error) => showError(view, error));
  }
  $("#start-call").onclick = () => actions.call(chat);
  $("#earlier button").onclick = () => {
    const fromBottom = list.scrollHeight - list.scrollTop;
    showEarlier();
    renderMessages();
    list.scrollTop = list.scrollHeight - fromBottom;
    list.focus();
  };
  submitOnEnter(input);
  form.onsubmit = (event) => {
    event.preventDefault();
    const text = input.value;
    if (!cleanText(text)) return;
    input.value = "";
    input.focus();
    send(() => messenger.sendText(chat, text)).catch((error) => {
      input.value ||= text;
      showError(view, error);
    });
  };
  $("#attach input").onchange = ({ target }) => {
    for (const file of target.files)
      send(() => messenger.sendFile(chat, file)).catch((error) => showError(view, error));
    target.value = "";
  };
  history.addEventListener("change", render);
  messenger.addEventListener("connection", render);
  messenger.addEventListener("progress", ({ detail }) =>
    views.get(detail.message.message_id)?.showProgress(detail.fraction),
  );
  document.addEventListener("visibilitychange", render);
  addEventListener("hashchange", () => {
    const previous = chat;
    render();
    if (chat) focusChat(list, input);
    else if (previous) [...$("#chats").querySelectorAll("a")].find(({ hash }) => hash === chatHash(previous))?.focus();
  });
  render();
}
