// The part of the console test that checks the charts and the tables with a simulated cluster of
// 100 nodes and 256 shards.

import assert from "node:assert";

import { checkAppearance, openView } from "./console_support.mjs";

const [NODES, SHARDS, DOWN, LAGGING] = [100, 256, 73, 41];
const range = (length) => [...Array(length).keys()];

const traffic = (rate) => ({
  window_seconds: 5,
  accepted: rate * 5,
  delivered: Math.round(rate * 4.6),
  acknowledged: Math.round(rate * 4.2),
  expired: Math.round(rate / 20),
  rejected: Math.round(rate / 5),
  latency_p50_us: 1500 + (rate % 700),
  latency_p99_us: 9000 + (rate % 5000),
  connections: rate * 40,
});

function node(id) {
  const name = { id, address: `relay-${id}.example.org:7400`, zone: `zone-${"abc"[id % 3]}` };
  const place = { ...name, state: id > 92 ? "leaving" : "active", holds: 8, certificates: [] };
  const unknown = { version: null, disk_free_bytes: null, log_bytes: null, traffic: null };
  if (id === DOWN) return { ...place, ...unknown, liveness: "gone", ready: false, silent_ms: 200_000, leads: 0 };
  const disk = { disk_free_bytes: (200 - id) * 2 ** 30, log_bytes: 2 ** 27 };
  const report = { liveness: "live", ready: true, reason: null, silent_ms: null, version: "0.3.0" };
  return { ...place, ...disk, ...report, leads: 3, traffic: traffic(id * 3) };
}

function group(id) {
  const held = range(3).map((index) => ({ node: ((id + index * 31) % NODES) + 1, incarnation: 0 }));
  const live = held.map(({ node }) => node).filter((node) => node !== DOWN);
  const lag = (replica) => ({ replica, behind_entries: replica.node === LAGGING ? 12_000 : 0 });
  const followers = held.filter(({ node }) => node !== live[0]).map(lag);
  const backlog = id ? { messages: id * 10, bytes: id * 5000, oldest_age_seconds: 7200 } : null;
  const raft = { leader: live[0], term: 3, commit_index: 1000, held, target: held, live, followers, configured_voters: 3 };
  return { id, name: id ? `shard ${id - 1}` : "metadata", ...raft, learners: [], damaged: [], backlog };
}

// Returns the cluster's status while it accepts `rate` messages per second.
export const largeStatus = (rate) => ({
  answered_by: 1,
  nodes: range(NODES).map((index) => node(index + 1)),
  groups: range(SHARDS + 1).map(group),
  moves: [],
  settings: {},
  traffic: traffic(rate),
  backlog: { messages: 300_000 + rate * 3, bytes: 2 ** 28, oldest_age_seconds: 7200 },
});

// `page` shows the console after sign-in.
export async function checkLargeCluster(page) {
  await openView(page, "Nodes");
  await page.route("**/status", (route) => route.fulfill({ json: largeStatus(15_000) }));
  await page.getByText("100 nodes, 1 with a problem.").waitFor();
  const rows = page.locator("#nodes tbody th");
  const firstRows = async (length) => (await rows.allTextContents()).slice(0, length);
  assert.deepEqual(await firstRows(2), [`Node ${DOWN}`, "Node 93"], "problems should come first");
  assert.equal(await page.locator("#map input").count(), SHARDS + 1);
  await openView(page, "Overview");
  await page.getByText("4 more findings").waitFor();
  await openView(page, "Traffic");
  await page.getByText("Accepted 15K").waitFor();
  await page.getByText("Not included: the traffic of 1 node.").waitFor();
  assert.match(await page.locator('#charts path[data-line="0"]').first().getAttribute("d"), / 25\.0(h0)?$/);
  await openView(page, "Nodes");
  await checkAppearance(page, "large");

  await page.getByRole("button", { name: "Show all 100 nodes" }).click();
  const clients = page.getByRole("button", { name: "Clients" });
  await clients.click();
  assert.deepEqual(await firstRows(2), ["Node 100", "Node 99"]);
  await clients.click();
  assert.deepEqual(await firstRows(2), ["Node 1", "Node 2"]);
  assert.equal(await rows.last().textContent(), `Node ${DOWN}`, "unknown values should come last");

  const filter = page.getByLabel("Filter the nodes");
  await filter.fill("Leaving zone-a");
  assert.deepEqual(await firstRows(NODES), ["Node 93", "Node 96", "Node 99"]);
  await filter.fill("7");
  assert.deepEqual(await firstRows(NODES), ["Node 7"]);
  await page.getByRole("button", { name: "Node 7", exact: true }).click();
  await page.getByRole("button", { name: "Drain node 7" }).waitFor();
  const fits = (selector) => page.locator(selector).evaluate((box) => box.scrollWidth <= box.clientWidth);
  assert((await fits("html")) && (await fits("#nodes .wide")), "the page should fit the viewport");
  await filter.fill("");
  await checkDeviceSearch(page);
  await page.unrouteAll({ behavior: "wait" });
}

// The largest device is on the last of 12 pages, and the request for one page fails once.
async function checkDeviceSearch(page) {
  let hasFailed = false;
  await page.route(/\/admin\/v1\/devices(\?|$)/, (route) => {
    const index = Number(new URL(route.request().url()).searchParams.get("after"));
    if (index === 8 && !hasFailed) {
      hasFailed = true;
      return route.fulfill({ body: "a truncated response" });
    }
    const usage = { waiting_messages: 1, waiting_bytes: index, disk_bytes: index };
    const devices = range(1000).map(() => ({ pseudonym: `page-${index}`, ...usage }));
    return route.fulfill({ json: { devices, next: index < 11 ? String(index + 1) : null } });
  });
  const section = page.locator("#devices");
  await openView(page, "Users");
  await section.getByText("Only the first 1,000 devices were examined.").waitFor();
  await section.getByRole("button", { name: "Continue" }).click();
  await section.getByText("The node is not responding.").waitFor();
  await section.getByRole("button", { name: "Continue" }).click();
  await section.getByText("12,000 devices in total.").waitFor();
  assert.equal(await section.locator("tbody th").first().textContent(), "page-11");
  const fits = await section.locator(".wide").evaluate((box) => box.scrollWidth <= box.clientWidth);
  assert(fits, "the device table should fit the viewport");
}
