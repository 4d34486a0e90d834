// What operators do by a button: each says what will happen, and is asked for once more.

import { $, button, tell } from "./elements.js";
import { canMoveFrom, restingOn } from "./groups.js";
import { ask } from "./port.js";
import { begin, count } from "./words.js";

// How long it is told that something is done.
const TOLD_MS = 8000;

// By name: what the buttons say, what happens, and by which request; `care` is what may go wrong.
const ACTIONS = {
  drain: ({ node }, { groups }) => {
    const needed = restingOn(node, groups).length;
    return {
      says: "Drain",
      title: `Drain node ${node}?`,
      about:
        "Other nodes lead in its place, and its clients go to them: they notice a reconnection at most. " +
        "It keeps its replicas. Once it is restarted it takes its full part by itself.",
      care: needed ? `Do not stop it now, drained or not: ${count(needed, "shard")} would have no majority.` : "",
      path: `nodes/${node}/drain`,
      command: `heliograph cluster drain ${node} --wait`,
      done: `Node ${node} hands over what it leads.`,
    };
  },
  undrain: ({ node }) => ({
    says: "Undrain",
    title: `Let node ${node} take its full part?`,
    about: "It leads shards and serves clients again, and keeps the replicas that it has.",
    path: `nodes/${node}/undrain`,
    command: `heliograph cluster undrain ${node} --wait`,
    done: `Node ${node} takes its part again.`,
  }),
  remove: ({ node }, status) => {
    const { holds, state } = status.nodes.find(({ id }) => id === node) ?? {};
    const isEmpty = !holds;
    const isStuck = !isEmpty && !canMoveFrom(node, status);
    return {
      says: isEmpty && state === "leaving" ? "Forget" : "Remove",
      title: `${isEmpty ? "Forget" : "Remove"} node ${node} for ever?`,
      about: isEmpty
        ? "It holds nothing. The cluster strikes it out, and it cannot come back by itself."
        : `Its ${count(holds, "replica")} move to other nodes, which takes a while. Once it holds nothing, this page ` +
          "offers to forget it. “Undrain” calls it off until then.",
      care: isStuck ? "There are too few other nodes: nothing can move before you add one." : "",
      path: `nodes/${node}/remove`,
      command: `heliograph cluster remove ${node} --wait`,
      done: isEmpty ? `Node ${node} is forgotten.` : `Node ${node} begins to leave.`,
    };
  },
  rebalance: () => ({
    says: "Rebalance",
    title: "Even out replicas and leaders now?",
    about:
      "The cluster does it by itself, slowly. Now it moves 16 shards at a time, which takes more of disks and network.",
    path: "rebalance",
    command: "heliograph cluster rebalance --wait",
    done: "Replicas and leaders are being evened out.",
  }),
  finishUpgrade: () => ({
    says: "Finish",
    title: "Finish the upgrade?",
    about: "What the new release brings is switched on, for the whole cluster.",
    care: "No node can go back to the release before after that.",
    path: "finish-upgrade",
    command: "heliograph cluster finish-upgrade",
    done: "The upgrade is finished.",
  }),
  repeat: ({ message }) => ({
    says: "Repeat",
    title: message === "all" ? "Try all of them again?" : `Try message ${message} again?`,
    about: "Do it once the cause is mended. What fails again comes back here.",
    path: `stuck/${message}/repeat`,
    command: `heliograph cluster stuck --repeat ${message}`,
    done: "It is tried again.",
  }),
  drop: ({ message }) => ({
    says: "Drop",
    title: `Drop message ${message}?`,
    about: "It is forgotten for ever: nobody will take it, and whoever it is for never hears of it.",
    path: `stuck/${message}/drop`,
    command: `heliograph cluster stuck --drop ${message}`,
    done: `Message ${message} is forgotten.`,
  }),
};

// A button for `act`: { what, node } or { what, message }. `status` is what the cluster told last.
export function actButton(act, status, className) {
  const { says, title } = ACTIONS[act.what](act, status);
  const made = button(says, () => confirm(act, status), className);
  made.ariaLabel = title.replace(/\?$/, "");
  return made;
}

export function confirm(act, status) {
  const dialog = $("#confirm");
  const { says, title, about, care, path, command, done } = ACTIONS[act.what](act, status);
  const [go, wrong] = [$(".do", dialog), $(".wrong", dialog)];
  $("h2", dialog).textContent = title;
  $(".about", dialog).textContent = about;
  $(".care", dialog).textContent = care ?? "";
  $("code", dialog).textContent = command;
  wrong.textContent = "";
  go.textContent = says;
  go.disabled = false;
  const work = async () => {
    go.disabled = true;
    wrong.textContent = "";
    try {
      await ask(path, "POST");
      // Somebody may be at another question by now.
      if (go.onclick === work) dialog.close();
      announce(done);
      // main.js asks at once how it looks now.
      dispatchEvent(new Event("changed"));
    } catch (error) {
      if (go.onclick === work) wrong.textContent = begin(error.message);
    }
    if (go.onclick === work) go.disabled = false;
  };
  go.onclick = work;
  dialog.showModal();
}

function announce(text) {
  const place = $("#done");
  tell(place, text);
  clearTimeout(announce.timer);
  announce.timer = setTimeout(() => tell(place, ""), TOLD_MS);
}
