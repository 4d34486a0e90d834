// Turns a cluster status into a one-sentence summary and a list of findings. It has no side
// effects.
//
// A finding is { severity, label, text, steps }. `label` is a clause for the summary. Each step has
// an `instruction`, and optionally a shell `command`, an `action` for a button (see actions.js) or
// a `link` within the page. `isPrimary` marks the recommended button.

import { MAX_ELECTION_SECONDS, down, drained, isElecting, leaderless, zoneFailures } from "./availability.js";
import { hostOf, isDrained, lowOnDisk } from "./node-state.js";
import { backups, certificates, corrupt, full, leaving, moving, unready, upgrade, deadLetters } from "./maintenance.js";
import { capitalize, list } from "./format.js";

// From worst to best: users are affected, an operator should act, or a planned change is in
// progress.
const SEVERITIES = ["critical", "warning", "info"];
// Maximum number of findings that the summary mentions. All findings are listed below it.
const MAX_SUMMARIZED = 2;
// Maximum number of the cluster's own reasons that a finding quotes.
const MAX_REASONS = 6;
const MAINTENANCE_CHECKS = [deadLetters, certificates, backups];
const AVAILABILITY_CHECKS = [leaderless, zoneFailures, down];
const CHECKS = [...AVAILABILITY_CHECKS, corrupt, full, unready, ...MAINTENANCE_CHECKS, leaving, drained, upgrade, moving];

// `context` is { stuck, backup, now, electionSeconds }: the dead letters and the last backup (each
// null if unknown), the current Unix time in seconds, and the duration of the current elections.
export function verdict(status, context) {
  const findings = CHECKS.flatMap((check) => check(status, context) ?? []);
  // The cluster decides whether it is healthy. Reasons that no finding explains are shown as given.
  if (status.reasons?.length && findings.every(({ severity }) => severity === "info") && !isPlanned(status)) {
    const sentences = status.reasons.map((reason) => `${capitalize(reason)}.`);
    const omitted = sentences.splice(MAX_REASONS).length;
    const text = `${sentences.join(" ")}${omitted ? ` And ${omitted} more.` : ""}`;
    const steps = [{ instruction: "Show the details:", command: "heliograph cluster status" }];
    findings.push({ severity: "warning", label: "the cluster is not healthy", text, steps });
  }
  findings.sort((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity));
  if (!findings.length)
    return { severity: "healthy", headline: "The cluster is healthy: messages are accepted and delivered.", findings };
  const { severity } = findings[0];
  const worst = findings.filter((finding) => finding.severity === severity).slice(0, MAX_SUMMARIZED);
  const labels = worst.map(({ label }) => label).join(", and ");
  return { severity, headline: `${describeUserImpact(status, context)}; ${labels}.`, findings };
}

// Returns whether a drain, a move or an election accounts for the cluster's reduced health.
function isPlanned(status) {
  const isBusy = status.moves.length || status.nodes.some(isDrained) || isElecting(status);
  return isBusy && !status.alarms?.length;
}

function describeUserImpact(status, { stuck, electionSeconds }) {
  const shards = status.groups.filter(({ id }) => id > 0);
  const leaderlessCount = shards.filter(({ leader }) => leader === null).length;
  if (leaderlessCount && isElecting(status) && electionSeconds < MAX_ELECTION_SECONDS)
    return "Some messages are briefly delayed";
  if (leaderlessCount === shards.length) return "No messages are accepted or delivered";
  if (leaderlessCount)
    return `Some messages are neither accepted nor delivered: ${leaderlessCount} of ${shards.length} shards have no leader`;
  const fullNodes = lowOnDisk(status.nodes, stuck);
  const isFull = shards.every(({ leader }) => fullNodes.some(({ id }) => id === leader));
  return isFull
    ? "No new messages are accepted, but pending messages are delivered"
    : "Messages are accepted and delivered";
}

// Returns the verdict for a failed status request. `error` is an ApiError, and `last` is the
// previous status.
export function errorVerdict(error, last) {
  const critical = (headline, label, text, steps = []) => ({
    severity: "critical",
    headline,
    findings: [{ severity: "critical", label, text, steps }],
  });
  if (error.code === "not_ready") {
    const text = "The cluster bootstraps automatically once all its initial members are running with empty disks.";
    return critical(
      "The cluster has not been bootstrapped yet.",
      "the cluster is waiting for its initial members",
      text,
    );
  }
  const name = last ? `node ${last.answered_by}` : "the node";
  if (error.code !== "silent") {
    return critical(
      `${capitalize(name)} cannot report the cluster status.`,
      "the status request failed",
      error.message,
    );
  }
  const others = last?.nodes.filter(({ id, liveness }) => id !== last.answered_by && liveness === "live") ?? [];
  const consoles = list(
    others.map((node) => `${hostOf(node)} (node ${node.id})`),
    "or",
  );
  const steps = [{ instruction: "Restart the node on its host:", command: "systemctl start heliograph" }];
  if (consoles) steps.unshift({ instruction: `Open the console of ${consoles}.` });
  const text = "Other healthy nodes keep serving clients. The information below is out of date.";
  return critical(
    `${capitalize(name)}, which serves this page, is not responding.`,
    "the node is down or unreachable from your network",
    text,
    steps,
  );
}
