// Lists, creates and revokes named tokens. The list is loaded while its view is open.

import { actionButton } from "./actions.js";
import { nodeTime, request } from "./api.js";
import { $, element, show } from "./elements.js";
import { explain } from "./errors.js";
import { DAY, formatExpiry } from "./format.js";
import { whenShown } from "./navigation.js";
import { watchSecretForm } from "./secret-form.js";

// The name of the token whose secret is shown.
let newName = null;

function render({ name, role, created_by, expires }) {
  const expiry = expires === null ? "never expires" : formatExpiry(expires, nodeTime());
  const facts = element("small", `created by ${created_by}, ${expiry}`);
  const description = element("div", "", "", element("b", name), ` ${role} `, facts);
  const actions = element("p", "", "actions", actionButton({ type: "revokeToken", name }));
  return Object.assign(element("li", "", "", description, actions), { id: `token-named-${name}` });
}

async function load() {
  const container = $("#token-list");
  try {
    const { tokens } = await request("tokens");
    const rows = element("ul", "", "rows", ...tokens.map(render));
    show(container, tokens.length ? rows : element("p", "There are no named tokens."));
  } catch (error) {
    show(container, element("p", explain(error), "error"));
  }
}

async function create({ name, role, days }) {
  const { token } = await request("tokens", "POST", undefined, { name, role, ttl_seconds: days ? days * DAY : null });
  newName = name;
  return { text: `Copy the token ${name} now. It is shown only once.`, parts: [element("code", token)] };
}

export function watchTokens() {
  whenShown($("#tokens"), load);
  const dismiss = watchSecretForm($("#tokens form"), $("#new-token"), create);
  addEventListener("navigated", dismiss);
  // A token that was revoked must not be copied.
  addEventListener("changed", ({ action }) => action?.type === "revokeToken" && action.name === newName && dismiss());
  $("#end-sessions").onclick = actionButton({ type: "endSessions" }).onclick;
}
