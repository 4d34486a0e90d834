// Tests the code that the pages share, under the conditions of real devices: a wrong clock, slow
// storage, an impatient user, unexpected errors, and the notifications of iOS.
//
// Usage: node web_conditions.js NODE_URL [TEST...]. Prints "passed".

const assert = require("node:assert/strict");
const helpers = require("./browser.js");

const { MessengerPage, PHONE, assertCallWorks, assertPresentable, launch, newProfile, run, startChat } = helpers;
const [, , origin, ...chosen] = process.argv;
const MINUTE_MS = 60_000;
const CLOCK_WARNING = "This device’s clock is wrong";
const errors = [];

async function openMessenger(browser, clockErrorMs = 0) {
  const context = await newProfile(browser, errors, { viewport: PHONE });
  if (clockErrorMs) await context.clock.setSystemTime(Date.now() + clockErrorMs);
  const user = new MessengerPage(await context.newPage());
  await user.root.goto(`${origin}/app`);
  return user;
}

async function openWorker(browser) {
  const { root: page } = await openMessenger(browser);
  await page.evaluate(() => navigator.serviceWorker.ready.then(() => {}));
  return [page, page.context().serviceWorkers()[0]];
}

async function wrongClock(browser) {
  const [anna, ben] = [await openMessenger(browser, 10 * MINUTE_MS), await openMessenger(browser, -10 * MINUTE_MS)];
  await anna.register("Anna");
  await ben.register("Ben");
  await anna.savePhrase();
  for (const user of [anna, ben]) await user.root.getByText(CLOCK_WARNING).waitFor();
  await assertPresentable(anna.root, "wrong-clock");
  await startChat(ben, anna);
  await assertCallWorks(anna, ben);
  await assertCallWorks(ben, anna);

  // Ben corrects his clock in the phone's settings, and returns to the open app.
  await ben.root.clock.setSystemTime(Date.now());
  await ben.root.evaluate(() => document.dispatchEvent(new Event("visibilitychange")));
  await ben.root.getByText(CLOCK_WARNING).waitFor({ state: "hidden" });
  await assertCallWorks(anna, ben);
  await ben.send("Right on time");
  await anna.message("Right on time").waitFor();

  const recovered = await openMessenger(browser, -24 * 60 * MINUTE_MS);
  await recovered.root.getByText("I already have an account").click();
  await recovered.enterPhrase(anna.phrase, "Sign in");
  await recovered.chatRow("Ben").waitFor({ state: "attached" });
}

// The response arrives just before the worker's timeout, which ends while the worker stores it.
async function slowPage(browser) {
  const [page, worker] = await openWorker(browser);
  await worker.evaluate(() => {
    const after = (ms, value) => new Promise((resolve) => setTimeout(resolve, ms, value));
    const [realFetch, { put }] = [fetch, Cache.prototype];
    self.fetch = (...args) => after(2000).then(() => realFetch(...args));
    Cache.prototype.put = function (...args) {
      return put.apply(this, args).then(() => after(1500));
    };
  });
  const response = await page.reload();
  assert.ok(response.fromServiceWorker());
  assert.match(response.headers()["content-security-policy"], /default-src 'none'/);
  await page.locator("#first-name").waitFor();
}

// WebKit has no `renotify`, does not replace by tag, and ignores `close` for the first 30 s.
async function iosNotifications(browser) {
  const [, worker] = await openWorker(browser);
  const [duringCall, afterCall, afterMessages] = await worker.evaluate(async () => {
    let [now, shown, most] = [Date.now(), [], 0];
    delete Notification.prototype.renotify;
    Date.now = () => now;
    self.setTimeout = (action, ms) => action((now += ms));
    registration.getNotifications = async ({ tag }) => shown.filter((it) => it.tag === tag);
    registration.showNotification = async (_, options) => {
      const shownAt = now;
      const notification = { ...options, close: () => now - shownAt < 30_000 || shown.splice(shown.indexOf(notification), 1) };
      most = Math.max(most, shown.push(notification));
    };
    await self.ring();
    const results = [most, shown.map(({ body }) => body)];
    for (let count = 0; count < 3; count++) {
      now += 120_000;
      await self.announceMessage();
    }
    return [...results, shown.map(({ body }) => body)];
  });
  assert.deepEqual([duringCall, afterCall], [1, ["You had a call."]]);
  assert.deepEqual(afterMessages, ["You had a call.", "You have a new message."]);
}

// Both clicks of a double click reach the page, although the action is done after the first.
async function impatientUser(browser) {
  const { root: page } = await openMessenger(browser);
  await page.locator("#first-name").waitFor();
  await page.evaluate(async () => {
    const { bindAction } = await import(new URL("../actions.js", document.querySelector("script[type=module]").src));
    document.body.innerHTML = "<button id=quick>1</button><button id=slow>2</button><form><button>3</button></form>";
    window.runs = [];
    bindAction(document.querySelector("#quick"), () => window.runs.push("quick"));
    bindAction(document.querySelector("#slow"), () => new Promise(() => window.runs.push("slow")));
    bindAction(document.querySelector("form"), () => window.runs.push("form"));
  });
  for (const selector of ["#quick", "#slow", "form button"]) await page.dblclick(selector);
  // A page may enable a button again when it renders.
  await page.locator("#slow").evaluate((button) => Object.assign(button, { disabled: false }).click());
  await page.click("#quick");
  assert.deepEqual(await page.evaluate(() => window.runs), ["quick", "slow", "form", "quick"]);
}

async function unknownError(browser) {
  const problem = { status: 409, code: "code_of_a_later_release", detail: "expected u32" };
  for (const [path, route, input, button] of [
    ["app", "**/auth/register", "#first-name", "#register button"],
    ["messages", "**/mesh/auth/token", "#name", "#sign-up button"],
  ]) {
    const page = await (await newProfile(browser, errors, { serviceWorkers: "block" })).newPage();
    await page.route(route, (request) => request.fulfill({ status: 409, json: problem }));
    await page.goto(`${origin}/${path}`);
    await page.fill(input, "Anna");
    await page.click(button);
    const alert = page.locator("#welcome [role=alert]:visible:not(:empty)");
    assert.match(await alert.textContent(), /^Something went wrong\. Try again/, path);
  }
}

run(async () => {
  const tests = { wrongClock, slowPage, iosNotifications, impatientUser, unknownError };
  const browser = await launch();
  for (const name of chosen.length ? chosen : Object.keys(tests)) {
    await tests[name](browser);
    for (const context of browser.contexts()) await context.close();
  }
  assert.deepEqual(errors, []);
  await browser.close();
});
