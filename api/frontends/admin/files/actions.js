// Actions that an operator can start with a button. Each is confirmed in a dialog that explains it.

import { $, button, element, setText } from "./elements.js";
import { canMoveFrom, groupsDependingOn } from "./groups.js";
import { request } from "./api.js";
import { capitalize, count } from "./format.js";
import { may } from "./session.js";

// How long the success message stays visible.
const TOAST_MS = 8000;

// The dialog text and the request path of each action. `warning` describes a risk. The
// default `role` is admin, and the default `method` is POST.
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
    const isBlocked = !isEmpty && !canMoveFrom(node, status);
    return {
      label: "Remove",
      title: `Remove node ${node} permanently?`,
      description: isEmpty
        ? "The node has no replicas. It will be removed from the cluster and cannot rejoin by itself."
        : `The node's ${count(holds, "replica")} will move to other nodes. When the node is empty, this page ` +
          "offers to finish the removal. Until then, “Undrain” cancels it.",
      warning: isBlocked ? "There are too few other nodes. No replica can move until you add a node." : "",
      path: `nodes/${node}/remove`,
      command: `heliograph cluster remove ${node} --wait`,
      successMessage: isEmpty ? `Node ${node} was removed.` : `Node ${node} is being removed.`,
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
    successMessage: "The retry has started.",
  }),
  drop: ({ message }) => ({
    label: "Drop",
    title: `Drop message ${message}?`,
    description: "The message is deleted permanently. Its target entity will never receive it.",
    path: `stuck/${message}/drop`,
    command: `heliograph cluster dead-letters drop ${message}`,
    successMessage: `Message ${message} was dropped.`,
  }),
  resetClock: () => ({
    label: "Reset",
    title: "Reset the cluster's clock?",
    description: "The cluster's internal clock moves back to the time of the servers. No data is deleted.",
    warning: "First check that the servers' clocks are right.",
    path: "clock/reset",
    command: "heliograph cluster clock reset",
    successMessage: "The cluster's clock was reset.",
  }),
  revokeInvitation: ({ id, name }) => ({
    label: "Revoke",
    role: "operator",
    title: `Revoke invitation ${name}?`,
    description: "The link stops working. Devices that have already used it stay registered.",
    method: "DELETE",
    path: `invitations/${id}`,
    command: `heliograph devices revoke-invitation ${id}`,
    successMessage: "The invitation was revoked.",
  }),
  revokeToken: ({ name }) => ({
    label: "Revoke",
    title: `Revoke token ${name}?`,
    description: "The token stops working on all nodes. This cannot be undone.",
    method: "DELETE",
    path: `tokens/${encodeURIComponent(name)}`,
    command: `heliograph cluster tokens revoke ${name}`,
    successMessage: `Token ${name} was revoked.`,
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

export function confirm(action, status) {
  const dialog = $("#confirm");
  const { label, title, description, warning, method, path, command, successMessage } = ACTIONS[action.type](
    action,
    status,
  );
  const [submitButton, errorText] = [$(".submit", dialog), $(".error", dialog)];
  $("h2", dialog).textContent = title;
  $(".description", dialog).textContent = description;
  $(".warning", dialog).textContent = warning ?? "";
  $("code", dialog).textContent = command;
  errorText.textContent = "";
  submitButton.textContent = label;
  submitButton.disabled = false;
  const submit = async () => {
    submitButton.disabled = true;
    errorText.textContent = "";
    try {
      await request(path, method ?? "POST");
      // The dialog may have been reopened for another action in the meantime.
      if (submitButton.onclick === submit) dialog.close();
      showToast(successMessage);
      // Makes main.js refresh the status immediately.
      dispatchEvent(new CustomEvent("changed", { detail: action }));
    } catch (error) {
      if (submitButton.onclick === submit) errorText.textContent = capitalize(error.message);
    }
    if (submitButton.onclick === submit) submitButton.disabled = false;
  };
  submitButton.onclick = submit;
  dialog.showModal();
}

export function showToast(text) {
  const container = $("#toast");
  setText(container, text);
  clearTimeout(showToast.timer);
  showToast.timer = setTimeout(() => setText(container, ""), TOAST_MS);
}
