// Tests the home page in Chromium. Two demo phones exchange messages, calls and files through two
// nodes. The page must fit phone and laptop screens, work by keyboard, log no errors, use the
// browser's language, load offline and survive the loss of a node.
//
// Usage: node web_home.js NODE_URL NODE_PID. Kills that node at the end. Prints "passed".

const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");

const [, , address, nodePid] = process.argv;

// A host name for the node that the browser does not treat as localhost.
const HOST = "relay.test";
const SVG_IMAGE = Buffer.from(
  '<svg xmlns="http://www.w3.org/2000/svg" width="64" height="64"><circle cx="32" cy="32" r="30"/></svg>',
);
// The part of a 1366x768 and a 1280x720 screen that the browser and the taskbar leave for the page.
const LAPTOP_VIEWPORTS = [
  { width: 1366, height: 625 },
  { width: 1280, height: 577 },
];
// Large enough for several chunks.
const LARGE_FILE = Buffer.alloc(2_500_000, 7);

// With a German locale: checks that the app is installable, shows a push notification and loads
// offline. Then switches to French.
async function testInstallPushAndOffline(browser) {
  const context = await browser.newContext({ locale: "de-DE", permissions: ["notifications"] });
  const page = await context.newPage();
  const devtools = await context.newCDPSession(page);
  const registered = new Promise((resolve) => {
    devtools.on(
      "ServiceWorker.workerRegistrationUpdated",
      ({ registrations: [registration] }) => registration && resolve(registration),
    );
  });
  await devtools.send("ServiceWorker.enable");
  await page.goto(address);
  await page.getByText("Alle Systeme betriebsbereit").waitFor();
  await page.evaluate(() => navigator.serviceWorker.ready.then(() => {}));

  const { installabilityErrors } = await devtools.send("Page.getInstallabilityErrors");
  // Playwright contexts are always incognito, so ignore that error.
  assert.deepEqual(
    installabilityErrors.filter(({ errorId }) => errorId !== "in-incognito"),
    [],
  );

  const { registrationId } = await registered;
  await devtools.send("ServiceWorker.deliverPushMessage", {
    origin: new URL(address).origin,
    registrationId,
    data: "1",
  });
  const notification = await page.waitForFunction(async () => {
    const registration = await navigator.serviceWorker.ready;
    return (await registration.getNotifications())[0]?.body;
  });
  assert.equal(await notification.jsonValue(), "Du hast eine neue Nachricht.");

  await context.setOffline(true);
  await page.reload();
  await page.getByText("Relay nicht erreichbar").waitFor();
  assert.equal(await page.locator("#address").textContent(), address.replace(/\/$/, ""));
  await context.setOffline(false);
  await page.getByRole("link", { name: "Français" }).click();
  await page.getByText("Tous les systèmes sont opérationnels").waitFor();
  assert.equal(await page.locator("html").getAttribute("lang"), "fr");
  await context.close();
}

// Checks that relay errors and network failures are shown in the user's language.
async function testTranslatedErrors(browser) {
  const context = await browser.newContext({ locale: "de-DE", serviceWorkers: "block" });
  const page = await context.newPage();
  await page.goto(address);
  const alice = page.getByRole("article").first();
  await page.locator("article:nth-of-type(2) input[name=text]:enabled").waitFor();
  const text = alice.locator("input[name=text]");
  // Set the value directly to bypass the input's `maxlength`.
  await text.evaluate((input) => (input.value = "x".repeat(800 * 1024)));
  await text.press("Enter");
  await alice.getByText("Diese Nachricht oder Datei ist zu groß.").waitFor();
  await page.route("**/files/chunk", (route) => route.abort());
  await alice
    .locator("input[type=file]")
    .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
  await alice.getByText("Das Relay ist vorübergehend nicht verfügbar.").waitFor();
  await page.unroute("**/files/chunk");
  await page.route("**/files/*", (route) => (route.request().method() === "GET" ? route.abort() : route.continue()));
  await alice
    .locator("input[type=file]")
    .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
  await page.getByRole("article").nth(1).getByText("Das Relay ist vorübergehend nicht verfügbar.").waitFor();
  await context.close();
}

// Over plain HTTP from another host, the page shows the address and explains why the demo is
// unavailable. Also checks the light and dark color schemes.
async function testInsecureOrigin(browser) {
  const page = await browser.newPage();
  const insecureUrl = `http://${HOST}:${new URL(address).port}`;
  await page.goto(insecureUrl);
  await page.getByText("The demo needs a secure connection").waitFor();
  await page.getByAltText("QR code of the gateway address").waitFor();
  assert.equal(await page.getByRole("article").count(), 0);
  const qrCodeUrl = await page
    .getByAltText("QR code of the gateway address")
    .evaluate((image) => image.decode().then(() => image.src));
  assert.equal(new URL(qrCodeUrl).searchParams.get("text"), insecureUrl);
  for (const colorScheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    const colors = await page.evaluate(() =>
      ["backgroundColor", "color"].map((property) => getComputedStyle(document.body)[property]),
    );
    const areDark = colors.map((color) => color.match(/\d+/g).every((channel) => channel < 128));
    assert.deepEqual(areDark, [colorScheme === "dark", colorScheme === "light"], `${colorScheme}: ${colors}`);
  }
  await page.close();
}

// On a laptop, both phones and all links are visible without scrolling, in every language. A long
// conversation does not change that. A loopback address gets no QR code.
async function testLaptopLayout(browser) {
  const page = await browser.newPage({ serviceWorkers: "block" });
  for (const language of ["de", "es", "fr", "uk", "en"]) {
    await page.goto(`${address}?language=${language}`);
    await page.locator("article:nth-of-type(2) input[name=text]:enabled").waitFor();
    await page.locator(".message-list").evaluateAll((lists) => {
      for (const list of lists) list.innerHTML = "<li>text</li>".repeat(50);
    });
    for (const viewport of LAPTOP_VIEWPORTS) {
      await page.setViewportSize(viewport);
      const boxes = await page
        .locator(".phone, .phone form, .links a")
        .evaluateAll((elements) => elements.map((element) => element.getBoundingClientRect().toJSON()));
      assert.equal(boxes.length, 7);
      for (const { bottom, right } of boxes) {
        assert(bottom <= viewport.height && right <= viewport.width, `${language}: ${right}x${bottom}`);
      }
    }
  }
  assert(await page.locator("#qr-code").isHidden());
  for (const name of ["Radio messages", "Mosaic posts", "API reference"]) {
    const url = await page.getByRole("link", { name }).evaluate((link) => link.href);
    const response = await page.request.get(url);
    assert.deepEqual([response.status(), response.headers()["content-type"].split(";")[0]], [200, "text/html"], url);
  }
  await page.close();
}

// Alice's phone moves to another node when the node that served the page is killed.
async function testFailover(browser) {
  const page = await browser.newPage();
  await page.goto(address);
  const [alice, bob] = [page.getByRole("article").nth(0), page.getByRole("article").nth(1)];
  const firstNode = `Connected to ${new URL(address).host}`;
  await alice.getByText(firstNode).waitFor();
  process.kill(Number(nodePid), "SIGKILL");
  await alice.getByText("Connected to").filter({ hasNotText: firstNode }).waitFor();
  await page.getByLabel("Message from Alice to Bob").fill("still here");
  await page.getByLabel("Message from Alice to Bob").press("Enter");
  await bob.getByText("still here").waitFor();
  await page.close();
}

async function main() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  // Use a fake camera and skip the permission prompt.
  const args = ["--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"];
  args.push(`--host-resolver-rules=MAP ${HOST} ${new URL(address).hostname}`, "--no-proxy-server");
  const browser = await chromium.launch({ executablePath, args });
  for (const width of [1200, 360]) {
    const page = await browser.newPage({ viewport: { width, height: 800 } });
    const errors = [];
    page.on("pageerror", (error) => errors.push(error.message));
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    await page.goto(address);
    await page.getByText("All systems operational").waitFor();
    assert.equal(await page.getByRole("heading", { level: 1 }).textContent(), "Sun & Sons");
    const [alice, bob] = [page.getByRole("article").nth(0), page.getByRole("article").nth(1)];
    const nodes = await Promise.all([alice, bob].map((phone) => phone.getByText("Connected to").textContent()));
    assert.notEqual(nodes[0], nodes[1], "the phones use different nodes");
    const send = async (label, text) => {
      const input = page.getByLabel(label);
      await input.fill(text);
      await input.press("Enter");
    };
    await send("Message from Alice to Bob", "hello bob");
    await bob.getByText("hello bob").waitFor();
    await send("Message from Bob to Alice", "hello alice");
    await alice.getByText("hello alice").waitFor();
    await alice.getByText("✓ Sent").waitFor();
    await page.getByLabel("Call Bob as Alice").click();
    await page.getByLabel("Answer as Bob").click();
    for (const phone of [alice, bob]) {
      const picture = phone.locator("video.remote");
      await page.waitForFunction(
        (video) => video.videoWidth > 0 && video.currentTime > 0,
        await picture.elementHandle(),
      );
    }
    await bob.getByRole("button", { name: "End call", exact: true }).click();
    await alice.locator("video.remote").waitFor({ state: "hidden" });
    // An unanswered call stops ringing: https://github.com/element-hq/element-android/issues/7837
    await page.evaluate(() => {
      const realSetTimeout = window.setTimeout;
      window.setTimeout = (action, ms) => realSetTimeout(action, ms === 45_000 ? 500 : ms);
    });
    await page.getByLabel("Call Bob as Alice").click();
    await alice.getByText("Bob didn’t answer").waitFor();
    await page.getByLabel("Answer as Bob").waitFor({ state: "hidden" });
    await page
      .getByLabel("Send Bob a photo")
      .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
    const picture = bob.getByAltText("sun.svg");
    await picture.waitFor();
    assert.equal(await picture.evaluate((image) => image.decode().then(() => image.naturalWidth)), 64);
    await page.getByLabel("Send Alice a photo").setInputFiles({ name: "a.bin", mimeType: "", buffer: LARGE_FILE });
    await alice.getByRole("link", { name: "a.bin" }).waitFor();
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `fits ${width}`);
    assert.deepEqual(errors, []);
    await page.close();
  }
  await testLaptopLayout(browser);
  await testInsecureOrigin(browser);
  await testTranslatedErrors(browser);
  await testInstallPushAndOffline(browser);
  await testFailover(browser);
  await browser.close();
  console.log("passed");
}

main();
