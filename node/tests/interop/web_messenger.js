// Tests the messenger in Chromium, on a cluster that requires invitations. Three users join, form a
// group, send a photo, go offline and return, and a node is killed on the way. The test continues
// with a second device, a stolen device, blocking and a full disk.
//
// Usage: node web_messenger.js '{"invitations": [LINK…], "nodes": [{"url": URL, "pid": PID}…]}'
// Needs 5 invitations. Prints "passed".

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const { MessengerPage, assertCallWorks, assertPresentable, launch, newProfile, run } = require("./browser.js");

const { invitations, nodes } = JSON.parse(process.argv[2]);

const PHONE = { width: 390, height: 780 };
const LAPTOP = { width: 1280, height: 720 };
const PHOTO = readFileSync(join(__dirname, "../../../api/frontends/web/files/icon-512.png"));
// Large enough for several chunks.
const DOCUMENT = Buffer.alloc(1_200_000, "heliograph");
const HOSTILE_TEXT = '<img src=x onerror="throw new Error(1)">';

const errors = [];

class User extends MessengerPage {
  // Opens an invitation, and creates a user or signs in with `phrase`.
  static async join(browser, invitation, { phrase, earlierLink, ...options } = {}) {
    const context = await newProfile(browser, errors, { viewport: PHONE, ...options });
    const user = new User(await context.newPage());
    if (earlierLink) {
      await user.root.goto(earlierLink);
      await user.root.getByLabel("This server is for invited users").waitFor();
    }
    user.response = await user.root.goto(invitation);
    assert.equal(await user.root.getByText("build-wasm").count(), 0, "Run api/clients/mls/build-wasm first.");
    if (phrase) {
      await user.root.getByText("I already have an account").click();
      await user.enterPhrase(phrase.split(" ").slice(1).join(" "), "Sign in");
      await user.root.getByText("This isn’t your recovery phrase").waitFor();
      await assertPresentable(user.root);
      await user.enterPhrase(phrase, "Sign in");
    } else {
      await user.button("Create account").click();
    }
    await user.root.locator("#messenger").waitFor();
    await user.root.waitForURL(({ hash }) => !hash.includes("invited"));
    if (phrase) assert.ok(!(await user.storedAccount()).includes(phrase), "a typed phrase is not stored");
    return user;
  }

  async enterPhrase(phrase, button) {
    await this.root.getByRole("textbox", { name: "recovery phrase" }).fill(phrase);
    await this.button(button).click();
  }

  storedAccount() {
    return this.root.evaluate(async () => {
      const { Database } = await import("/page/database.js");
      return JSON.stringify(await new Database("messenger").get("account"));
    });
  }

  // The reminder outlasts a reload, and the phrase is erased when the user has saved it.
  async savePhrase() {
    await this.root.reload();
    await this.root.locator("#phrase-reminder").click();
    this.phrase = (await this.root.locator("#phrase li").allTextContents()).join(" ");
    assert.match(this.phrase, /^([a-z]+ ){11}[a-z]+$/);
    assert.ok((await this.storedAccount()).includes(this.phrase));
    await assertPresentable(this.root);
    await this.button("I’ve written it down").click();
    await this.root.locator("#phrase-reminder").waitFor({ state: "hidden" });
    assert.ok(!(await this.storedAccount()).includes(this.phrase));
    await this.root.keyboard.press("Escape");
  }

  async setName(name) {
    await this.root.locator("#choose-name").getByLabel("Your name").fill(name);
    await this.root.keyboard.press("Enter");
    await this.button(name).waitFor();
  }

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

  // Opens a link in a new tab, as a phone does. That tab takes over from the old one.
  async openInNewTab(link) {
    const previous = this.root;
    this.root = await previous.context().newPage();
    await this.root.goto(link);
    await previous.getByText("The messenger is open in another tab").waitFor();
    await previous.close();
  }

  // The reload drops the open connections, and shows that the app starts without a network.
  async goOffline() {
    await this.root.evaluate(() => navigator.serviceWorker.ready.then(() => {}));
    await this.root.context().setOffline(true);
    await this.root.reload();
    await this.root.getByText("No connection").filter({ visible: true }).waitFor();
  }

  goOnline() {
    return this.root.context().setOffline(false);
  }

  async assertPhoto(name) {
    const width = await this.root.getByAltText(name).evaluate((image) => image.decode().then(() => image.naturalWidth));
    assert.equal(width, 512);
  }

  async assertDocument(name) {
    const download = this.root.waitForEvent("download");
    await this.root.getByRole("link", { name }).filter({ hasText: "MB" }).click();
    assert.ok(DOCUMENT.equals(readFileSync(await (await download).path())));
  }
}

// `guest` opens the link of `host` and writes first, and `host` accepts the request.
async function startChat(guest, host) {
  await guest.openInNewTab(await host.link());
  await guest.send(`Hello from ${guest.name}`);
  await host.chatRow(guest.name).filter({ hasText: "Wants to chat with you" }).click();
  await host.message(`Hello from ${guest.name}`).waitFor();
  await host.button("Accept").click();
  await guest.waitForState(`Hello from ${guest.name}`, "DELIVERED");
}

async function joinAs(name, browser, invitation, options) {
  const user = Object.assign(await User.join(browser, invitation, options), { name });
  await user.setName(name);
  await user.savePhrase();
  return user;
}

async function testUsedInvitation(browser) {
  const context = await newProfile(browser, errors, { viewport: PHONE, locale: "de-DE" });
  const page = await context.newPage();
  await page.goto(invitations[0]);
  await page.locator("#register button").click();
  await page.getByRole("alert").filter({ hasText: "Einladung" }).waitFor();
  await assertPresentable(page);
  await context.close();
}

async function testInvalidLink(anna, ben) {
  await anna.button("New chat").click();
  await anna.root.getByLabel("Or paste a link").fill((await ben.link()).replace(/user=./, "user="));
  await anna.button("Open link").click();
  await anna.root.getByText("This isn’t a valid link").waitFor();
  await assertPresentable(anna.root);
  await anna.root.keyboard.press("Escape");
}

// Creates the group with the keyboard alone.
async function formGroup(anna, others) {
  const { keyboard } = anna.root;
  await anna.showList();
  await anna.button("New group").press("Enter");
  await keyboard.press("Tab");
  await keyboard.type("Hut tour");
  for (const key of ["Tab", "Space", "Tab", "Space"]) await keyboard.press(key);
  await assertPresentable(anna.root);
  await anna.button("Create group").press("Enter");
  await anna.root.locator("#message-input:focus").waitFor();
  await keyboard.type("We start at 6.\n");
  for (const user of others) {
    await user.openChat("Hut tour");
    await user.message("We start at 6.").filter({ hasText: "Anna" }).waitFor();
  }
}

async function testOfflineAndNodeFailure(anna, ben, cleo) {
  await cleo.goOffline();
  await cleo.send("Written offline");
  await cleo.waitForState("Written offline", "WAITING");
  await cleo.root.reload();
  await cleo.waitForState("Written offline", "WAITING");
  await assertPresentable(cleo.root);

  await anna.attach("hut.png", PHOTO);
  await ben.assertPhoto("hut.png");
  // All nodes share one host name, and the browser uses the first address that works.
  const { ipAddress } = await anna.response.serverAddr();
  const node = nodes.find(({ url }) => url.includes(`${ipAddress.replace(/[[\]]/g, "")}`));
  process.kill(node.pid, "SIGKILL");
  await ben.send("After the failure");
  await anna.message("After the failure").waitFor();

  await cleo.goOnline();
  await cleo.assertPhoto("hut.png");
  await cleo.message("After the failure").filter({ hasText: "Ben" }).waitFor();
  await cleo.waitForState("Written offline", "SENT");
  for (const user of [anna, ben]) await user.message("Written offline").filter({ hasText: "Cleo" }).waitFor();

  // The history survives a reload, and has each message once.
  for (const user of [anna, ben, cleo]) {
    await user.root.reload();
    await user.assertPhoto("hut.png");
    assert.deepEqual((await user.texts()).sort(), ["", "After the failure", "We start at 6.", "Written offline"]);
  }
  await assertPresentable(anna.root);
  await assertPresentable(ben.root);
}

async function testFilesAndCalls(anna, ben) {
  await Promise.all([anna.openChat("Ben"), ben.openChat("Anna")]);
  await ben.attach("route.gpx", DOCUMENT);
  await ben.send(HOSTILE_TEXT);
  await anna.assertDocument("route.gpx");
  await anna.message(HOSTILE_TEXT).waitFor();
  await assertCallWorks(anna, ben);
  // An unanswered call stops ringing: https://github.com/element-hq/element-android/issues/7837
  await anna.root.evaluate(() => {
    const realSetTimeout = window.setTimeout;
    window.setTimeout = (action, ms) => realSetTimeout(action, ms === 45_000 ? 500 : ms);
  });
  await anna.button("Call").click();
  await anna.root.getByText("Ben didn’t answer").waitFor();
  await ben.button("Answer").waitFor({ state: "hidden" });
  await assertPresentable(anna.root);
  await anna.root.keyboard.press("Escape");
}

// A message that cannot be stored is not acknowledged, so it arrives when there is space again.
async function testFullDisk(anna, ben) {
  await ben.root.evaluate(() => {
    const { put } = IDBObjectStore.prototype;
    window.freeSpace = () => (IDBObjectStore.prototype.put = put);
    IDBObjectStore.prototype.put = function (...args) {
      if (this.name === "messages") throw new DOMException("full", "QuotaExceededError");
      return put.apply(this, args);
    };
  });
  await anna.send("Needs space");
  await ben.root.getByText("no storage space left").filter({ visible: true }).waitFor();
  await ben.root.evaluate(() => void window.freeSpace());
  await ben.message("Needs space").waitFor();
  await anna.waitForState("Needs space", "DELIVERED");
}

async function testSecondDevice(browser, anna, ben, cleo) {
  const options = { viewport: LAPTOP, phrase: ben.phrase, earlierLink: await cleo.link() };
  const laptop = await User.join(browser, invitations[3], options);
  // The name and the contacts come from the backup. The link that was opened first adds Cleo.
  await laptop.button("Ben").waitFor();
  await laptop.root.getByRole("heading", { name: "Cleo", exact: true }).waitFor();
  await cleo.openChat("Hut tour");

  await laptop.openChat("Anna");
  await laptop.send("From my laptop");
  await anna.message("From my laptop").waitFor();
  await anna.send("To both devices");
  await ben.openChat("Anna");
  for (const device of [ben, laptop]) await device.message("To both devices").waitFor();
  await ben.waitForState("From my laptop", "SENT");
  await laptop.openChat("Hut tour");
  await laptop.send("Laptop in the group");
  await anna.openChat("Hut tour");
  await anna.message("Laptop in the group").filter({ hasText: "Ben" }).waitFor();
  await laptop.root.context().close();
}

// A user who takes another user's name cannot pass as that user.
async function testImpersonation(anna, cleo) {
  const rename = async (from, to) => {
    await cleo.showList();
    await cleo.button(from).click();
    await cleo.root.locator("#new-name").fill(to);
    await cleo.root.keyboard.press("Enter");
  };
  await rename("Cleo", "ben");
  await anna.message(/Cleo is now called ben \([\w-]+\)/).waitFor();
  await rename("ben", "Cleo");
  await anna.message("ben is now called Cleo").waitFor();
  await cleo.openChat("Hut tour");
}

async function testRemovalAndBlocking(anna, cleo) {
  await cleo.chooseFromMenu("Members");
  await cleo.root.locator("#members li").filter({ hasText: "Anna" }).getByText("Admin").waitFor();
  assert.deepEqual(await cleo.root.getByRole("dialog").getByRole("button").allTextContents(), ["Close"]);
  await cleo.root.keyboard.press("Escape");

  await anna.openChat("Hut tour");
  await anna.chooseFromMenu("Members");
  await assertPresentable(anna.root);
  await anna.button("Remove Cleo").click();
  await cleo.root.getByText("You’re no longer a member").waitFor();
  await anna.root.keyboard.press("Escape");

  await Promise.all([anna.openChat("Cleo"), cleo.openChat("Anna")]);
  const hasLeft = anna.root.waitForResponse(
    (response) => response.request().method() === "POST" && response.url().endsWith("/roster"),
  );
  await anna.chooseFromMenu("Block");
  await hasLeft;
  await cleo.send("While blocked");
  // The message fails, unless Cleo's device has not yet learned that Anna has left their group.
  await cleo.waitForState("While blocked", "FAILED", "SENT");
  const isApproved = anna.root.waitForResponse((response) => response.request().postData()?.includes("approved"));
  await anna.chooseFromMenu("Unblock");
  await isApproved;
  await cleo.send("After the block");
  await anna.message("After the block").waitFor();
  assert.equal(await anna.message("While blocked").count(), 0);
}

// Leaves the messenger, and uses its keys to send a text and a call offer to every known device.
async function sendEnvelopes({ root }) {
  await root.goto(new URL("/", root.url()).href);
  await root.evaluate(async () => {
    const [{ Database }, { Session }] = [await import("/page/database.js"), await import("/page/app/session.js")];
    const database = new Database("messenger");
    const [account, chats, announced] = await Promise.all(
      ["account", "chats", "announced"].map((key) => database.get(key)),
    );
    const { promise: connected, resolve } = Promise.withResolvers();
    const { client } = await Session.connect("messenger", account, { onConnectionChange: (node) => node && resolve() });
    (async () => {
      for await (const _ of client.messages());
    })();
    await connected;
    for (const { user, directGroup: group } of chats.values()) {
      for (const device of announced.get(user) ?? []) {
        await client.sendSignal(device, JSON.stringify({ group, description: { type: "offer", sdp: "" } }));
        await client.send(device, "In an envelope");
      }
    }
  });
}

async function testStolenDevice(browser, anna, ben) {
  const thief = await User.join(browser, invitations[4], { phrase: anna.phrase });
  await thief.button("New group").click();
  await thief.root.getByLabel("Group name").fill("Trap");
  await thief.root.getByRole("checkbox", { name: "Ben" }).check();
  await thief.button("Create group").click();
  await Promise.all([anna.openChat("Trap"), ben.openChat("Anna"), thief.root.locator("#chat").waitFor()]);
  await thief.openChat("Ben");
  await thief.send("Before the theft");
  await thief.waitForState("Before the theft", "DELIVERED");
  // Until the removal, the same offer rings.
  const chatUrl = thief.root.url();
  await sendEnvelopes(thief);
  await ben.button("End call").click();
  await thief.root.goto(chatUrl);

  await ben.goOffline();
  await thief.send("Send me money");
  await thief.waitForState("Send me money", "SENT");
  await thief.root.goto(new URL("/", thief.root.url()).href);
  await anna.button("Anna").click();
  await anna.root.locator("#devices button").click();
  await anna.enterPhrase(ben.phrase, "Remove");
  await anna.root.getByText("This isn’t your recovery phrase").waitFor();
  await assertPresentable(anna.root);
  await anna.enterPhrase(anna.phrase, "Remove");
  await anna.root.locator("#remove-device").waitFor({ state: "hidden" });
  await anna.root.keyboard.press("Escape");

  await ben.goOnline();
  await ben.message("Send me money").getByText("Unknown sender, on a device that Anna has removed").waitFor();
  await assertPresentable(ben.root);
  await sendEnvelopes(thief);

  await anna.button("Check the members").waitFor();
  assert.ok(await anna.root.locator("#compose").isHidden());
  await anna.button("Check the members").click();
  await anna.button("I trust these members").waitFor();
  await assertPresentable(anna.root);
  await anna.button("I trust these members").click();
  await anna.send("After the review");
  await anna.waitForState("After the review", "SENT");

  // Ben's device has handled the thief's envelopes by the time that it confirms a later message.
  await anna.openChat("Ben");
  await anna.send("After the theft");
  await anna.waitForState("After the theft", "DELIVERED");
  assert.ok(await ben.button("Answer").isHidden());
  assert.equal(await ben.root.getByText("In an envelope").count(), 0);
  await thief.root.context().close();
}

run(async () => {
  // Unlike Playwright's `ignoreHTTPSErrors`, this flag also applies to service workers.
  const browser = await launch(["--ignore-certificate-errors"]);
  const anna = await joinAs("Anna", browser, invitations[0], { viewport: LAPTOP });
  const ben = await joinAs("Ben", browser, invitations[1]);
  const cleo = await joinAs("Cleo", browser, invitations[2]);
  await assertPresentable(ben.root);
  await testUsedInvitation(browser);
  await testInvalidLink(anna, ben);
  await startChat(ben, anna);
  await startChat(cleo, anna);
  await formGroup(anna, [ben, cleo]);
  await testOfflineAndNodeFailure(anna, ben, cleo);
  await testFilesAndCalls(anna, ben);
  await testFullDisk(anna, ben);
  await testSecondDevice(browser, anna, ben, cleo);
  await testImpersonation(anna, cleo);
  await testStolenDevice(browser, anna, ben);
  await testRemovalAndBlocking(anna, cleo);
  assert.deepEqual(errors, []);
  await browser.close();
});
