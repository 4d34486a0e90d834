// "Is it well, and if not, what do I do": one sentence, for users first, and what there is to do. Pure.
//
// A finding is { mood, says, text, ways }: `says` is a part of the sentence, `ways` are things to do, each with `say`
// and a `command` for a shell, an `act` for a button (see actions.js; `isNext` where it is what comes next), or a
// `place` on the page.

import { CHOOSING_MAX, away, drained, isChoosing, leaderless } from "./absence.js";
import { hostOf, isDrained, short } from "./members.js";
import { backups, certificates, damaged, full, leaving, moving, unready, upgrade, waiting } from "./upkeep.js";
import { begin, list } from "./words.js";

// From the worst: users notice it; somebody should act; it is on its way or was wanted.
const MOODS = ["ill", "watch", "work"];
// Of the worst findings the sentence tells so many, the others stand below it.
const TOLD_MAX = 2;
const CARE = [waiting, certificates, backups];
const FINDERS = [leaderless, away, damaged, full, unready, ...CARE, leaving, drained, upgrade, moving];

// `known`: { stuck, backup, now, choosingFor }: what waits for a person and the last backup, or null; the time, and for
// how long shards have been choosing leaders; both in seconds.
export function verdict(status, known) {
  const found = FINDERS.flatMap((find) => find(status, known) ?? []);
  // The cluster decides whether it is healthy. Reasons that no finding explains are shown as given.
  if (status.reasons?.length && found.every(({ mood }) => mood === "work") && !isPlanned(status)) {
    const text = status.reasons.map((reason) => `${begin(reason)}.`).join(" ");
    const ways = [{ say: "Show the details:", command: "heliograph cluster status" }];
    found.push({ mood: "watch", says: "the cluster is not healthy", text, ways });
  }
  found.sort((one, other) => MOODS.indexOf(one.mood) - MOODS.indexOf(other.mood));
  if (!found.length) return { mood: "well", sentence: "All is well: messages are accepted and delivered.", found };
  const { mood } = found[0];
  const worst = found.filter((finding) => finding.mood === mood).slice(0, TOLD_MAX);
  const told = worst.map(({ says }) => says).join(", and ");
  return { mood, sentence: `${forUsers(status, known)}; ${told}.`, found };
}

// Returns whether a drain, a move or an election accounts for the cluster's reduced health.
function isPlanned(status) {
  const isBusy = status.moves.length || status.nodes.some(isDrained) || isChoosing(status);
  return isBusy && !status.alarms?.length;
}

function forUsers(status, { stuck, choosingFor }) {
  const shards = status.groups.filter(({ id }) => id > 0);
  const closed = shards.filter(({ leader }) => leader === null).length;
  if (closed && isChoosing(status) && choosingFor < CHOOSING_MAX) return "Some messages wait a moment";
  if (closed === shards.length) return "No messages are accepted or delivered";
  if (closed)
    return `Some messages are neither accepted nor delivered: ${closed} of ${shards.length} shards have no leader`;
  const tight = short(status.nodes, stuck);
  const isFull = shards.every(({ leader }) => tight.some(({ id }) => id === leader));
  return isFull ? "No new messages are accepted, those that wait are delivered" : "Messages are accepted and delivered";
}

// When the node does not tell how the cluster does: `trouble` is a refusal (see port.js), `last` what it told before.
export function verdictWithout(trouble, last) {
  const ill = (sentence, says, text, ways = []) => ({
    mood: "ill",
    sentence,
    found: [{ mood: "ill", says, text, ways }],
  });
  if (trouble.code === "not_ready") {
    const text = "It forms by itself once all its first members run, with empty disks.";
    return ill("The cluster is not formed yet.", "it waits for its first members", text);
  }
  const name = last ? `node ${last.answered_by}` : "the node";
  if (trouble.code !== "silent") {
    return ill(`${begin(name)} cannot tell how the cluster does.`, "it refused to answer", trouble.message);
  }
  const others = last?.nodes.filter(({ id, liveness }) => id !== last.answered_by && liveness === "live") ?? [];
  const places = list(
    others.map((node) => `${hostOf(node)} (node ${node.id})`),
    "or",
  );
  const ways = [{ say: "Start it again where it runs:", command: "systemctl start heliograph" }];
  if (places) ways.unshift({ say: `See how the others do, on the console of ${places}.` });
  const text = "Other nodes serve clients in its place, if they are well. What stands below is old.";
  return ill(`${begin(name)}, which this page asks, does not answer.`, "it is away, or cut off from you", text, ways);
}
