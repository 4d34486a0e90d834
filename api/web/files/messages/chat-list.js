// Whom one may write to: those first with whom one does.

import { $, element } from "../dom.js";
import { say } from "../i18n.js";
import { describe, heard, when } from "./format.js";

// How often it asks who is there.
const EVERY = 60_000;
// From how many on there is something to find.
const MANY = 8;
// Where there are more, one finds them.
const SHOWN_MAX = 100;

function drawRow(radio, last, isNew) {
  const link = element("a");
  link.href = `#${radio.node_id}`;
  if (location.hash === link.hash) link.ariaCurrent = "true";
  const [sign, about] = [element("span", radio.short_name, "sign"), element("span", "", "about")];
  sign.ariaHidden = "true";
  about.append(element("b", radio.long_name));
  if (last) {
    const said = element("span", last.text ?? say("unreadable"), "said");
    if (last.direction === "out") said.prepend(describe(last), " ");
    about.append(element("time", when(last.at)), said);
  } else {
    about.append(element("span", heard(radio), "said"));
  }
  if (isNew) about.append(element("span", say("new"), "new"));
  link.append(sign, about);
  const row = element("li");
  row.append(link);
  return row;
}

export function showPeople(mailbox) {
  const [find, list] = [$("#find"), $("#radios")];
  const { title } = document;
  const show = () => {
    const radios = new Map(mailbox.nodes.map((radio) => [radio.node_id, radio]));
    const [last, fresh] = [new Map(), new Set()];
    for (const message of mailbox.messages.values()) {
      const { node_id, at } = message;
      // Radios may go, what was said with them stays.
      if (!radios.has(node_id)) radios.set(node_id, { node_id, long_name: node_id, short_name: node_id.slice(-4) });
      if (!(last.get(node_id)?.at > at)) last.set(node_id, message);
      if (mailbox.isNew(message)) fresh.add(node_id);
    }
    const wanted = find.value.trim().toLowerCase();
    const isWanted = ({ long_name, short_name, node_id }) =>
      [long_name, short_name, node_id].some((name) => name.toLowerCase().includes(wanted));
    const written = ({ node_id }) => last.get(node_id)?.at ?? 0;
    const found = [...radios.values()].filter(isWanted);
    found.sort((one, other) => written(other) - written(one) || (other.last_heard ?? 0) - (one.last_heard ?? 0));
    const focused = document.activeElement?.hash;
    const draw = (radio) => drawRow(radio, last.get(radio.node_id), fresh.has(radio.node_id));
    list.replaceChildren(...found.slice(0, SHOWN_MAX).map(draw));
    if (focused) [...list.querySelectorAll("a")].find(({ hash }) => hash === focused)?.focus();
    find.hidden = radios.size < MANY;
    $("#nobody").hidden = radios.size > 0;
    $("#choose").hidden = !radios.size || location.hash !== "";
    document.title = fresh.size ? `(${fresh.size}) ${title}` : title;
  };
  const showLink = () => {
    const { trouble } = mailbox;
    const isOnline = navigator.onLine && !trouble;
    $("#link").textContent = isOnline ? "" : trouble?.isFinal ? trouble.message : say("offline");
  };
  find.oninput = show;
  for (const type of ["nodes", "messages", "dropped", "seen"]) mailbox.addEventListener(type, show);
  mailbox.addEventListener("link", showLink);
  for (const type of ["offline", "online"]) addEventListener(type, showLink);
  addEventListener("hashchange", show);
  setInterval(() => {
    if (!document.hidden) mailbox.look().catch(() => {});
  }, EVERY);
  show();
}
