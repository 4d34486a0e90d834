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
const SVG_IMAGE = Buffer.from(
  '<svg xmlns="http://www.w3.org/2000/svg" width="64" height="64"><circle cx="32" cy="32" r="30"/></svg>',
);
// Three chunks.
const LARGE_FILE = Buffer.alloc(2_500_000, 7);

// Who reads German installs the page, is woken, loses the network, and reads on in French.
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
  await page.getByText("Alles in Ordnung").waitFor();
  await page.evaluate(() => navigator.serviceWorker.ready.then(() => {}));

  const { installabilityErrors } = await devtools.send("Page.getInstallabilityErrors");
  // Which every page of a test is.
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
  assert.equal(await notification.jsonValue(), "Eine Nachricht wartet auf dich.");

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
async function testTranslatedErrors(browser) {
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
  await alice
    .locator("input[type=file]")
    .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
  await alice.getByText("Das Relais kann es gerade nicht.").waitFor();
  await page.unroute("**/files/chunk");
  await page.route("**/files/*", (route) => (route.request().method() === "GET" ? route.abort() : route.continue()));
  await alice
    .locator("input[type=file]")
    .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
  await page.getByRole("article").nth(1).getByText("Das Relais kann es gerade nicht.").waitFor();
  await context.close();
}

// Who comes by plain HTTP from another machine gets the address, and is told why there are no phones; by day and night.
async function testInsecureOrigin(browser) {
  const page = await browser.newPage();
  const insecureUrl = `http://${HOST}:${new URL(address).port}`;
  await page.goto(insecureUrl);
  await page.getByText("Browsers encrypt only on pages that came by HTTPS").waitFor();
  assert.equal(await page.getByRole("article").count(), 0);
  const qrCodeUrl = await page
    .getByAltText("The address as a QR code")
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

async function main() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  // A camera that shows a test picture, which nobody has to allow.
  const args = ["--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"];
  args.push(`--host-resolver-rules=MAP ${HOST} ${new URL(address).hostname}`, "--no-proxy-server");
  const browser = await chromium.launch({ executablePath, args });
  for (const width of [1200, 360]) {
    const page = await browser.newPage({ viewport: { width, height: 800 } });
    const errors = [];
    page.on("pageerror", (error) => errors.push(error.message));
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    await page.goto(address);
    await page.getByText("All is well").waitFor();
    assert.equal(await page.getByRole("heading", { level: 1 }).textContent(), "Sun & Sons");
    const [alice, bob] = [page.getByRole("article").nth(0), page.getByRole("article").nth(1)];
    const nodes = await Promise.all([alice, bob].map((phone) => phone.getByText("connected to").textContent()));
    assert.notEqual(nodes[0], nodes[1], "two nodes");
    const send = async (label, text) => {
      const input = page.getByLabel(label);
      await input.fill(text);
      await input.press("Enter");
    };
    await send("Message from Alice to Bob", "hello bob");
    await bob.getByText("hello bob").waitFor();
    await send("Message from Bob to Alice", "hello alice");
    await alice.getByText("hello alice").waitFor();
    await alice.getByText("on disk on a majority").waitFor();
    await page.getByLabel("Call Bob from Alice").click();
    await page.getByLabel("Answer as Bob").click();
    for (const phone of [alice, bob]) {
      const picture = phone.locator("video.remote");
      await page.waitForFunction(
        (video) => video.videoWidth > 0 && video.currentTime > 0,
        await picture.elementHandle(),
      );
    }
    await bob.getByRole("button", { name: "End", exact: true }).click();
    await alice.locator("video.remote").waitFor({ state: "hidden" });
    await page
      .getByLabel("Send Bob a picture")
      .setInputFiles({ name: "sun.svg", mimeType: "image/svg+xml", buffer: SVG_IMAGE });
    const picture = bob.getByAltText("sun.svg");
    await picture.waitFor();
    assert.equal(await picture.evaluate((image) => image.decode().then(() => image.naturalWidth)), 64);
    await page.getByLabel("Send Alice a picture").setInputFiles({ name: "a.bin", mimeType: "", buffer: LARGE_FILE });
    await alice.getByRole("link", { name: "a.bin" }).waitFor();
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `fits ${width}`);
    assert.deepEqual(errors, []);
    await page.close();
  }
  await testInsecureOrigin(browser);
  await testTranslatedErrors(browser);
  await testInstallPushAndOffline(browser);
  await browser.close();
  console.log("passed");
}

main();
