// Tests the choice of a node against scripted nodes. Like client.test.js, this file runs twice.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, MemoryStore } from "heliograph-client";
import { WebSocketServer } from "ws";

/** Less than one request timeout, so that a client fails the test if it only waits for that. */
const options = { timeout: 14_000 };

/** A node whose `state` is `online`, `isolated` (only the status works) or `silent`. */
async function startNode(t) {
  const node = { state: "online", sends: [], probes: [], respond() {} };
  const server = createServer(async (request, response) => {
    const path = request.url.split("?")[0].replace("/api/v1/", "");
    const body = await text(request);
    if (path === "messages/send") node.sends.push(body);
    if (path === "gateway/status") node.probes.push(request.headers);
    if (node.state === "silent" || (node.state === "isolated" && path !== "gateway/status")) return;
    const [status, headers] = (await node.respond(path)) ?? [200];
    const health = node.state === "online" ? "online" : "degraded";
    const result = { status: health, text: "127.0.0.1\nme\n00", challenge: "00", api_key: "key" };
    response.writeHead(status, headers).end(JSON.stringify(result));
  });
  new WebSocketServer({ server }).on("connection", (socket) => {
    t.after(() => socket.terminate());
    socket.on("message", (data) => {
      const type = JSON.parse(data).type === "auth" ? "auth_success" : "error";
      if (node.state !== "silent") socket.send(JSON.stringify({ type }));
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  node.url = `http://127.0.0.1:${server.address().port}`;
  return node;
}

/** Returns a client of four nodes. The first three stand for its own region. */
async function setUp(t, clientOptions) {
  const nodes = await Promise.all([1, 2, 3, 4].map(() => startNode(t)));
  const urls = nodes.map((node) => node.url);
  const client = await Client.connect(urls, "me", new MemoryStore(), clientOptions);
  t.after(() => client.close());
  await client.addContact(client.contact);
  const setRegion = (state) => nodes.slice(0, 3).forEach((node) => (node.state = state));
  const sendCounts = () => nodes.map((node) => node.sends.length);
  return { nodes, client, setRegion, sendCounts };
}

async function until(t, condition) {
  while (!condition()) await sleep(10, undefined, { signal: t.signal });
}

describe("a client with several URLs", { concurrency: true }, () => {
  for (const state of ["silent", "isolated"]) {
    test(`repeats a send outside a region that is ${state}`, options, async (t) => {
      const { nodes, client, setRegion, sendCounts } = await setUp(t);
      setRegion(state);
      await client.send("me", "first");
      await client.send("me", "second");
      assert.deepEqual(sendCounts(), [1, 0, 0, 2]);
      assert.equal(nodes[3].sends[0], nodes[0].sends[0]);
      assert.equal(nodes[3].probes[0].authorization, undefined);
    });
  }

  test("prefers a degraded node to a silent node", options, async (t) => {
    const { nodes, client, setRegion, sendCounts } = await setUp(t);
    setRegion("silent");
    nodes[3].state = "without one shard";
    await client.send("me", "hello");
    assert.deepEqual(sendCounts(), [1, 0, 0, 1]);
  });

  for (const status of [200, 429]) {
    test(`waits for a slow node whose probe returns ${status}`, options, async (t) => {
      const { nodes, client, sendCounts } = await setUp(t);
      nodes[0].respond = (path) => (path === "gateway/status" ? [status] : sleep(4500));
      await client.send("me", "hello");
      assert.deepEqual(sendCounts(), [1, 0, 0, 0]);
      assert.notEqual(nodes[0].probes.length, 0);
    });
  }

  test("stays after status 429", options, async (t) => {
    const { nodes, client, sendCounts } = await setUp(t);
    nodes[0].respond = () => (nodes[0].sends.length < 3 ? [429] : undefined);
    await client.send("me", "hello");
    assert.deepEqual(sendCounts(), [3, 0, 0, 0]);
  });

  test("does not follow a redirect", options, async (t) => {
    const { nodes, client } = await setUp(t);
    const unlisted = await startNode(t);
    nodes[0].respond = () => [307, { Location: `${unlisted.url}/api/v1/messages/send` }];
    await assert.rejects(client.send("me", "hello"), { code: "redirected" });
    assert.deepEqual(unlisted.sends, []);
  });

  test("moves an idle stream when a send finds the region silent", options, async (t) => {
    let url;
    const onConnectionChange = (connected) => (url = connected);
    const { nodes, client, setRegion } = await setUp(t, { onConnectionChange });
    void client.messages().next();
    await until(t, () => url === nodes[0].url);
    setRegion("silent");
    await client.send("me", "hello");
    await until(t, () => url === nodes[3].url);
  });

  test("returns with its stream after two good probes", options, async (t) => {
    let url;
    const onConnectionChange = (connected) => (url = connected);
    const { nodes, client } = await setUp(t, { heartbeatMs: 600, onConnectionChange });
    nodes[0].respond = () => [503];
    await client.send("me", "away");
    void client.messages().next();
    // The first node fails every second probe, and recovers with the fifth.
    nodes[0].probes = [];
    nodes[0].respond = () => ([2, 4].includes(nodes[0].probes.length) ? [503] : undefined);
    await until(t, () => url === nodes[0].url);
    assert.equal(nodes[0].probes.length, 6);
    await client.send("me", "back");
    assert.equal(nodes[0].sends.length, 2);
  });
});
