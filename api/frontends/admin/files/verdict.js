// Turns a cluster status into a short summary and a list of findings. It has no side
// effects.
//
// A finding is { severity, label, text, steps }, where `label` is its title and `text` explains it.
// A problem also has the path of its `runbook`. The finding for an `alarm` quotes the nodes'
// `reports`, unless another finding `replaces` it with better advice.
//
// Each step has an `instruction`, and optionally a shell `command`, an `action` for a button (see
// actions.js) or a `link` within the page, which may need a `role`. `isPrimary` marks the
// recommended button.

import { alarms, isImpaired } from "./alarms.js";
import { MAX_ELECTION_SECONDS, down, drained, isElecting, leaderless, zoneFailures } from "./availability.js";
import { SILENT, explain } from "./errors.js";
import { hostOf, isDrained, lowOnDisk } from "./node-state.js";
import { backups, certificates, corrupt, full, leaving, moving, unready, upgrade, deadLetters } from "./maintenance.js";
import { capitalize, count, list } from "./format.js";

// From worst to best: users are affected, an operator should act, or a planned change is in
// progress.
const SEVERITIES = ["critical", "warning", "info"];
// Maximum number of the cluster's own reasons that a finding quotes.
const MAX_REASONS = 6;
const MAINTENANCE_CHECKS = [deadLetters, certificates, backups];
const AVAILABILITY_CHECKS = [leaderless, zoneFailures, down];
const CHECKS = [
  ...AVAILABILITY_CHECKS,
  corrupt,
  full,
  unready,
  ...MAINTENANCE_CHECKS,
  leaving,
  drained,
  upgrade,
  moving,
];

// `context` is { stuck, backup, now, electionSeconds, alarmDefinitions }: the dead letters and the
// last backup (each null if unknown), the current Unix time in seconds, the duration of the current
// elections, and the summary and runbook of each alarm.
export function verdict(status, context) {
  const checked = CHECKS.flatMap((check) => check(status, context) ?? []);
  if (!checked.some(isProblem)) checked.push(...otherReasons(status));
  const isReplaced = ({ alarm }) => checked.some(({ replaces }) => replaces === alarm);
  const findings = [...checked, ...alarms(status, context).filter((finding) => !isReplaced(finding))];
  findings.sort((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity));
  if (!findings.length)
    return { severity: "healthy", headline: "The cluster is healthy: messages are accepted and delivered.", findings };
  // The headline only counts the problems, so that each one is named once.
  const problems = findings.filter(isProblem).length;
  const advice = problems ? ` ${count(problems, "problem needs", "problems need")} your attention.` : "";
  return { severity: findings[0].severity, headline: `${describeUserImpact(status, context)}.${advice}`, findings };
}

const isProblem = ({ severity }) => severity !== "info";

// The cluster decides whether it is healthy. Reasons that no alarm explains are shown as given.
function otherReasons(status) {
  const isExplained = (reason) => {
    const [, node, what] = reason.match(/^node (\d+) (has the alarm|is unhealthy|is not ready)/) ?? [];
    return what === "has the alarm" || isImpaired(Number(node), status);
  };
  const reasons = status.reasons?.filter((reason) => !isExplained(reason)) ?? [];
  if (!reasons.length || isPlanned(status)) return [];
  const sentences = reasons.map((reason) => `${capitalize(reason)}.`);
  const omitted = sentences.splice(MAX_REASONS).length;
  const text = `${sentences.join(" ")}${omitted ? ` And ${omitted} more.` : ""}`;
  const steps = [{ instruction: "Show the details:", command: "heliograph cluster status" }];
  const runbook = "runbooks/HeliographShardsUnderReplicated";
  return [{ severity: "warning", label: "the cluster is not healthy", text, steps, runbook }];
}

// Returns whether a drain, a move or an election accounts for the cluster's reduced health.
function isPlanned(status) {
  return status.moves.length > 0 || status.nodes.some(isDrained) || isElecting(status);
}

function describeUserImpact(status, { stuck, electionSeconds }) {
  const shards = status.groups.filter(({ id }) => id > 0);
  const leaderlessCount = shards.filter(({ leader }) => leader === null).length;
  if (leaderlessCount && isElecting(status) && electionSeconds < MAX_ELECTION_SECONDS)
    return "Some messages are briefly delayed";
  if (leaderlessCount === shards.length) return "No messages are accepted or delivered";
  if (leaderlessCount)
    return `Some messages are neither accepted nor delivered: ${leaderlessCount} of ${shards.length} shards have no leader`;
  const lacksCertificate = ({ id }) =>
    status.alarms?.some(({ node, kind }) => node === id && kind === "certificate-missing");
  if (status.nodes.every(lacksCertificate)) return "Clients cannot connect";
  const fullNodes = lowOnDisk(status.nodes, stuck);
  const isFull = shards.every(({ leader }) => fullNodes.some(({ id }) => id === leader));
  return isFull
    ? "No new messages are accepted, but pending messages are delivered"
    : "Messages are accepted and delivered";
}

// Returns the verdict for a failed status request. `error` is an ApiError, and `last` is the
// previous status.
export function errorVerdict(error, last) {
  const critical = (headline, label, text, steps = [], runbook = "runbooks/HeliographNodeNotReady") => ({
    severity: "critical",
    headline,
    findings: [{ severity: "critical", label, text, steps, runbook }],
  });
  if (error.problem?.reason === "not_bootstrapped" && !last) {
    const text = "Check that the data volumes are mounted. The log of each node says what the node is waiting for.";
    return critical(
      "This node is not part of a cluster.",
      "the node is waiting for the cluster's members, or was removed",
      text,
    );
  }
  const name = last ? `node ${last.answered_by}` : "the node";
  if (error.code !== SILENT) {
    return critical(
      `${capitalize(name)} cannot report the cluster status.`,
      "the status request failed",
      explain(error),
    );
  }
  const others = last?.nodes.filter(({ id, liveness }) => id !== last.answered_by && liveness === "live") ?? [];
  const consoles = list(
    others.map((node) => `${hostOf(node)} (node ${node.id})`),
    "or",
  );
  const steps = [{ instruction: "Restart the node on its host:", command: "systemctl start heliograph" }];
  if (consoles) steps.unshift({ instruction: `Open the console of ${consoles}.` });
  const impact =
    last && !consoles
      ? "No other node was reachable at the last report. If all nodes are down, no messages are accepted or delivered."
      : "It is unknown whether other nodes are serving clients.";
  const text = `${impact} The information in this console is out of date.`;
  return critical(
    `${capitalize(name)}, which serves this page, is not responding. The cluster's state is unknown.`,
    "the node is down or unreachable from your network",
    text,
    steps,
    "runbooks/HeliographNodeDown",
  );
}
