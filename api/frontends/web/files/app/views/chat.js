// The open chat: its header, its messages and its menu.

import { focusChat, followMessages } from "../../chat-view.js";
import { $ } from "../../dom.js";
import { translate } from "../../i18n.js";
import { parseLink } from "../formats.js";
import { Compose } from "./compose.js";
import { bind, showError, throttle } from "./forms.js";
import { showInvitation, showMembers } from "./groups.js";
import { chatHash, chatTitle, renderAvatar, userLabel, withLabels } from "./labels.js";
import { MessageView } from "./message.js";

// Number of messages that a chat shows at first, and that "Show earlier messages" adds.
const PAGE_SIZE = 100;

// Returns why the user cannot write in a chat, if the reason is not an unanswered request.
function restriction({ account }, chat) {
  if (account.isRemoved) return translate("removed_notice");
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
  const { relay, isRemoved } = messenger.account;
  const isActive = chat.status === "active" && !isRemoved;
  const canWrite = messenger.history.canWrite(chat);
  // The review of a group from a removed device also answers its request.
  const needsReview = chat.needsReview && !isRemoved && (isActive || (chat.group && chat.source));
  const title = chatTitle(messenger, chat);
  // The dialog of the members has their ids.
  const members = (chat.members ?? []).flatMap((user) => [", ", $("bdi", userLabel(messenger, user))]).slice(1);
  $("#chat-avatar").replaceChildren(renderAvatar(messenger, chat));
  $("#chat-title").replaceChildren(title);
  $("#chat-details").replaceChildren(...members);
  // Anyone can choose any name, so the menu of a one-to-one chat shows the user's id.
  $("#peer-id").textContent = chat.user ?? "";
  $("#message-input").ariaLabel = translate("compose_to", { peer: title.textContent });
  $("#chat .message-list").ariaLabel = translate("messages_with", { peer: title.textContent });
  $("#start-call").hidden = !(relay.hasCalls && canWrite && chat.user);
  $("#open-invite").hidden = !(canWrite && chat.isAdmin);
  $("#request").hidden = chat.status !== "request" || Boolean(needsReview || isRemoved);
  $("#request p").replaceChildren(requestQuestion(messenger, chat));
  $("#restriction").textContent = restriction(messenger, chat);
  $("#restriction").hidden = !$("#restriction").textContent;
  $("#review").hidden = !needsReview;
  $("#compose").hidden = !canWrite;
  $("#block").hidden = $("#block-request").hidden = !chat.user || Boolean(isRemoved);
  $("#block").textContent = chat.status === "blocked" ? translate("unblock") : translate("block");
  $("#open-members").hidden = $("#leave-group").hidden = !(chat.group && isActive);
  // Deleting the chat would lift the block.
  $("#delete-chat").hidden = chat.status === "blocked";
}

// Binds the buttons that change the chat from `current()`. `onDone` follows each of their actions.
function bindChatActions(messenger, current, onDone) {
  const bindMenu = (selector, action, question) => {
    const run = async () => {
      $("#chat-menu").open = false;
      await action(current());
      onDone();
    };
    bind($(selector), run, question);
  };
  const deleteChat = async (chat) => {
    await messenger.deleteChat(chat);
    location.hash = "";
  };
  const isBlocked = () => current().status === "blocked";
  const blockQuestion = () =>
    !isBlocked() && translate("block_confirm", { peer: chatTitle(messenger, current()).textContent });

  bindMenu("#accept-request", (chat) => messenger.accept(chat));
  bindMenu("#block-request", (chat) => messenger.block(chat), blockQuestion);
  bindMenu("#block", (chat) => (isBlocked() ? messenger.accept(chat) : messenger.block(chat)), blockQuestion);
  bindMenu("#leave-group", (chat) => messenger.leaveGroup(chat), translate("leave_group_confirm"));
  for (const id of ["#delete-request", "#delete-chat"]) bindMenu(id, deleteChat, translate("delete_history_confirm"));
}

// The messages of the open chat, from the `order` `first` to the newest.
class MessageList {
  #context;
  #messages = new Map();
  #views = new Map();
  #first = Infinity;

  // `context` is that of a `MessageView`.
  constructor(context) {
    this.#context = context;
  }

  // Loads the page of messages before the first one.
  async loadEarlier() {
    const { messenger, chat } = this.#context;
    const last = Math.min(this.#first - 1, chat.lastOrder);
    this.#first = Math.max(1, last - PAGE_SIZE + 1);
    for (const message of await messenger.history.range(chat, this.#first, last)) {
      // A change may have arrived meanwhile.
      if (!this.#messages.has(message.order)) this.#messages.set(message.order, message);
    }
  }

  update(message) {
    if (message.order >= this.#first) this.#messages.set(message.order, message);
    if (message.isDeleted) for (const view of this.#views.values()) view.forgetQuote(message.id);
  }

  showProgress({ order }, fraction) {
    this.#views.get(order)?.showProgress(fraction);
  }

  // With `canTrim`, a list that has grown drops its oldest messages.
  render(canTrim) {
    const { chat } = this.#context;
    if (canTrim && this.#messages.size > 3 * PAGE_SIZE) this.#first = chat.lastOrder - PAGE_SIZE + 1;
    for (const [order, { isHidden }] of this.#messages) {
      if (order >= this.#first && !isHidden) continue;
      this.#views.get(order)?.remove();
      for (const map of [this.#messages, this.#views]) map.delete(order);
    }
    let element = $("#earlier");
    element.hidden = this.#first <= 1;
    const messages = [...this.#messages.values()].sort((a, b) => a.order - b.order);
    for (const [index, message] of messages.entries()) {
      if (!this.#views.has(message.order)) {
        this.#views.set(message.order, new MessageView(this.#context));
        element.after(this.#views.get(message.order).element);
      }
      const view = this.#views.get(message.order);
      view.update(message, messages[index - 1], messages[index + 1]);
      element = view.element;
    }
    this.#context.onResize();
  }

  remove() {
    for (const view of this.#views.values()) view.remove();
  }
}

// `call(chat)` starts a call.
export function initChat(messenger, call) {
  const { history } = messenger;
  const [view, list, input] = [$("#chat"), $("#chat .message-list"), $("#message-input")];
  const scrolling = followMessages(list);
  const onError = (error) => showError(view, error);
  const compose = new Compose(messenger, scrolling.jump, onError);
  let chat;
  let messages;
  const reply = (message) => compose.reply(message);

  const open = (other) => {
    messages?.remove();
    chat = other;
    messages = chat && new MessageList({ messenger, chat, reply, onResize: scrolling.update });
    compose.open(chat);
    $("#chat [role=alert]").textContent = "";
    $("#chat-menu").open = false;
    messages?.loadEarlier().then(render, onError);
    scrolling.jump();
  };
  const render = () => {
    const current = history.chats.get(parseLink(location.hash).chat);
    if (current !== chat) open(current);
    view.hidden = !chat;
    $("#no-chat-selected").hidden = Boolean(chat) || !history.chats.size;
    if (!chat) return;
    renderHeader(messenger, chat);
    messages.render(scrolling.isAtBottom());
    if (!document.hidden) messenger.markRead(chat).catch(onError);
  };
  const renderSoon = throttle(render);
  // The control that starts an action is often hidden afterward, so the focus needs a new place.
  const moveFocus = () => {
    render();
    if (chat) focusChat(list, input);
    else $("#open-new-chat").focus();
  };
  bindChatActions(messenger, () => chat, moveFocus);
  for (const menu of view.querySelectorAll("details")) {
    addEventListener("click", ({ target }) => menu.contains(target) || (menu.open = false));
    menu.onkeydown = ({ key }) => {
      if (key !== "Escape") return;
      menu.open = false;
      $("summary", menu).focus();
    };
  }
  for (const button of [$("#open-members"), $("#review button")]) {
    bind(button, () => {
      $("#chat-menu").open = false;
      showMembers(messenger, chat).catch(onError);
    });
  }
  bind($("#open-invite"), () => showInvitation(messenger, chat));
  bind($("#start-call"), () => call(chat));
  bind($("#earlier button"), async () => {
    await messages.loadEarlier();
    const fromBottom = list.scrollHeight - list.scrollTop;
    messages?.render(false);
    list.scrollTop = list.scrollHeight - fromBottom;
    list.focus();
  });
  history.addEventListener("change", ({ detail: message }) => {
    if (message && message.chat === chat?.id) messages.update(message);
    renderSoon();
  });
  messenger.addEventListener("connection", renderSoon);
  messenger.addEventListener("progress", ({ detail: { message, fraction } }) => {
    if (message.chat === chat?.id) messages.showProgress(message, fraction);
  });
  document.addEventListener("visibilitychange", render);
  addEventListener("hashchange", () => {
    const previous = chat;
    render();
    if (chat) focusChat(list, input);
    else if (previous) [...$("#chats").querySelectorAll("a")].find(({ hash }) => hash === chatHash(previous))?.focus();
  });
  render();
}
