// Entry point of the operator console. Signs in, then polls the node that served the page for the
// cluster status while the tab is visible.

import { showToast } from "./actions.js";
// The node generates this module from the alert rules.
import alarmDefinitions from "./alarm-definitions.js";
import { isElecting } from "./availability.js";
import { watchAudit } from "./audit.js";
import { showDesired } from "./desired.js";
import { watchDevice } from "./device.js";
import { watchDevices } from "./devices.js";
import { $, setText } from "./elements.js";
import { explain } from "./errors.js";
import { showVerdict } from "./findings.js";
import { showRegistration, watchInvitations } from "./invitations.js";
import { showMoves } from "./moves.js";
import { showView, watchNavigation } from "./navigation.js";
import { showOverview } from "./overview.js";
import { showNodes, watchNodes } from "./nodes.js";
import { nodeTime, request, token } from "./api.js";
import { forgetCaller, loadCaller, may, offerSignOn, takeSignOnError } from "./session.js";
import { showSettings } from "./settings.js";
import { highlightLedBy, showShards, watchShards } from "./shards.js";
import { showTraffic, watchTraffic } from "./traffic.js";
import { showDeadLetters } from "./dead-letters.js";
import { watchTokens } from "./tokens.js";
import { verdict, errorVerdict } from "./verdict.js";
import { showZones } from "./zones.js";
import { formatDuration } from "./format.js";

// The polling interval, and the minimum delay after a slow response. A status request takes 2 s
// when a node is down.
const POLL_INTERVAL_MS = 2000;
const MIN_POLL_DELAY_MS = 500;
// A status older than this is marked as stale.
const STALE_AFTER_MS = 4500;

// The last status, the time at which it arrived, and the error of the last failed request.
let last = null;
let receivedAt = 0;
let lastError = null;
// The time at which the current leader elections began, in seconds.
let electionStartedAt = null;
let timer;
// Increases with each request and sign-out, so that responses to earlier requests are ignored.
let generation = 0;

function showAll(status, stuck, backup) {
  const now = nodeTime();
  electionStartedAt = isElecting(status) ? (electionStartedAt ?? now) : null;
  const electionSeconds = electionStartedAt === null ? 0 : now - electionStartedAt;
  showVerdict(verdict(status, { stuck, backup, now, electionSeconds, alarmDefinitions }), status);
  showOverview(status, backup, now);
  showRegistration(status);
  showTraffic(status);
  showNodes(status, now, highlightLedBy);
  showZones(status);
  showShards(status);
  showDesired(status);
  showMoves(status);
  showDeadLetters(stuck, status, now);
  showSettings(status);
  $("#zones").hidden = !status.zones;
  dispatchEvent(new Event("polled"));
}

// Shows the navigation and the selected view, with the parts that the caller's role allows.
function reveal() {
  for (const part of document.querySelectorAll("[data-role]")) part.hidden = !may(part.dataset.role);
  $("nav").hidden = $("#summary").hidden = false;
  const target = showView();
  // A runbook is rendered after the page has loaded, so the browser has not scrolled to it.
  if (target.closest("article")) target.scrollIntoView();
}

async function refresh() {
  clearTimeout(timer);
  const [ownGeneration, startedAt] = [++generation, Date.now()];
  try {
    // The status is shown even if these optional requests fail.
    const optional = ["stuck", "backup"].map((path) => request(path).catch(() => null));
    const [status, stuck, backup] = await Promise.all([request("status"), ...optional, loadCaller()]);
    if (ownGeneration !== generation) return;
    const isFirst = !last;
    [last, receivedAt, lastError] = [status, Date.now(), null];
    showAll(status, stuck, backup);
    if (isFirst) reveal();
  } catch (error) {
    if (ownGeneration !== generation) return;
    if (error.isAuthError) return signOut(token.get() ? "The token is no longer valid." : "Your session has ended.");
    lastError = error;
    showVerdict(errorVerdict(lastError, last), last);
    showOverview(null);
  }
  showAge();
  if (!document.hidden)
    timer = setTimeout(refresh, Math.max(MIN_POLL_DELAY_MS, startedAt + POLL_INTERVAL_MS - Date.now()));
}

function showAge() {
  if (!last) return;
  const age = Date.now() - receivedAt;
  const isStale = age > STALE_AFTER_MS;
  $("#console").dataset.old = Boolean(lastError) || isStale;
  const when = lastError || isStale ? `${formatDuration(age / 1000)} ago (no recent response)` : "just now";
  setText($("#updated"), `Reported by node ${last.answered_by}, ${when}`);
}

function showSignIn(message) {
  $("#sign-in").hidden = false;
  $("#sign-in .error").textContent = message;
  $("#token").focus();
  $("#token").select();
}

// Signs in with a token, which the node records in the audit log.
async function signIn(candidate) {
  const button = $("#sign-in form button");
  button.disabled = true;
  try {
    await request("session", "POST", candidate);
    token.set(candidate);
    $("#token").value = "";
    start();
  } catch (error) {
    if ($("#console").hidden) showSignIn(explain(error));
    else showToast(explain(error));
  }
  button.disabled = false;
}

function signOut(message) {
  generation++;
  clearTimeout(timer);
  token.clear();
  // Reloading removes all cluster data from the page.
  if (message) sessionStorage.setItem("sign-out-reason", message);
  location.reload();
}

// Ends the session in the cluster, because deleting only the cookie would leave a copy of it valid.
async function endSession() {
  try {
    if (!token.get()) await request("session", "DELETE");
  } catch (error) {
    if (!error.isAuthError) return showToast(`You are still signed in. ${explain(error)}`);
  }
  signOut();
}

// Returns true if the browser has a session cookie that the node accepts.
const hasSession = () =>
  request("whoami").then(
    () => true,
    () => false,
  );

function start() {
  forgetCaller();
  last = null;
  $("#sign-in").hidden = true;
  $("#console").hidden = $("#sign-out").hidden = false;
  refresh();
}

// Signs in with the token of a link such as the one that `heliograph dev` prints, and returns whether
// there is one. Browsers do not send the fragment to the server, and it is removed from the address
// bar at once.
function signInFromLink() {
  const linked = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!linked) return false;
  history.replaceState(null, "", location.pathname);
  signIn(linked);
  return true;
}

const hasLink = signInFromLink();
addEventListener("hashchange", signInFromLink);
watchNavigation();
watchInvitations();
watchTraffic();
watchNodes();
watchShards();
watchDevice();
watchDevices();
watchAudit();
watchTokens();
$("#sign-in form").onsubmit = (event) => {
  event.preventDefault();
  signIn($("#token").value.trim());
};
$("#sign-out").onclick = endSession;
addEventListener("changed", refresh);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && !$("#console").hidden) refresh();
});
setInterval(showAge, 1000);
const signInMessage = takeSignOnError() ?? sessionStorage.getItem("sign-out-reason") ?? "";
sessionStorage.removeItem("sign-out-reason");
if (hasLink) offerSignOn();
else if (token.get() || ((await offerSignOn()) && (await hasSession()))) start();
else if ($("#console").hidden) showSignIn(signInMessage);
