// Tests the home page of a development cluster in Chromium. Two users talk through two nodes, while
// one of them is offline and a node is killed. The page must fit phone and laptop screens, use the
// browser's language and load offline. The messenger must be installable and show notifications.
//
// Usage: node web_home.js NODE_URL. Kills a node. Prints "passed".

const assert = require("node:assert/strict");
const { assertPresentable, fakePushService, launch, newProfile, run } = require("./browser.js");

const [, , address] = process.argv;

// A host name for the node that the browser does not treat as localhost.
const HOST = "relay.test";
// The part of a 1366x768 and a 1280x720 screen that the browser and the taskbar leave for the page.
const LAPTOP_VIEWPORTS = [
  { width: 1366, height: 625 },
  { width: 1280, height: 577 },
];
const PUSH_ENDPOINT = "https://push.example.org/device";

const errors = [];

// With a German locale: checks that the messenger is installable, subscribes to push notifications
// and shows one while it is closed. Then loads the home page offline, and switches to French.
async function testInstallPushAndOffline(browser) {
  const context = await newProfile(browser, errors, { locale: "de-DE", permissions: ["notifications"] });
  await context.addInitScript(fakePushService, PUSH_ENDPOINT);
  const page = await context.newPage();
  const devtools = await context.newCDPSession(page);
  const registered = new Promise((resolve) => {
    devtools.on("ServiceWorker.workerRegistrationUpdated", ({ registrations: [first] }) => first && resolve(first));
  });
  await devtools.send("ServiceWorker.enable");
  await page.goto(`${address}/app`);
  await page.locator("#first-name").fill("Anna");
  await page.locator("#register button").click();
  await page.locator("#open-account").click();
  const subscription = page.waitForResponse((response) => response.request().postData()?.includes(PUSH_ENDPOINT));
  await page.locator("#toggle-notifications").click();
  assert.equal((await subscription).status(), 200);
  await page.locator("#toggle-notifications[aria-pressed=true]").waitFor();

  const { installabilityErrors } = await devtools.send("Page.getInstallabilityErrors");
  // Playwright contexts are always incognito, so ignore that error.
  assert.deepEqual(
    installabilityErrors.filter(({ errorId }) => errorId !== "in-incognito"),
    [],
  );

  await page.goto(`${address}/docs`);
  const { registrationId } = await registered;
  await devtools.send("ServiceWorker.deliverPushMessage", { origin: address, registrationId, data: "1" });
  const body = await page.evaluate(async () => {
    const registration = await navigator.serviceWorker.ready;
    for (let attempt = 0; attempt < 300; attempt++) {
      const [notification] = await registration.getNotifications();
      if (notification) return notification.body;
      await new Promise((resolve) => setTimeout(resolve, 100));
    }
  });
  assert.equal(body, "Du hast eine neue Nachricht.");

  await context.setOffline(true);
  await page.goto(address);
  await page.getByText("Relay nicht erreichbar").waitFor();
  assert.equal(await page.locator("#address").textContent(), address);
  await context.setOffline(false);
  await page.getByRole("link", { name: "Français" }).click();
  await page.getByText("Tous les systèmes sont opérationnels").waitFor();
  assert.equal(await page.locator("html").getAttribute("lang"), "fr");
  await context.close();
}

// Over plain HTTP from another host, the page shows the address, and the messenger explains why it
// is unavailable.
async function testInsecureOrigin(browser) {
  const context = await newProfile(browser, errors);
  const page = await context.newPage();
  const insecureUrl = `http://${HOST}:${new URL(address).port}`;
  await page.goto(insecureUrl);
  const qrCode = page.getByAltText("QR code of the gateway address");
  await qrCode.waitFor();
  const qrCodeUrl = await qrCode.evaluate((image) => image.decode().then(() => image.src));
  assert.equal(new URL(qrCodeUrl).searchParams.get("text"), insecureUrl);
  await page.getByRole("link", { name: "Open the messenger" }).click();
  await page.getByText("Messaging needs a secure connection").waitFor();
  await context.close();
}

// Opens the home page, and returns the controls of Alice's and Bob's phones when both can write.
async function openDemo(page, language) {
  await page.goto(`${address}?language=${language}`);
  const users = [];
  for (const name of ["Alice", "Bob"]) {
    const phone = page.getByRole("article", { name });
    const input = phone.locator("form input:enabled");
    await input.waitFor();
    const message = (text) => phone.getByRole("listitem").filter({ hasText: text });
    users.push({
      message,
      send: (text) => input.fill(text).then(() => input.press("Enter")),
      waitForState: (text, state) => message(text).locator(`[data-status=${state}]`).waitFor(),
    });
  }
  return users;
}

// On a laptop, the demo is visible without scrolling, in every language. A loopback address gets no
// QR code.
async function testLayout(page) {
  for (const language of ["de", "es", "fr", "uk", "en"]) {
    await openDemo(page, language);
    for (const viewport of LAPTOP_VIEWPORTS) {
      await page.setViewportSize(viewport);
      for (const phone of await page.locator(".phone").all()) {
        const { x, y, width, height } = await phone.boundingBox();
        assert.ok(y + height <= viewport.height && x + width <= viewport.width, `${language}: ${y + height}`);
      }
    }
  }
  assert.equal(await page.getByRole("heading", { level: 1 }).textContent(), "Sun & Sons");
  assert.ok(await page.locator("#qr-code").isHidden());
  for (const name of ["Radio messages", "Mosaic posts", "API reference"]) {
    const url = await page.getByRole("link", { name }).evaluate((link) => link.href);
    const response = await page.request.get(url);
    assert.deepEqual([response.status(), response.headers()["content-type"].split(";")[0]], [200, "text/html"], url);
  }
  for (const width of [390, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await assertPresentable(page);
  }
}

// Follows the instructions on the page.
async function testDemo(page) {
  const [alice, bob] = await openDemo(page, "en");
  const [alicePhone, bobPhone] = ["Alice", "Bob"].map((name) => page.getByRole("article", { name }));
  await alicePhone.getByText("Connected to node 1").waitFor();
  await bobPhone.getByText("Connected to node 2").waitFor();
  await alice.send("hello bob");
  await alice.waitForState("hello bob", "DELIVERED");

  await bobPhone.getByRole("switch").uncheck();
  await bobPhone.getByText("Not connected").waitFor();
  await bob.send("written offline");
  await alice.send("while you were away");
  await alice.waitForState("while you were away", "SENT");
  await page.getByRole("button", { name: "Kill node 1" }).click();
  await page.getByText("Node 1 is down").waitFor();
  // The page checks the relay's health, while the node that served the page is down.
  await page.route(`${address}/**`, (route) => route.abort());
  await page.evaluate(() => (document.querySelector("#health").textContent = "Unchanged"));
  await page.getByText("Unchanged").waitFor({ state: "hidden" });
  assert.notEqual(await page.locator("#health").getAttribute("data-status"), "unreachable");
  await page.unroute(`${address}/**`);
  await alicePhone.getByText(/Connected to node [23]/).waitFor();
  assert.equal(await bob.message("while you were away").count(), 0);
  await bobPhone.getByRole("switch").check();
  await bob.message("while you were away").waitFor();
  await alice.message("written offline").waitFor();
  await alice.waitForState("while you were away", "DELIVERED");
  await page.getByText("Node 1 is running").waitFor();
}

// The relay lists only the nodes that are running, so a page must not number the nodes by that list.
async function testReloadWhileNodeIsDown(page) {
  await page.getByRole("button", { name: "Kill node 2" }).click();
  const listed = async () => (await (await fetch(`${address}/api/v1/gateway/status`)).json()).capabilities.nodes;
  for (let attempt = 0; attempt < 100 && (await listed()).length === 3; attempt++) await page.waitForTimeout(100);
  await page.reload();
  await page.getByText("Node 1 is running").waitFor();
  assert.equal(await page.locator("#nodes li").count(), 3);
  await page.getByText("Node 3 is running").waitFor();
  await page.getByText("Node 2 is running").waitFor();
  await page.route("**/demo/kill", (route) => route.abort());
  const kill = page.waitForRequest("**/demo/kill");
  await page.getByRole("button", { name: "Kill node 2" }).click();
  assert.equal(new URL((await kill).url()).port - new URL(address).port, 1);
}

run(async () => {
  const browser = await launch([`--host-resolver-rules=MAP ${HOST} ${new URL(address).hostname}`]);
  await testInsecureOrigin(browser);
  await testInstallPushAndOffline(browser);
  const page = await (await newProfile(browser, errors, { serviceWorkers: "block" })).newPage();
  // The demo must work after `cargo run`, which builds no MLS module.
  await page.route("**/mls/**", (route) => route.abort());
  await testLayout(page);
  await testDemo(page);
  await testReloadWhileNodeIsDown(page);
  assert.deepEqual(errors, []);
  await browser.close();
});
