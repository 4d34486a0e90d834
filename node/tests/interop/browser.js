// Helpers for the browser tests of the home page and the messenger.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");
const { assertAccessible } = require("./accessibility.js");

// A leader election and the retries after it can take this long on a busy machine.
const TIMEOUT_MS = 90_000;

/** Starts Chromium with a fake camera. */
function launch(args = []) {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const media = ["--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"];
  return chromium.launch({ executablePath, args: [...media, "--no-proxy-server", ...args] });
}

/** Returns a browser profile that confirms every question, and adds its script errors to `errors`. */
async function newProfile(browser, errors, options) {
  const context = await browser.newContext(options);
  context.setDefaultTimeout(TIMEOUT_MS);
  context.on("weberror", (error) => errors.push(error.error().stack));
  context.on("console", (message) => /Content.Security.Policy/.test(message.text()) && errors.push(message.text()));
  context.on("dialog", (dialog) => dialog.accept());
  return context;
}

/** Checks a page with axe-core in both color schemes, and that it does not scroll sideways. */
async function assertPresentable(page) {
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await assertAccessible(page);
  }
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "fits the window");
}

/** Runs a test, and prints "passed" or the error. */
function run(main) {
  main().then(
    () => console.log("passed"),
    (error) => {
      console.error(error);
      process.exit(1);
    },
  );
}

/** The controls of the messenger in one page. */
class MessengerPage {
  constructor(root) {
    this.root = root;
  }

  button(name) {
    return this.root.getByRole("button", { name, exact: true });
  }

  chatRow(title) {
    return this.root.locator("#chats a").filter({ has: this.root.locator(`b bdi:text-is("${title}")`) });
  }

  title(name) {
    return this.root.locator("#chat-title").getByText(name, { exact: true });
  }

  message(text) {
    return this.root.locator("#chat .message-list li").filter({ hasText: text });
  }

  texts() {
    return this.root.locator("#chat .bubble").allTextContents();
  }

  async showList() {
    const back = this.root.getByRole("link", { name: "Back to all chats" });
    if (await back.isVisible()) await back.click();
  }

  async openChat(title) {
    await this.showList();
    await this.chatRow(title).click();
    await this.title(title).waitFor();
  }

  async chooseFromMenu(name) {
    await this.root.getByLabel("Chat options").click();
    await this.root.locator("#chat-menu").getByRole("button", { name, exact: true }).click();
  }

  async send(text) {
    await this.root.locator("#message-input").fill(text);
    await this.root.locator("#message-input").press("Enter");
  }

  attach(name, buffer) {
    return this.root.getByLabel("Send a photo or file").setInputFiles({ name, mimeType: "", buffer });
  }

  /** Waits until a message has one of these states, such as `SENT`. */
  async waitForState(text, ...states) {
    const selector = states.map((state) => `[data-status=${state}]`).join();
    await this.message(text).locator(selector).waitFor();
  }
}

/** Makes a call from the open chat, checks that both sides get a picture, and hangs up. */
async function assertCallWorks(caller, callee) {
  await caller.button("Call").click();
  await callee.button("Answer").click();
  for (const { root } of [caller, callee]) {
    await root.waitForFunction(() => {
      const video = document.querySelector("video.remote");
      return video.videoWidth > 0 && video.currentTime > 0;
    });
  }
  await callee.button("End call").click();
  await caller.root.locator("#call").waitFor({ state: "hidden" });
}

module.exports = { MessengerPage, assertCallWorks, assertPresentable, launch, newProfile, run };
