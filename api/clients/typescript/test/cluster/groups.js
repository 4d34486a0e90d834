// Runs one group between Chromium and a native program. Start this file with `check-groups`.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { FileGroupStore } from "heliograph-client/node";

import {
  createContext,
  installPackages,
  startBrowser,
  startCluster,
  startNativeClient,
} from "./support.js";

/** More than one chunk of 512 KiB. */
const FILE_BYTES = 600_000;

/** Runs in a page. Returns the id of the user, or the code of the error. */
async function startApp({ urls, keyByte = 1 }) {
  const { Client, IndexedDbGroupStore, IndexedDbStore } = await import("heliograph-client");
  const { loadMls } = await import("heliograph-mls");
  const client = await Client.connect(urls, "web", new IndexedDbStore("web"));
  const storeKey = new Uint8Array(32).fill(keyByte);
  let groups;
  try {
    groups = await client.openGroups(await loadMls(), new IndexedDbGroupStore("web"), { storeKey });
  } catch (error) {
    await client.close();
    return error.code ?? error.message;
  }
  const messages = client.messages();
  /** Returns the next event that is not an update. */
  const next = async () => {
    const { value } = await messages.next();
    return value.type === "group_update" ? value.ack().then(next) : value;
  };
  globalThis.app = { client, groups, next };
  if (!groups.user) await groups.link(await groups.generatePhrase());
  return groups.user;
}

async function setUp(t) {
  const context = createContext(t);
  installPackages(context);
  const [urls, openTab] = [await startCluster(context), await startBrowser(context)];
  const [tab, native] = [await openTab(), startNativeClient(context)];
  const store = join(context.directory, "native");
  mkdirSync(store);
  await native.call("connect", { urls, device_id: "native", store });
  await native.call("open_groups");
  await native.call("listen");
  const users = {
    native: (await native.call("link", await native.call("generate_phrase"))).user,
    web: await tab.evaluate(startApp, { urls }),
  };
  const { group_id } = await native.call("group_create", { users: [users.web], name: "Hut tour" });
  return { directory: context.directory, urls, openTab, tab, native, store, users, group_id };
}

async function exchangeMessages({ tab, native, users, group_id }, text) {
  await native.call("group_send", { group_id, data: btoa(text) });
  const received = await tab.evaluate(async () => {
    const { sender, text, group, ack } = await app.next();
    await ack();
    await group.send(`Re: ${text}`);
    return { sender, text };
  });
  assert.deepEqual(received, { sender: users.native, text });
  const { sender, data, message_id } = await native.next("group_message");
  assert.deepEqual([sender, atob(data)], [users.web, `Re: ${text}`]);
  await native.call("group_ack", { message_id });
}

async function acceptInvitation(parts) {
  const inviter = await parts.tab.evaluate(async () => {
    const { sender, accept } = await app.next();
    await accept();
    return sender;
  });
  assert.equal(inviter, parts.users.native);
  await exchangeMessages(parts, "Hello");
}

async function exchangeFile({ directory, tab, native, group_id }) {
  const [path, copy] = [join(directory, "map.png"), join(directory, "copy")];
  writeFileSync(path, randomBytes(FILE_BYTES));
  await native.call("group_send_file", { group_id, path });
  await tab.evaluate(async () => {
    const event = await app.next();
    await event.group.sendFile(await app.client.downloadFile(event));
    await event.ack();
  });
  const { message_id, name, size } = await native.next("group_file");
  assert.deepEqual([name, size], ["map.png", FILE_BYTES]);
  await native.call("group_download_file", { message_id, path: copy });
  assert(readFileSync(copy).equals(readFileSync(path)));
}

async function reload(parts) {
  const { urls, tab, native, group_id } = parts;
  await native.call("group_send", { group_id, data: btoa("Unacknowledged") });
  assert.equal(await tab.evaluate(async () => (await app.next()).text), "Unacknowledged");
  await tab.reload();
  await native.call("group_update_keys", { group_id });
  assert.equal(await tab.evaluate(startApp, { urls, keyByte: 2 }), "wrong_store_key");
  assert.equal(await tab.evaluate(startApp, { urls }), parts.users.web);
  const repeated = await tab.evaluate(async () => {
    const { text, group, ack } = await app.next();
    await ack();
    const { name, roster } = await group.updateKeys();
    return { text, name, roster };
  });
  await exchangeMessages(parts, "After the reload");
  const { roster } = await native.call("group_info", { group_id });
  assert.deepEqual(repeated, { text: "Unacknowledged", name: "Hut tour", roster });
}

async function openSecondTab(parts) {
  const { urls, openTab, tab } = parts;
  const second = await openTab();
  assert.equal(await second.evaluate(startApp, { urls }), "store_locked");
  await exchangeMessages(parts, "To the first tab");
  await tab.close();
  await second.evaluate(() => navigator.locks.request("heliograph-groups:web", () => {}));
  assert.equal(await second.evaluate(startApp, { urls }), parts.users.web);
  await exchangeMessages({ ...parts, tab: second }, "To the second tab");
}

async function takeOverStore({ directory, urls, native, store, group_id }) {
  const keyFile = join(store, "native.key");
  await assert.rejects(new FileGroupStore(keyFile).lock(), { code: "store_locked" });
  await native.call("close");
  const script = `
    import { Client } from "heliograph-client";
    import { FileGroupStore, FileStore } from "heliograph-client/node";
    import { loadMls } from "heliograph-mls";
    const [url, keyFile] = process.argv.slice(1);
    const client = await Client.connect(url, "native", new FileStore(keyFile));
    const groups = await client.openGroups(await loadMls(), new FileGroupStore(keyFile));
    const [{ group }] = await groups.list();
    console.log((await group.updateKeys()).id);
    await client.close();`;
  const args = ["--input-type=module", "--eval", script, urls[0], keyFile];
  const options = { cwd: directory, encoding: "utf8", timeout: 120_000 };
  assert.equal(execFileSync(process.execPath, args, options).trim(), group_id);
}

test("a group of Chromium and a native program", { timeout: 600_000 }, async (t) => {
  const parts = await setUp(t);
  await t.test("the page accepts an invitation and replies", () => acceptInvitation(parts));
  await t.test("the page downloads a file and sends it back", () => exchangeFile(parts));
  await t.test("the page continues after a reload", () => reload(parts));
  await t.test("a second tab is locked out until the first is closed", () => openSecondTab(parts));
  await t.test("Node.js shares the native program's store and lock", () => takeOverStore(parts));
});
