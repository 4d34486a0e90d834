// Renders the key figures below the health summary. Each links to the view with the details.

import { $, element, show } from "./elements.js";
import { compact, count, format, formatDuration, formatTime, size } from "./format.js";
import { unreported } from "./groups.js";
import { may } from "./session.js";

const UNKNOWN = { value: "Unknown", note: "The cluster did not report it." };
// The label and the explanation of each value of the setting `registration`.
const REGISTRATION = {
  open: { value: "Open", note: "Anyone can register." },
  signed: { value: "Open", note: "Anyone can register with a signed request." },
  invite: { value: "By invitation", note: "Only invited users can register." },
  closed: { value: "Closed", note: "Registration is disabled." },
};

const unknownFor = (missing, noun) => (missing > 0 ? ` Unknown for ${count(missing, noun)}.` : "");

// Returns the figure for a sum to which `missing` nodes or shards did not contribute.
function total(number, note, missing, noun) {
  const value = !missing ? format(number) : number ? `At least ${format(number)}` : UNKNOWN.value;
  return { value, note: `${note}${unknownFor(missing, noun)}` };
}

function describeNodes({ nodes }) {
  const members = nodes.filter(({ state }) => state !== "invited");
  const ready = members.filter(({ liveness, ready }) => liveness === "live" && ready).length;
  return { value: `${ready} of ${members.length}`, note: "Ready to serve clients." };
}

function describeDisk({ nodes }) {
  const reporting = nodes.filter(({ disk_free_bytes }) => Number.isFinite(disk_free_bytes));
  const [fullest] = reporting.sort((a, b) => a.disk_free_bytes - b.disk_free_bytes);
  const missing = nodes.filter(({ state }) => state !== "invited").length - reporting.length;
  return (
    fullest && {
      value: size(fullest.disk_free_bytes),
      note: `The lowest value, on node ${fullest.id}.${unknownFor(missing, "node")}`,
    }
  );
}

function describeBackup(backup, now) {
  if (!backup) return null;
  if (!backup.last) return { value: "None", note: "No scheduled backup has run.", link: "Set up backups" };
  const startedAt = backup.last.begun_ms / 1000;
  return { value: `${formatDuration(Math.max(0, now - startedAt))} ago`, note: `Started ${formatTime(startedAt)}.` };
}

function describeClients(status) {
  const { traffic } = status;
  if (!traffic) return null;
  const note = `${compact(traffic.accepted / traffic.window_seconds)} messages accepted per second.`;
  return total(traffic.connections, note, unreported(status).nodes, "node");
}

function describeBacklog(status) {
  if (!status.backlog) return null;
  const [{ messages, bytes, oldest_age_seconds }, missing] = [status.backlog, unreported(status).shards];
  const empty = missing ? "The reachable mailboxes are empty." : "All mailboxes are empty.";
  const note = messages ? `${size(bytes)}, the oldest for ${formatDuration(oldest_age_seconds)}.` : empty;
  return total(messages, note, missing, "shard");
}

function renderFigure([title, figure, defaultLink, href, role]) {
  const { value, note, link = defaultLink } = figure ?? UNKNOWN;
  const item = element("li", "", "", element("h3", title), element("b", value), element("p", note));
  if (may(role)) item.append(Object.assign(element("a", link), { href }));
  return item;
}

// `status` is null while the node does not report it.
export function showOverview(status, backup, now) {
  const figures = [
    ["Nodes", status && describeNodes(status), "Show the nodes", "#nodes"],
    ["Connected clients", status && describeClients(status), "Show the traffic", "#traffic"],
    ["Waiting messages", status && describeBacklog(status), "Show the shards", "#shards"],
    ["Free disk space", status && describeDisk(status), "Storage by user", "#devices", "operator"],
    ["Last backup", describeBackup(backup, now), "Backup guide", "#guides/backup/back-up-every-night"],
    ["Registration", REGISTRATION[status?.settings.registration], "Invite a user", "#invitations", "operator"],
  ];
  show($("#figures"), ...figures.map(renderFigure));
}
