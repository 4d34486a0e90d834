// Derives the state and the quorum of a Raft group from the cluster status. No side effects.

// The label of each state, from worst to best, and the symbol shown in addition to its color.
export const STATES = {
  leaderless: { symbol: "!", label: "no leader" },
  corrupt: { symbol: "✕", label: "a replica is corrupt" },
  down: { symbol: "–", label: "a replica is down" },
  degraded: { symbol: "↓", label: "under-replicated" },
  moving: { symbol: "›", label: "replicas are moving" },
  healthy: { symbol: "", label: "healthy" },
};

export const majority = ({ held }) => Math.floor(held.length / 2) + 1;

// Returns the voters that are live and not corrupt.
export const healthyVoters = ({ live, damaged }) => live.filter((node) => !damaged.includes(node));

// Returns the voters that are down or corrupt.
export const missingVoters = (group) =>
  group.held.map(({ node }) => node).filter((node) => !healthyVoters(group).includes(node));

export function stateOf(group, moves) {
  if (group.leader === null) return "leaderless";
  if (group.damaged.length) return "corrupt";
  if (group.live.length < group.held.length) return "down";
  if (group.unhealthy?.length || group.held.length < group.configured_voters) return "degraded";
  return moves.some((move) => move.group === group.id) ? "moving" : "healthy";
}

// Returns the groups that would lose their majority without this node. Those of `nodes` that are
// drained or leaving do not count, because they may stop at any moment.
export const groupsDependingOn = (node, groups, nodes = []) =>
  groups.filter((group) => {
    const voters = healthyVoters(group);
    const mayStop = (voter) => voter === node || nodes.some(({ id, state }) => id === voter && state !== "active");
    const isAvailable = group.leader !== null && voters.length >= majority(group);
    return isAvailable && voters.includes(node) && voters.filter((voter) => !mayStop(voter)).length < majority(group);
  });

// Returns whether enough other nodes are in service to take over this node's replicas. A group can have
// more voters than it needs: with five nodes, the metadata group has five.
export function canMoveFrom(node, { nodes, groups }) {
  const isCandidate = ({ id, state, liveness }) =>
    id !== node && liveness === "live" && (state === "active" || state === "restarting");
  return nodes.filter(isCandidate).length >= Math.max(...groups.map(({ configured_voters }) => configured_voters));
}

// Returns the numbers of nodes and shards that the status's totals leave out, because they did not report.
export const unreported = ({ nodes, groups }) => ({
  nodes: nodes.filter(({ state, traffic }) => state !== "invited" && !traffic).length,
  shards: groups.filter(({ id, backlog }) => id > 0 && !backlog).length,
});
