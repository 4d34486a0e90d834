// What was said with one radio, and what one says next.

import { $, attempt, element } from "../dom.js";
import { say } from "../i18n.js";
import { WAITS } from "./mailbox.js";
import { describe, explain, heard, stateOf, way, when } from "./format.js";

// What fits on the air with all that belongs to it.
const TEXT_BYTES_MAX = 200;
// Older ones stay where they are, out of sight.
const SHOWN_MAX = 200;
// Why a radio is better written to in clear: it may take nothing that came over the Internet.
const UNANSWERED = "no_acknowledgement";
// How near its end a talk still counts as read to the end, in pixels.
const END = 80;

function drawMessage(mailbox, message) {
  const { direction, state, states, text, at, hops, rssi, is_late } = message;
  const reason = message.isOfNewKey ? "new_key" : message.reason;
  const isOwn = direction === "out";
  const item = element("li", "", isOwn ? "own" : "");
  const [details, note, history] = [element("details"), element("small"), element("p")];
  details.append(element("summary", text ?? say("unreadable")), history);
  const steps = states.map((step) => `${when(step.at)} ${stateOf(step.state)}`);
  if (hops > 0) steps.push(say("hops", { count: hops }));
  if (rssi) steps.push(`${rssi} dBm`);
  history.textContent = steps.join("\n");
  if (!WAITS.includes(state)) {
    const remove = element("button", say("delete_message"), "quiet");
    remove.onclick = () => attempt(remove, () => mailbox.delete(message), ({ message }) => alert(message));
    history.append(remove);
  }
  note.append(when(at), " ");
  if (isOwn) note.append(describe(message));
  if (message.isClear) note.append(" · ", say("clear"));
  item.append(details, note);
  if (reason) item.append(element("small", explain(reason), "wrong"));
  else if (is_late) item.append(element("small", say("late")));
  if (state === "FAILED" && text) {
    const again = element("button", say("again"), "quiet");
    again.onclick = () => mailbox.again(message);
    item.append(again);
    const radio = mailbox.nodes.find(({ node_id }) => node_id === message.node_id);
    if (reason === UNANSWERED && !message.isClear && radio?.takes_texts) {
      const clear = element("button", say("clear_again"), "quiet");
      clear.onclick = () => confirm(say("clear_who")) && mailbox.again({ ...message, isClear: true });
      item.append(clear);
    }
  }
  return item;
}

// What was written stays as it is, so that screen readers say only what is new of it.
function renew(old, item) {
  const [details, ...notes] = item.children;
  $("p", old).replaceWith($("p", details));
  while (old.children.length > 1) old.lastChild.remove();
  old.append(...notes);
}

export function showTalk(mailbox) {
  const [view, list, form, input] = [$("#talk"), $("#talk .talk"), $("#write"), $("#text")];
  const [block, name, far, clear] = [$("#block"), $("#name-it"), $("#far"), $("#clear")];
  let own;
  const drafts = new Map();
  const items = new Map();
  let nodeId;
  let isAtEnd = true;
  let isClear = false;

  const toEnd = () => (list.scrollTop = list.scrollHeight);
  list.onscroll = () => (isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < END);
  // A phone's keyboard takes its half.
  new ResizeObserver(() => isAtEnd && toEnd()).observe(list);

  const measure = () => {
    const bytes = (text) => new TextEncoder().encode(text).length;
    const length = bytes(input.value.trim());
    // In clear it says who wrote it, as the relay puts it.
    const room = TEXT_BYTES_MAX - (isClear ? bytes(`${mailbox.account.name} [web]: `) : 0);
    $("output", form).textContent = length ? `${length} / ${room}` : "";
    input.ariaInvalid = String(length > room);
    $("button", form).disabled = !length || length > room;
  };
  const showRadio = () => {
    const radio = mailbox.nodes.find(({ node_id }) => node_id === nodeId) ?? { long_name: nodeId };
    const about = [heard(radio), radio.hops > 0 && say("hops", { count: radio.hops })];
    $("#radio").textContent = radio.long_name;
    $("#heard").textContent = about.filter(Boolean).join(" · ");
    input.ariaLabel = say("write", { other: radio.long_name });
    const isBlocked = mailbox.blocked.has(nodeId);
    isClear = mailbox.isClear(radio);
    const hasWay = Boolean(radio.public_key || isClear);
    form.hidden = !hasWay || isBlocked;
    $("#keyless").hidden = hasWay || isBlocked;
    $("#readable").hidden = !isClear || form.hidden;
    clear.hidden = !(radio.takes_texts && radio.public_key);
    clear.ariaPressed = String(isClear);
    measure();
    $("#apart").hidden = !isBlocked;
    block.textContent = isBlocked ? say("unblock") : say("block");
    const { plan, nodes = [] } = mailbox.plan ?? {};
    name.hidden = !plan?.nodes || nodes.includes(nodeId);
    far.hidden = !radio.position;
    far.textContent = own && radio.position ? way(own, radio.position) : say("far");
  };
  // In the talk's own menu: what went wrong is said there.
  const bind = (button, work) => {
    button.onclick = async () => {
      await attempt(button, work, ({ message }) => alert(message));
      showRadio();
    };
  };
  bind(block, () => mailbox.block(nodeId, !mailbox.blocked.has(nodeId)));
  bind(clear, () => mailbox.setClear(nodeId, !isClear));
  bind(name, () => mailbox.name(nodeId, true));
  bind($("#empty"), async () => {
    if (!confirm(say("delete_talk_sure"))) return;
    await mailbox.deleteTalk(nodeId);
    $("#more").open = false;
  });
  bind(far, async () => {
    const { coords } = await new Promise((found, failed) => navigator.geolocation.getCurrentPosition(found, failed));
    own = [coords.latitude, coords.longitude];
  });
  const add = (messages) => {
    for (const message of messages) {
      const item = drawMessage(mailbox, message);
      const old = items.get(message.message_id);
      if (old) renew(old, item);
      else {
        list.append(item);
        items.set(message.message_id, item);
      }
    }
    if (isAtEnd) toEnd();
    if (!document.hidden) mailbox.see(nodeId);
  };
  const open = () => {
    drafts.set(nodeId, input.value);
    [nodeId = ""] = location.hash.match(/![0-9a-f]{8}$/) ?? [];
    $("#mailbox").dataset.at = nodeId ? "talk" : "people";
    view.hidden = !nodeId;
    if (!nodeId) return;
    items.clear();
    list.replaceChildren();
    input.value = drafts.get(nodeId) ?? "";
    showRadio();
    add(mailbox.talk(nodeId).slice(-SHOWN_MAX));
    toEnd();
  };

  input.oninput = measure;
  input.onkeydown = (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    form.requestSubmit();
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    if ($("button", form).disabled) return;
    mailbox.write(nodeId, input.value.trim(), isClear);
    input.value = "";
    measure();
    input.focus();
  };
  mailbox.addEventListener("nodes", () => nodeId && showRadio());
  mailbox.addEventListener("dropped", ({ detail }) => {
    for (const id of detail) {
      items.get(id)?.remove();
      items.delete(id);
    }
  });
  mailbox.addEventListener("messages", ({ detail }) => add(detail.filter(({ node_id }) => node_id === nodeId)));
  document.addEventListener("visibilitychange", () => nodeId && !document.hidden && mailbox.see(nodeId));
  addEventListener("hashchange", () => {
    open();
    // On a phone its keyboard would hide what was said.
    const hasKeyboard = matchMedia("(pointer: fine)").matches;
    if (nodeId) (hasKeyboard && !form.hidden ? input : list).focus();
  });
  open();
}
