// Tests the operator console. The first part checks the verdict logic with prepared statuses. The
// second part uses a real browser and a three-node cluster: it signs in, raises alarms, invites
// users, drains and kills nodes, and checks the page's advice, its width on a phone, and its
// accessibility.
//
// Usage: node console.mjs SCRIPT_FOLDER CLUSTER_JSON SETTING_NAMES
//
// Prints "console checks passed" on success. If SCREENSHOTS names a folder, each view is saved
// there in narrow and wide, light and dark.

import assert from "node:assert";
import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

import { checkEveryAlarm, checkRealAlarm, checkRunbooks } from "./console_alarms.mjs";
import { checkLargeCluster } from "./console_large.mjs";
import { changeStatus, checkAppearance, confirm, openView } from "./console_support.mjs";
import { checkInvitations, checkLastBackup, checkRoles } from "./console_users.mjs";
import { LOST_ZONE, checkZones } from "./console_zones.mjs";

const { chromium } = createRequire(import.meta.url)("playwright-core");
const [, , folder, file, settings] = process.argv;
const { verdict, errorVerdict } = await import(pathToFileURL(resolve(folder, "verdict.js")));

const { nodes, admin_token_file } = JSON.parse(readFileSync(file));
const adminToken = readFileSync(admin_token_file, "utf8").trim();
const definitionsModule = await (await fetch(`${nodes[0].admin_url}/alarm-definitions.js`)).text();
const { default: alarmDefinitions } = await import(`data:text/javascript,${encodeURIComponent(definitionsModule)}`);

const NOW = 1_800_000_000;
const DAY = 86_400;
const stuck = { messages: [], more: 0, disks: [], unheard: [] };
const context = { stuck, now: NOW, electionSeconds: 0, alarmDefinitions };

// Returns the status of a cluster with `size` nodes and two shards on the first three nodes.
function cluster(size, down = []) {
  const ids = [...Array(size).keys()].map((index) => index + 1);
  const node = (id) => {
    const isUp = !down.includes(id);
    const report = isUp ? { liveness: "live", ready: true, reason: null, version: "0.3.0" } : { liveness: "gone" };
    const address = `relay-${id}:7400`;
    return { id, address, state: "active", leads: 0, holds: 3, certificates: [], ...report };
  };
  const held = [1, 2, 3].map((id) => ({ node: id, incarnation: 0 }));
  const live = [1, 2, 3].filter((id) => !down.includes(id));
  const leader = live.length > 1 ? live[0] : null;
  const group = (id) => ({
    id,
    name: id ? `shard ${id - 1}` : "metadata",
    leader,
    held,
    target: held,
    live,
    damaged: [],
    configured_voters: 3,
  });
  const answered_by = ids.find((id) => !down.includes(id));
  return { answered_by, nodes: ids.map(node), groups: [0, 1, 2].map(group), moves: [] };
}

// Returns the verdict with the titles of its findings, and all their text joined into one string.
function summarize(status, more = {}) {
  const { severity, headline, findings } = verdict(status, { ...context, ...more });
  const steps = findings.flatMap(({ label, text, steps }) => [
    label,
    text,
    ...steps.map((step) => JSON.stringify(step)),
  ]);
  for (const { severity, label, text, runbook } of findings)
    assert(severity === "info" || (text && runbook), `"${label}" should have an explanation and a runbook`);
  return { severity, headline, labels: findings.map(({ label }) => label), all: steps.join("\n") };
}

function checkVerdicts() {
  const headline = "The cluster is healthy: messages are accepted and delivered.";
  assert.deepEqual(summarize(cluster(3)), { severity: "healthy", headline, labels: [], all: "" });

  const undersized = summarize({ ...cluster(3), reasons: ["only 1 of 3 configured voters exist for metadata"] });
  assert.deepEqual(undersized.labels, ["the cluster is not healthy"]);
  assert.match(undersized.all, /Only 1 of 3 configured voters exist for metadata\./);

  const backup = (days) => ({ backup: { last: { begun_ms: (NOW - days * DAY) * 1000 } } });
  assert.equal(summarize(cluster(3), backup(1)).severity, "healthy");
  assert.deepEqual(summarize(cluster(3), backup(3)).labels, ["the last backup is 3 days old"]);
  assert.equal(summarize(cluster(3), { backup: { last: null } }).severity, "healthy");

  const one = summarize(cluster(3, [2]));
  assert.equal(one.headline, "Messages are accepted and delivered. 1 problem needs your attention.");
  assert.deepEqual(one.labels, ["node 2 is down"]);
  assert.match(one.all, /Do not stop node 1 or 3/);
  assert.match(one.all, /systemctl start heliograph/);
  assert.doesNotMatch(one.all, /"remove"/, "no other node can take its replicas");
  assert.match(summarize(cluster(4, [2])).all, /"remove"/);

  const lostZone = { ...cluster(3, [3]), ...LOST_ZONE };
  assert.deepEqual(summarize(lostZone).labels, ["zone us-east-1 is unreachable", "node 3 is down"]);
  lostZone.nodes[2].state = "restarting";
  assert.equal(summarize(lostZone).severity, "info", "a planned restart is not the loss of a zone");
  const zones = LOST_ZONE.zones.map((zone) => ({ ...zone, unreachable: false }));
  const cutLink = { ...cluster(3), ...LOST_ZONE, zones, zone_links: LOST_ZONE.zone_links.slice(0, 2) };
  assert.deepEqual(summarize(cutLink).labels, ["zones eu-central-1 and us-east-1 cannot reach each other"]);

  const two = summarize(cluster(3, [2, 3]));
  assert.equal(two.severity, "critical");
  assert.equal(two.headline, "No messages are accepted or delivered. 1 problem needs your attention.");
  assert.deepEqual(two.labels, ["nodes 2 and 3 are down"]);
  assert.match(two.all, /Restart node 2 or 3 on relay-2 and relay-3/);
  assert.match(two.all, /may be partitioned/);

  // A short election is normal, but a long one is a problem.
  const choosing = cluster(3);
  choosing.groups[2].leader = null;
  assert.equal(summarize(choosing).headline, "Some messages are briefly delayed.");
  assert.deepEqual(summarize(choosing).labels, ["shard 1 is electing a leader"]);
  assert.match(
    summarize(choosing, { electionSeconds: 60 }).headline,
    /^Some .* neither accepted nor delivered: 1 of 2 shards/,
  );

  const drained = cluster(3);
  drained.nodes[1].state = "restarting";
  assert.match(summarize(drained).all, /The node is safe to stop/);
  drained.nodes[1].leads = 1;
  assert.match(summarize(drained).all, /Do not stop it yet: it still leads 1 shard/);
  drained.alarms = [{ node: 2, kind: "cannot-restart", detail: "The keys are lost." }];
  assert.match(summarize(drained).all, /Do not stop it yet: it could not start again/);

  for (const state of ["draining", "leaving"]) {
    const both = cluster(3);
    both.nodes[1].state = "restarting";
    both.nodes[2].state = state;
    assert.doesNotMatch(summarize(both).all, /The node is safe to stop/);
  }

  const leaving = cluster(4);
  leaving.nodes[3].state = "leaving";
  assert.match(summarize(leaving).all, /node 4 is leaving/);
  leaving.nodes[3].holds = 0;
  assert.match(summarize(leaving).all, /Finish the removal/);

  const old = cluster(3);
  old.nodes[0].certificates = ["peer", "acme"].map((kind) => ({ kind, end: NOW + 12 * DAY }));
  old.nodes[2].version = "0.10.0";
  assert.equal(summarize(old).labels[0], "the peer certificate of node 1 expires in 12 days");
  assert.match(summarize(old).all, /Nodes 1 and 2 run 0\.3\.0\. The other nodes run 0\.10\.0/);
  assert.doesNotMatch(summarize(old).all, /ACME/, "an ACME certificate is not due for renewal yet");
  assert.match(summarize(old, { now: NOW + 13 * DAY }).all, /ACME certificate of node 1 has expired/);
  const unfinished = summarize({ ...cluster(3, [2]), upgrade: { older: [], silent: [2] } }).all;
  assert.match(unfinished, /once the new release is running on node 2/);
  assert.doesNotMatch(unfinished, /finishUpgrade/);

  const full = { stuck: { ...stuck, disks: [1, 2, 3] } };
  assert.match(summarize(cluster(3), full).headline, /^No new messages are accepted/);
  assert.deepEqual(summarize(cluster(3), { stuck: { ...stuck, more: 2 } }).labels, ["2 dead letters need a decision"]);
  // The dead letters may be unknown.
  assert.equal(summarize(cluster(3), { stuck: null }).severity, "healthy");

  const silent = errorVerdict({ code: "silent" }, cluster(3));
  assert.match(silent.headline, /^Node 1, which serves this page, is not responding/);
  assert.match(silent.findings[0].steps[0].instruction, /relay-2 \(node 2\) or relay-3 \(node 3\)/);
}

// An alarm also shows in other parts of the status, but it must lead to only one finding.
function checkAlarmsAreReportedOnce() {
  const labels = (kind, status, more) => {
    const reasons = [...(status.reasons ?? []), `node 1 has the alarm ${kind}`];
    return summarize({ ...status, reasons, alarms: [{ node: 1, kind, group: null, detail: "" }] }, more).labels;
  };
  assert.deepEqual(labels("quorum-lost", cluster(3, [2, 3])), ["nodes 2 and 3 are down"]);
  assert.deepEqual(labels("disk-space", cluster(3), { stuck: { ...stuck, disks: [1] } }), [
    "alarm disk-space on node 1",
  ]);

  const impaired = { ...cluster(3), reasons: ["node 1 is unhealthy in 3 groups: the disk is stalled"] };
  Object.assign(impaired.nodes[0], { ready: false, reason: "the disk is stalled" });
  assert.deepEqual(labels("disk-stalled", impaired), ["alarm disk-stalled on node 1"]);
  impaired.groups[1].damaged = [1];
  assert.deepEqual(labels("disk-rollback", impaired), ["alarm disk-rollback on node 1"]);

  const expired = cluster(3);
  expired.nodes[0].certificates = [{ kind: "client", end: NOW - DAY }];
  assert.deepEqual(labels("certificate-missing", expired), ["alarm certificate-missing on node 1"]);

  const undersized = { ...cluster(3), reasons: ["only 1 of 3 configured voters exist for metadata"] };
  assert.equal(labels("config-drift", undersized).length, 2, "an alarm should not hide another problem");
}

// Sends a change to the admin API and returns the response.
async function admin(path, json) {
  const request = { method: "POST", headers: { authorization: `Bearer ${adminToken}` }, body: JSON.stringify(json) };
  const response = await fetch(`${nodes[0].admin_url}/admin/v1/${path}`, request);
  assert(response.ok, `${path}: ${response.status}`);
  return response.json();
}

async function signIn(page, token) {
  const field = page.getByLabel("Admin token");
  await field.fill("0123456789abcdef0123456789abcdef");
  await field.press("Enter");
  await page.getByText("The token is not valid for this cluster").waitFor();
  await checkAppearance(page, "sign-in");
  await field.fill(token);
  await field.press("Enter");
  await page.getByRole("heading", { name: "The cluster is healthy" }).waitFor();
}

// Uses only the keyboard, while the page keeps polling.
async function drain(page) {
  await page.getByRole("navigation").getByRole("link", { name: "Nodes" }).press("Enter");
  const verdict = page.locator("#verdict");
  const button = page.getByRole("button", { name: "Drain node 2" });
  await button.focus();
  for (let polls = 0; polls < 2; polls++) await page.waitForResponse((response) => response.url().endsWith("/status"));
  assert(await button.evaluate((one) => one === document.activeElement), "the button should keep the focus");
  await button.press("Enter");
  const dialog = page.getByRole("dialog", { name: "Drain node 2?" });
  await dialog.getByRole("button", { name: "Drain", exact: true }).press("Enter");
  await verdict.getByRole("link", { name: "Show details" }).press("Enter");
  await verdict.getByText("The node is safe to stop").waitFor();
  await verdict.getByRole("heading", { name: "Node 2 is drained" }).waitFor();
  await verdict.getByRole("button", { name: "Undrain node 2" }).click();
  await confirm(page, "Undrain");
  await page.getByRole("heading", { name: "The cluster is healthy" }).waitFor();
}

// The test has only one binary, so it fakes an upgrade in the status. The button still calls the
// real node.
async function finishUpgrade(page) {
  await changeStatus(page, () => ({ upgrade: { older: [], silent: [] } }));
  const button = page.getByRole("button", { name: "Finish the upgrade" });
  await button.waitFor();
  await button.click();
  await confirm(page, "Finish");
  await page.getByText("The upgrade is finished.").waitFor();
  await page.unrouteAll({ behavior: "wait" });
}

async function checkHealthyViews(page) {
  const isOnFirstScreen = (box) => box.getBoundingClientRect().bottom <= innerHeight;
  assert(await page.getByText("3 of 3").evaluate(isOnFirstScreen));
  assert(await page.locator("#charts").isHidden());
  await checkAppearance(page, "overview");

  await openView(page, "Traffic");
  await page.getByText("Connected clients 0").waitFor();
  await checkAppearance(page, "traffic");

  await openView(page, "Nodes");
  assert.equal(await page.getByText("ready", { exact: true }).count(), 3);
  assert.equal(await page.locator("#nodes").getByText("Peer certificate").count(), 3);
  await checkAppearance(page, "nodes");

  await openView(page, "Shards");
  await page.getByRole("radio", { name: "Shard 0" }).press("Space");
  await page.getByRole("heading", { name: "Shard 0: healthy" }).waitFor();
  await page.getByText("follower, up to date").nth(1).waitFor();
  await page.getByText("No messages are waiting.").waitFor();
  await checkAppearance(page, "shards");

  await openView(page, "Access");
  await page.getByText("There are no named tokens.").waitFor();
  await checkAppearance(page, "access");

  // A view survives a reload.
  await openView(page, "Settings");
  await page.reload();
  await page.getByRole("heading", { name: "Settings" }).waitFor();
  assert.deepEqual(await page.locator("#settings dt").allTextContents(), settings.split(","));
  await checkAppearance(page, "settings");
  await openView(page, "Overview");
}

async function killNodes(page) {
  await openView(page, "Overview");
  process.kill(nodes[2].pid, "SIGKILL");
  await page.getByRole("heading", { name: "Node 3 is down" }).waitFor();
  await page.getByText("Messages are accepted and delivered. 1 problem needs your attention.").waitFor();
  await page.locator("#findings").getByText("systemctl start heliograph").waitFor();
  await page.getByText("heliograph cluster replace 3").waitFor();
  await checkAppearance(page, "node-down");

  process.kill(nodes[1].pid, "SIGKILL");
  const hasAlarm = async (response) => response.url().endsWith("/status") && /quorum-lost/.test(await response.text());
  await page.waitForResponse(hasAlarm);
  await page.getByText("No messages are accepted or delivered. 1 problem needs your attention.").waitFor();
  await checkAppearance(page, "quorum-lost");
  await page.getByRole("link", { name: "Runbook", exact: true }).click();
  await page.getByRole("heading", { name: "quorum-lost" }).waitFor();
}

async function checkInBrowser() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const permissions = ["clipboard-read", "clipboard-write"];
  const page = await browser.newPage({ viewport: { width: 360, height: 800 }, permissions });
  page.setDefaultTimeout(60_000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  // The browser logs the 401 response to the wrong token, and each 503 without a quorum, as an error.
  page.on(
    "console",
    (message) => message.type() === "error" && !/401|503/.test(message.text()) && errors.push(message.text()),
  );
  await page.goto(nodes[0].admin_url);
  await signIn(page, adminToken);
  await checkHealthyViews(page);
  const scripts = readdirSync(folder).map((name) => readFileSync(resolve(folder, name), "utf8"));
  await checkRunbooks(page, scripts.join("\n"));
  await checkRealAlarm(page, admin, alarmDefinitions);
  await checkEveryAlarm(page, alarmDefinitions);
  await checkLastBackup(page, admin);
  await checkInvitations(page, admin, nodes[0].http_url);
  await checkRoles(browser, admin, nodes[0].admin_url);
  await drain(page);
  await finishUpgrade(page);
  await checkZones(page);
  await checkLargeCluster(page);
  await killNodes(page);

  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByLabel("Admin token").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);

  // The link that `heliograph dev` prints signs in, both in an open console and in a new page.
  for (const start of [page.url(), "about:blank"]) {
    await page.goto(start);
    await page.goto(`${nodes[0].admin_url}/#token=${adminToken}`);
    await page.getByText("Reported by node 1").waitFor();
    assert.equal(page.url(), `${nodes[0].admin_url}/`);
    await page.getByRole("button", { name: "Sign out" }).click();
    await page.getByLabel("Admin token").waitFor();
  }
  assert.deepEqual(errors, []);
  await browser.close();
}

checkVerdicts();
checkAlarmsAreReportedOnce();
await checkInBrowser();
console.log("console checks passed");
