// Sends every request that the API reference prefills, on both ports. Each must succeed, and none
// may use an id from the README or a tutorial. Swagger UI needs seconds for each operation, so only
// a few go through Chromium, to show that the page prefills and sends exactly these values.
//
// Usage: node api_examples.mjs CLUSTER_JSON
//
// Prints "passed".

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { generateKeyPairSync, sign } from "node:crypto";
import { globSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";

import { prefill } from "../../../api/frontends/web/docs/examples.js";

const { chromium } = createRequire(import.meta.url)("playwright-core");
const { nodes, admin_token_file } = JSON.parse(readFileSync(process.argv[2]));
const [{ http_url, admin_url }] = nodes;
const adminToken = readFileSync(admin_token_file, "utf8").trim();
const root = `${import.meta.dirname}/../../..`;
const manuals = globSync([`${root}/README.md`, `${root}/docs/tutorials/*.md`]).map((file) => readFileSync(file, "utf8"));
const ID_NAMES = ["device", "device_id", "recipient_id", "userId", "node_id", "target_node_id", "account"];
const TIMESTAMP = "X-MOSA-Timestamp";
const failures = [];
const succeeded = [];

// A reader signs in to the Meshtastic API with a key of their own.
async function createMeshToken() {
  const { publicKey, privateKey } = generateKeyPairSync("ed25519");
  const public_key = publicKey.export({ type: "spki", format: "der" }).subarray(-32).toString("base64");
  const auth = `${http_url}/api/v1/mesh/auth`;
  const { challenge, text } = await (await fetch(`${auth}/challenge?${new URLSearchParams({ public_key })}`)).json();
  const body = JSON.stringify({ public_key, challenge, signature: sign(null, text, privateKey).toString("base64") });
  const headers = { "content-type": "application/json" };
  return (await (await fetch(`${auth}/token`, { method: "POST", headers, body })).json()).token;
}

function checkId(name, value) {
  if (ID_NAMES.includes(name) && manuals.some((text) => text.includes(value))) failures.push(`${name} is ${value}`);
  return value;
}

// Sends the operation's request if it is prefilled, and returns the body of the response.
async function sendExample(origin, token, operation) {
  prefill(operation);
  const { operationId, method, parameters = [], requestBody } = operation;
  const inputs = parameters.filter(({ name }) => name !== TIMESTAMP);
  const body = requestBody?.content["application/json"]?.example || undefined;
  if (!body && !inputs.some(({ example }) => example)) return null;
  const headers = { authorization: `Bearer ${token}`, [TIMESTAMP]: Math.floor(Date.now() / 1000) };
  if (body) headers["content-type"] = "application/json";
  let { path } = operation;
  const query = new URLSearchParams();
  for (const { name, example, in: place } of inputs.filter(({ example }) => example)) {
    checkId(name, example);
    if (place === "path") path = path.replace(`{${name}}`, encodeURIComponent(example));
    else if (place === "query") query.set(name, example);
    else headers[name] = example;
  }
  assert(!path.includes("{"), `${operationId} is only partly prefilled`);
  const response = await fetch(`${origin}${path}?${query}`, { method, headers, body: JSON.stringify(body, checkId) });
  const text = await response.text();
  if (response.ok) succeeded.push(operationId);
  else failures.push(`${operationId}: ${response.status} ${text}`);
  return text;
}

// Returns the operations of a port, with the registration first and the revocation of its key last.
async function listOperations(origin, token) {
  const { paths } = await (await fetch(`${origin}/openapi.json`, { headers: { authorization: `Bearer ${token}` } })).json();
  const all = Object.entries(paths).flatMap(([path, methods]) =>
    Object.entries(methods).map(([method, operation]) => ({ path, method: method.toUpperCase(), ...operation })),
  );
  const rank = ({ operationId }) => ({ register: -1, revoke_key: 1 })[operationId] ?? 0;
  return all.sort((a, b) => rank(a) - rank(b));
}

async function sendEveryExample() {
  const [registration, ...others] = await listOperations(http_url, "");
  const { api_key } = JSON.parse(await sendExample(http_url, "", registration));
  const meshToken = await createMeshToken();
  for (const operation of others)
    await sendExample(http_url, operation.path.includes("/mesh/") ? meshToken : api_key, operation);
  for (const operation of await listOperations(admin_url, adminToken)) await sendExample(admin_url, adminToken, operation);
  const essential = ["register", "send_message", "receive_messages", "mesh_challenge", "createToken"];
  for (const id of essential) if (!succeeded.includes(id)) failures.push(`${id} has no working example`);
}

// Opens the reference with only the operations at `shown`, which makes Swagger UI faster.
async function openReference(page, origin, shown) {
  await page.route(`${origin}/openapi.json`, async (route) => {
    const response = await route.fetch();
    if (!response.ok()) return route.fulfill({ response });
    const json = await response.json();
    json.paths = Object.fromEntries(shown.map((path) => [path, json.paths[path]]));
    return route.fulfill({ json });
  });
  await page.goto(`${origin}/docs`);
}

// Selects Execute without changing a value. Returns the response, or null if the page sent nothing.
async function execute(page, path) {
  const block = page.locator(".opblock", { has: page.locator(`[data-path="${path}"]`) });
  await block.locator(".opblock-summary-control").click();
  await block.getByRole("button", { name: "Execute" }).click();
  const response = block.locator(".live-responses-table .response");
  await response.or(block.locator(".validation-errors, .invalid")).first().waitFor();
  if (!(await response.count())) return null;
  const body = await response.locator(".highlight-code pre").innerText();
  assert.match(await response.locator(".response-col_status").innerText(), /^20/, `${path}: ${body}`);
  return JSON.parse(body);
}

async function checkInBrowser(page) {
  // The examples must also work in a browser whose clock is wrong.
  await page.addInitScript(() => {
    const { now } = Date;
    Date.now = () => now() - 3_600_000;
  });
  const paths = ["auth/register", "messages/send", "messages/receive/{userId}", "mesh/auth/token"];
  const [register, send, receive, needsSignature] = paths.map((path) => `/api/v1/${path}`);
  await openReference(page, http_url, [register, send, receive, needsSignature]);
  const { device_id, api_key } = await execute(page, register);
  checkId("device_id", device_id);
  await page.getByRole("button", { name: "Authorize", exact: true }).click();
  await page.locator(".auth-container input").first().fill(api_key);
  await page.getByRole("button", { name: "Apply credentials" }).first().click();
  await page.getByRole("button", { name: "Close" }).first().click();
  await execute(page, send);
  assert.equal((await execute(page, receive)).length, 1);
  assert.equal(await execute(page, needsSignature), null);
  if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/docs.png` });

  const removal = "/admin/v1/nodes/{node}/remove";
  await openReference(page, admin_url, [removal]);
  await page.getByLabel("Admin token").fill("wrong");
  await page.keyboard.press("Enter");
  await page.getByRole("alert").getByText("The token is not valid for this cluster.").waitFor();
  await page.getByLabel("Admin token").fill(adminToken);
  await page.keyboard.press("Enter");
  assert.equal(await execute(page, removal), null, "no node should be suggested for removal");
}

await sendEveryExample();
const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
const browser = await chromium.launch({ executablePath });
const page = await browser.newPage();
page.setDefaultTimeout(60_000);
page.on("pageerror", (error) => failures.push(error.message));
await checkInBrowser(page).catch((error) => failures.push(error.stack));
await browser.close();
assert(!failures.length, `\n${failures.join("\n")}`);
console.log("passed");
