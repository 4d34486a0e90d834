// Runs the test vectors and the IndexedDB store in Chromium. The test of the web messenger
// (node/tests/interop/web_messenger.js) runs the client in Chromium against a real cluster.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { chromium } from "playwright-core";

test("in Chromium", async (t) => {
  const executablePath =
    process.env.CHROMIUM ?? execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  t.after(() => browser.close());
  const context = await browser.newContext();
  const page = await context.newPage();
  await context.route("**/*", (route) => {
    const { pathname } = new URL(route.request().url());
    if (pathname === "/") return route.fulfill({ contentType: "text/html", body: "" });
    return route.fulfill({ path: fileURLToPath(new URL(`../..${pathname}`, import.meta.url)) });
  });
  await page.goto("http://localhost/");

  await t.test("the test vectors pass", async () => {
    const count = await page.evaluate(async () => {
      const { vectorChecks } = await import("/typescript/test/vectors.js");
      const checks = await vectorChecks(await (await fetch("/conformance/vectors.json")).json());
      for (const [, check] of checks) await check();
      return checks.length;
    });
    assert(count > 50, `only ${count} vectors were checked`);
  });

  await t.test("IndexedDB keeps one secret and the contacts across page loads", async () => {
    const secrets = await page.evaluate(async () => {
      const { IndexedDbStore } = await import("/typescript/dist/index.js");
      const load = (byte) =>
        new IndexedDbStore("a").loadOrCreateSecret(new Uint8Array(32).fill(byte));
      const secrets = await Promise.all([1, 2, 3].map(load));
      const store = new IndexedDbStore("a");
      await store.saveApiKey("alice", { apiKey: "key", relays: [] });
      for (const id of ["bob", "eve"]) await store.saveContact(id, `link of ${id}`);
      await store.removeContact("eve");
      const count = () =>
        store.updateRecord("replay", "bob", (old) => Uint8Array.of((old?.[0] ?? 0) + 1));
      await Promise.all([count(), count()]);
      return secrets.map((secret) => secret[0]);
    });
    assert.equal(new Set(secrets).size, 1);
    await page.reload();
    const stored = await page.evaluate(async () => {
      const { IndexedDbStore } = await import("/typescript/dist/index.js");
      const store = new IndexedDbStore("a");
      return [
        (await store.loadOrCreateSecret(new Uint8Array(32)))[0],
        (await store.loadApiKey("alice")).apiKey,
        (await store.loadRecord("replay", "bob"))[0],
        await store.loadContact("bob"),
        await store.loadContact("eve"),
        await new IndexedDbStore("b").loadContact("bob"),
        await store.listContacts(),
      ];
    });
    assert.deepEqual(stored, [
      secrets[0],
      "key",
      2,
      "link of bob",
      undefined,
      undefined,
      ["link of bob"],
    ]);
  });

  await t.test("one tab at a time can lock a group store, which keeps its records", async () => {
    const lock = (tab) =>
      tab.evaluate(async () => {
        const { IndexedDbGroupStore } = await import("/typescript/dist/index.js");
        try {
          globalThis.locked = await new IndexedDbGroupStore("a").lock();
        } catch (error) {
          return error.code;
        }
        return (await locked.readAll()).map(([name, bytes]) => `${name}=${bytes}`).join();
      });
    assert.equal(await lock(page), "");
    await page.evaluate(async () => {
      for (const name of ["device", "group-1"]) await locked.write(name, Uint8Array.of(1));
      await locked.write("device", Uint8Array.of(2));
      await locked.write("group-1", undefined);
    });
    const second = await context.newPage();
    await second.goto("http://localhost/");
    assert.equal(await lock(second), "store_locked");
    await page.evaluate(() => locked.unlock());
    assert.equal(await lock(second), "device=2");
  });
});
