// The operators' console in a real browser: a wrong token and the right one, three nodes, one drained by its button, one
// killed, and the page says so in words and what to do. It fits a phone's width, works by keyboard, and reports no errors.
// Before that its verdict alone, on answers that take long to bring about.
//
// node console.mjs PAGE CLUSTER SETTINGS: the folder of the page's scripts, the file that names the nodes, and the names
// of all settings. Prints "they know what to do".
// Where SCREENSHOTS names a folder, each view is kept there: narrow and wide, light and dark.

import assert from "node:assert";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

const { chromium } = createRequire(import.meta.url)("playwright-core");
const [, , folder, file, settings] = process.argv;
const { verdict, verdictWithout } = await import(pathToFileURL(resolve(folder, "verdict.js")));

const NOW = 1_800_000_000;
const DAY = 86_400;
const known = { stuck: { messages: [], more: 0, disks: [], unheard: [] }, now: NOW, choosingFor: 0 };

// A cluster of so many nodes and two shards, each on the first three nodes.
function cluster(size, away = []) {
  const ids = [...Array(size).keys()].map((index) => index + 1);
  const node = (id) => {
    const isThere = !away.includes(id);
    const heard = isThere ? { liveness: "live", ready: true, reason: null, version: "0.2.0" } : { liveness: "gone" };
    const address = `relay-${id}:7400`;
    return { id, address, state: "active", leads: 0, holds: 3, certificates: [], ...heard };
  };
  const held = [1, 2, 3].map((id) => ({ node: id, incarnation: 0 }));
  const live = [1, 2, 3].filter((id) => !away.includes(id));
  const leader = live.length > 1 ? live[0] : null;
  const group = (id) => ({ id, name: id ? `shard ${id - 1}` : "meta", leader, held, target: held, live, damaged: [] });
  const answered_by = ids.find((id) => !away.includes(id));
  return { answered_by, nodes: ids.map(node), groups: [0, 1, 2].map(group), moves: [] };
}

// What the verdict says, in one text.
function read(status, more = {}) {
  const { mood, sentence, found } = verdict(status, { ...known, ...more });
  const ways = found.flatMap(({ says, text, ways }) => [says, text, ...ways.map((way) => JSON.stringify(way))]);
  return { mood, sentence, all: ways.join("\n") };
}

function judge() {
  const sentence = "All is well: messages are accepted and delivered.";
  assert.deepEqual(read(cluster(3)), { mood: "well", sentence, all: "" });

  const undersized = read({ ...cluster(3), reasons: ["only 1 of 3 configured voters exist for meta"] });
  assert.equal(undersized.sentence, "Messages are accepted and delivered; the cluster is not healthy.");
  assert.match(undersized.all, /Only 1 of 3 configured voters exist for meta\./);

  const backup = (days) => ({ backup: { last: { begun_ms: (NOW - days * DAY) * 1000 } } });
  assert.equal(read(cluster(3), backup(1)).mood, "well");
  assert.match(read(cluster(3), backup(3)).sentence, /; the last backup is 3 days old\.$/);
  assert.equal(read(cluster(3), { backup: { last: null } }).mood, "well");

  const one = read(cluster(3, [2]));
  assert.equal(one.sentence, "Messages are accepted and delivered; node 2 is away.");
  assert.match(one.all, /Stop no other node meanwhile: shards need nodes 1 and 3/);
  assert.match(one.all, /systemctl start heliograph/);
  assert.doesNotMatch(one.all, /"remove"/, "nobody could take its replicas");
  assert.match(read(cluster(4, [2])).all, /"remove"/);

  const two = read(cluster(3, [2, 3]));
  assert.equal(two.mood, "ill");
  assert.equal(two.sentence, "No messages are accepted or delivered; nodes 2 and 3 are away.");
  assert.match(two.all, /Start node 2 or 3 again, on relay-2 and relay-3/);
  assert.match(two.all, /perhaps it is cut off/);

  // A leader is chosen within a moment, or something is wrong.
  const choosing = cluster(3);
  choosing.groups[2].leader = null;
  assert.equal(read(choosing).sentence, "Some messages wait a moment; shard 1 chooses a leader.");
  assert.match(read(choosing, { choosingFor: 60 }).sentence, /^Some .* neither accepted nor delivered: 1 of 2 shards/);

  const drained = cluster(3);
  drained.nodes[1].state = "restarting";
  assert.match(read(drained).all, /Nobody notices if you stop it now/);
  drained.nodes[1].leads = 1;
  assert.match(read(drained).all, /Do not stop it yet: it still leads 1 shard/);

  const leaving = cluster(4);
  leaving.nodes[3].state = "leaving";
  assert.match(read(leaving).sentence, /node 4 is leaving/);
  leaving.nodes[3].holds = 0;
  assert.match(read(leaving).all, /Have the cluster forget it/);

  const old = cluster(3);
  old.nodes[0].certificates = ["peer", "acme"].map((kind) => ({ kind, end: NOW + 12 * DAY }));
  old.nodes[2].version = "0.10.0";
  assert.match(read(old).sentence, /; the peer certificate of node 1 ends in 12 days\.$/);
  assert.match(read(old).all, /Nodes 1 and 2 run 0\.2\.0, the others 0\.10\.0/);
  assert.doesNotMatch(read(old).all, /ACME/, "the cluster has time for that");
  assert.match(read(old, { now: NOW + 13 * DAY }).all, /ACME certificate of node 1 has ended/);
  const unfinished = read({ ...cluster(3, [2]), upgrade: { older: [], silent: [2] } }).all;
  assert.match(unfinished, /once the new release answers on node 2/);
  assert.doesNotMatch(unfinished, /finishUpgrade/);

  const full = { stuck: { ...known.stuck, disks: [1, 2, 3] } };
  assert.match(read(cluster(3), full).sentence, /^No new messages are accepted/);
  assert.match(read(cluster(3), { stuck: { ...known.stuck, more: 2 } }).sentence, /2 messages between entities wait/);
  // What waits is not always known.
  assert.equal(read(cluster(3), { stuck: null }).mood, "well");

  const silent = verdictWithout({ code: "silent" }, cluster(3));
  assert.match(silent.sentence, /^Node 1, which this page asks, does not answer/);
  assert.match(silent.found[0].ways[0].say, /relay-2 \(node 2\) or relay-3 \(node 3\)/);
}

async function shoot(page, view) {
  const folder = process.env.SCREENSHOTS;
  if (!folder) return;
  const before = page.viewportSize();
  for (const [size, width] of Object.entries({ narrow: 360, wide: 1200 })) {
    await page.setViewportSize({ ...before, width });
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      const path = `${folder}/console-${view}-${size}-${colorScheme}.png`;
      await page.screenshot({ path, animations: "disabled", fullPage: true });
    }
  }
  await page.setViewportSize(before);
}

async function signIn(page, token) {
  const field = page.getByLabel("Admin token");
  await field.fill("0123456789abcdef0123456789abcdef");
  await field.press("Enter");
  await page.getByText("This is not the token of this cluster").waitFor();
  await field.fill(token);
  await field.press("Enter");
  await page.getByText("All is well").waitFor();
}

// By keyboard alone, while the page asks again and again.
async function drain(page) {
  const verdict = page.getByRole("region", { name: /./ }).first();
  const button = page.getByRole("button", { name: "Drain node 2" });
  await button.focus();
  for (let answers = 0; answers < 2; answers++) await page.waitForResponse((answer) => answer.url().endsWith("/status"));
  assert(await button.evaluate((one) => one === document.activeElement), "it keeps the focus");
  await button.press("Enter");
  const dialog = page.getByRole("dialog", { name: "Drain node 2?" });
  await dialog.getByRole("button", { name: "Drain", exact: true }).press("Enter");
  await verdict.getByText("Nobody notices if you stop it now").waitFor();
  await page.getByText("Messages are accepted and delivered; node 2 is drained.").waitFor();
  await verdict.getByRole("button", { name: "Let node 2 take its full part" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Undrain" }).click();
  await page.getByText("All is well").waitFor();
}

// There is one release only: status is made to tell of an upgrade, the button reaches the real node.
async function finishUpgrade(page) {
  await page.route("**/status", async (route) => {
    const status = await (await route.fetch()).json();
    await route.fulfill({ json: { ...status, upgrade: { older: [], silent: [] } } });
  });
  const button = page.getByRole("button", { name: "Finish the upgrade" });
  await button.waitFor();
  await shoot(page, "upgrade");
  await button.click();
  await page.getByRole("dialog").getByRole("button", { name: "Finish", exact: true }).click();
  await page.getByText("The upgrade is finished.").waitFor();
  await page.unrouteAll({ behavior: "wait" });
}

async function operate() {
  const { nodes, admin_token_file } = JSON.parse(readFileSync(file));
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const page = await browser.newPage({ viewport: { width: 360, height: 800 } });
  page.setDefaultTimeout(60_000);
  const wrong = [];
  page.on("pageerror", (error) => wrong.push(error.message));
  // The browser notes the refusal of the wrong token.
  page.on("console", (message) => message.type() === "error" && !/401/.test(message.text()) && wrong.push(message.text()));
  await page.goto(nodes[0].admin_url);
  await signIn(page, readFileSync(admin_token_file, "utf8").trim());
  for (const { id } of nodes) await page.getByText(`Node ${id}`, { exact: true }).first().waitFor();
  assert.equal(await page.getByText("serves clients").count(), 3);

  await page.getByText("What clients may do").click();
  assert.deepEqual(await page.locator("#settings dt").allTextContents(), settings.split(","));
  await page.getByRole("radio", { name: "Shard 0" }).press("Space");
  await page.getByRole("heading", { name: "Shard 0: a leader and all replicas" }).waitFor();
  await page.getByText("follows, up to date").nth(1).waitFor();
  assert.equal(await page.getByText("Peer certificate").count(), 3);
  await page.getByText("What clients may do").click();
  await shoot(page, "well");

  await drain(page);
  await finishUpgrade(page);
  process.kill(nodes[2].pid, "SIGKILL");
  await page.getByText("Messages are accepted and delivered; node 3 is away.").waitFor();
  await page.getByText("systemctl start heliograph").waitFor();
  await page.getByText("heliograph cluster replace 3").waitFor();
  assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "it fits");
  await shoot(page, "away");

  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByLabel("Admin token").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  assert.deepEqual(wrong, []);
  await browser.close();
}

judge();
await operate();
console.log("they know what to do");
