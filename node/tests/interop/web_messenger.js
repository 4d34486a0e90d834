// Tests the messenger in Chromium, on a cluster that requires invitations. Three users join, form a
// group, send a photo, go offline and return, and a node is killed on the way. The test continues
// with a full disk, a second device, impersonation, a stolen device, blocking and a group that ends.
//
// Usage: node web_messenger.js '{"invitations": [LINK…], "nodes": [{"url": URL, "pid": PID}…]}'
// Needs 3 invitations. Prints "passed".

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const {
  MessengerPage,
  PHONE,
  assertCallWorks,
  assertPresentable,
  launch,
  newProfile,
  run,
  startChat,
} = require("./browser.js");

const { invitations, nodes } = JSON.parse(process.argv[2]);

const LAPTOP = { width: 1280, height: 720 };
const PHOTO = readFileSync(join(__dirname, "../../../api/frontends/web/files/icon-512.png"));
// A GIF of 16,384 × 16,384 pixels, which takes 1 GiB when it is decoded.
const HUGE_IMAGE = Buffer.from("R0lGODlhAEAAQIAAAAAAAP///ywAAAAAAQABAAACAkQBADs=", "base64");
// Large enough for several chunks.
const DOCUMENT = Buffer.alloc(1_200_000, "heliograph");
const HOSTILE_TEXT = '<img src=x onerror="throw new Error(1)">';
// The id of a user who has no device.
const STRANGER = `${"Stranger".repeat(5)}AAA`;

const errors = [];

const idsIn = (locator) => locator.locator(".user-id").allTextContents();

class User extends MessengerPage {
  // Opens an invitation and creates the user `name`, or signs in with `phrase`, which needs none.
  static async join(browser, invitation, { name, phrase, earlierLink, ...options } = {}) {
    const context = await newProfile(browser, errors, { viewport: PHONE, ...options });
    const user = new User(await context.newPage());
    if (earlierLink) {
      await user.root.goto(earlierLink);
      await user.root.getByLabel("This server is for invited users").waitFor();
    }
    user.response = await user.root.goto(invitation ?? new URL("/app", invitations[0]).href);
    assert.equal(await user.root.getByText("build-wasm").count(), 0, "Run api/clients/mls/build-wasm first.");
    if (phrase) {
      await user.root.getByText("I already have an account").click();
      await user.enterPhrase(phrase.split(" ").slice(1).join(" "), "Sign in");
      await user.root.getByText("This isn’t your recovery phrase").waitFor();
      await assertPresentable(user.root);
      await user.enterPhrase(phrase, "Sign in");
      await user.root.locator("#keep-devices").click();
      assert.equal((await user.storedAccount()).entropy, undefined, "a typed phrase is not stored");
    } else {
      await user.register(name);
    }
    await user.root.waitForURL(({ hash }) => !hash.includes("invited"));
    return user;
  }

  async createGroup(name, member) {
    await this.showList();
    await this.button("New group").click();
    await this.root.getByLabel("Group name").fill(name);
    await this.root.getByRole("checkbox", { name: new RegExp(`^${member}`) }).check();
    await this.button("Create group").click();
    await this.title(name).waitFor();
  }

  backedUpUsers() {
    return this.withModules(async ({ Database, History, encodeBackup }) => {
      const { chats } = JSON.parse(encodeBackup(await History.load(new Database("messenger"))));
      return chats.flatMap(({ user }) => user ?? []);
    });
  }

  // Resolves when this device has appended a record to a roster.
  rosterChange() {
    return this.root.waitForResponse(
      (response) => response.request().method() === "POST" && response.url().endsWith("/roster"),
    );
  }

  // Passes the relay's JSON responses for URLs that contain `path` through `change`.
  changeResponses(path, change) {
    return this.root.evaluate(`{
      const realFetch = fetch;
      window.fetch = async (url, options) => {
        const response = await realFetch(url, options);
        const isChanged = response.ok && String(url).includes("${path}");
        return isChanged ? Response.json((${change})(await response.json())) : response;
      };
    }`);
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

// The reminder to save the phrase outlasts a reload.
async function joinAs(name, browser, invitation, options) {
  const user = await User.join(browser, invitation, { name, ...options });
  await user.root.reload();
  await user.savePhrase();
  return user;
}

async function testUsedInvitation(browser) {
  const context = await newProfile(browser, errors, { viewport: PHONE, locale: "de-DE" });
  const page = await context.newPage();
  await page.goto(invitations[0]);
  await page.locator("#first-name").fill("Dora");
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
  await ben.attach("huge.gif", HUGE_IMAGE);
  await anna.root.getByRole("link", { name: "huge.gif (35 bytes)" }).waitFor();
  await ben.attach("map.png", PHOTO);
  await anna.assertPhoto("map.png");
  assert.equal(await anna.root.getByAltText("huge.gif").count(), 0);
  await assertCallWorks(anna, ben);
  // An unanswered call stops ringing: https://github.com/element-hq/element-android/issues/7837
  await anna.root.evaluate(() => {
    const realSetTimeout = window.setTimeout;
    window.setTimeout = (action, ms) => {
      if (ms === 45_000) window.setTimeout = realSetTimeout;
      return realSetTimeout(action, ms === 45_000 ? 500 : ms);
    };
  });
  await anna.button("Call").click();
  await anna.root.getByText("Ben didn’t answer").waitFor();
  await ben.message("Missed call").waitFor();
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
      if (args[1].includes("/message/")) throw new DOMException("full", "QuotaExceededError");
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
  const laptop = await User.join(browser, undefined, options);
  // The name and the contacts come from the backup. The link that was opened first adds Cleo.
  await laptop.button("Accept").click();
  await laptop.button("Ben").waitFor();
  await laptop.title("Cleo").waitFor();
  await cleo.openChat("Hut tour");

  await laptop.openChat("Anna");
  await laptop.send("From my laptop");
  await anna.message("From my laptop").waitFor();
  await anna.send("To both devices");
  await ben.openChat("Anna");
  for (const device of [ben, laptop]) await device.message("To both devices").waitFor();
  await ben.waitForState("From my laptop", "DELIVERED");
  await laptop.openChat("Hut tour");
  await laptop.send("Laptop in the group");
  await anna.openChat("Hut tour");
  await anna.message("Laptop in the group").filter({ hasText: "Ben" }).waitFor();
  await laptop.root.context().close();
}

// A user who takes another user's name cannot pass as that user.
async function testImpersonation(anna, ben, cleo) {
  const id = await cleo.shortId();
  const rename = async (name) => {
    await cleo.showList();
    await cleo.root.locator("#open-account").click();
    await cleo.root.locator("#new-name").fill(name);
    await cleo.root.keyboard.press("Enter");
  };
  const author = (user) => user.message("Written offline").locator(".author");
  await ben.openChat("Hut tour");
  assert.deepEqual(await idsIn(author(anna)), [], "a contact needs no id");
  assert.deepEqual(await idsIn(author(ben)), [id], "a stranger has an id");

  await rename("\u3164\u2800");
  await cleo.root.getByText("This name isn’t allowed").waitFor();
  await cleo.root.keyboard.press("Escape");
  // The first letter is Cyrillic. The third name imitates a label, and the fourth is too wide.
  for (const name of ["\u0412en", "Ben\u3164", `Ben ${await ben.shortId()}`, `Ben${"\u2800".repeat(36)}x`, "Cleo"]) {
    await rename(name);
    for (const user of [anna, ben]) {
      await author(user).getByText(name, { exact: true }).waitFor();
      assert.deepEqual(await idsIn(author(user)), [id]);
      assert.deepEqual(await idsIn(user.message("is now called").last()), [id, id]);
      const { x, width } = await author(user).locator(".user-id").boundingBox();
      assert.ok(x + width <= user.root.viewportSize().width, "the id stays in view");
    }
    const ofBen = await idsIn(anna.message("After the failure"));
    assert.deepEqual(ofBen, name === "Ben\u3164" ? [await ben.shortId()] : [], "contacts with one name have ids");
  }
  await assertPresentable(ben.root);

  await cleo.createGroup("Ben", "Anna");
  await cleo.send("This is Ben");
  await anna.chatRow("Ben").filter({ hasText: "This is Ben" }).locator(".avatar.group").click();
  await anna.root.locator("#chat-avatar .avatar.group").waitFor();
  await assertPresentable(anna.root);
  await anna.chooseFromMenu("Delete chat");
  await anna.root.locator("#chat").waitFor({ state: "hidden" });
  await cleo.openChat("Hut tour");
}

// Any page can open a link, so a link alone changes nothing.
async function testUnwantedLink(ben) {
  const open = (hash) => ben.root.evaluate((hash) => void (location.hash = hash), hash);
  await open(`user=${STRANGER}&name=Mom`);
  const question = ben.root.getByRole("dialog").filter({ hasText: "Do you want to chat with Mom" });
  await question.waitFor();
  await open(`user=${STRANGER.replace("S", "T")}&name=Dad`);
  await ben.root.waitForURL(({ hash }) => !hash);
  assert.deepEqual(await idsIn(question), [`#${STRANGER.slice(0, 10)}`]);
  await assertPresentable(ben.root);
  await ben.root.keyboard.press("Enter");
  await ben.root.reload();
  await ben.chatRow("Anna").waitFor();
  assert.equal(await ben.root.locator("#chats a").count(), 1);
}

// Cleo is not Ben's contact. His device joins 2 groups for their one-to-one chat, and holds at most
// 5 of her requests.
async function testInvitationFlood(ben, cleo) {
  const [url, { user }] = [cleo.root.url(), await ben.storedAccount()];
  await leaveMessenger(cleo);
  const answers = await cleo.root.evaluate(async (user) => {
    const { groups } = window.session;
    const waitFor = async (group, isDone) => {
      for (;;) {
        await groups.sync();
        const member = (await group.info()).members.find((member) => member.user === user);
        if (isDone(member)) return Boolean(member);
      }
    };
    const answers = [];
    for (let count = 0; count < 8; count++) {
      const group = await (count < 3 ? groups.createDirect(user) : groups.create([user]));
      answers.push(await waitFor(group, (member) => !member || member.hasAccepted));
      window.created = [...(window.created ?? []), group];
    }
    return answers;
  }, user);
  assert.deepEqual(answers, [true, true, false, true, true, true, true, false]);

  const hasLeft = ben.rosterChange();
  await cleo.root.evaluate(() => window.created[0].leave());
  await hasLeft;
  await ben.showList();
  const requests = ben.root.locator("#chats a").filter({ hasText: "No messages yet" });
  assert.equal(await requests.count(), 5);
  await assertPresentable(ben.root);
  for (let count = 0; count < 5; count++) {
    await requests.first().click();
    await ben.button("Delete").click();
    await ben.root.locator("#chat").waitFor({ state: "hidden" });
  }
  const joined = await cleo.root.evaluate(async (user) => {
    await window.session.groups.sync();
    const infos = await Promise.all(window.created.slice(1).map((group) => group.info()));
    return infos.filter(({ members }) => members.some((member) => member.user === user)).length;
  }, user);
  assert.equal(joined, 0, "deleting a request leaves its groups");
  await cleo.root.goto(url);
}

// The relay first has no key package of Ben's devices, and then shows another roster.
async function testSkippedDeviceAndEndedGroup(anna) {
  await anna.changeResponses("/key-packages/claim", (body) => ({
    key_packages: body.key_packages.map(() => ({ error: "no_key_package" })),
  }));
  await anna.createGroup("Doomed", "Ben");
  await anna.message("One of the devices of Ben can’t receive your messages").waitFor();

  const group = decodeURIComponent(anna.root.url()).split("group/")[1];
  await anna.changeResponses(group, (body) => ({ ...body, roster: { ...body.roster, head: "A".repeat(43) } }));
  await anna.chooseFromMenu("Members");
  await anna.root.getByRole("button", { name: "Remove Ben" }).click();
  await anna.root.getByRole("alert").getByText("This group has ended").waitFor();
  await anna.root.keyboard.press("Escape");
  await anna.root.locator("#restriction").getByText("This group has ended").waitFor();
  assert.ok(await anna.root.locator("#compose").isHidden());
  await assertPresentable(anna.root);
  await anna.chooseFromMenu("Delete chat");
  await anna.chatRow("Doomed").waitFor({ state: "detached" });
}

async function testRemovalAndBlocking(anna, cleo) {
  await cleo.chooseFromMenu("Members");
  await cleo.root.locator("#members li").filter({ hasText: "Anna" }).getByText("Admin").waitFor();
  assert.deepEqual(await cleo.root.getByRole("dialog").getByRole("button").allTextContents(), [
    "Close",
    "Message",
    "Message",
  ]);
  await cleo.root.keyboard.press("Escape");

  await anna.openChat("Hut tour");
  await anna.chooseFromMenu("Members");
  await assertPresentable(anna.root);
  assert.equal((await idsIn(anna.root.locator("#members ul"))).length, 3);
  const question = anna.root.waitForEvent("dialog");
  await anna.button(`Remove Cleo ${await cleo.shortId()}`).click();
  assert.match((await question).message(), /^Remove Cleo .* from the group\?/);
  await cleo.root.getByText("You’re no longer a member").waitFor();
  for (const user of [anna, cleo]) await user.message(/^Anna removed Cleo/).waitFor();
  await anna.root.keyboard.press("Escape");

  await Promise.all([anna.openChat("Cleo"), cleo.openChat("Anna")]);
  const hasLeft = anna.rosterChange();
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

// Leaves the messenger, and opens the SDK with the messenger's keys as `window.session`.
async function leaveMessenger(user) {
  // Only the messenger's page may load the MLS module.
  await user.root.evaluate(() => sessionStorage.setItem("messenger", "replaced"));
  await user.root.goto(new URL("/app?sdk", user.root.url()).href);
  await user.withModules(async ({ Database, GroupStore, History, Session }) => {
    const database = new Database("messenger");
    window.session = await Session.connect("messenger", (await History.load(database)).account);
    await window.session.openGroups(new GroupStore(database));
  });
}

// Sends a user a call offer that does not expire.
function sendOffer({ root }, user) {
  return root.evaluate(async (user) => {
    const offer = `\0${JSON.stringify({ type: "offer", sdp: "", expiresAt: Date.now() + 1e7 })}`;
    await (await window.session.directGroups(user))[0].group.send(offer);
  }, user);
}

async function testStolenDevice(browser, anna, ben, cleo) {
  const thief = await User.join(browser, undefined, { phrase: anna.phrase });
  const [{ deviceId }, { user: benId }] = [await thief.storedAccount(), await ben.storedAccount()];
  await thief.createGroup("Trap", "Ben");
  await Promise.all([anna.openChat("Trap"), ben.openChat("Trap")]);
  await ben.openChat("Anna");
  await thief.openChat("Ben");
  await thief.send("Before the theft");
  await thief.waitForState("Before the theft", "DELIVERED");
  // Until the removal, a call rings on all of Anna's devices, and the thief's offer rings too.
  await ben.button("Call").click();
  await thief.button("Answer").waitFor();
  await anna.button("Decline").click();
  await ben.root.getByText("Anna declined the call").waitFor();
  await thief.button("Answer").waitFor({ state: "hidden" });
  await ben.root.keyboard.press("Escape");
  const chatUrl = thief.root.url();
  await leaveMessenger(thief);
  await sendOffer(thief, benId);
  await ben.button("Decline").click();
  await thief.root.goto(chatUrl);
  await thief.waitForState("Before the theft", "DELIVERED");

  // A device that signs in before the removal gets the thief's contact, but does not pass it on.
  await thief.root.evaluate((user) => void (location.hash = `user=${user}&name=Mom`), STRANGER);
  const isSaved = thief.root.waitForResponse((response) => response.url().endsWith("/backups"));
  await thief.button("Accept").click();
  await isSaved;
  const tablet = await User.join(browser, undefined, { phrase: anna.phrase });
  await tablet.chatRow("Mom").filter({ hasText: "No messages yet" }).waitFor();
  assert.deepEqual(await tablet.backedUpUsers(), []);

  await ben.goOffline();
  await thief.openChat("Trap");
  await thief.chooseFromMenu("Members");
  await thief.root.getByRole("checkbox", { name: "Cleo" }).check();
  await thief.button("Add").click();
  await thief.button(`Remove Cleo ${await cleo.shortId()}`).waitFor();
  await thief.root.keyboard.press("Escape");
  await thief.openChat("Ben");
  await thief.send("Send me money");
  await thief.waitForState("Send me money", "SENT");
  await leaveMessenger(thief);
  await sendOffer(thief, benId);
  await anna.button("Anna").click();
  await anna.button(`Remove ${deviceId}`).click();
  await anna.enterPhrase(ben.phrase, "Remove");
  await anna.root.getByText("This isn’t your recovery phrase").waitFor();
  await assertPresentable(anna.root);
  await anna.enterPhrase(anna.phrase, "Remove");
  await anna.root.locator("#remove-device").waitFor({ state: "hidden" });
  await anna.root.keyboard.press("Escape");

  await tablet.chatRow("Mom").filter({ hasText: "Check this contact" }).click();
  assert.ok(await tablet.root.locator("#compose").isHidden());
  await assertPresentable(tablet.root);
  await tablet.button("Accept").click();
  await tablet.root.locator("#compose").waitFor();
  assert.deepEqual(await tablet.backedUpUsers(), [STRANGER]);
  const { deviceId: tabletId } = await tablet.storedAccount();
  await tablet.root.context().close();

  await ben.goOnline();
  await ben.message("Send me money").getByText("Unknown sender, on a device that Anna has removed").waitFor();
  await assertPresentable(ben.root);
  await ben.openChat("Trap");
  await ben.message(" added ").getByText("on a device that Anna has removed").waitFor();
  await assertPresentable(ben.root);
  await ben.openChat("Anna");
  await assert.rejects(sendOffer(thief, benId), /A removal is final/);

  await anna.button("Check the members").waitFor();
  assert.ok(await anna.root.locator("#compose").isHidden());
  await anna.button("Check the members").click();
  await anna.button("I trust these members").waitFor();
  const ids = await Promise.all([anna, ben, cleo].map((user) => user.shortId()));
  assert.deepEqual(await idsIn(anna.root.locator("#members ul")), ids);
  await assertPresentable(anna.root);
  await anna.button("I trust these members").click();
  // Text that is entered behind the open dialog is lost.
  await anna.root.locator("#members").waitFor({ state: "hidden" });
  await anna.send("After the review");
  await anna.waitForState("After the review", "SENT");

  // Ben's device has handled the thief's offer by the time that it confirms a later message.
  await anna.openChat("Ben");
  await anna.send("After the theft");
  await anna.waitForState("After the theft", "DELIVERED");
  assert.ok(await ben.button("Answer").isHidden());
  await ben.button("Call").click();
  await anna.button("Answer").click();
  await ben.root.getByText("In a call with").waitFor();
  await ben.button("End call").click();
  await anna.root.locator("#call").waitFor({ state: "hidden" });
  await thief.root.context().close();

  // The relay applies a block only when a device is online, and the tablet stays offline.
  await anna.button("Anna").click();
  await anna.button(`Remove ${tabletId}`).click();
  await anna.enterPhrase(anna.phrase, "Remove");
  await anna.root.locator("#remove-device").waitFor({ state: "hidden" });
  await anna.root.keyboard.press("Escape");
}

// A stranger twice invites the user to a group that the user has left, and floods the group.
async function testFloodInLeftGroup(user) {
  const flood = async ({ History, Inbox, groupChatId }) => {
    const history = await History.load({ get() {}, getRange: () => [], put() {} });
    history.account.user = "own";
    history.ensureChat(groupChatId("id"), { group: "id", status: "left" });
    const [info, steps] = [{ id: "id", name: "Trip", members: [{ user: "own" }] }, []];
    const step = (status) => async () => void steps.push((info.status = status));
    const group = { info: () => info, leave: step("removed") };
    const event = { group, sender: "stranger", accept: step("active"), decline: step("declined"), async ack() {} };
    function* messages() {
      for (const id of ["first", "second"]) {
        info.status = "invited";
        yield { ...event, type: "group_invitation" };
        if (info.status === "active") yield { ...event, id, text: "x".repeat(100_000), sentAt: new Date() };
      }
    }
    const session = { client: { messages }, groups: { get: () => group }, retry: (action) => action() };
    session.groupStore = { size: 0 };
    await new Inbox(history, session, { onMessage() {} }).run();
    return steps;
  };
  assert.deepEqual(await user.withModules(flood), ["active", "removed", "declined"]);
}

// A member floods a group that the user has joined on another device. Storage runs short meanwhile.
async function testFloodInJoinedGroup(user) {
  const flood = async ({ History, Inbox, groupChatId }) => {
    const history = await History.load({ get() {}, getRange: () => [], put() {} });
    history.account.user = "own";
    const info = { id: "id", name: "Trip", status: "active", members: [{ user: "own" }] };
    const group = { info: () => info, leave: async () => void (info.status = "removed") };
    const event = { group, sender: "member", text: "x".repeat(100_000), sentAt: new Date(), async ack() {} };
    function* messages() {
      for (const usage of [0, 1, 8, 9]) {
        navigator.storage.estimate = async () => ({ usage, quota: 10 });
        yield { ...event, id: `${usage}` };
      }
      delete navigator.storage.estimate;
    }
    const session = { client: { messages }, groups: { get: () => group }, retry: (action) => action() };
    await new Inbox(history, session, { onMessage() {} }).run();
    const { lastOrder, last } = history.chats.get(groupChatId("id"));
    return { status: info.status, stored: lastOrder, notice: last.notice };
  };
  assert.deepEqual(await user.withModules(flood), { status: "active", stored: 3, notice: { kind: "gap" } });
}

// A stranger's group is too busy to join. A later message must not wait for it.
async function testBusyInvitation(user) {
  const receive = async ({ History, Inbox }) => {
    const history = await History.load({ get() {}, getRange: () => [], put() {} });
    history.account.user = "own";
    const groupWith = (id, status) => ({ info: () => ({ id, status, members: [{ user: "own" }] }) });
    const accept = () => Promise.reject({ code: "group_busy" });
    const events = [
      { type: "group_invitation", group: groupWith("busy", "invited"), sender: "stranger", accept },
      { group: groupWith("id", "active"), sender: "friend", text: "hello", sentAt: new Date(), async ack() {} },
    ];
    const retry = (action, isFinal) =>
      action().catch((error) => (isFinal?.(error) ? Promise.reject(error) : { then() {} }));
    const [controller, texts] = [new AbortController(), []];
    const session = { client: { messages: () => events }, groupStore: { size: 0 }, retry, signal: controller.signal };
    const running = new Inbox(history, session, { onMessage: ({ text }) => texts.push(text) }).run();
    await Promise.race([running, new Promise((resolve) => setTimeout(resolve, 10_000))]);
    controller.abort();
    return texts;
  };
  assert.deepEqual(await user.withModules(receive), ["hello"]);
}

// Rosters have filled the group store, so the next invitation must be declined. Contacts have more room.
async function testInvitationWithLargeStore(user) {
  const answer = async ({ History, Inbox, GroupStore }, { status, sizes }) => {
    const database = { get() {}, getRange: () => [], put() {} };
    const [history, groupStore, answers] = [await History.load(database), new GroupStore(database), []];
    history.account.user = "own";
    history.directChat = () => status && { status };
    await groupStore.lock();
    const group = { info: () => ({ id: "id", status: "invited", members: [{ user: "own" }] }) };
    const [accept, decline] = ["accept", "decline"].map((name) => async () => answers.push(name));
    const messages = () => [{ type: "group_invitation", group, sender: "stranger", accept, decline }];
    const session = { client: { messages }, groupStore, retry: (action) => action() };
    for (const size of sizes) {
      await groupStore.write("roster", size ? new Uint8Array(size) : undefined);
      await new Inbox(history, session, {}).run();
    }
    return answers;
  };
  for (const inviter of [{ sizes: [100_000_000, 0] }, { status: "active", sizes: [200_000_000, 100_000_000] }])
    assert.deepEqual(await user.withModules(answer, inviter), ["decline", "accept"]);
}

// A thief makes the removal fail in one group. The thief's contacts must not stay trusted.
async function testRemovalWithFailingGroup(user) {
  const remove = async ({ History, Messenger }, code) => {
    const history = await History.load({ get() {}, getRange: () => [], put() {} });
    const planted = { id: "planted", user: "accomplice", status: "active", source: "stolen" };
    const removeDevice = async () => {
      history.chats.set(planted.id, planted);
      throw { code };
    };
    const groups = () => ({ setBackup: () => Promise.reject({ code: "unavailable" }), removeDevice });
    const removal = Messenger.prototype.removeDevice.call({ history, groups }, "phrase", "stolen");
    return [await removal.catch(({ code }) => code), planted.status];
  };
  for (const code of ["group_busy", "group_full", "unavailable"])
    assert.deepEqual(await user.withModules(remove, code), [code, "request"]);
  assert.deepEqual(await user.withModules(remove, "invalid_phrase"), ["invalid_phrase", "active"]);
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
  await testUnwantedLink(ben);
  await testInvitationFlood(ben, cleo);
  await testFloodInLeftGroup(ben);
  await testFloodInJoinedGroup(ben);
  await testBusyInvitation(ben);
  await testInvitationWithLargeStore(ben);
  await testRemovalWithFailingGroup(ben);
  await formGroup(anna, [ben, cleo]);
  await testOfflineAndNodeFailure(anna, ben, cleo);
  await testFilesAndCalls(anna, ben);
  await testFullDisk(anna, ben);
  await testSecondDevice(browser, anna, ben, cleo);
  await testImpersonation(anna, ben, cleo);
  await testStolenDevice(browser, anna, ben, cleo);
  await testRemovalAndBlocking(anna, cleo);
  await testSkippedDeviceAndEndedGroup(anna);
  assert.deepEqual(errors, []);
  await browser.close();
});
