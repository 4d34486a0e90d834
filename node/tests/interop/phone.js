// A MOSA client written only from the published specification, with Node's `fetch` and `ws`. Two
// devices register, exchange messages over WebSocket and REST, and acknowledge them.
//
// Usage: node phone.js GATEWAY_URL. Set NODE_EXTRA_CA_CERTS to trust the gateway's CA.

const assert = require("node:assert");
const crypto = require("node:crypto");
const WebSocket = require("ws");

const gateway = process.argv[2].replace(/\/$/, "");

async function call(method, path, key, body) {
  const headers = {
    "Content-Type": "application/json",
    Accept: "application/json",
    "X-MOSA-Timestamp": String(Math.floor(Date.now() / 1000)),
  };
  if (key) headers.Authorization = `Bearer ${key}`;
  const response = await fetch(gateway + path, { method, headers, body: body && JSON.stringify(body) });
  const text = await response.text();
  assert(response.ok, `${method} ${path}: ${response.status} ${text}`);
  return JSON.parse(text);
}

async function register(name) {
  const device = `${name}-${crypto.randomUUID()}`;
  const pair = crypto.generateKeyPairSync("ec", { namedCurve: "P-256" });
  const public_key = pair.publicKey.export({ type: "spki", format: "pem" });
  const response = await call("POST", "/api/v1/auth/register", null, { device_id: device, public_key });
  return [device, response.api_key];
}

function connect(url, token) {
  const socket = new WebSocket(url);
  const frames = [];
  const waiting = [];
  socket.on("message", (data) => {
    const frame = JSON.parse(data);
    const next = waiting.shift();
    next ? next(frame) : frames.push(frame);
  });
  socket.on("open", () => socket.send(JSON.stringify({ type: "auth", token })));
  const next = () => new Promise((resolve) => (frames.length ? resolve(frames.shift()) : waiting.push(resolve)));
  return { socket, next };
}

async function main() {
  const status = await call("GET", "/api/v1/gateway/status");
  const [alice, alicesKey] = await register("alice");
  const [bob, bobsKey] = await register("bob");
  const phone = connect(status.capabilities.websocket_url, bobsKey);
  assert.equal((await phone.next()).type, "auth_success");

  const sent = { recipient_id: bob, content: "c2VhbGVk", message_id: "1", priority: "normal" };
  assert((await call("POST", "/api/v1/messages/send", alicesKey, sent)).success);
  const got = await phone.next();
  assert.deepEqual([got.type, got.sender_id, got.content], ["message", alice, "c2VhbGVk"]);

  phone.socket.send(JSON.stringify({ type: "message", recipient_id: alice, content: "b2s=" }));
  let response = [];
  for (let attempt = 0; attempt < 100 && !response.length; attempt++) {
    response = await call("GET", `/api/v1/messages/receive/${alice}`, alicesKey);
    await new Promise((resolve) => setTimeout(resolve, response.length ? 0 : 100));
  }
  assert.deepEqual(response.map((message) => message.content), ["b2s="]);
  const ids = response.map((message) => message.message_id);
  assert((await call("POST", "/api/v1/messages/acknowledge", alicesKey, { message_ids: ids })).success);
  assert.deepEqual(await call("GET", `/api/v1/messages/receive/${alice}`, alicesKey), []);
  phone.socket.terminate();
  console.log("passed");
}

main();
