// Tests that the messenger shows what is true, loses nothing without a question, and keeps the
// devices of a user in step. Each test has its own users.
//
// Usage: node web_messenger_state.js INVITATION_LINK

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const { after, afterEach, before, test } = require("node:test");
const { MessengerPage, PHONE, assertPresentable, launch, newProfile, startChat } = require("./browser.js");

const invitation = process.argv[2];
const appUrl = new URL("/app", invitation).href;

const LAPTOP = { width: 1280, height: 720 };
const PHOTO = readFileSync(join(__dirname, "../../../api/frontends/web/files/icon-192.png"));
const SENDS = "**/groups/*/messages";
const DETAIL = "Retry with the same Idempotency-Key.";
// With this `Retry-After`, the SDK reports the error at once, and tries again in the background.
const FULL_QUOTA = {
  status: 429,
  headers: { "Retry-After": "13" },
  json: { code: "sender_quota_exceeded", detail: DETAIL },
};
const REFUSAL = { status: 403, json: { code: "code_of_a_later_release", detail: DETAIL } };
const ANDROID = "Mozilla/5.0 (Linux; Android 16) AppleWebKit/537.36 Chrome/150.0.0.0 Mobile Safari/537.36";
const WINDOWS = "Mozilla/5.0 (Windows NT 10.0; Win64; x64; rv:150.0) Gecko/20100101 Firefox/150.0";

const errors = [];
let browser;

before(async () => (browser = await launch()));
after(() => browser.close());
afterEach(async () => {
  await Promise.all(browser.contexts().map((context) => context.close()));
  assert.deepEqual(errors.splice(0), []);
});

async function open(url, options) {
  const context = await newProfile(browser, errors, { viewport: PHONE, serviceWorkers: "block", ...options });
  const user = new MessengerPage(await context.newPage());
  await user.root.goto(url);
  return user;
}

async function invite(name, options) {
  const user = await open(invitation, options);
  await user.register(name);
  return user;
}

async function signIn({ phrase }, options) {
  const user = await open(appUrl, options);
  await user.root.getByText("I already have an account").click();
  await user.enterPhrase(phrase, "Sign in");
  await user.button("I still use these devices").click();
  return user;
}

// Returns Anna, who is alone in the open group "Family", and the group's link.
async function founder() {
  const anna = await invite("Anna");
  return [anna, await anna.createGroupLink("Family")];
}

// Returns Anna and a guest, who have the group "Family" open and are not each other's contacts.
async function family(name = "Ben") {
  const [anna, link] = await founder();
  const guest = await open(link);
  await guest.register(name, "Join group");
  await guest.title("Family").waitFor();
  await say(guest, "Hello", anna);
  await say(anna, "Welcome", guest);
  return [anna, guest];
}

async function say(sender, text, ...recipients) {
  await sender.send(text);
  for (const recipient of recipients) await recipient.message(text).waitFor();
}

// Runs `action` while the user answers every question with no, and returns the questions.
async function refuse({ root }, action) {
  await root.evaluate(() => {
    const { confirm } = window;
    const questions = [];
    window.confirm = (question) => void questions.push(question);
    window.takeQuestions = () => ((window.confirm = confirm), questions);
  });
  await action();
  return (await root.evaluate(() => window.takeQuestions())).join("\n");
}

async function writeToMember(user, name) {
  await user.chooseFromMenu("Members");
  await user.root.getByRole("button", { name: `Message ${name}` }).click();
  await user.title(name).waitFor();
}

async function record(user) {
  await user.button("Record a voice message").click();
  await user.root.getByRole("timer").getByText(/0:0[3-9]/).waitFor();
}

// Checks the page on a phone and on a laptop.
async function look({ root }, name) {
  for (const viewport of [LAPTOP, PHONE]) {
    await root.setViewportSize(viewport);
    await assertPresentable(root, `${name}-${viewport.width}`);
  }
}

test("an unreadable photo is named, and the rest of the selection is sent", async () => {
  const [anna] = await founder();
  const files = [["a.png", PHOTO], ["broken.heic", Buffer.from("broken")], ["b.png", PHOTO]];
  await anna.root.locator("#attach-photo").setInputFiles(files.map(([name, buffer]) => ({ name, mimeType: "", buffer })));
  await anna.root.getByAltText("Photo").nth(1).waitFor();
  await anna.root.getByRole("alert").filter({ hasText: /broken\.heic.*can’t read this photo/ }).waitFor();
});

test("a recording outlasts leaving its chat and a reload", async () => {
  const [anna] = await founder();
  await record(anna);
  await anna.openChat("Family");
  await anna.button("Discard the recording").waitFor();
  await look(anna, "kept-recording");
  await anna.root.reload();
  await anna.button("Send").dblclick();
  await anna.root.locator(".bubble audio").evaluate((audio) => audio.play());
  assert.equal((await anna.texts()).length, 1);
  assert.ok(await anna.button("Discard the recording").isHidden(), "the second click starts no recording");
});

test("a draft keeps its quote, and a refused text stays in the field", async () => {
  const [anna] = await founder();
  const [input, quote] = [anna.root.locator("#message-input"), anna.root.locator("#reply-bar q")];
  await say(anna, "Question", anna);
  await anna.act("Question", "Reply");
  await input.fill("Answer");
  await anna.openChat("Family");
  await quote.getByText("Question").waitFor();
  await anna.send("x".repeat(50_000));
  await anna.root.getByText("too large to send").waitFor();
  assert.deepEqual([(await input.inputValue()).length, await quote.textContent()], [50_000, "Question"]);
});

test("a message that will be sent later does not appear as failed", async () => {
  const [anna, ben] = await family();
  await anna.root.route(SENDS, (route) => route.fulfill(FULL_QUOTA));
  await anna.send("Later");
  await anna.message("Later").getByText("enough storage space").waitFor();
  assert.doesNotMatch(await anna.message("Later").innerText(), /Not delivered|Resend/);
  await look(anna, "postponed");
  await anna.root.reload();
  await anna.waitForState("Later", "WAITING");
  await anna.root.unroute(SENDS);
  await anna.root.reload();
  await anna.waitForState("Later", "SENT");
  await say(anna, "End", ben);
  assert.deepEqual(await ben.texts(), ["Hello", "Welcome", "Later", "End"]);
});

test("a deletion waits for the message that the relay has postponed", async () => {
  const [anna, ben] = await family();
  await anna.root.route(SENDS, (route) => route.fulfill(FULL_QUOTA));
  await anna.send("Regret");
  await anna.message("Regret").getByText("enough storage space").waitFor();
  await anna.act("Regret", "Delete");
  await anna.message("Regret").waitFor({ state: "detached" });
  const isRefused = anna.root.waitForResponse(SENDS);
  await anna.root.reload();
  await isRefused;
  await anna.send("Next");
  await anna.message("Next").getByText("enough storage space").waitFor();
  await anna.root.unroute(SENDS);
  await anna.root.reload();
  await ben.message("Message deleted").waitFor();
  assert.equal(await ben.message("Regret").count(), 0);
});

test("Resend makes no second copy, and the error has no text for developers", async () => {
  const [anna, ben] = await family();
  // The relay accepts the message, but a proxy reports an error.
  await anna.root.route(SENDS, (route) => route.fetch().then(() => route.fulfill(REFUSAL)), { times: 1 });
  await say(anna, "Once", ben);
  await anna.waitForState("Once", "FAILED");
  assert.doesNotMatch(await anna.root.locator("body").innerText(), /Idempotency|later_release/);
  await anna.button("Resend").dblclick();
  await anna.waitForState("Once", "SENT");
  await say(anna, "End", ben);
  for (const user of [anna, ben]) assert.deepEqual(await user.texts(), ["Hello", "Welcome", "Once", "End"]);
});

test("a text appears after the files that were sent before it", async () => {
  const [anna, ben] = await family();
  const { promise: isReleased, resolve: release } = Promise.withResolvers();
  await anna.root.route("**/files/chunk", (route) => isReleased.then(() => route.continue()));
  await anna.attach("plan.pdf", Buffer.alloc(2_000_000));
  await anna.attach("hut.png", PHOTO, "photo");
  await anna.send("See above");
  await anna.message("See above").waitFor();
  release();
  await ben.root.getByRole("link", { name: "plan.pdf" }).waitFor();
  await ben.root.getByAltText("Photo").waitFor();
  await ben.message("See above").waitFor();
  for (const user of [anna, ben]) {
    await user.root.getByAltText("Photo").waitFor();
    assert.deepEqual(await user.texts(), ["Hello", "Welcome", "plan.pdf (2 MB)", "", "See above"]);
  }
});

test("a file that arrives after a later text keeps its place, and is confirmed", async () => {
  const [anna, ben] = [await invite("Anna"), await invite("Ben")];
  await startChat(ben, anna);
  await anna.root.route("**/files/chunk", (route) => route.fulfill({ ...FULL_QUOTA, json: { code: "rate_limited" } }));
  await anna.attach("plan.pdf", Buffer.from("plan"));
  await anna.send("See above");
  await anna.waitForState("See above", "DELIVERED");
  await ben.message("plan.pdf").getByText("hasn’t arrived yet").waitFor();
  await look(ben, "expected-file");
  await anna.root.unroute("**/files/chunk");
  await ben.root.getByRole("link", { name: "plan.pdf" }).waitFor();
  await anna.waitForState("plan.pdf", "DELIVERED");
  assert.deepEqual(await ben.texts(), ["Hello from Ben", "plan.pdf (4 bytes)", "See above"]);
});

test("the first call to a fellow group member rings, and the answer accepts the chat", async () => {
  const [anna, ben] = await family();
  await writeToMember(anna, "Ben");
  await anna.button("Call").click();
  await ben.button("Answer").dblclick();
  for (const { root } of [anna, ben]) await root.getByText("In a call with").waitFor();
  await anna.button("End call").click();
  await ben.openChat("Anna");
  await say(ben, "Thanks", anna);
});

test("a stranger's call does not ring, and the caller is told", async () => {
  const [anna, ben] = [await invite("Anna"), await invite("Ben")];
  await anna.root.goto(await ben.link());
  await anna.button("Accept").click();
  await anna.button("Call").click();
  await anna.root.getByText("rings only if").waitFor();
  await look(anna, "call-to-stranger");
  await ben.openChat("Anna");
  await ben.message("Missed call").waitFor();
  assert.ok(await ben.button("Answer").isHidden());
});

test("a removed device says so, and offers nothing that it cannot do", async () => {
  const [anna] = await founder();
  await anna.savePhrase();
  const laptop = await signIn(anna);
  await laptop.openChat("Family");
  await laptop.root.route(SENDS, (route) => route.abort());
  await laptop.send("Too late");
  await anna.root.locator("#open-account").click();
  await anna.root.locator("#devices button").click();
  await anna.enterPhrase(anna.phrase, "Remove");
  const assertRemoved = async () => {
    await laptop.root.getByText("This device was removed").filter({ visible: true }).first().waitFor();
    await laptop.waitForState("Too late", "FAILED");
    assert.ok(await laptop.root.locator("#compose").isHidden());
    assert.doesNotMatch(await laptop.root.locator("body").innerText(), /connection|Resend|New chat/);
  };
  await assertRemoved();
  await laptop.root.route("**/api/**", (route) => route.abort());
  await laptop.root.reload();
  await assertRemoved();
  await look(laptop, "removed");
  await laptop.chooseFromMenu("Delete chat");
  await laptop.chatRow("Family").waitFor({ state: "detached" });
});

test("the page asks before anything that cannot be undone", async () => {
  const [anna, ben] = await family();
  const answers = {};
  const ask = async (name, user, action) => (answers[name] = Boolean(await refuse(user, action)));
  await record(anna);
  await ask("recording", anna, () => anna.button("Discard the recording").click());
  await anna.button("Invitation link").click();
  await ask("links", anna, () => anna.button("Cancel all links to this group").click());
  await anna.root.keyboard.press("Escape");
  await writeToMember(ben, "Anna");
  await ben.send("Just us");
  await anna.openChat("Ben");
  await ask("block", ben, () => ben.chooseFromMenu("Block"));
  await ask("request", anna, () => anna.button("Delete").click());
  await anna.savePhrase();
  const laptop = await open(appUrl);
  await laptop.root.getByText("I already have an account").click();
  await laptop.enterPhrase(anna.phrase, "Sign in");
  await ask("device", laptop, () => laptop.button("Lost or stolen").click());
  assert.deepEqual(answers, { recording: true, links: true, block: true, request: true, device: true });
  await anna.openChat("Ben");
  await anna.message("Just us").waitFor();
});

test("the list of members shows whole names on a phone", async () => {
  const [anna, guest] = await family("Margaret");
  const assertWhole = async (name) => {
    await anna.root.locator("#chat-details").getByText(name).waitFor();
    await anna.chooseFromMenu("Members");
    const label = anna.root.locator("#members li").getByText(name);
    assert.ok(await label.evaluate(({ scrollWidth, clientWidth }) => scrollWidth <= clientWidth), name);
    await look(anna, `members-${name.length}`);
    await anna.root.keyboard.press("Escape");
  };
  await assertWhole("Margaret");
  await guest.showList();
  await guest.root.locator("#open-account").click();
  await guest.root.locator("#new-name").fill("Margaret Featherstonehaugh-Cholmondeley");
  await guest.button("Save").click();
  await assertWhole("Margaret Featherstonehaugh-Cholmondeley");
});

test("each device shows the browser, the system and the age of the others", async () => {
  const phone = await invite("Anna", { userAgent: ANDROID });
  await phone.savePhrase();
  await phone.root.locator("#open-account").click();
  const laptop = await signIn(phone, { userAgent: WINDOWS });
  await laptop.root.locator("#open-account").click();
  await laptop.root.locator("#devices li").filter({ hasText: /Chrome, Android.*Added/ }).waitFor();
  await phone.root.locator("#devices li").filter({ hasText: /Firefox, Windows.*Added/ }).waitFor();
  await look(phone, "devices");
  await phone.root.locator("#devices button").click();
  await phone.root.locator("#remove-device").getByText("Firefox, Windows").waitFor();
  await look(phone, "remove-device");
  assert.equal(await phone.root.locator("#chats a").count(), 0);
});

test("a block and its end hold on all devices, also on offline and later ones", async () => {
  const [phone, ben] = await family();
  await startChat(ben, phone);
  await phone.savePhrase();
  const laptop = await signIn(phone);
  await Promise.all([phone.openChat("Family"), laptop.openChat("Family"), ben.openChat("Family")]);
  await say(ben, "Before", phone, laptop);
  await laptop.root.goto("about:blank");
  await phone.openChat("Ben");
  await phone.chooseFromMenu("Block");
  await phone.root.getByText("You blocked this person").waitFor();
  await ben.send("Unwanted");
  await ben.waitForState("Unwanted", "SENT");
  await phone.openChat("Family");
  await say(phone, "Marker", ben);

  const isBlocked = (device) => device.chatRow("Ben").filter({ hasText: "Blocked" });
  await laptop.root.goto(appUrl);
  await isBlocked(laptop).waitFor();
  await laptop.openChat("Family");
  await laptop.message("Marker").waitFor();
  await laptop.message("Unwanted").waitFor({ state: "detached" });
  const tablet = await signIn(phone);
  await isBlocked(tablet).waitFor();

  // The backup of the phone, which is offline, still has the block.
  await phone.root.goto("about:blank");
  await laptop.openChat("Ben");
  await laptop.chooseFromMenu("Unblock");
  await isBlocked(tablet).waitFor({ state: "detached" });
  const last = await signIn(phone);
  await phone.root.goto(appUrl);
  for (const device of [last, phone]) await device.chatRow("Ben").filter({ hasNotText: "Blocked" }).waitFor();
  await Promise.all([phone.openChat("Family"), last.openChat("Family")]);
  await say(last, "New device", ben);
  await say(ben, "Wanted again", phone, last);
});
