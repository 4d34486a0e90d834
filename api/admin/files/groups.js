// What the status says of a group: how it does, and whom it cannot do without. Pure.

// The worst first: what it is called, and the sign that stands for it beside the colour.
export const STATES = {
  leaderless: { sign: "!", says: "no leader: takes and delivers nothing" },
  damaged: { sign: "✕", says: "a replica is damaged" },
  away: { sign: "–", says: "a replica is away" },
  moving: { sign: "›", says: "replicas are moving" },
  well: { sign: "", says: "a leader and all replicas" },
};

export const majority = ({ held }) => Math.floor(held.length / 2) + 1;

// Voters that are there and have a say.
export const voices = ({ live, damaged }) => live.filter((node) => !damaged.includes(node));

// Voters that a group waits for.
export const missing = (group) => group.held.map(({ node }) => node).filter((node) => !voices(group).includes(node));

export function stateOf(group, moves) {
  if (group.leader === null) return "leaderless";
  if (group.damaged.length) return "damaged";
  if (group.live.length < group.held.length) return "away";
  return moves.some((move) => move.group === group.id) ? "moving" : "well";
}

// The groups that would lose their majority with this node.
export const restingOn = (node, groups) =>
  groups.filter((group) => {
    const there = voices(group);
    return group.leader !== null && there.includes(node) && there.length === majority(group);
  });

// Whether other nodes can take what this one holds.
export function canMoveFrom(node, { nodes, groups }) {
  const takes = ({ id, state, liveness }) => id !== node && liveness === "live" && state === "active";
  return nodes.filter(takes).length >= Math.max(...groups.map(({ target }) => target.length));
}
