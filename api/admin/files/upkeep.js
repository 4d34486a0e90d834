// Findings about what wants looking after while the cluster serves. Pure.

import { canMoveFrom } from "./groups.js";
import { LOG, hosts, ids, isAway, isDrained, short } from "./members.js";
import { begin, count, daysUntil, ending, lasting, list, nodes as named } from "./words.js";

const SIGN = [
  { say: "Sign it anew, where the authorities' keys are:", command: "heliograph init-tls --dir tls --renew" },
  { say: "Copy to each node its own, and have it read them:", command: "systemctl reload heliograph" },
];
const REPLACE = {
  say: "Take the three steps in docs/operations.md, Certificates. The first:",
  command: "heliograph init-tls --dir tls --new-authorities",
};
// Of each kind: how many days before its end it is spoken of, and what renews it. The cluster renews one by ACME with a
// third of its time left, which may be less than a month.
export const CERTIFICATES = {
  peer: { name: "peer certificate", days: 30, ways: SIGN },
  ca: { name: "authority", days: 30, ways: [REPLACE] },
  client: { name: "client certificate", days: 30, ways: SIGN },
  acme: { name: "ACME certificate", days: 7, ways: [{ say: "Read why it is not renewed:", command: LOG }] },
};
// After so many days another backup should be there.
const BACKUP_DAYS = 2;
// Reasons of nodes that other findings tell better.
const TOLD_ELSEWHERE = /^(drained by|an operator is removing|waiting for leaders|a damaged replica|short of disk)/;

export function damaged({ groups }) {
  const hurt = [...new Set(groups.flatMap((group) => group.damaged))].sort((one, other) => one - other);
  if (!hurt.length) return null;
  const text =
    "They begin anew by themselves, from the others. A disk that damages files does it again: look at it soon.";
  const ways = [{ say: `Read what happened, on ${named(hurt)}:`, command: LOG }];
  return { mood: "watch", says: `replicas on ${named(hurt)} are damaged`, text, ways };
}

export function full({ nodes }, { stuck }) {
  const tight = short(nodes, stuck);
  if (!tight.length) return null;
  const says = `${named(ids(tight))} ${tight.length === 1 ? "is" : "are"} short of disk space`;
  const text = "A node without space takes no new messages and leads nothing, until there is more again.";
  const ways = [{ say: `Free some, or enlarge the disk, on ${hosts(tight)}:`, command: "df -h" }];
  return { mood: "watch", says, text, ways };
}

// Nodes that are there and send clients away.
export function unready({ nodes }) {
  const idle = nodes.filter((node) => node.liveness === "live" && !node.ready && !TOLD_ELSEWHERE.test(node.reason));
  return [...new Set(idle.map(({ reason }) => reason))].map((reason) => {
    const those = ids(idle.filter((node) => node.reason === reason));
    const says = `${named(those)} ${those.length === 1 ? "does" : "do"} not serve clients yet`;
    return {
      mood: "watch",
      says,
      text: `${begin(reason)}.`,
      ways: [{ say: "If it lasts, read the log:", command: LOG }],
    };
  });
}

export function waiting(_, { stuck }) {
  const number = stuck ? stuck.messages.length + stuck.more : 0;
  if (!number) return null;
  const ways = [{ say: "Repeat or drop them:", place: "#stuck" }];
  const says = `${count(number, "message")} between entities ${number === 1 ? "waits" : "wait"} for you`;
  return { mood: "watch", says, text: "They failed again and again and were set aside; all others go on.", ways };
}

export const isDue = ({ kind, end }, now) => daysUntil(end, now) < CERTIFICATES[kind].days;

export function certificates({ nodes }, { now }) {
  const all = nodes.flatMap(({ id, certificates }) => certificates.map((one) => ({ id, ...one })));
  return Object.entries(CERTIFICATES).flatMap(([kind, { name, ways }]) => {
    const due = all.filter((one) => one.kind === kind && isDue(one, now));
    if (!due.length) return [];
    const says = `the ${name} of ${named(ids(due))} ${ending(Math.min(...due.map(({ end }) => end)), now)}`;
    return [{ mood: "watch", says, text: "Nobody new connects with a certificate that has ended.", ways }];
  });
}

// Where backups are taken one after another; there need be none.
export function backups(_, { backup, now }) {
  const begun = backup?.last?.begun_ms / 1000;
  if (!(daysUntil(begun, now) < -BACKUP_DAYS)) return null;
  const ways = [
    { say: "See what became of the others, where they are taken:", command: "journalctl -u heliograph-backup" },
    { say: "Take one:", command: "systemctl start heliograph-backup" },
  ];
  const text = "If most disks were lost now, so would be what came after it.";
  return { mood: "watch", says: `the last backup is ${lasting(now - begun)} old`, text, ways };
}

export const leaving = (status) =>
  status.nodes.filter(({ state }) => state === "leaving").map((node) => describeLeaving(node, status));

function describeLeaving({ id, holds }, status) {
  const undrain = { say: "Or keep the node:", act: { what: "undrain", node: id } };
  if (!holds) {
    const act = { what: "remove", node: id };
    const ways = [{ say: "Have the cluster forget it; then stop its process:", act, isNext: true }];
    return { mood: "work", says: `node ${id} has left and holds nothing`, text: "", ways };
  }
  if (canMoveFrom(id, status)) {
    const text = `${count(holds, "replica")} of it ${holds === 1 ? "has" : "have"} still to move to other nodes.`;
    return { mood: "work", says: `node ${id} is leaving`, text, ways: [undrain] };
  }
  const text = "There are too few other nodes to take its replicas.";
  const ways = [{ say: "Add a node first:", command: "heliograph cluster join ID --address HOST:7400" }, undrain];
  return { mood: "watch", says: `node ${id} cannot leave`, text, ways };
}

// All that answer call their release the same, and what it brings is not on yet.
function unfinished({ older, silent }) {
  if (older.length || silent.length) {
    const text = `It can be finished once the new release answers on ${named([...older, ...silent])}.`;
    return { mood: "work", says: "an upgrade is under way", text, ways: [] };
  }
  const text = "All nodes run the new release. Until you finish, what it brings is off and each node can go back.";
  const ways = [{ say: "Once you trust it:", act: { what: "finishUpgrade" }, isNext: true }];
  return { mood: "work", says: "an upgrade can be finished", text, ways };
}

export function upgrade({ nodes, upgrade }) {
  const known = nodes.filter(({ version }) => version);
  const order = (one, other) => one.localeCompare(other, "en", { numeric: true });
  const versions = [...new Set(known.map(({ version }) => version))].sort(order);
  if (versions.length < 2) return upgrade ? unfinished(upgrade) : null;
  const newest = versions.pop();
  const old = known.filter(({ version }) => version !== newest);
  const runs = old.length === 1 ? "runs" : "run";
  const text = `${begin(named(ids(old)))} ${runs} ${list(versions)}, the others ${newest}.`;
  const next = old.find((node) => !isDrained(node));
  // One after the other.
  const isCalm = nodes.every((node) => node.state === "invited" || (!isAway(node) && !isDrained(node) && node.ready));
  const ways = [];
  if (next && isCalm) {
    const say = `Go on with node ${next.id}: drain it, then upgrade and restart it.`;
    ways.push({ say, act: { what: "drain", node: next.id }, isNext: true });
  }
  return { mood: "work", says: "an upgrade is under way", text, ways };
}

export function moving({ moves }) {
  if (!moves.length) return null;
  const says = `replicas of ${count(moves.length, "shard")} are moving`;
  const ways = [{ say: "See how far it is:", place: "#moves" }];
  return { mood: "work", says, text: "Nothing to do: users do not notice.", ways };
}
