// Tests the messaging page in Chromium. A new user sends a message to a radio, sees its status
// change and reads the reply. The user then signs in on a second device with the recovery phrase,
// blocks the radio, buys a plan, exports the messages and deletes the account. The page must fit a
// phone screen, work by keyboard and log no errors.
//
// Usage: node web_messages.js NODE_URL RADIO_NAME RADIO_REPLY. Prints "passed". Set SCREENSHOTS to
// a directory to save each view in narrow, wide, light and dark variants.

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

// Sends a message and returns the statuses that the page showed for it.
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
  const input = page.getByRole("textbox", { name: `Message ${radio}` });
  await input.fill(text);
  await input.press("Enter");
  await page.locator(".message-list").getByText("Delivered", { exact: true }).waitFor();
  return page.evaluate(() => window.seen);
}

// Buys a plan, with mocked billing responses.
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
  await page.getByRole("button", { name: "Messages left this month: 0" }).click();
  await page.getByRole("button", { name: "Buy" }).click();
  const qrCode = page.getByRole("img", { name: "QR code for payment" });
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
  // The page warns about expiry during the plan's last week.
  subscription.until = inDays(6);
  await page.reload();
  const day = new Date(1000 * subscription.until).getDate();
  await page.getByRole("button", { name: new RegExp(`^Your plan expires on .*\\b${day}\\b`) }).waitFor();
}

// Finds the radio on the map. The tiles, the radio's position and its `takes_texts` flag are
// mocked.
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
  await page.getByRole("button", { name: "Radio map" }).click();
  const map = page.getByRole("dialog");
  await map.getByRole("button", { name: "Zoom in" }).click();
  await page.waitForFunction(() => [...document.querySelectorAll("#map img")].every(({ complete }) => complete));
  // The standard tile coordinates of Vaduz.
  assert(tiles.has("/15/17250/11506.png"), [...tiles].join());
  await map.getByRole("link", { name: radio }).click();
  await map.waitFor({ state: "hidden" });
  // Markers must also work by keyboard after the map was dragged.
  await page.getByRole("button", { name: "Radio map" }).click();
  const { x, y } = await map.getByRole("application").boundingBox();
  await page.mouse.move(x + 90, y + 90);
  await page.mouse.down();
  await page.mouse.move(x + 40, y + 40, { steps: 4 });
  await page.mouse.up();
  await map.getByRole("link", { name: radio }).press("Enter");
  await map.waitFor({ state: "hidden" });
}

// Checks the radio's distance from Zurich and the warning about unencrypted messages.
async function testDistanceAndPlaintext(page) {
  await page.context().grantPermissions(["geolocation"]);
  await page.context().setGeolocation({ latitude: 47.37, longitude: 8.54 });
  const menu = page.getByLabel("Chat options");
  await menu.click();
  await page.getByRole("button", { name: "Show distance" }).click();
  await page.getByRole("button", { name: /^78(\.\d)?\skm → 109°$/ }).waitFor();
  const warning = page.getByText("The gateway’s owner and this relay can read them.");
  const plaintextButton = page.getByRole("button", { name: "Send without encryption" });
  assert(await warning.isHidden());
  await plaintextButton.click();
  await warning.waitFor();
  await page.getByRole("button", { name: "✓ Send without encryption" }).waitFor();
  await takeScreenshots(page, "unencrypted");
  await plaintextButton.click();
  await warning.waitFor({ state: "hidden" });
  await menu.click();
}

// Checks that the QR code and the link contain the user's Meshtastic contact.
async function testContact(page) {
  await page.getByRole("button", { name: "Share your contact" }).click();
  const url = await page.getByRole("link", { name: "Open in the Meshtastic app" }).getAttribute("href");
  const [prefix, contact] = url.split("#");
  assert.equal(prefix, "https://meshtastic.org/v/");
  assert(Buffer.from(contact, "base64url").includes("Ann [web]"));
  const qrCode = page.getByRole("img", { name: "QR code of your Meshtastic contact" });
  assert((await qrCode.evaluate((image) => image.decode().then(() => image.src))).endsWith(encodeURIComponent(url)));
  await takeScreenshots(page, "contact");
  await page.getByRole("button", { name: "Close" }).click();
}

// Accepts a new key for the radio, and then its real key again. Only the announcement is mocked.
async function testKeyChange(page) {
  const newKey = "KrDli4y6Ot9r4FrG+XzsAjMYVuOK6WUrThRYcg8vJXk=";
  const details = "**/api/v1/mesh/nodes/!*";
  let realKey;
  await page.route(details, async (route) => {
    const json = await (await route.fetch()).json();
    realKey ??= json.public_key;
    json.new_public_key = newKey;
    json.announced_keys.unshift({ public_key: newKey, first_heard: inDays(0), last_heard: inDays(0) });
    return route.fulfill({ json });
  });
  await page.reload();
  const review = page.getByRole("button", { name: "Review key" });
  await review.click();
  const dialog = page.getByRole("dialog");
  assert.deepEqual(await dialog.locator(".fingerprint").allTextContents(), [realKey, newKey]);
  await takeScreenshots(page, "keys");
  await dialog.getByRole("button", { name: "Accept this key" }).click();
  await review.waitFor({ state: "hidden" });
  await page.unrouteAll({ behavior: "wait" });
  await page.getByLabel("Chat options").click();
  await page.getByRole("button", { name: "Encryption key" }).click();
  assert.deepEqual(await dialog.locator(".fingerprint").allTextContents(), [newKey, realKey]);
  await dialog.getByText("Enter a key").click();
  await dialog.getByRole("textbox").fill(realKey);
  await dialog.getByRole("button", { name: "Save" }).click();
  await dialog.waitFor({ state: "hidden" });
}

// Creates an account. Fails with the page's own error message if the page shows one.
async function signUp(page, name) {
  const [form, error] = [page.locator("#sign-up"), page.locator("#welcome-error")];
  await form.getByLabel("Your name").fill(name);
  await form.getByRole("button", { name: "Create account" }).click();
  await page.locator("#mailbox:visible, #welcome-error:not(:empty)").waitFor({ timeout: 60_000 });
  assert.equal(await error.textContent(), "");
}

// Checks how messages to a radio that is out of range are shown. Their states are mocked.
async function testDeliveryStates(browser) {
  const page = await openMessagingPage(browser, 360, "block");
  const [node_id, at] = ["!0000002a", Date.now()];
  const message = (text, states, fields) => ({
    message_id: text,
    node_id,
    direction: "out",
    text,
    at,
    state: states.at(-1),
    states: states.map((state) => ({ state, at })),
    ...fields,
  });
  const messages = [
    message("Late", ["TRANSMITTED", "FAILED", "DELIVERED"], { is_refunded: true }),
    message("Lost", ["TRANSMITTED", "FAILED"], { is_refunded: true, reason: "no_acknowledgement" }),
    message("First", ["TRANSMITTED"], { is_waiting_for_radio: true }),
    message("Second", ["QUEUED"], { is_waiting_for_radio: true }),
  ];
  // The first poll returns the messages, also if the page repeats it. The second reports a restore,
  // after which the page must check its registration. Later polls get no response.
  let hasCheckedAccount = false;
  page.on("request", (request) => (hasCheckedAccount ||= request.url().endsWith("/mesh/account")));
  const thirdPoll = page.waitForRequest(/messages\/changes\?after=2&/, { timeout: 120_000 });
  await page.route("**/messages/changes?*", (route) => {
    const after = new URL(route.request().url()).searchParams.get("after");
    if (after === "0") route.fulfill({ json: { messages, after: 1, epoch: 0 } });
    if (after === "1") {
      hasCheckedAccount = false;
      route.fulfill({ json: { messages: [], after: 2, epoch: 7 } });
    }
  });
  await page.route(`**/nodes/${node_id}`, (route) => route.fulfill({ json: { node_id } }));
  await signUp(page, "Ben");
  await thirdPoll;
  assert(hasCheckedAccount, "the page checks its registration in a new epoch");
  await page.getByRole("link", { name: node_id }).click();
  for (const [text, label, notes] of [
    ["Late", "Delivered late", /Refunded/],
    ["Lost", "Not delivered", /didn’t respond.*Refunded/s],
    ["First", "Waiting for the radio", /^(?!.*(back in range|Refunded))/s],
    ["Second", "Waiting for the radio", /back in range, until/],
  ]) {
    const item = page.locator(".message-list li", { has: page.getByText(text, { exact: true }) });
    const { width } = await item.getByText(label, { exact: true }).boundingBox();
    assert(width > 1, `"${label}" is visible, and not only to screen readers`);
    assert.match(await item.innerText(), notes);
  }
  assert(await fitsViewport(page));
  await takeScreenshots(page, "delivery-states");
  await page.close();
}

// Checks that the page reports a stranger's noise, which keeps a real text locked. The feed is mocked.
async function testLockedText(browser) {
  const page = await openMessagingPage(browser, 360, "block");
  const text = { message_id: "real", node_id: "!0000002a", direction: "in", state: "RECEIVED", states: [] };
  const noise = { ...text, message_id: "noise", sealed: { packet_id: 1, payload: "A".repeat(40) } };
  const pages = [[noise, { ...text, is_locked: true }], [{ ...text, text: "Come and get me" }]];
  await page.route("**/messages/changes?*", (route) => {
    const after = Number(new URL(route.request().url()).searchParams.get("after"));
    const messages = pages[after]?.map((message) => ({ ...message, at: Date.now() }));
    if (messages) route.fulfill({ json: { messages, after: after + 1, epoch: 0 } });
  });
  await page.route(`**/nodes/${text.node_id}`, (route) => route.fulfill({ json: { node_id: text.node_id } }));
  const report = new Promise((resolve) => page.route("**/messages/noise?reason=undecryptable", resolve));
  await signUp(page, "Cleo");
  await page.getByRole("link", { name: text.node_id }).click();
  const chat = page.locator("#chat .message-list");
  await chat.getByText("Locked:").waitFor();
  await takeScreenshots(page, "locked");
  await (await report).fulfill({ json: {} });
  await chat.getByText("Come and get me").waitFor();
  assert.equal(await chat.getByText("Locked:").count(), 0);
  await page.close();
}

// Checks that the page replaces a push subscription that the browser has dropped or changed:
// https://github.com/binwiederhier/ntfy/issues/1533. The browser's push service is mocked.
async function testPushRenewal(browser) {
  const page = await openMessagingPage(browser, 360, "block");
  await page.addInitScript(() => {
    const current = () => {
      const { endpoint } = localStorage;
      const unsubscribe = async () => delete localStorage.endpoint;
      return endpoint ? { endpoint, unsubscribe, toJSON: () => ({ endpoint }) } : null;
    };
    const subscribe = async () => {
      localStorage.endpoint = "new";
      return current();
    };
    const pushManager = { getSubscription: async () => current(), subscribe };
    Object.defineProperty(navigator.serviceWorker, "ready", { value: Promise.resolve({ pushManager }) });
    Object.defineProperty(Notification, "permission", { value: "granted" });
  });
  const updates = [];
  await page.route("**/mesh/push", (route) => {
    if (route.request().method() === "GET") return route.fallback();
    updates.push(route.request().postDataJSON()?.endpoint ?? "deleted");
    route.fulfill({ json: {} });
  });
  const toggle = (isOn) => page.locator(`#toggle-notifications[aria-pressed=${isOn}]`);
  const reopen = async (changeSubscription, isOn) => {
    await page.evaluate(changeSubscription);
    await page.reload();
    await page.getByRole("button", { name: "Cleo" }).click();
    await toggle(isOn).waitFor();
  };
  await signUp(page, "Cleo");
  await reopen(() => {}, false);
  await toggle(false).click();
  await toggle(true).waitFor();
  await reopen(() => {}, true);
  await reopen(() => (localStorage.endpoint = "changed"), true);
  await reopen(() => delete localStorage.endpoint, true);
  await toggle(true).click();
  await toggle(false).waitFor();
  await reopen(() => {}, false);
  assert.deepEqual(updates, ["new", "changed", "new", "deleted"]);
  await page.close();
}

// Checks that a page that returns from the background does not wait for a dead long poll:
// https://github.com/binwiederhier/ntfy/issues/1203.
async function testReturnFromBackground(browser) {
  const page = await openMessagingPage(browser, 360, "block");
  const longPoll = /messages\/changes\?.*wait=50/;
  await page.route(longPoll, () => {});
  await Promise.all([page.waitForRequest(longPoll, { timeout: 90_000 }), signUp(page, "Dan")]);
  await Promise.all([
    page.waitForRequest(longPoll, { timeout: 15_000 }),
    page.evaluate(() => document.dispatchEvent(new Event("visibilitychange"))),
  ]);
  await page.close();
}

// Checks that "No connection" depends on the relay's responses, and not on the browser's opinion.
async function testConnectionStatus(browser) {
  const page = await openMessagingPage(browser, 360, "block");
  await page.addInitScript(() => Object.defineProperty(navigator, "onLine", { value: false }));
  await page.reload();
  const nextPoll = () => page.waitForRequest(/messages\/changes\?.*wait=50/, { timeout: 90_000 });
  const dispatch = (type) => page.evaluate((type) => dispatchEvent(new Event(type)), type);
  await Promise.all([nextPoll(), signUp(page, "Eve")]);
  const notice = page.getByText("No connection");
  assert(await notice.isHidden(), "the relay responds although the browser is offline");
  for (const type of ["offline", "online"]) {
    await Promise.all([nextPoll(), dispatch(type)]);
    assert(await notice.isHidden(), `the relay responds after the ${type} event`);
  }
  // Chromium logs each failed request as an error.
  page.removeAllListeners("console");
  await page.route("**/api/v1/**", (route) => route.abort());
  await dispatch("offline");
  await notice.waitFor({ timeout: 15_000 });
  await page.unrouteAll();
  await notice.waitFor({ state: "hidden" });
  await page.close();
}

async function main() {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const phone = await openMessagingPage(browser, 360);
  await phone.getByRole("button", { name: "Create account" }).waitFor();
  await takeScreenshots(phone, "welcome");
  await phone.getByLabel("Your name").first().fill("Ann");
  await phone.keyboard.press("Enter");
  // The name appears after the radio has broadcast its node info.
  await phone.getByRole("link", { name: radio }).click({ timeout: 90_000 });
  const states = await sendMessage(phone, "Grüße an die Hütte");
  // One poll may return two changes, and then the page never shows the state in between.
  const transmitted = states.some((state) => state.startsWith("TRANSMITTED")) ? ["TRANSMITTED ✓✓"] : [];
  const expected = ["QUEUED ✓", ...transmitted, "DELIVERED ✓✓"];
  assert.deepEqual(
    states.filter((state) => expected.includes(state)),
    expected,
  );
  await phone.locator(".message-list li:not(.outgoing)").getByText(reply).waitFor();
  const input = phone.getByRole("textbox", { name: `Message ${radio}` });
  await input.fill("ü".repeat(101));
  await phone.getByText("202 / 200").waitFor();
  assert(await phone.getByRole("button", { name: "Send", exact: true }).isDisabled());
  assert(await fitsViewport(phone));
  await takeScreenshots(phone, "chat");

  await phone.getByRole("link", { name: "Back to all radios" }).click();
  await takeScreenshots(phone, "radios");
  await testContact(phone);
  await phone.getByRole("button", { name: "Back up your recovery phrase" }).click();
  const wordItems = phone.locator("#recovery-phrase li");
  await wordItems.last().waitFor();
  const words = await wordItems.allTextContents();
  await phone.getByRole("button", { name: "I’ve written it down" }).click();
  await phone.locator("#phrase-reminder").waitFor({ state: "hidden" });

  // Block service workers, because their requests would bypass the mocks in `testPayment`.
  const desktop = await openMessagingPage(browser, 1200, "block");
  await desktop.getByText("I already have an account").click();
  await desktop.getByLabel("Enter your 12-word recovery phrase").fill(words.join(" "));
  await desktop.getByRole("button", { name: "Sign in" }).click();
  await desktop.getByRole("link", { name: radio }).click();
  const chat = desktop.locator("#chat .message-list");
  for (const text of ["Grüße an die Hütte", reply]) await chat.getByText(text, { exact: true }).waitFor();

  await phone.locator("#open-account").click();
  await phone.getByRole("button", { name: "Sign out" }).click();
  await phone.getByRole("button", { name: "Create account" }).waitFor();

  const menu = desktop.getByLabel("Chat options");
  await menu.click();
  await desktop.getByRole("button", { name: "Block", exact: true }).click();
  await desktop.getByText("one of you has blocked the other").waitFor();
  await desktop.getByRole("button", { name: "Unblock" }).click();
  await desktop.getByRole("textbox", { name: `Message ${radio}` }).waitFor();
  await testKeyChange(desktop);
  await testPayment(desktop);
  await testMap(desktop);
  await testDistanceAndPlaintext(desktop);
  await desktop.getByRole("button", { name: "Ann" }).click();
  const download = desktop.waitForEvent("download");
  await desktop.getByRole("button", { name: "Export messages" }).click();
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
  await desktop.getByRole("button", { name: "Delete chat" }).click();
  await chat.locator("li").waitFor({ state: "detached" });
  await desktop.getByRole("button", { name: "Ann" }).click();
  await desktop.getByRole("button", { name: "Delete account" }).click();
  await desktop.getByRole("button", { name: "Create account" }).waitFor();
  await testDeliveryStates(browser);
  await testLockedText(browser);
  await testPushRenewal(browser);
  await testReturnFromBackground(browser);
  await testConnectionStatus(browser);
  assert.deepEqual(errors, []);
  await browser.close();
  console.log("passed");
}

main();
