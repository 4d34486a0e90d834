// Actions that an operator can start with a button. Each is confirmed in a dialog that explains it.

import { $, button, element, setText } from "./elements.js";
import { groupsDependingOn } from "./groups.js";
import { request } from "./api.js";
import { explain } from "./errors.js";
import { count } from "./format.js";
import { may } from "./session.js";

// How long the success message stays visible.
const TOAST_MS = 8000;

// Quotes a device id, which its owner has chosen, as one argument of a shell command.
const shellArgument = (text) =>
  /^\w[\w.@-]*$/.test(text) ? text : `${text.startsWith("-") ? "-- " : ""}'${text.replaceAll("'", "'\\''")}'`;

// The dialog text and the request of each action. `warning` describes a risk. The default `role` is
// admin, and the default `method` is POST. `successMessage` can be a function of the response. An
// action that deletes its target has a `goneMessage`, so that its repetition is not a failure.
const ACTIONS = {
  drain: ({ node }, { groups, nodes }) => {
    const needed = groupsDependingOn(node, groups, nodes).length;
    return {
      label: "Drain",
      role: "operator",
      title: `Drain node ${node}?`,
      description:
        "Leadership moves to other nodes, and the node's clients reconnect to them. " +
        "The node keeps its replicas. Restarting the node ends the drain.",
      warning: needed ? `Do not stop the node now: ${count(needed, "shard")} would lose the majority.` : "",
      path: `nodes/${node}/drain`,
      command: `heliograph cluster drain ${node} --wait`,
      successMessage: `Node ${node} is draining.`,
    };
  },
  undrain: ({ node }) => ({
    label: "Undrain",
    role: "operator",
    title: `Undrain node ${node}?`,
    description: "The node will lead shards and serve clients again. It keeps its current replicas.",
    path: `nodes/${node}/undrain`,
    command: `heliograph cluster undrain ${node} --wait`,
    successMessage: `Node ${node} is back in service.`,
  }),
  remove: ({ node }, status) => {
    const { holds } = status.nodes.find(({ id }) => id === node) ?? {};
    const isEmpty = !holds;
    return {
      label: "Remove",
      title: `Remove node ${node} permanently?`,
      description: isEmpty
        ? "The node has no replicas. It will be removed from the cluster and cannot rejoin by itself."
        : `The cluster checks that the other nodes can take over, and then moves the node's ${count(holds, "replica")}. ` +
          "When the node is empty, this page offers to finish the removal. Until then, “Undrain” cancels it.",
      path: `nodes/${node}/remove`,
      command: `heliograph cluster remove ${node} --wait`,
      successMessage: ({ outcome }) => `Node ${node} ${outcome === "done" ? "was" : "is being"} removed.`,
      goneMessage: `Node ${node} was already removed.`,
    };
  },
  rebalance: () => ({
    label: "Rebalance",
    role: "operator",
    title: "Rebalance replicas and leaders now?",
    description:
      "The cluster normally rebalances slowly. This moves 16 shards at a time and increases disk and network load.",
    path: "rebalance",
    command: "heliograph cluster rebalance --wait",
    successMessage: "Rebalancing has started.",
  }),
  finishUpgrade: () => ({
    label: "Finish",
    title: "Finish the upgrade?",
    description: "This enables the new release's features in the whole cluster.",
    warning: "Afterward, no node can be rolled back to the previous release.",
    path: "finish-upgrade",
    command: "heliograph cluster finish-upgrade",
    successMessage: "The upgrade is finished.",
  }),
  repeat: ({ message }) => ({
    label: "Retry",
    role: "operator",
    title: message === "all" ? "Retry all dead letters?" : `Retry message ${message}?`,
    description: "Retry after you have fixed the cause. A message that fails again returns to this list.",
    path: `stuck/${message}/repeat`,
    command: `heliograph cluster dead-letters retry ${message}`,
    successMessage: (response) =>
      response.count ? `Retrying ${count(response.count, "message")}.` : "There were no dead letters to retry.",
  }),
  drop: ({ message }) => ({
    label: "Drop",
    title: `Drop message ${message}?`,
    description: "The message is deleted permanently. Its target entity will never receive it.",
    path: `stuck/${message}/drop`,
    command: `heliograph cluster dead-letters drop ${message}`,
    successMessage: `Message ${message} was dropped.`,
    goneMessage: `Message ${message} is no longer a dead letter.`,
  }),
  resetClock: () => ({
    label: "Reset",
    title: "Reset the cluster's clock?",
    description: "The cluster's internal clock moves back to the time of the servers. No data is deleted.",
    warning: "First check that the servers' clocks are right.",
    path: "clock/reset",
    command: "heliograph cluster clock reset",
    successMessage: (response) => `The cluster's clock was reset. That changed ${count(response.count, "shard")}.`,
  }),
  revokeInvitation: ({ id, name }) => ({
    label: "Revoke",
    role: "operator",
    title: `Revoke invitation ${name}?`,
    description: "The link stops working for good. Devices that have already used it stay registered.",
    method: "DELETE",
    path: `invitations/${id}`,
    command: `heliograph devices revoke-invitation ${id}`,
    successMessage: "The invitation was revoked.",
    goneMessage: "The invitation had already expired or been revoked.",
  }),
  ban: ({ device }) => ({
    label: "Ban",
    role: "operator",
    title: `Ban device ${device}?`,
    description:
      "The ban applies to all devices of the same user. It withholds the messages and files that they have sent, " +
      "and deletes nothing.",
    warning: "Their API keys are revoked for good. After an unban, the devices must register again.",
    path: "devices/ban",
    body: { device, banned: true },
    command: `heliograph devices ban ${shellArgument(device)}`,
    successMessage: ({ withheld }) => `The device is banned. Withheld: ${count(withheld, "message")}.`,
  }),
  unban: ({ device }) => ({
    label: "Unban",
    role: "operator",
    title: `Unban device ${device}?`,
    description: "All devices of the same user may register again with their keys.",
    warning: "The messages and files that the ban has withheld are delivered.",
    path: "devices/ban",
    body: { device, banned: false },
    command: `heliograph devices unban ${shellArgument(device)}`,
    successMessage: ({ withheld }) => `The ban is lifted. Released: ${count(withheld, "message")}.`,
  }),
  revokeToken: ({ name }) => ({
    label: "Revoke",
    title: `Revoke token ${name}?`,
    description: "The token stops working on all nodes. This cannot be undone.",
    method: "DELETE",
    path: `tokens/${encodeURIComponent(name)}`,
    command: `heliograph cluster tokens revoke ${name}`,
    successMessage: `Token ${name} was revoked.`,
    goneMessage: `Token ${name} was already revoked.`,
  }),
  endSessions: () => ({
    label: "End sessions",
    title: "End all sessions?",
    description: "Every user of single sign-on must sign in again. Tokens keep working.",
    method: "DELETE",
    path: "sessions",
    command: "heliograph cluster tokens end-sessions",
    successMessage: "All sessions have ended.",
  }),
};

// Returns a button for `action`, which is its `type` and its arguments, such as { type, node }.
// `status` is the latest cluster status. The button is hidden if the caller lacks the action's role.
export function actionButton(action, status, className) {
  const { label, title, role = "admin" } = ACTIONS[action.type](action, status);
  const created = button(label, () => confirm(action, status), className);
  created.ariaLabel = title.replace(/\?$/, "");
  created.hidden = !may(role);
  return created;
}

// Like `actionButton`, but names the required role in place of a hidden button.
export function actionButtonOrRole(action, status, className) {
  const { role = "admin" } = ACTIONS[action.type](action, status);
  return may(role) ? actionButton(action, status, className) : element("small", `needs the role ${role}`);
}

// Makes all views load their data again. `action` is the confirmed action, if there was one.
export const announceChange = (action) => dispatchEvent(Object.assign(new Event("changed"), { action }));

// Sends the request of an action, and returns the message for its success.
async function perform({ path, method = "POST", body, successMessage, goneMessage }) {
  try {
    const response = await request(path, method, undefined, body);
    return typeof successMessage === "string" ? successMessage : successMessage(response);
  } catch (error) {
    if (error.code === "not_found" && goneMessage) return goneMessage;
    throw error;
  }
}

// The dialog opens under the pointer, where the second half of a double click must not answer it.
function ignoreRepeatedClick(click) {
  if (click.detail < 2) return;
  click.preventDefault();
  click.stopPropagation();
}

export function confirm(action, status) {
  const dialog = $("#confirm");
  const definition = ACTIONS[action.type](action, status);
  const { label, title, description, warning, command } = definition;
  const [submitButton, errorText] = [$(".submit", dialog), $(".error", dialog)];
  $("h2", dialog).textContent = title;
  $(".description", dialog).textContent = description;
  $(".warning", dialog).textContent = warning ?? "";
  $("code", dialog).textContent = command;
  errorText.textContent = "";
  submitButton.textContent = label;
  submitButton.disabled = false;
  const submit = async () => {
    // The dialog may be closed, or reopened for another action, before the response arrives.
    const isShown = () => dialog.open && submitButton.onclick === submit;
    submitButton.disabled = true;
    errorText.textContent = "";
    try {
      showToast(await perform(definition));
      if (isShown()) dialog.close();
      announceChange(action);
    } catch (error) {
      if (!isShown()) return showToast(`${title.replace(/\?$/, "")}: ${explain(error)}`);
      errorText.textContent = explain(error);
      submitButton.disabled = false;
    }
  };
  submitButton.onclick = submit;
  dialog.addEventListener("click", ignoreRepeatedClick, { capture: true });
  dialog.showModal();
}

export function showToast(text) {
  const container = $("#toast");
  setText(container, text);
  clearTimeout(showToast.timer);
  showToast.timer = setTimeout(() => setText(container, ""), TOAST_MS);
}
