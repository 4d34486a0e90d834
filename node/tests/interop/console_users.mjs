// The part of the console test that checks invitations, storage by user, the last backup and roles.

import assert from "node:assert";
import { generateKeyPairSync } from "node:crypto";

import { changeStatus, checkAppearance, confirm, openView } from "./console_support.mjs";

// Sends a request to the messaging API.
function post(url, json, apiKey) {
  const headers = { "content-type": "application/json", "x-mosa-timestamp": Math.floor(Date.now() / 1000) };
  if (apiKey) headers.authorization = `Bearer ${apiKey}`;
  return fetch(url, { method: "POST", headers, body: JSON.stringify(json) });
}

// Registers a device at an invitation's link, as an app does.
function register(link, device_id) {
  const public_key = generateKeyPairSync("ed25519").publicKey.export({ type: "spki", format: "pem" });
  return post(`${link}/api/v1/auth/register`, { device_id, public_key });
}

export async function checkInvitations(page, admin, relayUrl) {
  await page.getByRole("link", { name: "Invite a user" }).click();
  await page.getByText("There are no invitations.").waitFor();
  const note = page.getByText("Anyone can register without an invitation.");
  await note.waitFor();
  await admin("settings", { registration: "invite" });
  await note.waitFor({ state: "hidden" });
  await page.getByLabel("Note").fill("Alice and <b>Bob</b>");
  await page.getByLabel("Devices", { exact: true }).fill("3");
  const created = page.waitForResponse((response) => response.request().method() === "POST");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Copy link" }).and(page.locator(":focus")).press("Enter");
  await page.getByText("The link was copied.").waitFor();
  const link = await page.evaluate(() => navigator.clipboard.readText());
  const { gateway, token } = await (await created).json();
  assert.equal(link, `${gateway}/invited/${token}`);
  const localLink = `${relayUrl}/invited/${token}`;

  const { api_key } = await (await register(localLink, "alice")).json();
  assert((await register(localLink, "bob")).ok);
  await page.getByText("2 of 3 devices registered, expires in 7 days").waitFor();
  const message = { recipient_id: "bob", message_id: "1", content: "a".repeat(4096) };
  const sent = await post(`${relayUrl}/api/v1/messages/send`, message, api_key);
  assert(sent.ok, await sent.text());

  // Storage is listed by pseudonym until the operator asks for the ids.
  await openView(page, "Overview");
  await page.getByRole("link", { name: "Storage by user" }).click();
  await page.getByText("2 devices in total.").waitFor();
  assert.doesNotMatch(await page.locator("#devices").innerHTML(), /alice|bob/);
  await page.getByLabel("Show device ids").check();
  await page.getByRole("row", { name: /^bob .* 1 \([\d.]+ KiB\) – –/ }).waitFor();
  await checkAppearance(page, "users");

  await page.getByRole("button", { name: "Revoke invitation Alice and <b>Bob</b>" }).click();
  await confirm(page, "Revoke");
  await page.getByText("There are no invitations.").waitFor();
  assert(await page.getByText(link).isHidden(), "a revoked link should not be shown");
  assert.equal((await register(localLink, "carol")).status, 403);
  await openView(page, "Overview");
}

export async function checkLastBackup(page, admin) {
  const figure = page.getByRole("listitem").filter({ has: page.getByRole("heading", { name: "Last backup" }) });
  await figure.getByText("No scheduled backup has run.").waitFor();
  await admin("backup", { begun_ms: Date.now() - 3 * 3_600_000 });
  await figure.getByText("3 h ago").waitFor();
}

// Opens every view with a token for each role, while the status suggests actions.
export async function checkRoles(browser, admin, consoleUrl) {
  const expected = {
    viewer: [],
    operator: ["Create invitation", "Drain", "Find", "Rebalance", "Reload", "Retry", "Retry all"],
  };
  for (const [role, actions] of Object.entries(expected)) {
    const { token } = await admin("tokens", { name: role, role });
    const page = await browser.newPage();
    const failed = [];
    page.on("response", (response) => response.status() === 403 && failed.push(response.url()));
    await changeStatus(page, () => ({ upgrade: { older: [], silent: [] } }));
    const messages = [{ id: "3-17", kind: 1, reason: "message-refused", since_ms: 0, attempts: 9, why: "rejected" }];
    await page.route("**/stuck", (route) => route.fulfill({ json: { messages, more: 0, disks: [], unheard: [] } }));
    await page.goto(`${consoleUrl}/#token=${token}`);
    await page.getByText("needs the role admin").waitFor();
    const views = await page.getByRole("navigation").getByRole("link").allTextContents();
    assert.equal(views.includes("Users"), role === "operator");
    const buttons = new Set();
    for (const view of views) {
      await openView(page, view);
      // The other buttons sort and open the rows of the node table.
      const visible = page.locator("#console button:not(th button):visible");
      for (const label of await visible.allTextContents()) if (label !== "Show shards") buttons.add(label);
    }
    assert.deepEqual([...buttons].sort(), actions, role);
    assert.deepEqual(failed, [], role);
    await page.unrouteAll({ behavior: "wait" });
    await page.close();
  }
}
