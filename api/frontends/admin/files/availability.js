// Findings about leaderless shards, unreachable zones, and nodes that are down or drained. No side
// effects.

import { canMoveFrom, majority, missingVoters, groupsDependingOn, healthyVoters } from "./groups.js";
import { START_COMMAND, LOG_COMMAND, hosts, ids, isDown, isDrained } from "./node-state.js";
import { count, list, nodes as formatNodes } from "./format.js";

// Elections are normal for this many seconds after a node is drained or crashes.
export const MAX_ELECTION_SECONDS = 10;

const are = (things) => (things.length === 1 ? "is" : "are");
const nameOf = ({ id, name }) => (id === 0 ? "the metadata group" : name);
const isLeaderless = ({ leader }) => leader === null;
const hasMajority = (group) => healthyVoters(group).length >= majority(group);

// Returns whether some groups have no leader but all of them have a majority to elect one.
export const isElecting = ({ groups }) => groups.some(isLeaderless) && groups.filter(isLeaderless).every(hasMajority);

function electing({ groups }, seconds) {
  const names = groups.filter(isLeaderless).map(nameOf);
  const label = `${list(names)} ${are(names)} electing a leader`;
  if (seconds < MAX_ELECTION_SECONDS)
    return { severity: "info", label, text: "An election takes a few seconds.", steps: [] };
  const text = "The election is taking longer than usual. The nodes' logs show why.";
  return {
    severity: "critical",
    label,
    text,
    steps: [{ instruction: "Read the logs of all nodes:", command: LOG_COMMAND }],
    runbook: "runbooks/HeliographShardsWithoutLeader",
  };
}

// Reports leaderless shards and the nodes that they need.
export function leaderless(status, { electionSeconds }) {
  const { nodes, groups } = status;
  if (!groups.some(isLeaderless)) return null;
  if (isElecting(status)) return electing(status, electionSeconds);
  const withoutMajority = groups.filter((group) => isLeaderless(group) && !hasMajority(group));
  const down = nodes.filter(({ id }) => withoutMajority.some((group) => missingVoters(group).includes(id)));
  const suffices = ({ id }) =>
    withoutMajority.every(
      (group) => missingVoters(group).includes(id) && healthyVoters(group).length + 1 >= majority(group),
    );
  const sufficient = down.filter((node) => isDown(node) && suffices(node));
  const toRestart = sufficient.length ? sufficient : down;
  const text = "A shard needs a majority of its replicas. Accepted messages are safe on the nodes' disks.";
  const hint = sufficient.length > 1 ? " Any one of these nodes restores the majority." : "";
  const steps = [
    {
      instruction: `Restart ${formatNodes(ids(toRestart), sufficient.length ? "or" : "and")} on ${hosts(toRestart)}:`,
      command: START_COMMAND,
    },
    {
      instruction: "If the nodes are lost for good, recover the quorum. This can lose data.",
      link: "#guides/lost-quorum",
    },
  ];
  if (isIsolated(status)) steps.unshift(partitionHint(status));
  const label = `${formatNodes(ids(down))} ${are(down)} down`;
  const runbook = "runbooks/quorum-lost";
  return { severity: "critical", label, text: text + hint, steps, runbook, replaces: "quorum-lost" };
}

function isIsolated({ nodes }) {
  const members = nodes.filter(({ state }) => state !== "invited");
  return members.length > 2 && members.filter(({ liveness }) => liveness === "live").length === 1;
}

function partitionHint({ nodes, answered_by }) {
  const others = hosts(nodes.filter(({ id }) => id !== answered_by));
  const reason = `Node ${answered_by} cannot reach any peer. It may be partitioned while the other nodes are healthy.`;
  return { instruction: `${reason} First check the console of another node, on ${others}.` };
}

// Returns the nodes that are down, except those already reported for a leaderless shard.
function otherDownNodes({ nodes, groups }) {
  const reported = new Set(groups.filter(isLeaderless).flatMap(missingVoters));
  return nodes.filter((node) => isDown(node) && !reported.has(node.id));
}

function majorityWarning({ nodes, groups }) {
  const needed = nodes.filter(({ id, liveness }) => liveness === "live" && groupsDependingOn(id, groups).length);
  return needed.length ? ` Do not stop ${formatNodes(ids(needed), "or")}, or a shard will lose its majority.` : "";
}

// Reports zones that are unreachable although they were not drained, and cut links between zones.
export function zoneFailures({ nodes, zones = [], zone_links = [], zone_summary }) {
  const lost = zones.filter(({ unreachable }) => unreachable);
  const isLost = (name) => lost.some((zone) => zone.name === name);
  const isUnplanned = (zone) => nodes.some((node) => zone.nodes.includes(node.id) && !isDrained(node));
  const names = lost.filter(isUnplanned).map(({ name }) => name);
  const labels = zone_links
    .filter(({ from, to, state }) => state === "unreachable" && !isLost(from) && !isLost(to))
    .map(({ from, to }) => `zones ${from} and ${to} cannot reach each other`);
  if (names.length) labels.unshift(`${names.length === 1 ? "zone" : "zones"} ${list(names)} ${are(names)} unreachable`);
  if (!labels.length) return null;
  const steps = [{ instruction: "Check the network between the zones before you restart nodes.", link: "#zones" }];
  const runbook = names.length ? "runbooks/HeliographNodeDown" : "runbooks/HeliographPeersDisconnected";
  return { severity: "warning", label: labels.join(", and "), text: zone_summary, steps, runbook };
}

// Reports nodes that are down without having been drained.
export function down(status) {
  const downNodes = otherDownNodes(status).filter((node) => !isDrained(node));
  if (!downNodes.length) return null;
  const [isOne, { id }] = [downNodes.length === 1, downNodes[0]];
  const lost = `${isOne ? "If the node" : "If a node"} lost its disk, let it rejoin with an empty one:`;
  const steps = [
    { instruction: `Restart the ${isOne ? "node" : "nodes"} on ${hosts(downNodes)}:`, command: START_COMMAND },
    { instruction: lost, command: `heliograph cluster replace ${isOne ? id : "ID"}` },
  ];
  const isReplaceable = isOne && canMoveFrom(id, status);
  if (isReplaceable) steps.push({ instruction: "If the node is lost for good:", action: { type: "remove", node: id } });
  const text = `Other nodes have taken over, and no data is lost.${majorityWarning(status)}`;
  const label = `${formatNodes(ids(downNodes))} ${are(downNodes)} down`;
  return { severity: "warning", label, text, steps, runbook: "runbooks/HeliographNodeDown" };
}

// Reports drained nodes, and whether each is stopped or safe to stop.
export function drained(status) {
  const findings = status.nodes
    .filter((node) => isDrained(node) && !isDown(node))
    .map((node) => describeDrained(node, status));
  const stopped = otherDownNodes(status).filter(isDrained);
  if (!stopped.length) return findings;
  const steps = [
    {
      instruction: `After maintenance, start ${formatNodes(ids(stopped))} on ${hosts(stopped)}:`,
      command: START_COMMAND,
    },
  ];
  const label = `${formatNodes(ids(stopped))} ${are(stopped)} drained and stopped`;
  return [{ severity: "info", label, text: `Clients are not affected.${majorityWarning(status)}`, steps }, ...findings];
}

function describeDrained({ id, leads, state }, { groups, nodes, alarms = [] }) {
  const cannotRestart = alarms.some(({ node, kind }) => node === id && kind === "cannot-restart");
  const needed = groupsDependingOn(id, groups, nodes).length;
  const afterward = state === "restarting" ? "Restarting it ends the drain." : "It stays drained until you undrain it.";
  const reason =
    (cannotRestart && "it could not start again") ||
    (leads && `it still leads ${count(leads, "shard")}`) ||
    (needed && `${count(needed, "shard")} would lose the majority`);
  const text = reason ? `Do not stop it yet: ${reason}.` : `The node is safe to stop. ${afterward}`;
  const steps = [{ instruction: "To return the node to service:", action: { type: "undrain", node: id } }];
  return { severity: "info", label: `node ${id} is drained`, text, steps };
}
