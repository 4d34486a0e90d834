// The page at a node's address in a real browser: two phones talk over two nodes; it fits a phone's width, works by
// keyboard, and reports no errors. It speaks the reader's language, and opens without a network.
//
// node page.js ADDRESS. Prints "passed".

const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");

const [, , address] = process.argv;

// A name of the node that the browser does not take for this machine.
const HOST = "relay.test";
const SUN = Buffer.from('<svg xmlns="http://www.w3.org/2000/svg" width="64" height="64"><circle cx="32" cy="32" r="30"/></svg>');
// Three chunks.
const LARGE = Buffer.alloc(2_500_000, 7);

// Who reads German installs the page, is woken, loses the network, and reads on in French.
async function keep(browser) {
  const context = await browser.newContext({ locale: "de-DE", permissions: ["notifications"] });
  const page = await context.newPage();
  const devtools = await context.newCDPSession(page);
  const registered = new Promise((resolve) => {
    devtools.on("ServiceWorker.workerRegistrationUpdated", ({ registrations: [one] }) => one && resolve(one));
  });
  await devtools.send("ServiceWorker.enable");
  await page.goto(address);
  await page.getByText("Alles in Ordnung").waitFor();
  await page.evaluate(() => navigator.serviceWorker.ready.then(() => {}));

  const { installabilityErrors } = await devtools.send("Page.getInstallabilityErrors");
  // Which every page of a test is.
  assert.deepEqual(installabilityErrors.filter(({ errorId }) => errorId !== "in-incognito"), []);

  const { registrationId } = await registered;
  await devtools.send("ServiceWorker.deliverPushMessage", { origin: new URL(address).origin, registrationId, data: "1" });
  const shown = await page.waitForFunction(async () => {
    const registration = await navigator.serviceWorker.ready;
    return (await registration.getNotifications())[0]?.body;
  });
  assert.equal(await shown.jsonValue(), "Eine Nachricht wartet auf dich.");

  await context.setOffline(true);
  await page.reload();
  await page.getByText("Es antwortet nicht").waitFor();
  assert.equal(await page.locator("#address").textContent(), address.replace(/\/$/, ""));
  await context.setOffline(false);
  await page.getByRole("link", { name: "Français" }).click();
  await page.getByText("Tout va bien").waitFor();
  assert.equal(await page.locator("html").getAttribute("lang"), "fr");
  await context.close();
}

// Who reads German is told in German why something did not go: by the relay's code, and where nothing answers.
async function refuse(browser) {
  const context = await browser.newContext({ locale: "de-DE", serviceWorkers: "block" });
  const page = await context.newPage();
  await page.goto(address);
  const alice = page.getByRole("article").first();
  await page.locator("article:nth-of-type(2) input[name=text]:enabled").waitFor();
  const text = alice.locator("input[name=text]");
  // More than anybody can type there.
  await text.evaluate((input) => (input.value = "x".repeat(800 * 1024)));
  await text.press("Enter");
  await alice.getByText("Es ist zu groß für dieses Relais.").waitFor();
  await page.route("**/files/chunk", (route) => route.abort());
  await alice.locator("input[type=file]").setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SUN });
  await alice.getByText("Das Relais kann es gerade nicht.").waitFor();
  await page.unroute("**/files/chunk");
  await page.route("**/files/*", (route) => (route.request().method() === "GET" ? route.abort() : route.continue()));
  await alice.locator("input[type=file]").setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SUN });
  await page.getByRole("article").nth(1).getByText("Das Relais kann es gerade nicht.").waitFor();
  await context.close();
}

// Who comes by plain HTTP from another machine gets the address, and is told why there are no phones; by day and night.
async function visit(browser) {
  const page = await browser.newPage();
  const elsewhere = `http://${HOST}:${new URL(address).port}`;
  await page.goto(elsewhere);
  await page.getByText("Browsers encrypt only on pages that came by HTTPS").waitFor();
  assert.equal(await page.getByRole("article").count(), 0);
  const code = await page.getByAltText("The address as a QR code").evaluate((image) => image.decode().then(() => image.src));
  assert.equal(new URL(code).searchParams.get("text"), elsewhere);
  for (const colorScheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    const colours = await page.evaluate(() => ["backgroundColor", "color"].map((of) => getComputedStyle(document.body)[of]));
    const areDark = colours.map((colour) => colour.match(/\d+/g).every((part) => part < 128));
    assert.deepEqual(areDark, [colorScheme === "dark", colorScheme === "light"], `${colorScheme}: ${colours}`);
  }
  await page.close();
}

async function main() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  // A camera that shows a test picture, which nobody has to allow.
  const args = ["--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"];
  args.push(`--host-resolver-rules=MAP ${HOST} ${new URL(address).hostname}`, "--no-proxy-server");
  const browser = await chromium.launch({ executablePath, args });
  for (const width of [1200, 360]) {
    const page = await browser.newPage({ viewport: { width, height: 800 } });
    const wrong = [];
    page.on("pageerror", (error) => wrong.push(error.message));
    page.on("console", (message) => message.type() === "error" && wrong.push(message.text()));
    await page.goto(address);
    await page.getByText("All is well").waitFor();
    assert.equal(await page.getByRole("heading", { level: 1 }).textContent(), "Sun & Sons");
    const [alice, bob] = [page.getByRole("article").nth(0), page.getByRole("article").nth(1)];
    const nodes = await Promise.all([alice, bob].map((phone) => phone.getByText("connected to").textContent()));
    assert.notEqual(nodes[0], nodes[1], "two nodes");
    const write = async (label, text) => {
      const input = page.getByLabel(label);
      await input.fill(text);
      await input.press("Enter");
    };
    await write("Message from Alice to Bob", "hello bob");
    await bob.getByText("hello bob").waitFor();
    await write("Message from Bob to Alice", "hello alice");
    await alice.getByText("hello alice").waitFor();
    await alice.getByText("on disk on a majority").waitFor();
    await page.getByLabel("Call Bob from Alice").click();
    await page.getByLabel("Answer as Bob").click();
    for (const phone of [alice, bob]) {
      const picture = phone.locator("video.other");
      await page.waitForFunction((video) => video.videoWidth > 0 && video.currentTime > 0, await picture.elementHandle());
    }
    await bob.getByRole("button", { name: "End", exact: true }).click();
    await alice.locator("video.other").waitFor({ state: "hidden" });
    await page.getByLabel("Send Bob a picture").setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SUN });
    const picture = bob.getByAltText("sun.svg");
    await picture.waitFor();
    assert.equal(await picture.evaluate((image) => image.decode().then(() => image.naturalWidth)), 64);
    await page.getByLabel("Send Alice a picture").setInputFiles({ name: "a.bin", mimeType: "", buffer: LARGE });
    await alice.getByRole("link", { name: "a.bin" }).waitFor();
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `fits ${width}`);
    assert.deepEqual(wrong, []);
    await page.close();
  }
  await visit(browser);
  await refuse(browser);
  await keep(browser);
  await browser.close();
  console.log("passed");
}

main();
