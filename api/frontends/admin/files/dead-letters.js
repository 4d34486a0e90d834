// Renders the dead letters: messages between entities that keep failing.

import { actionButton } from "./actions.js";
import { $, element, show } from "./elements.js";
import { count, format, formatDuration, list } from "./format.js";

const MAX_ROWS = 50;
const REASONS = {
  "message-refused": "the entity's handler rejected the message",
  "message-faulty": "this is a bug. Report it, and retry after upgrading.",
};

function render({ id, kind, reason, since_ms, attempts, why }, status, now) {
  const since = formatDuration(Math.max(0, now - since_ms / 1000));
  const facts = `for an entity of kind ${kind}, failing for ${since}, tried ${count(attempts, "time")}`;
  const description = element("div", "", "", element("b", `Message ${id}`), ` ${facts}`);
  description.append(element("p", `“${why}” – ${REASONS[reason] ?? reason}`));
  const buttons = ["repeat", "drop"].map((type) => actionButton({ type, message: id }, status));
  const row = element("li", "", "", description, element("p", "", "actions", ...buttons));
  row.id = `message-${id}`;
  return row;
}

// `stuck` is null if the request for it has failed.
export function showDeadLetters(stuck, status, now) {
  const retryAll = $("#retry-all");
  if (!stuck) {
    retryAll.hidden = true;
    return show($("#dead-letters > div"), element("p", "The dead letters are unknown. The node did not report them."));
  }
  const { messages, more, unheard } = stuck;
  const { hidden: isDenied, onclick } = actionButton({ type: "repeat", message: "all" }, status);
  Object.assign(retryAll, { hidden: isDenied || !messages.length, onclick });
  const rendered = [];
  if (messages.length) {
    const rows = messages.slice(0, MAX_ROWS).map((message) => render(message, status, now));
    rendered.push(element("ul", "", "rows", ...rows));
  }
  const hidden = Math.max(0, messages.length - MAX_ROWS) + more;
  if (hidden) rendered.push(element("p", `and ${format(hidden)} more`));
  if (unheard.length) rendered.push(element("p", `Unknown for shards ${list(unheard)}, which did not respond.`));
  if (!rendered.length) rendered.push(element("p", "There are no dead letters."));
  show($("#dead-letters > div"), ...rendered);
}
