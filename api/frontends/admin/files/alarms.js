// Findings for the alarms that the nodes have raised. No side effects.

import { list, nodes as formatNodes } from "./format.js";

// Maximum number of different reports that a finding quotes. Each node and shard can have its own.
const MAX_REPORTS = 3;
// A node with a newer release can raise an alarm that has no definition here.
const UNKNOWN = { summary: "This alarm is from a newer release.", runbook: "runbooks/README" };
// The alarms with which clients cannot use some data or some node.
const CRITICAL = [
  "quorum-lost",
  "replica-diverged",
  "blobs-lost",
  "certificate-missing",
  "clock-jump",
  "disk-space",
  "foreign-backups",
  "cannot-restart",
];
// The alarms that also make their node unready, or its replicas unhealthy or corrupt.
const IMPAIRING = [
  "disk-stalled",
  "disk-rollback",
  "replica-diverged",
  "blobs-missing",
  "certificate-missing",
  "cannot-restart",
];

// The steps that the console offers for an alarm. An action must be safe: it deletes nothing. Fixes
// such as `accept-blob-loss` delete data, and `clock confirm` can end paid plans, so they are left
// to the runbook.
const STEPS = {
  "clock-jump": (alarms) =>
    alarms.every((alarm) => alarm.detail.includes("clock reset"))
      ? [
          {
            instruction: "If the servers' clocks are right, reset the cluster's clock:",
            action: { type: "resetClock" },
          },
        ]
      : [],
  "disk-space": () => [{ instruction: "Find the users who store the most:", link: "#devices", role: "operator" }],
  "handler-missing": ([{ node }], { nodes }) => {
    const isServing = ({ state, ready }) => state === "active" && ready;
    const canDrain = nodes.length > 1 && nodes.every(isServing);
    return canDrain ? [{ instruction: "Let other nodes lead its shards:", action: { type: "drain", node } }] : [];
  },
};

const unique = (values) => [...new Set(values)];

// Returns whether an alarm already explains why this node is unready or unhealthy.
export const isImpaired = (id, { alarms = [] }) =>
  alarms.some(({ node, kind }) => node === id && IMPAIRING.includes(kind));

// Returns one finding for each kind of alarm, however many nodes and shards have raised it.
export function alarms(status, { alarmDefinitions }) {
  return unique(status.alarms?.map(({ kind }) => kind)).map((kind) => {
    const raised = status.alarms.filter((alarm) => alarm.kind === kind);
    const { summary, runbook } = alarmDefinitions[kind] ?? UNKNOWN;
    const shards = unique(raised.filter(({ group }) => group > 0).map(({ group }) => group - 1));
    const scope = shards.length ? `, ${shards.length === 1 ? "shard" : "shards"} ${list(shards)}` : "";
    const reports = unique(raised.map((alarm) => alarm.detail));
    const omitted = reports.splice(MAX_REPORTS).length;
    if (omitted) reports.push(`Run \`heliograph cluster status\` to see ${omitted} more.`);
    return {
      severity: CRITICAL.includes(kind) ? "critical" : "warning",
      label: `alarm ${kind} on ${formatNodes(unique(raised.map(({ node }) => node)))}${scope}`,
      text: summary,
      reports,
      steps: STEPS[kind]?.(raised, status) ?? [],
      runbook,
      alarm: kind,
    };
  });
}
