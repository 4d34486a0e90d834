// Tests in Chromium that the operator console shows what is true, that its actions are safe to
// repeat, and that it explains refusals in its own words.
//
// Usage: node console_truth.mjs CLUSTER_JSON one-node BINARY
//        node console_truth.mjs CLUSTER_JSON removal|failures
//
// The last two need five nodes. Each case gets its own page, and runs even if an earlier one has
// failed. Prints "passed". If SCREENSHOTS names a folder, some views are saved there.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { changeStatus, checkAppearance, confirm, openView } from "./console_support.mjs";

const { chromium } = createRequire(import.meta.url)("playwright-core");
const [, , file, scenario, binary] = process.argv;
const { nodes, admin_token_file } = JSON.parse(readFileSync(file));
const adminToken = readFileSync(admin_token_file, "utf8").trim();
const consoleUrl = nodes[0].admin_url;
const HOUR_MS = 3_600_000;
const TIMEOUT_MS = Number(process.env.CONSOLE_TIMEOUT_MS ?? 60_000);

async function call(url, token, method, json) {
  const headers = { "content-type": "application/json", "x-mosa-timestamp": Math.floor(Date.now() / 1000) };
  if (token) headers.authorization = `Bearer ${token}`;
  // A new cluster may still be moving its leaders.
  const response = await eventually(`${url} is available`, async () => {
    const response = await fetch(url, { method, headers, body: JSON.stringify(json) });
    return response.status !== 503 && response;
  });
  assert(response.ok, `${url}: ${response.status}`);
  return response.json();
}

const admin = (path, json) => call(`${consoleUrl}/admin/v1/${path}`, adminToken, json ? "POST" : "GET", json);
const relay = (path, token, json) => call(`${nodes[0].http_url}/api/v1/${path}`, token, "POST", json);
const register = async (device_id) =>
  (await relay("auth/register", null, { device_id, public_key: randomBytes(32).toString("hex") })).api_key;
const send = (key, recipient_id) =>
  relay("messages/send", key, { recipient_id, message_id: recipient_id, content: "aGVsbG8=" });

// Returns the first result of `check` that is not false or empty.
async function eventually(what, check) {
  for (const end = Date.now() + TIMEOUT_MS; Date.now() < end; await sleep(250)) {
    const result = await check();
    if (result) return result;
  }
  return assert.fail(`timed out waiting until ${what}`);
}

async function signIn(page, view, token = adminToken) {
  await page.goto(`${consoleUrl}/#token=${token}`);
  await openView(page, view);
}

// Unlike `dblclick`, this lets the page react between the two clicks, as a person's hand does.
async function doubleClick(page, button, between) {
  await button.hover();
  for (const clickCount of [1, 2]) {
    await page.mouse.down({ clickCount });
    await page.mouse.up({ clickCount });
    if (clickCount === 1) await between();
  }
  await nextStatus(page);
}

const nextStatus = (page) => page.waitForResponse((response) => response.url().endsWith("/status"));
const figure = (page, name) => page.locator("#figures li").filter({ has: page.getByRole("heading", { name }) });
const dialogError = (page) => page.getByRole("dialog").getByRole("alert");

const ONE_NODE = {
  async "settings are not rounded"(page) {
    await admin("settings", { "default-ttl": 60 * HOUR_MS });
    await admin("settings", { "message-size": 700_001 });
    await admin("settings", { "device-bandwidth": 10_752 * 1024 });
    await signIn(page, "Settings");
    const rows = await page.locator("#settings dl div").all();
    const shown = Object.fromEntries(await Promise.all(rows.map((row) => row.locator("*").allTextContents())));
    const names = ["default-ttl", "message-size", "device-bandwidth", "connection-bandwidth", "guests-per-user"];
    assert.deepEqual(
      names.map((name) => shown[name]),
      ["2 days 12 h", "700,001 B", "10,752 KiB", "no limit", "0"],
    );
    assert.match(shown["network-disk-share"], /^\d+%$|^no limit$/);
  },

  async "an expiry follows the node's clock"(page) {
    await admin("tokens", { name: "weekend", role: "viewer", ttl_seconds: 60 * 3600 });
    await page.clock.setSystemTime(Date.now() + 100 * HOUR_MS);
    await signIn(page, "Access");
    assert.match(await page.locator("#token-named-weekend").innerText(), /expires in 2 days 12 h/);
  },

  async "a sign-in with a token is in the audit log once"(page) {
    const { token } = await admin("tokens", { name: "on-call", role: "operator" });
    await page.goto(consoleUrl);
    await page.getByLabel("Admin token").fill(token);
    await page.keyboard.press("Enter");
    await openView(page, "Access");
    await page.reload();
    await page.getByLabel("Category").selectOption("Sign-ins");
    const signIns = page.locator("#audit li", { hasText: "Sign in" });
    await signIns.getByText("token:on-call (operator)").waitFor();
    await signIns.getByText("token-file (admin)").first().waitFor();
    assert.equal(await signIns.getByText("token:on-call").count(), 1, "a reload is not a sign-in");
  },

  async "an unban is not titled as a ban"(page) {
    await register("pardoned");
    for (const banned of [true, false]) await admin("devices/ban", { device: "pardoned", banned });
    await signIn(page, "Access");
    const titles = page.locator("#audit li", { hasText: "pardoned" }).locator("b");
    await titles.nth(1).waitFor();
    assert.deepEqual(await titles.allTextContents(), ["Unban device", "Ban device"]);
    const printed = execFileSync(binary, ["cluster", "audit", "--data-dir", dirname(file)], { encoding: "utf8" });
    assert.match(printed, / unban-device +pardoned /);
  },

  async "a double click creates one invitation"(page) {
    await signIn(page, "Users");
    const [create, link] = [page.getByRole("button", { name: "Create invitation" }), page.locator("#new-invitation code")];
    await doubleClick(page, create, () => link.waitFor());
    assert.equal((await admin("invitations")).invitations.length, 1);
    await checkAppearance(page, "new-invitation");
    await page.getByRole("button", { name: "Done" }).click();
    await create.click();
    await page.locator("#invitation-list li").nth(1).waitFor();
  },

  async "a double click creates one token, and a revoked token is not offered"(page) {
    await signIn(page, "Access");
    await page.getByLabel("Name", { exact: true }).fill("twice");
    const secret = page.locator("#new-token code");
    await doubleClick(page, page.getByRole("button", { name: "Create token" }), () => secret.waitFor());
    assert.equal((await call(`${consoleUrl}/admin/v1/whoami`, await secret.innerText(), "GET")).actor, "token:twice");
    await checkAppearance(page, "new-token");
    await page.getByRole("button", { name: "Revoke token twice" }).click();
    await confirm(page, "Revoke");
    await secret.waitFor({ state: "detached" });
  },

  async "a double click does not answer the dialog that it opens"(page) {
    await admin("tokens", { name: "kept", role: "viewer" });
    await signIn(page, "Access");
    const submit = page.getByRole("dialog").getByRole("button", { name: "Revoke", exact: true });
    // On some screens, this button appears exactly under the pointer.
    await doubleClick(page, page.getByRole("button", { name: "Revoke token kept" }), () => submit.hover());
    assert((await admin("tokens")).tokens.some(({ name }) => name === "kept"));
    assert(await submit.isVisible());
  },

  async "a revocation is safe to repeat after a lost response"(page) {
    await admin("tokens", { name: "lost", role: "viewer" });
    await signIn(page, "Access");
    await page.route("**/tokens/lost", (route) => route.fetch().then(() => route.abort()), { times: 1 });
    await page.getByRole("button", { name: "Revoke token lost" }).click();
    await confirm(page, "Revoke");
    await dialogError(page).getByText("may or may not have been performed").waitFor();
    await confirm(page, "Revoke");
    await page.getByText("Token lost was already revoked.").waitFor();
  },

  async "a refusal keeps its reason"(page) {
    await admin("tokens", { name: "taken", role: "viewer" });
    await signIn(page, "Nodes");
    await page.getByRole("button", { name: "Remove node 1" }).click();
    await confirm(page, "Remove");
    await dialogError(page).getByText("Each shard needs 1 node, and 0 would remain in service.").waitFor();
    await checkAppearance(page, "refusal");
    await confirm(page, "Cancel");
    await openView(page, "Access");
    await page.getByLabel("Name", { exact: true }).fill("taken");
    await page.keyboard.press("Enter");
    await page.getByText("A token with this name already exists.").waitFor();
  },

  async "a text for developers is never shown"(page) {
    await signIn(page, "Users");
    const [create, error] = [page.getByRole("button", { name: "Create invitation" }), page.locator("#new-invitation")];
    await page.getByLabel("Note").fill("a\tb");
    await create.click();
    await error.getByText("A note is one line").waitFor();
    await page.locator("#invitations form").evaluate((form) => (form.noValidate = true));
    await page.getByLabel("Devices", { exact: true }).fill("1.5");
    await create.click();
    await error.getByText("The node did not understand the request.").waitFor();
  },

  async "an exception is never shown"(page) {
    await page.route("**/tokens", (route) => route.fulfill({ json: {} }));
    await signIn(page, "Access");
    assert.match(await page.locator("#token-list .error").innerText(), /^The console has met an unexpected problem/);
  },

  async "each code in the admin API's description has a sentence"(page) {
    const document = JSON.stringify(await call(`${consoleUrl}/openapi.json`, adminToken, "GET"));
    const codes = [...new Set([...document.matchAll(/- `(\w+)`: [A-Z]/g)].map(([, code]) => code))];
    assert(codes.includes("conflict"));
    await page.goto(consoleUrl);
    const unexplained = await page.evaluate(async (codes) => {
      const { ApiError, explain } = await import("./errors.js");
      const sentence = (code) => explain(new ApiError({ code }));
      return codes.filter((code) => sentence(code) === sentence("not_invented_yet"));
    }, codes);
    assert.deepEqual(unexplained, []);
  },

  async "dead letters that cannot be read are unknown"(page) {
    await signIn(page, "Shards");
    await page.getByText("There are no dead letters.").waitFor();
    await page.route("**/stuck", (route) => route.abort());
    await page.getByText("The dead letters are unknown.").waitFor();
  },

  async "an operator finds, bans and unbans a device"(page) {
    const id = "Mal's <b>phone</b> #1?";
    const [key, otherKey] = [await register(id), await register("friend")];
    await Promise.all([send(key, "friend"), send(otherKey, id)]);
    await signIn(page, "Users", (await admin("tokens", { name: "support", role: "operator" })).token);
    const section = page.getByRole("region", { name: "Find a device" });
    const fact = (name) => section.locator("dl div", { hasText: name }).locator("dd");
    for (const [text, expected] of [
      ["nobody", "No device has the id “nobody”."],
      ["x".repeat(200), "A device id has at most 128 bytes"],
      [id, "Pseudonym"],
    ]) {
      await section.getByLabel("Device id").fill(text);
      await page.keyboard.press("Enter");
      await section.getByText(expected).waitFor();
    }
    assert.match(await fact("Mailbox").innerText(), /^1 message \(\d+ B\)$/);
    assert.equal(await fact("State").innerText(), "offline");
    await checkAppearance(page, "device");

    await section.getByRole("button", { name: `Ban device ${id}` }).click();
    const command = await page.getByRole("dialog").locator("code").innerText();
    assert.equal(command, "heliograph devices ban 'Mal'\\''s <b>phone</b> #1?'");
    await checkAppearance(page, "ban");
    await confirm(page, "Ban");
    await page.getByText("The device is banned. Withheld: 1 message.").waitFor();
    await fact("State").getByText("banned").waitFor();
    await assert.rejects(send(key, "other"), /: 40[13]/);
    await section.getByRole("button", { name: `Unban device ${id}` }).click();
    await confirm(page, "Unban");
    await fact("State").getByText("offline").waitFor();

    // The list of the largest devices leads to the same view, which follows other operators' changes.
    await page.getByLabel("Show device ids").check();
    await page.locator("#devices").getByRole("button", { name: "friend" }).click();
    await fact("Mailbox").getByText("1 message").waitFor();
    await admin("devices/ban", { device: "friend", banned: true });
    await fact("State").getByText("banned").waitFor();
  },

  async "no other node is promised after the last one has died"(page) {
    await signIn(page, "Overview");
    await figure(page, "Nodes").getByText("1 of 1").waitFor();
    process.kill(nodes[0].pid, "SIGKILL");
    await page.getByText("which serves this page, is not responding").waitFor();
    assert.match(await page.locator("#findings").innerText(), /No other node was reachable/);
    assert.deepEqual(await page.locator("#figures b").allTextContents(), Array(6).fill("Unknown"));
    await checkAppearance(page, "last-node");
  },
};

const hasFiveMetadataVoters = async () => (await admin("status")).groups[0].held.length === 5;

const REMOVAL = {
  async "a node that waits for its first move can leave"(page) {
    await eventually("the metadata group has five voters", hasFiveMetadataVoters);
    await changeStatus(page, ({ nodes }) => ({ nodes: nodes.with(4, { ...nodes[4], state: "leaving" }) }));
    await signIn(page, "Overview");
    assert.equal(await page.locator("#findings h3", { hasText: "Node 5" }).innerText(), "Node 5 is leaving");
  },

  async "one of five nodes is removed without a warning"(page) {
    await signIn(page, "Nodes");
    await page.getByRole("button", { name: "Remove node 5" }).click();
    assert.doesNotMatch(await page.getByRole("dialog").innerText(), /too few|add a node/i);
    await confirm(page, "Remove");
    await page.getByText("Node 5 is being removed.").waitFor();
    await openView(page, "Overview");
    await eventually("node 5 is empty", async () => {
      const findings = await page.locator("#findings").textContent();
      assert.doesNotMatch(findings, /cannot leave/);
      return findings.includes("Node 5 has no replicas left");
    });
    await page.locator("#findings").getByRole("button", { name: "Remove node 5" }).click();
    await confirm(page, "Remove");
    await page.getByText("Node 5 was removed.").waitFor();
  },
};

const FAILURES = {
  async "waiting messages are a lower bound while shards have no leader"(page) {
    const key = await register("sender");
    for (let index = 0; index < 30; index++) {
      await register(`recipient-${index}`);
      await send(key, `recipient-${index}`);
    }
    await signIn(page, "Overview");
    const waiting = figure(page, "Waiting messages");
    await waiting.getByText("30", { exact: true }).waitFor();
    const { groups } = await admin("status");
    const { held } = groups.find(({ backlog }) => backlog?.messages);
    for (const { node } of held.filter(({ node }) => node !== 1).slice(0, 2)) process.kill(nodes[node - 1].pid, "SIGKILL");
    await page.getByText("Some messages are neither accepted nor delivered").waitFor();
    const text = await eventually("some messages are counted", async () => {
      const text = await waiting.innerText();
      return /^(At least )?[1-9]\d*$/m.test(text) && text;
    });
    assert.match(text, /At least [12]?\d\n.*Unknown for \d+ shards?\./s);
    assert.match(await figure(page, "Connected clients").innerText(), /Unknown for 2 nodes\./);
    await checkAppearance(page, "two-dead");
  },

  async "other nodes are not promised to serve clients"(page) {
    await signIn(page, "Overview");
    await page.route("**/status", (route) => route.abort());
    await page.getByText("which serves this page, is not responding").waitFor();
    assert.match(await page.locator("#findings").innerText(), /It is unknown whether other nodes are serving clients/);
  },

  async "a named token signs in without a quorum"(page) {
    for (const { pid } of nodes.slice(1)) {
      try {
        process.kill(pid, "SIGKILL");
      } catch (error) {
        assert.equal(error.code, "ESRCH");
      }
    }
    await signIn(page, "Overview", viewerToken);
    await page.getByText("No messages are accepted or delivered").waitFor();
  },
};

const viewerToken = (await admin("tokens", { name: "viewer", role: "viewer" })).token;
await call(`${consoleUrl}/admin/v1/whoami`, viewerToken, "GET");
const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
const browser = await chromium.launch({ executablePath });
const failures = [];
for (const [name, check] of Object.entries({ "one-node": ONE_NODE, removal: REMOVAL, failures: FAILURES }[scenario])) {
  const page = await browser.newPage({ viewport: { width: 390, height: 800 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => failures.push(`${name}: ${error.stack}`));
  await check(page).catch((error) => failures.push(`${name}: ${error.message}`));
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.close();
}
await browser.close();
assert(!failures.length, `\n${failures.join("\n\n")}`);
console.log("passed");
