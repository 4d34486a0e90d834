// Helpers for the browser tests of the home page and the messenger.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");
const { assertAccessible } = require("./accessibility.js");

// A leader election and the retries after it can take this long on a busy machine.
const TIMEOUT_MS = 90_000;

const PHONE = { width: 390, height: 780 };

// The script errors of each browser profile, for the report of a failed test.
const profiles = new Map();

const which = (program) => execFileSync("which", [program], { encoding: "utf8" }).trim();

/** Returns the options that start Chromium with a fake camera. */
function chromiumOptions(args = []) {
  const media = ["--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"];
  return { executablePath: which("chromium"), args: [...media, "--no-proxy-server", ...args] };
}

const launch = (args) => chromium.launch(chromiumOptions(args));

/** Starts the system's Firefox with a fake camera. Playwright drives it with WebDriver BiDi. */
function launchFirefox() {
  // Later versions of Playwright need commands that Firefox ESR does not have.
  const { firefox } = require("playwright-bidi");
  const firefoxUserPrefs = {
    "media.navigator.streams.fake": true,
    "media.navigator.permission.disabled": true,
    "media.peerconnection.ice.loopback": true,
    "network.proxy.type": 0,
  };
  return firefox.launch({ channel: "moz-firefox", executablePath: which("firefox-esr"), firefoxUserPrefs });
}

/** Returns a browser profile that confirms every question, and adds its script errors to `errors`. */
async function newProfile(browser, errors, options) {
  return watchProfile(await browser.newContext(options), errors);
}

function watchProfile(context, errors) {
  profiles.set(context, errors);
  context.setDefaultTimeout(TIMEOUT_MS);
  context.on("weberror", (error) => errors.push(error.error().stack));
  context.on("console", (message) => /Content.Security.Policy/.test(message.text()) && errors.push(message.text()));
  context.on("dialog", (dialog) => dialog.accept());
  return context;
}

/**
 * Checks a page with axe-core in both color schemes, and that it does not scroll sideways.
 * Saves the named `screenshot` if the variable SCREENSHOTS names a directory.
 */
async function assertPresentable(page, screenshot) {
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    const { SCREENSHOTS } = process.env;
    if (SCREENSHOTS && screenshot) await page.screenshot({ path: `${SCREENSHOTS}/${screenshot}-${colorScheme}.png` });
    await assertAccessible(page);
  }
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "fits the window");
}

/** Runs a test, and prints "passed" or the error and the text of each page. */
function run(main) {
  main().then(
    () => console.log("passed"),
    async (error) => {
      console.error(error.stack, ...new Set([...profiles.values()].flat()));
      setTimeout(() => process.exit(1), 5000);
      for (const page of [...profiles.keys()].flatMap((context) => context.pages())) {
        const text = await page.evaluate(() => document.body.innerText).catch(() => "");
        console.error(`${page.url()} shows: ${text.replace(/\s+/g, " ").slice(0, 1000)}`);
      }
      process.exit(1);
    },
  );
}

// A headless browser has no push service, so this replaces the subscription that it would return.
function fakePushService(endpoint) {
  PushManager.prototype.subscribe = async () => {
    const { publicKey } = await crypto.subtle.generateKey({ name: "ECDH", namedCurve: "P-256" }, true, ["deriveBits"]);
    const encode = (bytes) => new Uint8Array(bytes).toBase64({ alphabet: "base64url", omitPadding: true });
    const keys = { p256dh: encode(await crypto.subtle.exportKey("raw", publicKey)), auth: encode(16) };
    return { endpoint, toJSON: () => ({ endpoint, keys }) };
  };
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

  /** Evaluates `action(modules, argument)` in the page, with the exports of the app's modules. */
  withModules(action, argument) {
    return this.root.evaluate(`(async () => {
      const main = document.querySelector("script[type=module]").src;
      const paths = ["../database", "../sdk/index", "backup", "formats", "history", "inbox", "session", "vault"];
      paths.push("messenger");
      const modules = await Promise.all(paths.map((path) => import(new URL(path + ".js", main))));
      return (${action})(Object.assign({}, ...modules), ${JSON.stringify(argument)});
    })()`);
  }

  async storedAccount() {
    const read = async ({ Database }) => (await new Database("messenger").get("account")).text();
    return JSON.parse(await this.withModules(read));
  }

  async shortId() {
    return `#${(await this.storedAccount()).user.slice(0, 10)}`;
  }

  /** Enters a name on the welcome screen, and presses `button`. */
  async register(name, button = "Create account") {
    this.name = name;
    await this.root.locator("#first-name").fill(name);
    await this.button(button).click();
    await this.root.locator("#messenger").waitFor();
  }

  async enterPhrase(phrase, button) {
    await this.root.getByRole("textbox", { name: "recovery phrase" }).fill(phrase);
    await this.button(button).click();
  }

  /** Follows the reminder, after which the device no longer has the phrase. */
  async savePhrase() {
    await this.showList();
    await this.root.locator("#phrase-reminder").click();
    await this.root.locator("#recovery-phrase li").last().waitFor();
    this.phrase = (await this.root.locator("#recovery-phrase li").allTextContents()).join(" ");
    assert.match(this.phrase, /^([a-z]+ ){11}[a-z]+$/);
    await this.button("I’ve written it down").click();
    await this.root.locator("#phrase-reminder").waitFor({ state: "hidden" });
    assert.equal((await this.storedAccount()).entropy, undefined);
  }

  /** Returns the link to the user. */
  async link() {
    await this.showList();
    await this.button("New chat").click();
    const dialog = this.root.getByRole("dialog");
    const qrCode = await dialog.getByAltText("QR code").evaluate((image) => image.decode().then(() => image.src));
    const link = await dialog.getByRole("textbox", { name: "Your link" }).inputValue();
    assert.equal(new URL(qrCode).searchParams.get("text"), link.split("&name=")[0]);
    await this.root.keyboard.press("Escape");
    return link;
  }

  /** Creates a group without other members, and returns its invitation link. */
  async createGroupLink(name) {
    await this.showList();
    await this.button("New group").click();
    await this.root.getByLabel("Group name").fill(name);
    await this.button("Create group").click();
    const link = await this.root.getByRole("textbox", { name: "Invitation link" }).inputValue();
    await this.root.keyboard.press("Escape");
    return link;
  }

  /** Opens the actions of a message, and presses one. */
  async act(text, action) {
    await this.message(text).first().getByLabel("Message options").click();
    await this.button(action).click();
  }

  async chooseFromMenu(name) {
    await this.root.getByLabel("Chat options").click();
    await this.root.locator("#chat-menu").getByRole("button", { name, exact: true }).click();
  }

  async send(text) {
    await this.root.locator("#message-input").fill(text);
    await this.button("Send").click();
  }

  /** Sends a file unchanged, or as a photo with the `kind` "photo". */
  attach(name, buffer, kind = "file") {
    return this.root.locator(`#attach-${kind}`).setInputFiles({ name, mimeType: "", buffer });
  }

  /** Waits until a message has one of these states, such as `SENT`. */
  async waitForState(text, ...states) {
    const selector = states.map((state) => `[data-status=${state}]`).join();
    await this.message(text).locator(selector).waitFor();
  }
}

/** Makes a call from the open chat, checks that both sides can hear and then see, and hangs up. */
async function assertCallWorks(caller, callee, during = () => {}) {
  const plays = ({ root }, selector) =>
    root.waitForFunction((selector) => {
      const element = document.querySelector(selector);
      return element.srcObject && element.videoWidth !== 0 && element.currentTime > 0;
    }, selector);
  await caller.button("Call").click();
  await callee.button("Answer").click();
  for (const user of [caller, callee]) {
    await user.root.getByText("In a call with").waitFor();
    assert.equal(await user.root.locator("#call video:visible").count(), 0, "a call starts with audio");
  }
  for (const user of [caller, callee]) await user.button("Camera").click();
  for (const user of [caller, callee]) await plays(user, "video.remote");
  await during();
  await callee.button("End call").click();
  await caller.root.locator("#call").waitFor({ state: "hidden" });
}

/** `guest` opens the link of `host` and writes first, and `host` accepts the request. */
async function startChat(guest, host) {
  await guest.root.goto(await host.link());
  await guest.button("Accept").click();
  await guest.title(host.name).waitFor();
  await guest.send(`Hello from ${guest.name}`);
  await host.chatRow(guest.name).filter({ hasText: "Wants to chat with you" }).click();
  await host.message(`Hello from ${guest.name}`).waitFor();
  assert.deepEqual(await host.root.locator("#request .user-id").allTextContents(), [await guest.shortId()]);
  await host.button("Accept").click();
  await guest.waitForState(`Hello from ${guest.name}`, "DELIVERED");
}

module.exports = {
  MessengerPage,
  PHONE,
  assertCallWorks,
  assertPresentable,
  chromiumOptions,
  fakePushService,
  launch,
  launchFirefox,
  newProfile,
  run,
  startChat,
  watchProfile,
};
