// Starts the programs that `check-groups` needs. Each function stops its program after the test.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdtempSync, readdirSync, rmSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { extname, join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { chromium } from "playwright-core";

const SDK = fileURLToPath(new URL("../..", import.meta.url));
const NODES = 3;
/** Enough for debug builds on a busy machine. */
const TIMEOUT_MS = 120_000;
const CONTENT_TYPES = { ".js": "text/javascript", ".wasm": "application/wasm" };

/** Waits until `find` returns a value, and returns that value. */
export async function until(find) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(20)) {
    const found = await find();
    if (found) return found;
  }
  assert.fail(`timed out waiting for ${find}`);
}

/** Returns a temporary directory, and `defer`, whose cleanups run in reverse order. */
export function createContext(t) {
  const directory = mkdtempSync(join(tmpdir(), "heliograph-groups-"));
  const cleanups = [() => rmSync(directory, { recursive: true })];
  t.after(async () => {
    for (const cleanup of cleanups) await cleanup();
  });
  return { directory, defer: (cleanup) => cleanups.unshift(cleanup) };
}

function start({ directory, defer }, program, args, stdio, variables) {
  const homes = { XDG_CONFIG_HOME: directory, XDG_STATE_HOME: directory };
  const env = { ...process.env, ...homes, ...variables, no_proxy: "127.0.0.1" };
  const child = spawn(program, args, { env, stdio });
  const exited = once(child, "close");
  defer(() => (child.kill(), exited));
  return child;
}

/** Packs both packages, and installs them into the directory as a user would. */
export function installPackages({ directory }) {
  const npm = (cwd, ...args) => execFileSync("npm", ["--silent", ...args], { cwd });
  for (const cwd of [SDK, join(SDK, "mls")]) npm(cwd, "pack", "--pack-destination", directory);
  const archives = readdirSync(directory).filter((name) => name.endsWith(".tgz"));
  const flags = ["--offline", "--no-audit", "--no-fund", "--prefix", "."];
  npm(directory, "install", ...flags, ...archives.map((name) => `./${name}`));
}

/** Returns consecutive free ports below the ranges of the conformance suite and of Linux. */
async function findFreePorts() {
  for (let attempts = 0; attempts < 100; attempts++) {
    const first = randomInt(11000, 11990);
    const ports = Array.from({ length: NODES }, (_, index) => first + index);
    const servers = ports.map((port) => createServer().listen(port, "127.0.0.1"));
    const results = await Promise.allSettled(servers.map((server) => once(server, "listening")));
    await Promise.all(servers.map((server) => new Promise((done) => server.close(done))));
    if (results.every(({ status }) => status === "fulfilled")) return ports;
  }
  assert.fail(`cannot find ${NODES} consecutive free ports`);
}

/** Runs `heliograph dev`, and returns the URLs of its nodes. */
export async function startCluster(context) {
  const [ports, data] = [await findFreePorts(), join(context.directory, "cluster")];
  const program = join(process.env.HELIOGRAPH_BIN_DIR, "heliograph");
  const args = ["dev", "--data-dir", data, "--http-port", String(ports[0])];
  const cluster = start(context, program, args, ["ignore", "pipe", "pipe"]);
  let log = "";
  for (const output of [cluster.stdout, cluster.stderr]) output.on("data", (text) => (log += text));
  await until(() => {
    assert.equal(cluster.exitCode, null, log);
    return existsSync(join(data, "cluster.json"));
  });
  return ports.map((port) => `http://127.0.0.1:${port}`);
}

/** Starts Chromium, and returns a function that opens a tab in which the packages can be imported. */
export async function startBrowser({ directory, defer }) {
  const imports = {
    "heliograph-client": "/heliograph-client/dist/index.js",
    "heliograph-mls": "/heliograph-mls/index.js",
  };
  const html = `<script type="importmap">${JSON.stringify({ imports })}</script>`;
  const server = createServer(async ({ url }, response) => {
    const file = await readFile(join(directory, "node_modules", url)).catch(() => undefined);
    const type = (file && CONTENT_TYPES[extname(url)]) ?? "text/html";
    response.writeHead(200, { "Content-Type": type }).end(file ?? html);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  defer(() => server.close().closeAllConnections());
  const executablePath =
    process.env.CHROMIUM ?? execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  defer(() => browser.close());
  const profile = await browser.newContext();
  profile.setDefaultTimeout(TIMEOUT_MS);
  return async () => {
    const tab = await profile.newPage();
    await tab.goto(`http://127.0.0.1:${server.address().port}/`);
    return tab;
  };
}

/** Starts the Python SDK's conformance driver, which uses the shared library. */
export const startNativeClient = (context) => startDriver(context, "python");

/** Starts an SDK's conformance driver, with additional environment `variables`. */
export function startDriver(context, sdk, variables) {
  const program = join(SDK, "..", sdk, "conformance-driver");
  const driver = start(context, program, [], ["pipe", "pipe", "inherit"], variables);
  const [events, responses] = [[], []];
  createInterface({ input: driver.stdout }).on("line", (line) => {
    const output = JSON.parse(line);
    (output.event ? events : responses).push(output);
  });
  return {
    async call(op, fields) {
      driver.stdin.write(`${JSON.stringify({ op, ...fields })}\n`);
      const { result, error } = await until(() => responses.shift());
      if (error) throw Object.assign(new Error(`${op} failed: ${error.message}`), error);
      return result;
    },
    /** Waits for the oldest event of this type that no earlier call has returned. */
    async next(type) {
      const event = await until(() => events.find(({ event }) => event === type));
      return events.splice(events.indexOf(event), 1)[0];
    },
  };
}
