// Findings about maintenance that is needed or in progress. No side effects.

import { isImpaired } from "./alarms.js";
import { canMoveFrom } from "./groups.js";
import { LOG_COMMAND, hosts, ids, isDown, isDrained, lowOnDisk } from "./node-state.js";
import { capitalize, count, daysUntil, formatExpiry, formatDuration, list, nodes as formatNodes } from "./format.js";

const RENEW_STEPS = [
  {
    instruction: "Renew the certificates on the machine that has the CA keys:",
    command: "heliograph init-tls --dir tls --renew",
  },
  { instruction: "Copy the new certificates to each node, and reload it:", command: "systemctl reload heliograph" },
];
const REPLACE_CA_STEP = {
  instruction: "Replace the CAs as the guide describes:",
  link: "#guides/certificates/replace-the-certificate-authorities",
};
// For each kind of certificate: how many days before expiry it is reported, and how to renew it.
// ACME certificates are renewed with a third of their lifetime left, which can be under 30 days.
export const CERTIFICATES = {
  peer: { name: "peer certificate", days: 30, steps: RENEW_STEPS },
  ca: { name: "CA certificate", days: 30, steps: [REPLACE_CA_STEP] },
  client: { name: "client certificate", days: 30, steps: RENEW_STEPS },
  acme: {
    name: "ACME certificate",
    days: 7,
    steps: [{ instruction: "Check the log for the renewal error:", command: LOG_COMMAND }],
  },
};
// A backup older than this many days is reported.
const MAX_BACKUP_AGE_DAYS = 2;
// Readiness reasons that other findings already cover.
const COVERED_REASONS = /^(drained by|an operator is removing|waiting for leaders|a corrupt, |low on disk space)/;

export function corrupt(status) {
  const damaged = new Set(status.groups.flatMap((group) => group.damaged));
  const affected = [...damaged].filter((id) => !isImpaired(id, status)).sort((one, other) => one - other);
  if (!affected.length) return null;
  const text = "The replicas are re-seeded automatically. Check the disk soon, because corruption tends to recur.";
  const steps = [{ instruction: `Read the log on ${formatNodes(affected)}:`, command: LOG_COMMAND }];
  const label = `replicas on ${formatNodes(affected)} are corrupt`;
  return { severity: "warning", label, text, steps, runbook: "runbooks/HeliographDiskCorruption" };
}

// Reports nodes that are low on disk space and have not raised the alarm for it.
export function full({ nodes, alarms = [] }, { stuck }) {
  const hasAlarm = ({ id }) => alarms.some(({ node, kind }) => node === id && kind === "disk-space");
  const fullNodes = lowOnDisk(nodes, stuck).filter((node) => !hasAlarm(node));
  if (!fullNodes.length) return null;
  const label = `${formatNodes(ids(fullNodes))} ${fullNodes.length === 1 ? "is" : "are"} low on disk space`;
  const text = "A node that is low on disk space accepts no new messages and leads no groups.";
  const steps = [{ instruction: `Free some space or enlarge the disk on ${hosts(fullNodes)}:`, command: "df -h" }];
  return { severity: "warning", label, text, steps, runbook: "runbooks/disk-space" };
}

// Reports nodes that are running but not ready.
export function unready(status) {
  const notReady = status.nodes.filter(
    ({ id, liveness, ready, reason }) =>
      liveness === "live" && !ready && !COVERED_REASONS.test(reason) && !isImpaired(id, status),
  );
  return [...new Set(notReady.map(({ reason }) => reason))].map((reason) => {
    const nodeIds = ids(notReady.filter((node) => node.reason === reason));
    const label = `${formatNodes(nodeIds)} ${nodeIds.length === 1 ? "is" : "are"} not ready`;
    return {
      severity: "warning",
      label,
      text: `${capitalize(reason)}.`,
      steps: [{ instruction: "If this persists, read the log:", command: LOG_COMMAND }],
      runbook: "runbooks/HeliographNodeNotReady",
    };
  });
}

export function deadLetters(_, { stuck }) {
  const number = stuck ? stuck.messages.length + stuck.more : 0;
  if (!number) return null;
  const steps = [
    { instruction: "Read why they fail:", link: "#dead-letters" },
    { instruction: "After you have fixed the cause:", action: { type: "repeat", message: "all" } },
  ];
  const bound = stuck.unheard.length ? "at least " : "";
  const label = `${bound}${count(number, "dead letter")} ${number === 1 ? "needs" : "need"} a decision`;
  return {
    severity: "warning",
    label,
    text: "These messages between entities keep failing. Others are not affected.",
    steps,
    runbook: "runbooks/HeliographDeadLetters",
  };
}

const isForClients = (kind) => kind === "client" || kind === "acme";

export const isDue = ({ kind, end }, now) => daysUntil(end, now) < CERTIFICATES[kind].days;

export function certificates({ nodes, alarms = [] }, { now }) {
  // An expired certificate for clients raises an alarm, which has its own finding.
  const hasAlarm = ({ id, kind }) =>
    isForClients(kind) && alarms.some((alarm) => alarm.node === id && alarm.kind === "certificate-missing");
  const all = nodes.flatMap(({ id, certificates }) => certificates.map((one) => ({ id, ...one })));
  return Object.entries(CERTIFICATES).flatMap(([kind, { name, steps }]) => {
    const due = all.filter((one) => one.kind === kind && isDue(one, now) && !hasAlarm(one));
    if (!due.length) return [];
    const label = `the ${name} of ${formatNodes(ids(due))} ${formatExpiry(Math.min(...due.map(({ end }) => end)), now)}`;
    const text = "New connections fail once a certificate has expired.";
    const runbook = isForClients(kind)
      ? "runbooks/HeliographCertificateExpiryImminent"
      : "runbooks/HeliographCertificateExpiring";
    return [{ severity: "warning", label, text, steps, runbook }];
  });
}

// Reports an overdue backup. A cluster that has never had a scheduled backup is not reported.
export function backups(_, { backup, now }) {
  const startedAt = backup?.last?.begun_ms / 1000;
  if (!(daysUntil(startedAt, now) < -MAX_BACKUP_AGE_DAYS)) return null;
  const steps = [
    { instruction: "Check the log on the host that runs the backups:", command: "journalctl -u heliograph-backup" },
    { instruction: "Create a backup now:", command: "systemctl start heliograph-backup" },
  ];
  const text = "If a majority of the disks were lost now, all data since that backup would be lost.";
  const label = `the last backup is ${formatDuration(now - startedAt)} old`;
  return { severity: "warning", label, text, steps, runbook: "runbooks/HeliographBackupMissing" };
}

export const leaving = (status) =>
  status.nodes.filter(({ state }) => state === "leaving").map((node) => describeLeaving(node, status));

function describeLeaving(node, status) {
  const { id, holds } = node;
  // A node that is down may have been declared lost by a quorum recovery, which cannot be canceled.
  const cancel = { instruction: "To cancel the removal:", action: { type: "undrain", node: id } };
  const undrain = isDown(node) ? [] : [cancel];
  if (!holds) {
    const action = { type: "remove", node: id };
    const steps = [{ instruction: "Finish the removal, then stop the node's process:", action, isPrimary: true }];
    return { severity: "info", label: `node ${id} has no replicas left`, text: "", steps };
  }
  const isMoving = status.moves.some(({ removing }) => removing.some((replica) => replica.node === id));
  if (isMoving || canMoveFrom(id, status)) {
    const text = `${count(holds, "replica")} must still move to other nodes.`;
    return { severity: "info", label: `node ${id} is leaving`, text, steps: undrain };
  }
  const text = "Too few other nodes are in service to take its replicas.";
  const steps = [
    { instruction: "Start or undrain the other nodes, or add a node:", command: "heliograph cluster join ID --address HOST:7400" },
    ...undrain,
  ];
  const runbook = "runbooks/HeliographDesiredStateNotReached";
  return { severity: "warning", label: `node ${id} cannot leave`, text, steps, runbook };
}

// Reports an upgrade in which all reachable nodes run the same version but its features are not
// enabled yet.
function unfinished({ older, silent }) {
  if (older.length || silent.length) {
    const text = `It can be finished once the new release is running on ${formatNodes([...older, ...silent])}.`;
    return { severity: "info", label: "an upgrade is in progress", text, steps: [] };
  }
  const text =
    "All nodes run the new release. Until you finish the upgrade, new features are disabled and nodes can be rolled back.";
  const steps = [
    { instruction: "When you no longer need to roll back:", action: { type: "finishUpgrade" }, isPrimary: true },
  ];
  return { severity: "info", label: "an upgrade can be finished", text, steps };
}

export function upgrade({ nodes, upgrade }) {
  const reporting = nodes.filter(({ version }) => version);
  const order = (one, other) => one.localeCompare(other, "en", { numeric: true });
  const versions = [...new Set(reporting.map(({ version }) => version))].sort(order);
  if (versions.length < 2) return upgrade ? unfinished(upgrade) : null;
  const newest = versions.pop();
  const old = reporting.filter(({ version }) => version !== newest);
  const runs = old.length === 1 ? "runs" : "run";
  const text = `${capitalize(formatNodes(ids(old)))} ${runs} ${list(versions)}. The other nodes run ${newest}.`;
  const next = old.find((node) => !isDrained(node));
  // Suggest the next node only when no other node is down, drained or unready.
  const isStable = nodes.every((node) => node.state === "invited" || (!isDown(node) && !isDrained(node) && node.ready));
  const steps = [];
  if (next && isStable) {
    const instruction = `Continue with node ${next.id}: drain it, then upgrade and restart it.`;
    steps.push({ instruction, action: { type: "drain", node: next.id }, isPrimary: true });
  }
  return { severity: "info", label: "an upgrade is in progress", text, steps };
}

export function moving({ moves }) {
  if (!moves.length) return null;
  const label = `replicas of ${count(moves.length, "shard")} are moving`;
  const steps = [{ instruction: "See the progress:", link: "#moves" }];
  return { severity: "info", label, text: "No action is needed. Clients are not affected.", steps };
}
