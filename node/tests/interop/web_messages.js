// The messaging page in a real browser: somebody who has never been there writes to a radio, sees the ticks move, and
// reads the answer; comes back by twelve words on another device; blocks the radio, pays for a plan, keeps a copy; and
// leaves nothing behind. It fits a phone's width, works by keyboard, and reports no errors.
//
// node messages.js ADDRESS RADIO ANSWER: the radio's name, and what it answers. Prints "passed".
// Where SCREENSHOTS names a folder, each view is kept there: narrow and wide, light and dark.

const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const { readFileSync } = require("node:fs");
const { chromium } = require("playwright-core");

const [, , address, radio, reply] = process.argv;
const errors = [];

async function openMessagingPage(browser, width, serviceWorkers = "allow") {
  const context = await browser.newContext({ viewport: { width, height: 720 }, serviceWorkers });
  const page = await context.newPage();
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  page.on("dialog", (dialog) => dialog.accept());
  await page.goto(address);
  await page.getByRole("link", { name: "Radio messages" }).click();
  return page;
}

const inDays = (days) => Math.round(Date.now() / 1000) + days * 86_400;
const fitsViewport = (page) => page.evaluate(() => document.documentElement.scrollWidth <= innerWidth);

async function takeScreenshots(page, view) {
  const folder = process.env.SCREENSHOTS;
  if (!folder) return;
  const before = page.viewportSize();
  for (const [size, width] of Object.entries({ narrow: 360, wide: 1200 })) {
    await page.setViewportSize({ ...before, width });
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: `${folder}/messages-${view}-${size}-${colorScheme}.png`, animations: "disabled" });
    }
  }
  await page.setViewportSize(before);
}

// Answers what the message went through, as it was seen.
async function sendMessage(page, text) {
  await page.evaluate(() => {
    window.seen = [];
    const recordStatus = () => {
      const state = [...document.querySelectorAll(".message-list .message-status")].at(-1);
      const shown = state && `${state.dataset.status} ${state.querySelector(".status-icon").textContent}`;
      if (shown && window.seen.at(-1) !== shown) window.seen.push(shown);
    };
    new MutationObserver(recordStatus).observe(document.querySelector(".message-list"), {
      childList: true,
      subtree: true,
    });
  });
  const input = page.getByRole("textbox", { name: `Write to ${radio}` });
  await input.fill(text);
  await input.press("Enter");
  await page.locator(".message-list").getByText("the radio has it", { exact: true }).waitFor();
  return page.evaluate(() => window.seen);
}

// Pays for a plan at a billing server that is not there: what the page needs of it is answered here.
async function testPayment(page) {
  const plan = { name: "wanderer", messages: 50, answers: null, nodes: null, members: null, api: false, price: "4.99" };
  const checkout = "https://pay.example.org/i/1";
  const order = { order_id: "1", checkout, amount: "4.99", currency: "USD", state: "open" };
  const subscription = {
    plan,
    until: inDays(8),
    messages_left: 0,
    answers_left: null,
    resting: [],
    webhooks_off: 0,
    nodes: [],
  };
  const responses = { "mesh/plans": { plans: [plan], currency: "USD" }, "mesh/billing/invoices": order };
  responses["mesh/billing/invoices/1"] = order;
  responses["mesh/billing/subscription"] = subscription;
  for (const [path, json] of Object.entries(responses))
    await page.route(`**/api/v1/${path}`, (route) => route.fulfill({ json }));
  await page.reload();
  await page.getByRole("button", { name: "0 messages left" }).click();
  await page.getByRole("button", { name: "Buy" }).click();
  const qrCode = page.getByRole("img", { name: "Where it is paid" });
  await qrCode.waitFor();
  assert(await qrCode.evaluate((image) => image.decode().then(() => image.src.endsWith(encodeURIComponent("/i/1")))));
  assert.equal(await page.getByRole("link", { name: "Pay", exact: true }).getAttribute("href"), checkout);
  assert(
    (await page.getByRole("link", { name: "Pay", exact: true }).boundingBox()).height >= 48,
    "the touch target is at least 48 px high",
  );
  await takeScreenshots(page, "pay");
  order.state = "paid";
  await page.getByRole("button", { name: "Receipt" }).waitFor();
  assert(await qrCode.isHidden());
  await page.getByRole("button", { name: "Close" }).click();
  // In its last week the plan says so, unasked.
  subscription.until = inDays(6);
  await page.reload();
  const day = new Date(1000 * subscription.until).getDate();
  await page.getByRole("button", { name: new RegExp(`^Your plan ends on .*\\b${day}\\b`) }).waitFor();
}

// Finds the radio on a map whose tiles are answered here, as is where the radio is, and that it takes texts in clear.
async function testMap(page) {
  const tiles = new Set();
  const pixel = Buffer.from("R0lGODlhAQABAAAAACwAAAAAAQABAAA=", "base64");
  await page.route("https://tiles.example.org/**", (route) => {
    tiles.add(new URL(route.request().url()).pathname);
    return route.fulfill({ contentType: "image/gif", body: pixel });
  });
  await page.route("**/api/v1/mesh/nodes", async (route) => {
    const json = await (await route.fetch()).json();
    for (const node of json.nodes) Object.assign(node, { position: [47.14, 9.52], takes_texts: true });
    return route.fulfill({ json });
  });
  await page.reload();
  await page.getByRole("button", { name: "Map of the radios" }).click();
  const map = page.getByRole("dialog");
  await map.getByRole("button", { name: "Closer" }).click();
  await page.waitForFunction(() => [...document.querySelectorAll("#map img")].every(({ complete }) => complete));
  // Vaduz, as every tile server has it.
  assert(tiles.has("/15/17250/11506.png"), [...tiles].join());
  await map.getByRole("link", { name: radio }).click();
  await map.waitFor({ state: "hidden" });
  // By keyboard too, also after the map was moved by hand.
  await page.getByRole("button", { name: "Map of the radios" }).click();
  const { x, y } = await map.getByRole("application").boundingBox();
  await page.mouse.move(x + 90, y + 90);
  await page.mouse.down();
  await page.mouse.move(x + 40, y + 40, { steps: 4 });
  await page.mouse.up();
  await map.getByRole("link", { name: radio }).press("Enter");
  await map.waitFor({ state: "hidden" });
}

// Of that radio: how far it is from Zurich, and who can read what is written to it in clear.
async function testDistanceAndPlaintext(page) {
  await page.context().grantPermissions(["geolocation"]);
  await page.context().setGeolocation({ latitude: 47.37, longitude: 8.54 });
  const menu = page.getByLabel("More about this radio");
  await menu.click();
  await page.getByRole("button", { name: "How far is it?" }).click();
  await page.getByRole("button", { name: /^78(\.\d)?\skm → 109°$/ }).waitFor();
  const warning = page.getByText("Whoever runs that gateway can read it, and so can this relay.");
  const plaintextButton = page.getByRole("button", { name: "Write in clear" });
  assert(await warning.isHidden());
  await plaintextButton.click();
  await warning.waitFor();
  await page.getByRole("button", { name: "✓ Write in clear" }).waitFor();
  await takeScreenshots(page, "unencrypted");
  await plaintextButton.click();
  await warning.waitFor({ state: "hidden" });
  await menu.click();
}

async function main() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const phone = await openMessagingPage(browser, 360);
  await phone.getByRole("button", { name: "Begin" }).waitFor();
  await takeScreenshots(phone, "welcome");
  await phone.getByLabel("Your name").first().fill("Ann");
  await phone.keyboard.press("Enter");
  // Names are there once the radio has said who it is.
  await phone.getByRole("link", { name: radio }).click({ timeout: 90_000 });
  const states = await sendMessage(phone, "Grüße an die Hütte");
  const expected = ["QUEUED ✓", "TRANSMITTED ✓✓", "DELIVERED ✓✓"];
  assert.deepEqual(
    states.filter((state) => expected.includes(state)),
    expected,
  );
  await phone.locator(".message-list li:not(.outgoing)").getByText(reply).waitFor();
  const input = phone.getByRole("textbox", { name: `Write to ${radio}` });
  await input.fill("ü".repeat(101));
  await phone.getByText("202 / 200").waitFor();
  assert(await phone.getByRole("button", { name: "Send", exact: true }).isDisabled());
  assert(await fitsViewport(phone));
  await takeScreenshots(phone, "chat");

  await phone.getByRole("link", { name: "All radios" }).click();
  await takeScreenshots(phone, "radios");
  await phone.getByRole("button", { name: "Write down your twelve words" }).click();
  const wordItems = phone.locator("#recovery-phrase li");
  await wordItems.last().waitFor();
  const words = await wordItems.allTextContents();
  await phone.getByRole("button", { name: "I have written them down" }).click();

  // Else what the worker asks for is not answered here: see `pay`.
  const desktop = await openMessagingPage(browser, 1200, "block");
  await desktop.getByText("I have twelve words").click();
  await desktop.getByLabel("Your twelve words").fill(words.join(" "));
  await desktop.getByRole("button", { name: "Sign in" }).click();
  await desktop.getByRole("link", { name: radio }).click();
  const chat = desktop.locator(".message-list");
  for (const text of ["Grüße an die Hütte", reply]) await chat.getByText(text, { exact: true }).waitFor();

  await phone.getByRole("button", { name: "Sign out" }).click();
  await phone.getByRole("button", { name: "Begin" }).waitFor();

  const menu = desktop.getByLabel("More about this radio");
  await menu.click();
  await desktop.getByRole("button", { name: "Block", exact: true }).click();
  await desktop.getByText("You and this radio do not write").waitFor();
  await desktop.getByRole("button", { name: "Unblock" }).click();
  await desktop.getByRole("textbox", { name: `Write to ${radio}` }).waitFor();
  await testPayment(desktop);
  await testMap(desktop);
  await testDistanceAndPlaintext(desktop);
  await desktop.getByRole("button", { name: "Ann" }).click();
  const download = desktop.waitForEvent("download");
  await desktop.getByRole("button", { name: "Save all messages" }).click();
  const { messages } = JSON.parse(readFileSync(await (await download).path(), "utf8"));
  assert.deepEqual(
    messages.map(({ text }) => text),
    ["Grüße an die Hütte", reply],
  );
  await desktop.getByRole("button", { name: "Close" }).click();
  await chat.getByText(reply, { exact: true }).click();
  await chat.getByRole("button", { name: "Delete" }).click();
  await chat.getByText(reply, { exact: true }).waitFor({ state: "detached" });
  await menu.click();
  await desktop.getByRole("button", { name: "Delete these messages" }).click();
  await chat.locator("li").waitFor({ state: "detached" });
  await desktop.getByRole("button", { name: "Ann" }).click();
  await desktop.getByRole("button", { name: "Delete this account" }).click();
  await desktop.getByRole("button", { name: "Begin" }).waitFor();
  assert.deepEqual(errors, []);
  await browser.close();
  console.log("passed");
}

main();
