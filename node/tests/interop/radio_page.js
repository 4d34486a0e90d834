// Tests in Chromium that the radio page keeps its account, shows what is true, and is safe to click
// twice. The script also plays a BTCPay server, which can be slow, fail and hang. The plans and the
// channel that the node needs are in node/tests/commands/radio_page_interop.rs.
//
// Usage: node radio_page.js NODE_URL BTCPAY_PORT RADIO_NAME. Exits with 1 if a test fails.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { json } = require("node:stream/consumers");
const { after, afterEach, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { PHONE, assertPresentable, launch, newProfile } = require("./browser.js");

const [, , nodeUrl, btcPayPort, radioName] = process.argv;
const pageUrl = new URL("messages", nodeUrl).href;
const UNLISTED = "!0000002a";
const TEN_MINUTES_MS = 600_000;

/** The invoice endpoints of BTCPay's Greenfield API. It sends no webhooks, so the relay must poll. */
const btcPay = {
  invoices: [],
  /** A delay in milliseconds, "fail" or "hang". */
  fault: 0,
  server: createServer(async (request, response) => {
    const { fault, invoices } = btcPay;
    if (fault === "hang") return;
    if (fault === "fail") return void response.writeHead(500).end("System.Exception");
    const orderId = new URL(request.url, nodeUrl).searchParams.get("orderId");
    let result = invoices.filter(({ metadata }) => metadata.orderId === orderId);
    if (request.method === "POST") {
      const [body, id] = [await json(request), crypto.randomUUID()];
      result = { ...body, id, status: "New", checkoutLink: `https://pay.example.org/i/${id}` };
      invoices.push(result);
    }
    await sleep(fault);
    response.end(JSON.stringify(result));
  }),
};

let browser;
const errors = [];

before(async () => {
  await once(btcPay.server.listen(btcPayPort, "127.0.0.1"), "listening");
  browser = await launch();
});
afterEach(async () => {
  Object.assign(btcPay, { invoices: [], fault: 0 });
  for (const context of browser.contexts()) await context.close();
  assert.deepEqual(errors.splice(0), []);
});
after(async () => {
  btcPay.server.close().closeAllConnections();
  await browser.close();
});

/** The radio page in one tab. It records its questions and its requests. */
class RadioPage {
  questions = [];
  requests = [];
  answer = true;

  static async open(context, prepare) {
    context ??= await newProfile(browser, errors, { viewport: PHONE, serviceWorkers: "block" });
    if (process.env.TIMEOUT_MS) context.setDefaultTimeout(Number(process.env.TIMEOUT_MS));
    const user = Object.assign(new RadioPage(), { page: await context.newPage() });
    context.removeAllListeners("dialog");
    user.page.on("dialog", (dialog) => {
      user.questions.push(dialog.message());
      return user.answer ? dialog.accept() : dialog.dismiss();
    });
    user.page.on("request", (request) => user.requests.push(request));
    await prepare?.(user.page);
    await user.page.goto(pageUrl);
    return user;
  }

  static async signUp(name, prepare) {
    const user = await RadioPage.open(undefined, prepare);
    await user.enterName(name);
    await user.page.locator("#open-plan").waitFor();
    return user;
  }

  button(name, root = this.page) {
    return root.getByRole("button", { name, exact: true });
  }

  sees(text) {
    return this.page.getByText(text).filter({ visible: true }).first().waitFor();
  }

  sent(method, path) {
    return this.requests.filter((request) => request.method() === method && request.url().endsWith(`/mesh/${path}`));
  }

  async enterName(name) {
    await this.page.locator("#name").fill(name);
    await this.button("Create account").click();
  }

  async readPhrase() {
    await this.page.locator("#phrase-reminder").click();
    await this.page.locator("#recovery-phrase li").last().waitFor();
    const words = await this.page.locator("#recovery-phrase li").allTextContents();
    await this.page.keyboard.press("Escape");
    return words.join(" ");
  }

  async signIn(phrase) {
    await this.page.getByText("I already have an account").click();
    await this.page.locator("#phrase-input").fill(phrase);
    await this.button("Sign in").click();
    await this.page.locator("#open-plan").waitFor();
    return this;
  }

  async openChat(name) {
    await this.page.locator("#chat-list").getByRole("link", { name }).click();
  }

  async send(text) {
    await this.page.locator("textarea:visible").fill(text);
    await this.button("Send").click();
    await this.page.locator(".message-list:visible").getByText(text).waitFor();
  }

  async deleteAccount() {
    await this.page.goto(`${pageUrl}#`);
    await this.page.locator("#open-account").click();
    await this.button("Delete account").click();
    await this.button("Create account").waitFor();
  }

  buyButton(plan) {
    return this.button("Buy", this.page.locator("#offers li", { hasText: plan }));
  }

  openOrder(plan) {
    return this.page.locator("#payment li", { hasText: plan });
  }

  /** Runs `action(exports, argument)` in the page, with the exports of one of its modules. */
  withModule(name, action, argument) {
    const url = `new URL("${name}", document.querySelector("script[type=module]").src)`;
    return this.page.evaluate(`import(${url}).then((module) => (${action})(module, ${JSON.stringify(argument)}))`);
  }

  async assertPresentable(view) {
    for (const [size, viewport] of Object.entries({ wide: { width: 1200, height: 780 }, narrow: PHONE })) {
      await this.page.setViewportSize(viewport);
      await assertPresentable(this.page, `radio-${view}-${size}`);
    }
  }
}

const invoiceOf = (plan) => btcPay.invoices.find(({ metadata }) => metadata.itemDesc === plan);

// WebKit reads a record with an X25519 CryptoKey back as null.
test("the stored account contains no CryptoKey, and opens after a reload", async () => {
  const ann = await RadioPage.signUp("Ann");
  const hasCryptoKey = await ann.withModule("store.js", async ({ store }) => {
    const contains = (value) =>
      value instanceof CryptoKey || (value?.constructor === Object && Object.values(value).some(contains));
    return contains(await store.get("account"));
  });
  assert.equal(hasCryptoKey, false);
  await ann.page.reload();
  await ann.page.locator("#open-plan").waitFor();
});

test("an unreadable account is replaced only after a question, together with its chats", async () => {
  const ann = await RadioPage.signUp("Ann");
  const phrase = await ann.readPhrase();
  const message = { message_id: "old", node_id: UNLISTED, direction: "in", state: "RECEIVED", states: [], at: 1 };
  await ann.withModule("store.js", ({ store }, message) => store.put({ account: null }, [message]), message);
  await ann.page.reload();
  await ann.sees("can’t read the account");
  await ann.assertPresentable("unreadable");
  ann.answer = false;
  await ann.enterName("Ben");
  assert.equal(ann.questions.length, 1);
  assert.equal(await ann.withModule("store.js", ({ store }) => store.get("account")), null);
  ann.answer = true;
  await ann.signIn(phrase);
  assert.deepEqual(await ann.withModule("store.js", ({ store }) => store.getMessages()), []);
});

test("a second tab replaces neither the account nor its erased phrase", async () => {
  const first = await RadioPage.open();
  const second = await RadioPage.open(first.page.context());
  await first.enterName("Ann");
  await first.button("Ann").waitFor();
  await second.enterName("Ben");
  await second.button("Ann").click();
  await first.page.locator("#phrase-reminder").click();
  await first.button("I’ve written it down").click();
  await first.page.locator("#phrase-reminder").waitFor({ state: "hidden" });
  await second.page.locator("#new-name").fill("Anna");
  await second.button("Save").click();
  await second.page.locator("#open-account").getByText("Anna").waitFor();
  assert.equal((await first.withModule("store.js", ({ store }) => store.get("account"))).entropy, undefined);
});

test("the number of messages left follows each message, and is unknown without a connection", async () => {
  const ann = await RadioPage.signUp("Ann");
  await ann.page.setViewportSize({ width: 1200, height: 780 });
  await ann.openChat(radioName);
  for (const left of [2, 1, 0]) {
    await ann.send(`Text ${left}`);
    await ann.button(`Messages left this month: ${left}`).waitFor({ timeout: 20_000 });
  }
  await ann.send("One too many");
  await ann.sees("You’ve reached your monthly message limit");
  await ann.page.context().setOffline(true);
  await ann.button("Messages left this month: unknown").waitFor();
  await ann.page.context().setOffline(false);
  await ann.button("Messages left this month: 0").waitFor();
  // This takes the messages out of the radio's queue, which the other tests share.
  await ann.deleteAccount();
});

test("Resend sends one copy, whatever the number of clicks and tabs", async () => {
  const ann = await RadioPage.signUp("Ann");
  await ann.openChat(radioName);
  const problem = { status: 422, json: { code: "must_be_sealed", detail: "Use the `sealed` field." } };
  await ann.page.route("**/mesh/messages", (route) => route.fulfill(problem), { times: 1 });
  await ann.send("Once");
  await ann.button("Resend").waitFor();
  const tab = await RadioPage.open(ann.page.context());
  await tab.openChat(radioName);
  await tab.button("Resend").waitFor();
  const clickTwice = (user) =>
    user.page.evaluate(() => {
      const button = [...document.querySelectorAll("#chat li > button")].find((it) => it.textContent === "Resend");
      for (const detail of [1, 2]) button?.dispatchEvent(new MouseEvent("click", { detail }));
    });
  await Promise.all([ann, tab].map(clickTwice));
  await ann.page.locator("#chat [data-status=DELIVERED]").first().waitFor();
  const ids = [ann, tab].flatMap((user) => user.sent("POST", "messages")).map((it) => it.postDataJSON().message_id);
  assert.equal(new Set(ids).size, 2);
  await ann.page.reload();
  await ann.page.locator("#open-plan").getByText("Messages left this month: 2").waitFor({ state: "attached" });
  assert.equal(await ann.button("Resend").count(), 0);

  // Deleting the copy needs a confirmation, and does not offer to send the original again.
  const copy = ann.page.locator("#chat li.outgoing").last();
  await copy.locator("summary").click();
  await ann.button("Delete", copy).click();
  await ann.page.locator("#chat [data-status=DELIVERED]").waitFor({ state: "detached" });
  await ann.page.reload();
  await ann.sees("Once");
  assert.deepEqual([ann.questions.length, await ann.button("Resend").count()], [1, 0]);
});

test("a deleted account leaves its other browsers and the channel", async () => {
  const [ann, reader] = [await RadioPage.signUp("Ann"), await RadioPage.signUp("Ben")];
  const phrase = await ann.readPhrase();
  const [open, closed] = [await (await RadioPage.open()).signIn(phrase), await (await RadioPage.open()).signIn(phrase)];
  await closed.page.goto("about:blank");
  for (const user of [ann, reader]) await user.openChat("LongFast");
  await ann.send("Soup is ready");
  await reader.sees("Soup is ready");

  await ann.deleteAccount();
  await closed.page.goto(pageUrl);
  for (const user of [open, closed]) {
    await user.sees("This account was deleted");
    assert.deepEqual(user.sent("PUT", "account/node"), []);
    assert.equal(await user.withModule("store.js", ({ store }) => store.get("account")), undefined);
  }
  await reader.page.getByText("Soup is ready").waitFor({ state: "detached" });
});

test("orders at a slow BTCPay keep their plans and invoices, and belong to the account", async () => {
  const ann = await RadioPage.signUp("Ann");
  const phrase = await ann.readPhrase();
  await ann.page.locator("#open-plan").click();
  btcPay.fault = 3000;
  await ann.buyButton("wanderer").dblclick();
  await ann.openOrder("wanderer").waitFor();
  await ann.buyButton("guardian").click();
  for (const plan of ["guardian", "wanderer"]) {
    const link = await ann.openOrder(plan).getByRole("link", { name: "Pay" }).getAttribute("href");
    assert.equal(link, invoiceOf(plan).checkoutLink);
  }
  btcPay.fault = 0;
  await ann.buyButton("wanderer").click();
  await ann.assertPresentable("orders");
  assert.equal(btcPay.invoices.length, 2);

  await ann.button("Cancel order", ann.openOrder("wanderer")).click();
  await ann.page.locator("#receipts li", { hasText: /wanderer.*Canceled/ }).waitFor();
  assert.equal(ann.questions.length, 1);
  const other = await (await RadioPage.open()).signIn(phrase);
  await other.page.locator("#open-plan").click();
  await other.openOrder("guardian").waitFor();
  invoiceOf("guardian").status = "Settled";
  await other.button("Receipt", other.page.locator("#receipts li", { hasText: "guardian" })).waitFor();
  await other.sees("guardian, valid until");
  await other.assertPresentable("receipts");
});

test("a BTCPay that fails or hangs causes a sentence, an unknown status and no second order", async () => {
  const ann = await RadioPage.signUp("Ann");
  await ann.page.locator("#open-plan").click();
  for (btcPay.fault of ["fail", "hang"]) {
    await ann.buyButton("wanderer").click();
    await ann.page.locator("#plan-error").getByText("The payment service isn’t responding").waitFor();
  }
  btcPay.fault = 0;
  await ann.buyButton("wanderer").click();
  await ann.sees("Waiting for payment");
  const keys = ann.sent("POST", "billing/invoices").map((request) => request.headers()["idempotency-key"]);
  assert.deepEqual([keys.length, new Set(keys).size, btcPay.invoices.length], [3, 1, 1]);
  btcPay.fault = "fail";
  await ann.sees("The payment status is unknown");
  btcPay.fault = "hang";
  await ann.button("Cancel order").click();
  await ann.sees("Canceled");
});

test("an unlisted radio can be entered by its id", async () => {
  const ann = await RadioPage.signUp("Ann");
  await ann.page.getByRole("searchbox").fill("0000002A");
  await ann.assertPresentable("unlisted");
  await ann.openChat(UNLISTED);
  await ann.sees("until it shares its encryption key");
});

test("a radio leaves a plan only after a question, and can return", async () => {
  const ann = await RadioPage.signUp("Ann");
  await ann.page.locator("#open-plan").click();
  await ann.buyButton("guardian").click();
  await ann.page.getByRole("link", { name: "Pay" }).waitFor();
  invoiceOf("guardian").status = "Settled";
  await ann.sees("guardian, valid until");
  await ann.page.keyboard.press("Escape");
  const addToPlan = async (nodeId) => {
    await ann.page.goto(`${pageUrl}#${nodeId}`);
    await ann.page.locator("#chat-menu").evaluate((menu) => (menu.open = true));
    await Promise.all([ann.page.waitForResponse("**/account/nodes"), ann.button("Add to my plan").click()]);
    await ann.page.goto(`${pageUrl}#`);
    await ann.page.locator("#open-plan").click();
  };
  await addToPlan(UNLISTED);
  ann.answer = false;
  await ann.button("Remove").click();
  assert.deepEqual([ann.questions.length, ann.sent("DELETE", `account/nodes/${UNLISTED}`).length], [2, 0]);
  ann.answer = true;
  await ann.button("Remove").click();
  await ann.button("Remove").waitFor({ state: "detached" });
  await ann.page.keyboard.press("Escape");
  await addToPlan("!0000002b");
  assert.match(ann.questions.at(-1), /^You can’t add another radio/);
  await ann.page.keyboard.press("Escape");
  await addToPlan(UNLISTED);
  await ann.button("Remove").waitFor();
});

test("every reason for a failed message has a sentence", async () => {
  const ann = await RadioPage.open();
  const { components } = await (await fetch(new URL("openapi.json", nodeUrl))).json();
  const reasons = components.schemas.RadioFailureReason.enum;
  assert(reasons.length > 10);
  const explain = ({ reasonMessage }, reasons) => reasons.map(reasonMessage);
  const [fallback, ...sentences] = await ann.withModule("format.js", explain, ["from_the_future", ...reasons]);
  assert.doesNotMatch(fallback, /from_the_future/);
  assert.deepEqual(
    reasons.filter((_, index) => sentences[index] === fallback),
    [],
  );
});

test("no action shows the relay's detail or an exception", async () => {
  const ann = await RadioPage.signUp("Ann");
  const problem = { status: 400, json: { code: "from_the_future", detail: "expected u32" } };
  for (const respond of [(route) => route.fulfill(problem), (route) => route.abort()]) {
    const shown = [];
    const alertAfter = async (control) => {
      const [dialog] = await Promise.all([ann.page.waitForEvent("dialog"), control.click()]);
      shown.push(dialog.message());
    };
    await ann.page.route(/mesh\/(account|blocks|plans|nodes\/.*\/key)/, respond);
    await ann.page.goto(`${pageUrl}#`);
    await alertAfter(ann.button("Share your contact"));
    await ann.page.locator("#open-plan").click();
    shown.push(await ann.page.locator("#plan-error:not(:empty)").textContent());
    await ann.page.keyboard.press("Escape");
    await ann.page.locator("#open-account").click();
    await ann.button("Save").click();
    shown.push(await ann.page.locator("#new-name:invalid").evaluate((input) => input.validationMessage));
    await ann.page.locator("#new-name").fill("Anna");
    await ann.button("Close").click();
    await ann.page.goto(`${pageUrl}#${UNLISTED}`);
    await ann.page.getByLabel("Chat options").click();
    await alertAfter(ann.button("Block"));
    await ann.button("Encryption key").click();
    await ann.page.locator("#key-input").fill("key");
    await ann.button("Save").click();
    shown.push(await ann.page.locator("#key-error:not(:empty)").textContent());
    await ann.page.keyboard.press("Escape");
    await ann.page.unrouteAll();
    for (const text of shown) assert.match(text, /^(Something went wrong\.|The relay is temporarily unavailable\.)/);
  }
});

for (const [direction, offsetMs] of Object.entries({ ahead: TEN_MINUTES_MS, behind: -TEN_MINUTES_MS })) {
  test(`a phone whose clock is 10 minutes ${direction} uses the relay's time`, async () => {
    const at = Date.now() + 30_000;
    const received = { node_id: UNLISTED, direction: "in", state: "RECEIVED", states: [], at };
    // The key of this message may still arrive, so the page must not have the relay delete it.
    const sealed = {
      ...received,
      message_id: "sealed",
      sealed: { packet_id: 1, payload: "A".repeat(40) },
      at: Date.now(),
    };
    const ann = await RadioPage.signUp("Ann", async (page) => {
      await page.clock.setSystemTime(Date.now() + offsetMs);
      const messages = [sealed, { ...received, message_id: "text", text: "Hello" }];
      await page.route("**/changes?after=0&wait=0", (route) =>
        route.fulfill({ json: { messages, after: 0, epoch: 0 } }),
      );
    });
    await ann.page.locator("#radios li", { hasText: "Hello" }).getByText("New").waitFor();
    await ann.page.route("**/mesh/messages", () => {});
    await ann.openChat(radioName);
    await ann.send("On time");
    const stored = await ann.withModule("store.js", ({ store }) => store.getMessages());
    assert(Math.abs(stored.find(({ text }) => text === "On time").at - Date.now()) < TEN_MINUTES_MS / 2);
    assert.deepEqual(ann.sent("DELETE", "messages/sealed?reason=undecryptable"), []);
  });
}
