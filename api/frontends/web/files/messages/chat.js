// The chat view: the messages exchanged with one radio, and the compose form.

import { bindAction } from "../actions.js";
import { focusChat, followMessages, formatTime } from "../chat-view.js";
import { $, createElement } from "../dom.js";
import { errorMessage, failure } from "../errors.js";
import { translate } from "../i18n.js";
import { renderDeleteButton } from "../reply-view.js";
import { initCompose } from "./compose.js";
import { PENDING_STATES } from "./mailbox.js";
import { Thread, displayText, initReplies } from "./replies.js";
import { chooseKey } from "./radio-keys.js";
import { renderStatus, reasonMessage, formatLastHeard, statusLabel, formatDistanceAndBearing } from "./format.js";

// Older messages remain stored but are not shown.
const MAX_VISIBLE_MESSAGES = 200;
// The failure reason of a message to a radio that never responded.
const NO_ACKNOWLEDGEMENT = "no_acknowledgement";
// After these failures, the user reviews a radio's new key before the message is sent again.
const KEY_FAILURES = ["key_changed", "new_key", "not_readable"];
// How long the relay holds a message for a radio that does not respond.
const HOLD_MS = 86_400_000;

function renderMessage(mailbox, message, thread, replies) {
  const { direction, state, states, text, at, hops, rssi, is_late, is_waiting_for_radio, is_refunded } = message;
  const reason = message.isOfNewKey ? "new_key" : message.reason;
  const isOutgoing = direction === "out";
  const item = createElement("li", "", isOutgoing ? "outgoing" : "");
  const [details, note, history] = [createElement("details"), createElement("small"), createElement("p")];
  details.append(createElement("summary", displayText(message), "bubble"), history);
  $("summary", details).prepend(thread.renderQuote(message) ?? "");
  const steps = states.map((step) => `${formatTime(step.at)} ${statusLabel(step.state)}`);
  if (hops > 0) steps.push(translate("hops", { count: hops }));
  if (rssi) steps.push(`${rssi} dBm`);
  history.textContent = steps.join("\n");
  history.prepend(replies.renderActions(message) ?? "");
  if (!PENDING_STATES.includes(state)) {
    const deleteWithReactions = async () => {
      const reactions = thread.badges(message).filter(({ state }) => !PENDING_STATES.includes(state));
      for (const deleted of [...reactions, message]) await mailbox.delete(deleted);
    };
    history.append(renderDeleteButton(deleteWithReactions, translate("delete_radio_message_confirm")));
  }
  note.append(formatTime(at), " ");
  if (isOutgoing) note.append(renderStatus(message));
  if (message.isClear) note.append(" · ", translate("unencrypted"));
  item.append(details, thread.renderBadges(message) ?? "", note);
  if (reason) item.append(createElement("small", reasonMessage(reason), "error"));
  else if (is_waiting_for_radio) {
    const explanation = translate("delivery_waiting", { time: formatTime(at + HOLD_MS) });
    item.append(createElement("small", `${explanation} ${translate("delivery_waiting_hint")}`, "waiting-note"));
  } else if (is_late) item.append(createElement("small", translate("delivery_delayed")));
  if (is_refunded) item.append(createElement("small", translate("delivery_refunded"), "refund-note"));
  if (!isOutgoing || !text || mailbox.wasResent(message)) return item;
  if (state === "FAILED") {
    const resendButton = createElement("button", translate("resend"), "secondary");
    bindAction(resendButton, async () => {
      const needsKey = KEY_FAILURES.includes(reason) && mailbox.hasNewKey(message.node_id);
      if (!needsKey || (await chooseKey(mailbox, message.node_id))) await mailbox.resend(message);
    });
    item.append(resendButton);
  }
  // A radio that does not respond may ignore packets that came over the internet, so offer to send
  // the text unencrypted.
  const isUnanswered = is_waiting_for_radio || reason === NO_ACKNOWLEDGEMENT;
  const radio = mailbox.nodes.find(({ node_id }) => node_id === message.node_id);
  if (isUnanswered && !message.isClear && radio?.takes_texts) {
    const plaintextButton = createElement("button", translate("unencrypted_resend"), "secondary");
    bindAction(plaintextButton, () => mailbox.resend(message, true), { question: translate("unencrypted_warning") });
    item.append(plaintextButton);
  }
  return item;
}

// Updates a message's status without replacing its text, so that screen readers announce only the
// change.
function updateMessageItem(existing, item) {
  const [details, ...notes] = item.children;
  // The text changes only if its quote changes, or a locked or unreadable message becomes readable.
  const [oldText, newText] = [$("summary", existing), $("summary", details)];
  if (oldText.textContent !== newText.textContent) oldText.replaceWith(newText);
  $("p", existing).replaceWith($("p", details));
  while (existing.children.length > 1) existing.lastChild.remove();
  existing.append(...notes);
}

export function initChat(mailbox) {
  const [view, list, form, input] = [$("#chat"), $("#chat .message-list"), $("#compose"), $("#message-input")];
  const [blockButton, addToPlanButton, distanceButton, plaintextButton] = [
    $("#block"),
    $("#add-to-plan"),
    $("#distance"),
    $("#toggle-plaintext"),
  ];
  let userPosition;
  const drafts = new Map();
  const items = new Map();
  const replies = initReplies(mailbox);
  let nodeId;
  let isPlaintext = false;

  const scrolling = followMessages(list);

  const updateByteCounter = initCompose(form, {
    readText: () => input.value.trim(),
    senderName: () => isPlaintext && mailbox.account.name,
    // This does not wait for the database, so the user can send the next message at once.
    send(text) {
      mailbox.enqueue(nodeId, text, isPlaintext, replies.take()).catch((error) => {
        input.value ||= text;
        updateByteCounter();
        alert(errorMessage(error));
      });
      input.value = "";
      input.focus();
    },
  });
  const renderRadio = () => {
    const radio = mailbox.radio(nodeId);
    const details = [formatLastHeard(radio), radio.hops > 0 && translate("hops", { count: radio.hops })];
    const previous = Object.keys(mailbox.renumbered).find((oldId) => mailbox.renumbered[oldId] === nodeId);
    if (previous) details.push(translate("radio_renumbered", { id: nodeId, previous }));
    $("#radio-name").textContent = radio.long_name;
    $("#last-heard").textContent = details.filter(Boolean).join(" · ");
    input.ariaLabel = translate("compose_to", { peer: radio.long_name });
    const isBlocked = mailbox.blocked.has(nodeId);
    isPlaintext = mailbox.usesPlaintext(radio);
    const hasKey = Boolean(mailbox.currentKey(nodeId));
    const restriction = radio.is_unmessagable
      ? "radio_unmessagable"
      : radio.is_licensed && !isPlaintext && "radio_licensed";
    form.hidden = !(hasKey || isPlaintext) || isBlocked || Boolean(restriction);
    $("#no-key-notice").hidden = hasKey || isPlaintext || isBlocked || Boolean(restriction);
    $("#restriction-notice").hidden = !restriction || isBlocked;
    $("#restriction-notice").textContent = restriction ? reasonMessage(restriction) : "";
    $("#new-key-notice").hidden = !mailbox.hasNewKey(nodeId) || isBlocked;
    $("#plaintext-notice").hidden = !isPlaintext || form.hidden;
    plaintextButton.hidden = !(radio.takes_texts && hasKey);
    plaintextButton.ariaPressed = String(isPlaintext);
    replies.setMode(form.hidden ? "closed" : isPlaintext ? "plaintext" : "encrypted");
    updateByteCounter();
    $("#blocked-notice").hidden = !isBlocked;
    blockButton.textContent = isBlocked ? translate("unblock") : translate("block");
    const { plan, nodes = [], shared_nodes = [] } = mailbox.plan ?? {};
    addToPlanButton.hidden = !plan?.nodes || [...nodes, ...shared_nodes].includes(nodeId);
    distanceButton.hidden = !radio.position;
    distanceButton.textContent =
      userPosition && radio.position
        ? formatDistanceAndBearing(userPosition, radio.position)
        : translate("show_distance");
  };
  // Binds an action to a button in the chat menu. Errors appear in an alert.
  const bindMenuAction = (button, action, question) =>
    bindAction(button, () => action().finally(renderRadio), { question });
  // The chat keeps working with the stored data if the request fails.
  const reloadRadio = () => mailbox.loadRadio(nodeId).catch(() => {});
  $("#show-keys").onclick = $("#new-key-notice button").onclick = () => {
    $("#chat-menu").open = false;
    chooseKey(mailbox, nodeId);
  };
  bindMenuAction(blockButton, () => mailbox.setBlocked(nodeId, !mailbox.blocked.has(nodeId)));
  bindMenuAction(plaintextButton, () => mailbox.setPlaintext(nodeId, !isPlaintext));
  bindMenuAction(addToPlanButton, () => mailbox.setInPlan(nodeId, true), translate("plan_add_confirm"));
  const deleteChat = async () => {
    await mailbox.deleteChat(nodeId);
    $("#chat-menu").open = false;
  };
  bindMenuAction($("#delete-chat"), deleteChat, translate("delete_chat_confirm"));
  bindMenuAction(distanceButton, async () => {
    const { coords } = await new Promise((resolve, reject) =>
      navigator.geolocation.getCurrentPosition(resolve, (cause) => reject(failure("no_location", cause))),
    );
    userPosition = [coords.latitude, coords.longitude];
  });
  const showMessages = (messages) => {
    const thread = new Thread(mailbox.chatMessages(nodeId));
    // The arrival of a resent copy removes the buttons of its original.
    const resent = mailbox.chatMessages(nodeId).filter((message) => !message.isResent && mailbox.wasResent(message));
    const related = [...messages.flatMap((message) => thread.related(message)), ...resent];
    for (const message of new Set([...messages, ...related.filter(({ message_id }) => items.has(message_id))])) {
      const existing = items.get(message.message_id);
      if (thread.isBadge(message)) {
        existing?.remove();
        items.delete(message.message_id);
        continue;
      }
      const item = renderMessage(mailbox, message, thread, replies);
      if (existing) updateMessageItem(existing, item);
      else {
        list.append(item);
        items.set(message.message_id, item);
      }
    }
    scrolling.update();
    if (!document.hidden) mailbox.markRead(nodeId);
  };
  const openChat = () => {
    drafts.set(mailbox.renumbered[nodeId] ?? nodeId, input.value);
    [nodeId = ""] = location.hash.match(/![0-9a-f]{8}$/) ?? [];
    if (mailbox.renumbered[nodeId]) {
      nodeId = mailbox.renumbered[nodeId];
      history.replaceState(null, "", `#${nodeId}`);
    }
    view.hidden = !nodeId;
    if (!nodeId) return;
    items.clear();
    replies.take();
    list.replaceChildren();
    input.value = drafts.get(nodeId) ?? "";
    renderRadio();
    reloadRadio();
    showMessages(mailbox.chatMessages(nodeId).slice(-MAX_VISIBLE_MESSAGES));
    scrolling.jump();
  };

  mailbox.addEventListener("plan", () => nodeId && renderRadio());
  mailbox.addEventListener("nodes", () => {
    if (!nodeId) return;
    renderRadio();
    reloadRadio();
  });
  mailbox.addEventListener("renumbered", () => nodeId && openChat());
  mailbox.addEventListener("radio", ({ detail }) => detail === nodeId && renderRadio());
  // A received or failed message may mean that the radio has a new key or takes replies now.
  mailbox.addEventListener("messages", ({ detail }) => {
    const isNews = ({ node_id, state }) => node_id === nodeId && ["RECEIVED", "FAILED"].includes(state);
    if (detail.some(isNews)) reloadRadio();
  });
  mailbox.addEventListener("deleted", ({ detail }) => {
    for (const id of detail) {
      items.get(id)?.remove();
      items.delete(id);
    }
    // Stop quoting the deleted messages.
    showMessages(mailbox.chatMessages(nodeId).filter(({ message_id, reply_to }) => reply_to && items.has(message_id)));
  });
  mailbox.addEventListener("messages", ({ detail }) =>
    showMessages(detail.filter(({ node_id }) => node_id === nodeId)),
  );
  document.addEventListener("visibilitychange", () => nodeId && !document.hidden && mailbox.markRead(nodeId));
  addEventListener("hashchange", () => {
    openChat();
    if (nodeId) focusChat(list, input);
  });
  openChat();
}
