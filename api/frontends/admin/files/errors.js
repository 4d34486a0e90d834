// The sentences with which the console explains a failed request. A problem document's own text is
// written for callers of the API, so the console selects a sentence by the structured members.

import { count } from "./format.js";

/**
 * The members of a problem document that select and fill a sentence.
 * @typedef {object} Problem
 * @property {string} code
 * @property {string} [reason]
 * @property {number} [node]
 * @property {number} [group]
 * @property {number} [remaining]
 * @property {number} [replicas]
 * @property {{ field: string }[]} [errors]
 */

const OUTCOME_UNKNOWN = "The action may or may not have been performed. Check the status before you retry.";
const NOT_UNDERSTOOD = "The node did not understand the request. Reload the page. If that does not help, check any proxy.";
const BUSY = "The node is too busy. Wait a few seconds and try again.";
const WRONG_TOKEN = "The token is not valid for this cluster. Copy the whole line from the token file.";
const UNEXPECTED = "The console has met an unexpected problem. Reload the page.";

/** The code that the console itself gives to a request without a readable response. */
export const SILENT = "silent";
// After these codes, a change may have taken effect.
const UNCERTAIN_CODES = [SILENT, "unavailable", "internal"];

/** @type {Record<string, string>} */
const CODES = {
  access_denied: "Your role does not allow this action. Ask an admin.",
  bad_json: NOT_UNDERSTOOD,
  bad_request: NOT_UNDERSTOOD,
  body_too_large: "The input is too long. Shorten it and try again.",
  conflict: "The cluster's state does not allow this action now. Check the status, and try again.",
  connection_limit: BUSY,
  device_banned: "The device is banned. Unban it first.",
  device_taken: "The device id belongs to another key.",
  expectation_failed: NOT_UNDERSTOOD,
  group_not_found: "The group no longer exists.",
  headers_too_large: "The request is too large. Check the token, or delete this site's cookies.",
  internal: "The node failed because of a bug. Its log has the cause.",
  length_required: NOT_UNDERSTOOD,
  method_not_allowed: NOT_UNDERSTOOD,
  network_quota_exceeded: "The storage quota for this data is used up.",
  not_acceptable: NOT_UNDERSTOOD,
  not_found: "The item no longer exists, or this node does not offer the feature.",
  not_implemented: NOT_UNDERSTOOD,
  not_ready: "This node is not ready. Try again, or open the console of another node.",
  overloaded: BUSY,
  precondition_failed: NOT_UNDERSTOOD,
  rate_limited: "There were too many requests. Wait a few seconds and try again.",
  request_timeout: "The request took too long to reach the node. Check your connection, and try again.",
  storage_failed: "A node cannot write to its disk. Check the alarms in the overview.",
  token_invalid: WRONG_TOKEN,
  token_missing: WRONG_TOKEN,
  unavailable: "A majority of the replicas did not respond in time.",
  unsupported_encoding: NOT_UNDERSTOOD,
  unsupported_media_type: NOT_UNDERSTOOD,
  validation_failed: "The node rejected a value. Check your input.",
};

/** @param {Problem} problem */
const groupOf = ({ group }) => (group ? `shard ${group - 1}` : "the metadata group");

/** @type {Record<string, (problem: Problem) => string>} */
const REASONS = {
  blob_lost: (problem) =>
    `Every copy of a file in ${groupOf(problem)} is lost. First follow the runbook of the alarm blobs-lost.`,
  blob_unavailable: (problem) =>
    `No reachable node has a file that ${groupOf(problem)} needs. First start the nodes that are down.`,
  clocks_disagree: () =>
    "No majority of the nodes agrees on the time. Synchronize their clocks, and start the nodes that are down.",
  credential_expired: () => "Your token or session has expired. Sign in again, or ask an admin for a new token.",
  credential_revoked: () => "Your token or session has just been revoked.",
  credential_unverified: () =>
    "This node cannot verify your token or session without a quorum. Sign in with the token from the token file.",
  group_without_leader: (problem) =>
    `There is no leader for ${groupOf(problem)}. First start a majority of its nodes.`,
  has_diverged_replica: ({ node }) =>
    `Node ${node} may have the only copy of some messages. First follow the runbook of the alarm replica-diverged.`,
  last_active_node: ({ node }) => `Node ${node} is the last node in service. First start or undrain another node.`,
  no_metadata_leader: () => "The metadata group has no leader, so nothing was changed. Start the nodes that are down.",
  node_unreachable: ({ node }) => `Node ${node} is unreachable, so it cannot be drained until its next restart.`,
  not_bootstrapped: () => "This node has not joined a cluster, or was removed from it. Its log has the cause.",
  not_joined: () => "The node has not joined yet. Start it with its join token, or remove it.",
  older_release: ({ node }) => `Node ${node} runs an older release. Upgrade it first.`,
  removed_by_recovery: ({ node }) => `A quorum recovery has removed node ${node}, so it cannot return to service.`,
  still_has_replica: (problem) => `The node still has a replica of ${groupOf(problem)}. Wait until it has moved.`,
  token_name_taken: () => "A token with this name already exists. Choose another name, or revoke that token first.",
  too_few_nodes: ({ remaining, replicas }) =>
    `Each shard needs ${count(replicas, "node")}, and ${remaining} would remain in service. ` +
    "First add a node, or start or undrain the other nodes.",
  too_many_tokens: () => "The cluster has the maximum number of tokens. First revoke those that are no longer used.",
  unknown_dead_letter: () => "The message is no longer a dead letter.",
  unknown_node: ({ node }) => `Node ${node} is no longer part of the cluster.`,
  unknown_release: ({ node }) => `Node ${node} is unreachable and may run an older release. Start or remove it first.`,
  would_lose_quorum: (problem) =>
    `This would leave ${groupOf(problem)} without a majority of its replicas. First restore its other nodes.`,
};

/**
 * The rules for the fields of the console's forms, by their names in the API.
 * @type {Record<string, string>}
 */
const FIELDS = {
  device: "A device id has at most 128 bytes, and no control characters.",
  devices: "An invitation is for 1 to 900 devices.",
  name: "A name has at most 64 lowercase letters, digits or the characters ._@-, and starts with a letter or digit.",
  note: "A note is one line of at most 200 characters, without tabs.",
};

/** A failed request. */
export class ApiError extends Error {
  /**
   * @param {Problem} problem
   * @param {boolean} [isChange] Whether the request asked for a change.
   */
  constructor(problem, isChange = false) {
    super(problem.code);
    this.problem = problem;
    this.code = problem.code;
    this.isChange = isChange;
  }

  get isAuthError() {
    return this.code === "token_invalid" || this.code === "token_missing";
  }
}

/**
 * Returns the text that tells an operator about anything that was thrown.
 * @param {unknown} error
 */
export function explain(error) {
  if (!(error instanceof ApiError)) {
    console.error(error);
    return UNEXPECTED;
  }
  const { problem, code, isChange } = error;
  const specific = REASONS[problem.reason ?? ""]?.(problem) ?? FIELDS[problem.errors?.[0]?.field ?? ""];
  if (specific) return specific;
  const sentence = code === SILENT ? "The node is not responding." : (CODES[code] ?? UNEXPECTED);
  return isChange && UNCERTAIN_CODES.includes(code) ? `${sentence} ${OUTCOME_UNKNOWN}` : sentence;
}
