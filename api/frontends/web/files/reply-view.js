// The quotes, reactions and message actions that the messenger and the radio page share. Their
// styles are in chat.css, and the markup of the reply bar is in reply-bar.html.

import { bindAction } from "./actions.js";
import { $, createElement } from "./dom.js";
import { translate } from "./i18n.js";

// The reactions that the pages offer. Other apps can send any emoji.
const REACTIONS = ["👍", "👎", "❤️", "😂", "❓"];
const ONE_EMOJI = /^(\p{RGI_Emoji}|\p{Extended_Pictographic}\uFE0F?)$/v;

// A badge does not name its author, so only one emoji counts as a reaction.
export const isEmoji = (text) => typeof text === "string" && ONE_EMOJI.test(text);

// Returns the quote of the message that a reply refers to. `text` is missing if that message is.
export function renderQuote(text) {
  const quote = createElement("q", text ?? translate("quote_unavailable"));
  return Object.assign(quote, { title: translate("reply_to"), dir: "auto" });
}

// Returns the badges of a message, or undefined if it has none. Each reaction is
// `{ emoji, count, isOwn, state }`, where `state` is the delivery state of an own reaction.
export function renderReactions(reactions) {
  if (!reactions.length) return undefined;
  const row = createElement("div", "", "reactions");
  for (const { emoji: symbol, count, isOwn, state } of reactions) {
    const emoji = count > 1 ? `${symbol} ${count}` : symbol;
    const badge = row.appendChild(createElement("span", emoji, isOwn ? "own" : ""));
    badge.role = "img";
    if (state) badge.dataset.state = state;
    badge.ariaLabel = isOwn ? translate("you_reacted", { emoji }) : translate("reacted", { emoji });
  }
  return row;
}

function renderButton(label, action, className = "", question = undefined) {
  const button = createElement("button", label, `secondary ${className}`);
  bindAction(button, action, { question });
  return button;
}

// Returns the buttons that call `react(emoji)` and `reply()`.
export function renderReplyActions(react, reply) {
  const row = createElement("span", "", "reply-actions");
  row.append(...REACTIONS.map((emoji) => renderButton(emoji, () => react(emoji), "emoji")));
  row.append(renderButton(translate("reply"), reply));
  return row;
}

export const renderDeleteButton = (action, question) => renderButton(translate("delete_message"), action, "", question);

// Manages the quote above the compose form. `start` begins a reply to `target`, and `take` ends the
// reply and returns its target, if there is one.
export function initReplyBar() {
  const [bar, input] = [$("#reply-bar"), $("#message-input")];
  let current;
  const take = () => {
    const target = current;
    [current, bar.hidden, $("q", bar).textContent] = [undefined, true, ""];
    return target;
  };
  const start = (target, text) => {
    [current, bar.hidden, $("q", bar).textContent] = [target, false, text];
    input.focus();
  };
  $("button", bar).onclick = () => {
    take();
    input.focus();
  };
  input.addEventListener("keydown", ({ key, isComposing }) => key === "Escape" && !isComposing && take());
  return { start, take };
}
