// Follows the main path of every page in one browser, with a reload in the middle of each.
//
// Usage: node main_paths.js chromium|firefox|webkit CLUSTER_JSON RADIO_NAME RADIO_REPLY [PAGE...]
// Prints "passed".

const assert = require("node:assert/strict");
const { mkdtempDisposableSync, readFileSync, writeFileSync } = require("node:fs");
const { tmpdir } = require("node:os");
const { openWindow } = require("./any_browser.js");

const [, , browser, clusterFile, radio, radioReply, ...chosen] = process.argv;
const { nodes, admin_token_file } = JSON.parse(readFileSync(clusterFile));
const [{ http_url, admin_url }] = nodes;

async function send(window, text) {
  await window.waitFor("#message-input");
  await window.type("#message-input", text);
  await window.click("#compose > button:not([type=button])");
}

async function readPhrase(window) {
  await window.click("#phrase-reminder");
  await window.waitFor("#recovery-phrase li:nth-child(12)");
  return window.evaluate(() => [...document.querySelectorAll("#recovery-phrase li")].map((it) => it.textContent));
}

async function home(window) {
  await window.goto(http_url);
  await window.waitFor("#health[data-status=online]");
  await window.reload();
  const alice = ".phone[aria-label=Alice]";
  await window.waitFor(`${alice} form input:enabled`);
  await window.type(`${alice} form input`, "Hello Bob");
  await window.click(`${alice} form button`);
  await window.waitFor(".phone[aria-label=Bob] li", "Hello Bob");
  await window.waitFor(`${alice} [data-status=DELIVERED]`);
}

async function messenger(anna, openAnother) {
  const ben = await openAnother();
  for (const [window, name] of [
    [anna, "Anna"],
    [ben, "Ben"],
  ]) {
    await window.goto(`${http_url}/app`);
    await window.waitFor("#first-name");
    await window.type("#first-name", name);
    await window.click("#register button");
    await window.waitFor("#open-account", name);
  }
  const phrase = await readPhrase(anna);
  await anna.reload();
  await anna.waitFor("#open-account", "Anna");
  await anna.click("#open-new-chat");
  const link = await anna.evaluate(() => document.querySelector("#new-chat input[readonly]").value);
  await anna.click("#new-chat .close");
  await ben.goto(link);
  await ben.waitFor("#accept-link");
  await ben.click("#accept-link");
  await send(ben, "Hello Anna");
  await anna.waitFor("#chats a", "Ben");
  await anna.click("#chats a");
  await anna.waitFor("#accept-request");
  await anna.click("#accept-request");
  await ben.waitFor("#chat [data-status=DELIVERED]");

  for (const window of [anna, ben]) await window.reload();
  await anna.waitFor("#chat .bubble", "Hello Anna");
  await send(anna, "Hello Ben");
  await ben.waitFor("#chat .bubble", "Hello Ben");
  using directory = mkdtempDisposableSync(`${tmpdir()}/main-paths-`);
  writeFileSync(`${directory.path}/notes.txt`, "The key is under the mat.");
  await anna.click("#attach summary");
  await anna.attach("#attach-file", `${directory.path}/notes.txt`);
  await ben.waitFor("#chat .message-list a[download]", "notes.txt");
  await ben.reload();
  await ben.waitFor("#chat .message-list a[download]", "notes.txt");
  await ben.saveScreenshot("messenger-chat");
  assert.deepEqual(await readPhrase(anna), phrase);
}

// One key in 256 starts with a zero byte, which WebKitGTK does not import.
async function keys(window) {
  await window.goto(`${http_url}/app`);
  const [zero, one] = await window.evaluate(async () => {
    const { importKeyPair } = await import("/page/sdk/hpke.js");
    const publicKey = async (first) => (await importKeyPair("X25519", new Uint8Array(32).fill(9).fill(first, 0, 1))).publicKey;
    return [String(await publicKey(0)), String(await publicKey(1))];
  });
  assert.equal(zero, one);
}

async function privateWebKitWindow(_, open) {
  const window = await open("private-webkit");
  await window.goto(`${http_url}/app`);
  await window.waitFor("[role=alert]", "If it’s a private window");
}

async function radioPage(window) {
  await window.goto(`${http_url}/messages`);
  await window.waitFor("#name");
  await window.type("#name", "Anna");
  await window.click("#sign-up button");
  await window.waitFor("#open-account", "Anna");
  const phrase = await readPhrase(window);
  await window.reload();
  await window.waitFor("#open-account", "Anna");
  await window.waitFor("#radios a", radio);
  await window.click("#radios a");
  await send(window, "Anybody there?");
  await window.waitFor("#chat [data-status=DELIVERED]");
  await window.waitFor("#chat .message-list li", radioReply);
  await window.reload();
  await window.waitFor("#chat .message-list li", radioReply);
  assert.deepEqual(await readPhrase(window), phrase);
}

async function operatorConsole(window) {
  await window.goto(admin_url);
  await window.waitFor("#token");
  await window.type("#token", readFileSync(admin_token_file, "utf8").trim());
  await window.click("#sign-in form button");
  await window.waitFor("#sign-out");
  await window.reload();
  await window.waitFor("#headline", "The cluster is healthy");
}

async function apiReference(window) {
  await window.goto(`${http_url}/docs`);
  const status = '.opblock:has([data-path="/api/v1/gateway/status"])';
  await window.waitFor(status);
  await window.click(`${status} .opblock-summary-control`);
  await window.waitFor(`${status} .execute`);
  await window.click(`${status} .execute`);
  await window.waitFor(`${status} .live-responses-table`, "server_time");
}

async function mosaic(window) {
  await window.goto(`${http_url}/mosaic`);
  await window.waitFor("h1");
  await window.click("header.site > a:last-child");
  await window.waitFor("#health[data-status=online]");
}

async function main() {
  const paths = { home, messenger, radio: radioPage, console: operatorConsole, docs: apiReference, mosaic };
  if (browser === "webkit") Object.assign(paths, { keys, private: privateWebKitWindow });
  for (const name of chosen.length ? chosen : Object.keys(paths)) {
    await using windows = new AsyncDisposableStack();
    const open = async (kind = browser) => windows.adopt(await openWindow(kind), (window) => window.close());
    const window = await open();
    await paths[name](window, open).catch((error) => {
      console.error(`${name}:`, error);
      process.exitCode = 1;
    });
    await window.saveScreenshot(name);
  }
  if (!process.exitCode) console.log("passed");
}

main();
