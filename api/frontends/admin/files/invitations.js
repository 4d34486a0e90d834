// Creates, lists and revokes the invitations with which users register.

import { actionButton, showToast } from "./actions.js";
import { nodeTime, request } from "./api.js";
import { $, button, element, show, withCode } from "./elements.js";
import { explain } from "./errors.js";
import { DAY, count, formatExpiry } from "./format.js";
import { whenShown } from "./navigation.js";
import { watchSecretForm } from "./secret-form.js";

const ALLOWS_ANYONE = "Anyone can register without an invitation.";
// A note for each value of the setting `registration` with which invitations do not control access.
const REGISTRATION_NOTES = { open: ALLOWS_ANYONE, signed: ALLOWS_ANYONE, closed: "Registration is closed." };

// The id of the invitation whose link is shown.
let newId = null;

export function showRegistration({ settings }) {
  const note = REGISTRATION_NOTES[settings.registration];
  const text = note ? `${note} To admit invited users only, run \`heliograph cluster set registration invite\`.` : "";
  show($("#registration"), ...(text ? [element("p", "", "", ...withCode(text))] : []));
}

function render({ id, note, devices, registered, expires }) {
  const expiry = formatExpiry(expires, nodeTime());
  const facts = element("small", `${registered} of ${count(devices, "device")} registered, ${expiry}`);
  const name = note || id.slice(0, 8);
  const description = element("div", "", "", element("b", name), " ", facts);
  const actions = element("p", "", "actions", actionButton({ type: "revokeInvitation", id, name }));
  return Object.assign(element("li", "", "", description, actions), { id: `invitation-${id}` });
}

async function load() {
  const container = $("#invitation-list");
  try {
    const { invitations } = await request("invitations");
    const rows = element("ul", "", "rows", ...invitations.sort((a, b) => b.expires - a.expires).map(render));
    show(container, invitations.length ? rows : element("p", "There are no invitations."));
  } catch (error) {
    show(container, element("p", explain(error), "error"));
  }
}

async function copy(code) {
  try {
    await navigator.clipboard.writeText(code.textContent);
    showToast("The link was copied.");
  } catch {
    // Browsers offer the clipboard only on HTTPS and loopback addresses.
    getSelection().selectAllChildren(code);
    showToast("The link is selected. Copy it with your keyboard or the context menu.");
  }
}

async function create({ note, devices, days }) {
  const body = { note, devices: Number(devices), seconds: days * DAY };
  const { id, gateway, token } = await request("invitations", "POST", undefined, body);
  newId = id;
  const code = element("code", `${gateway}/invited/${token}`);
  const text = "Send this link to the person whom you invite. It is shown only once.";
  return { text, parts: [code, button("Copy link", () => copy(code), "")] };
}

export function watchInvitations() {
  whenShown($("#invitations"), load);
  const dismiss = watchSecretForm($("#invitations form"), $("#new-invitation"), create);
  // A link that was revoked must not be copied.
  addEventListener("changed", ({ action }) => action?.id === newId && dismiss());
}
