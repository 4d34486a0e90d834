// Tests what a family needs from the messenger: one link into a group, notifications and calls,
// recovery, privacy, and the conditions on real phones. The cluster requires invitations, and
// allows guests.
//
// Usage: node web_family.js PART INVITATION_LINK. PART is a key of `PARTS`. Prints "passed".

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { existsSync, mkdtempSync, readFileSync, readdirSync, rmSync } = require("node:fs");
const { createServer } = require("node:http");
const { tmpdir } = require("node:os");
const { join } = require("node:path");
const { chromium } = require("playwright-core");
const helpers = require("./browser.js");

const { MessengerPage, PHONE, assertCallWorks, assertPresentable, newProfile, startChat } = helpers;
const [, , part, invitation] = process.argv;
const { origin } = new URL(invitation);
const appUrl = `${origin}/app`;

const errors = [];

async function open(browser, url, options, initScript = []) {
  const context = await newProfile(browser, errors, { viewport: PHONE, ...options });
  if (initScript.length) await context.addInitScript(...initScript);
  const user = new MessengerPage(await context.newPage());
  await user.root.goto(url);
  return user;
}

async function invite(browser, name, ...options) {
  const user = await open(browser, invitation, ...options);
  await user.register(name);
  return user;
}

// Returns two users who have their chat open.
async function friends(browser, ...optionsOfBen) {
  const [anna, ben] = [await invite(browser, "Anna"), await invite(browser, "Ben", ...optionsOfBen)];
  await startChat(ben, anna);
  return [anna, ben];
}

const goAway = ({ root }) => root.goto("about:blank");

// Waits until `condition` resolves to a truthy value.
async function eventually(condition) {
  for (const deadline = Date.now() + 60_000; !(await condition()); await new Promise((done) => setTimeout(done, 100))) {
    assert.ok(Date.now() < deadline, `timed out: ${condition}`);
  }
}

async function listen(handler) {
  const server = createServer(handler).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  return [server, `http://127.0.0.1:${server.address().port}`];
}

// The main path: guests join by one link while the admin is offline, and one of them loses the
// data.
async function testLinkAndRecovery(browser, look = assertPresentable) {
  const anna = await invite(browser, "Anna");
  const link = await anna.createGroupLink("Family");
  await goAway(anna);
  // A mail scanner loads the link.
  const scanner = await open(browser, link);
  await scanner.root.getByText("Anna invites you to the group Family").waitFor();
  await look(scanner.root, "join");
  const [ben, cleo] = [await open(browser, link), await open(browser, link)];
  for (const [guest, name] of [
    [ben, "Ben"],
    [cleo, "Cleo"],
  ]) {
    await guest.register(name, "Join group");
    await guest.title("Family").waitFor();
    await guest.send(`${name} is here`);
    await guest.waitForState(`${name} is here`, "SENT");
  }
  await ben.message("Cleo is here").waitFor();
  await ben.root.locator("#chat-details").getByText("Anna").waitFor();
  await ben.savePhrase();
  await anna.root.goto(appUrl);
  await anna.openChat("Family");
  for (const name of ["Ben", "Cleo"]) {
    await anna.message(new RegExp(`^${name} .* joined with an invitation link`)).waitFor();
    await anna.message(`${name} is here`).waitFor();
  }
  await anna.chooseFromMenu("Members");
  await anna.root.getByText("Open invitation links: 1").waitFor();
  await anna.button("Cancel all links to this group").click();
  await anna.root.getByText("Open invitation links").waitFor({ state: "hidden" });
  await anna.root.keyboard.press("Escape");
  await scanner.root.locator("#first-name").fill("Dora");
  await scanner.button("Join group").click();
  await scanner.root.getByText("This link no longer works").waitFor();

  await anna.chooseFromMenu("Members");
  await look(anna.root, "members");
  await anna.root.getByRole("button", { name: "Message Ben" }).click();
  await anna.title("Ben").waitFor();
  await anna.send("Just you and me");
  await ben.openChat("Anna");
  await ben.button("Accept").click();
  await assertCallWorks(anna, ben, () => look(ben.root, "video-call"));
  await ben.root.context().close();
  await anna.send("Are you there?");
  await anna.waitForState("Are you there?", "SENT");
  await Promise.all([anna, cleo].map(goAway));

  const again = await open(browser, appUrl);
  await again.root.getByText("I already have an account").click();
  await again.enterPhrase(`${"abandon ".repeat(11)}about`, "Sign in");
  await again.root.getByText("No account matches this recovery phrase").waitFor();
  await again.enterPhrase(ben.phrase.replace(/\b(\w{4})\w+/g, "$1").toUpperCase(), "Sign in");
  await again.button("Erased or broken").waitFor();
  await look(again.root, "lost-devices");
  await again.button("Erased or broken").click();
  await again.root.locator("#lost-devices").waitFor({ state: "hidden" });
  await look(again.root, "chats");
  await again.openChat("Family");
  await again.button("Check the members").click();
  await again.button("I trust these members").click();
  await again.root.locator("#members").waitFor({ state: "hidden" });
  for (const chat of ["Anna", "Family"]) {
    await again.openChat(chat);
    await again.send(`Back in ${chat}`);
    await again.waitForState(`Back in ${chat}`, "SENT");
  }
  await again.root.locator("#chat-details").getByText("Cleo").waitFor();
  await anna.root.goto(appUrl);
  await anna.openChat("Family");
  await anna.message("Back in Family").filter({ hasText: "Ben" }).waitFor();
  await anna.openChat("Ben");
  await anna.message("Are you there?").getByText("This message may not have arrived").waitFor();
  await anna.button("Resend").click();
  await again.openChat("Anna");
  await again.message("Are you there?").waitFor();
}

async function testNotifications(browser) {
  const topics = [];
  const [, endpoint] = await listen((request, response) => {
    topics.push(request.headers.topic);
    response.writeHead(201).end();
  });
  const [anna, ben] = await friends(browser, { permissions: ["notifications"] }, [helpers.fakePushService, endpoint]);
  const devtools = await ben.root.context().newCDPSession(ben.root);
  const registered = once(devtools, "ServiceWorker.workerRegistrationUpdated");
  await devtools.send("ServiceWorker.enable");
  const [{ registrations }] = await registered;
  await ben.root.getByRole("button", { name: "Turn on notifications" }).click();
  await ben.root.locator("#notifications-reminder").waitFor({ state: "hidden" });

  // A confirmation and a reaction are no reason to wake a phone. Each ignored message is one.
  await goAway(anna);
  await ben.send("Good night");
  await ben.waitForState("Good night", "SENT");
  await ben.root.goto(`${origin}/docs`);
  await anna.root.goto(appUrl);
  await anna.openChat("Ben");
  await anna.act("Good night", "👍");
  for (const count of [1, 2]) {
    await anna.send(`Message ${count}`);
    await eventually(() => topics.length >= count);
  }
  await anna.button("Call").click();
  await eventually(() => topics.length >= 3);
  assert.deepEqual(topics, ["waiting", "waiting", "call"]);

  const expectNotification = async (data, body) => {
    await devtools.send("ServiceWorker.deliverPushMessage", {
      origin,
      registrationId: registrations[0].registrationId,
      data,
    });
    const shown = async () => (await (await navigator.serviceWorker.ready).getNotifications()).map(({ body }) => body);
    await eventually(async () => (await ben.root.evaluate(shown)).join() === body);
  };
  await expectNotification("2", "Incoming call. Tap to answer.");
  await ben.root.goto(appUrl);
  await ben.button("Answer").waitFor();
  await assertPresentable(ben.root, "incoming-call");
  await ben.button("Decline").click();
  await anna.root.getByText("Ben declined the call").waitFor();
  await anna.button("Close").click();

  await ben.root.goto(`${origin}/docs`);
  await anna.button("Call").click();
  await anna.message("Call, no answer").waitFor({ state: "attached" });
  await expectNotification("2", "Incoming call. Tap to answer.");
  await anna.button("End call").click();
  await eventually(() => topics.at(-1) === "waiting" && topics.length > 3);
  await expectNotification("1", "You had a call.");
  await ben.root.goto(appUrl);
  await ben.chatRow("Anna").filter({ hasText: "Missed call" }).click();
  await ben.button("Answer").waitFor({ state: "hidden" });
  return [anna, ben];
}

async function testFailingCalls(anna, ben) {
  await ben.root.evaluate(() => {
    const { mediaDevices } = navigator;
    const getUserMedia = mediaDevices.getUserMedia.bind(mediaDevices);
    const refuse = () => Promise.reject(new DOMException("", "NotAllowedError"));
    mediaDevices.getUserMedia = async (wanted) =>
      wanted.video ? refuse() : (window.stream = await getUserMedia(wanted));
  });
  await anna.button("Call").click();
  await ben.button("Answer").click();
  await ben.button("Camera").click();
  await ben.root.getByText("The camera isn’t available").waitFor();
  await ben.button("Mute").click();
  assert.equal(await ben.root.evaluate(() => window.stream.getAudioTracks()[0].enabled), false);
  await anna.root.getByText("In a call with Ben").waitFor();
  assert.deepEqual(await anna.root.locator("#call").boundingBox(), { x: 0, y: 0, ...PHONE });
  await assertPresentable(ben.root, "audio-call");
  await anna.button("End call").click();
  await ben.root.locator("#call").waitFor({ state: "hidden" });

  // Without a TURN server, a device that may use only relays has no route.
  await ben.root.evaluate(() => {
    const Connection = RTCPeerConnection;
    window.RTCPeerConnection = function (options) {
      return new Connection({ ...options, iceTransportPolicy: "relay" });
    };
  });
  await anna.button("Call").click();
  await ben.button("Answer").click();
  await anna.root.getByText("Connecting…").waitFor();
  for (const { root } of [anna, ben]) await root.getByText("can’t reach each other").waitFor({ timeout: 60_000 });
  await assertPresentable(anna.root, "no-route");
}

async function signIn(browser, phrase, answer) {
  const user = await open(browser, appUrl);
  await user.root.getByText("I already have an account").click();
  await user.enterPhrase(phrase, "Sign in");
  await user.root.locator("#lost-devices[open]").waitFor();
  await user.button(answer).first().click();
  return user;
}

// Ben accepts Anna on his phone, and his laptop rings for her. He then loses one device after
// another.
async function testDevices(browser) {
  const [anna, phone] = [await invite(browser, "Anna"), await invite(browser, "Ben")];
  await phone.savePhrase();
  const laptop = await signIn(browser, phone.phrase, "I still use these devices");
  await startChat(anna, phone);
  await anna.button("Call").click();
  await phone.button("Answer").waitFor();
  await laptop.button("Answer").click();
  await anna.root.getByText("In a call with Ben").waitFor();
  await phone.root.locator("#call").waitFor({ state: "hidden" });
  await anna.button("End call").click();

  await Promise.all([anna, phone, laptop].map(goAway));
  for (const others of [2, 1]) {
    const user = await signIn(browser, phone.phrase, "Lost or stolen");
    if (others === 2) await user.root.locator("#lost-devices li").last().getByText("Lost or stolen").click();
    await user.root.locator("#lost-devices").waitFor({ state: "hidden" });
    await user.chatRow("Anna").filter({ hasText: "Check this contact" }).waitFor();
    await user.root.context().close();
  }
}

// Opens the SDK in the page of `host` as `window[name]`, for a new user or the user with `phrase`.
function openSdk(host, name, phrase) {
  const open = async (modules, { name, phrase, invite }) => {
    const { Client, MemoryGroupStore, MemoryStore, discoverRelay, loadMls } = modules;
    const options = { invite, gatewayName: (await discoverRelay()).gatewayName };
    const client = await Client.connect(location.origin, crypto.randomUUID(), new MemoryStore(), options);
    window[name] = await client.openGroups(await loadMls(), new MemoryGroupStore());
    await window[name].link(phrase ?? (await window[name].generatePhrase()));
  };
  return host.withModules(open, { name, phrase, invite: invitation.split("/").pop() });
}

// A thief makes an accomplice Anna's contact. The accomplice sends a malformed call, and adds Anna
// to a group. A stranger then sends junk.
async function testAccomplice(browser) {
  const [anna, crowd] = [await invite(browser, "Anna"), await invite(browser, "Crowd")];
  const { user } = await anna.storedAccount();
  await anna.savePhrase();
  await openSdk(crowd, "thief", anna.phrase);
  await openSdk(crowd, "accomplice");
  await crowd.root.evaluate(async () => (await thief.createDirect(accomplice.user)).send("Hello"));
  await anna.root.locator("#chats a").filter({ hasText: "Hello" }).waitFor();
  await crowd.root.evaluate(async (user) => {
    const offer = { type: "offer", sdp: "", expiresAt: { toString: 1, valueOf: 1 } };
    await (await accomplice.createDirect(user)).send(`\0${JSON.stringify(offer)}`);
    await (await accomplice.create([user], { name: "Family" })).send("Welcome");
  }, user);
  await anna.chatRow("Family").filter({ hasText: "Welcome" }).waitFor();
  await anna.root.locator("#open-account").click();
  await anna.root.locator("#devices button").click();
  await anna.enterPhrase(anna.phrase, "Remove");
  await anna.root.locator("#remove-device").waitFor({ state: "hidden" });
  await anna.root.keyboard.press("Escape");
  await anna.openChat("Family");
  await anna.root.locator("#request").waitFor();

  await openSdk(crowd, "stranger");
  await crowd.root.evaluate(async (user) => {
    window.junk = await stranger.create([user]);
    const { fetch } = window;
    const corrupt = (body) => body.replace(/"content":"[^"]*"/g, '"content":"AAAA"');
    window.fetch = (url, options) =>
      fetch(url, String(url).endsWith("/messages") ? { ...options, body: corrupt(options.body) } : options);
  }, user);
  await eventually(() =>
    crowd.root.evaluate(async () => {
      await junk.send("junk");
      return (await junk.info()).members.length === 1;
    }),
  );
}

// A user whose only device has no backup and no groups, as a thief can leave it, can still sign in.
async function testDestroyedBackup(browser) {
  const crowd = await invite(browser, "Crowd");
  await openSdk(crowd, "generator");
  const phrase = await crowd.root.evaluate(() => generator.generatePhrase());
  await openSdk(crowd, "stolen", phrase);
  const owner = await signIn(browser, phrase, "Lost or stolen");
  await owner.root.locator("#lost-devices").waitFor({ state: "hidden" });
  await assert.rejects(crowd.root.evaluate(() => stolen.devices()));
}

// An invitation outlasts a failed write, a full device can still delete a chat, and a deleted chat
// sends nothing.
async function testFullStorage(browser) {
  const [anna, ben] = await friends(browser);
  await ben.withModules(({ GroupStore }) => {
    const { write } = GroupStore.prototype;
    let countdown;
    const { fetch } = window;
    window.fetch = (url, options) => {
      if (String(url).endsWith("/roster") && options?.method === "POST") countdown ??= 2;
      return fetch(url, options);
    };
    GroupStore.prototype.write = function (...args) {
      return --countdown === 0
        ? Promise.reject(new DOMException("full", "QuotaExceededError"))
        : write.apply(this, args);
    };
  });
  await anna.showList();
  await anna.button("New group").click();
  await anna.root.getByLabel("Group name").fill("Trip");
  await anna.root.getByRole("checkbox", { name: "Ben" }).check();
  await anna.button("Create group").click();
  await anna.title("Trip").waitFor();
  await anna.send("Welcome");
  await ben.openChat("Trip");
  await ben.message("Welcome").waitFor();

  await ben.openChat("Anna");
  await ben.root.evaluate(() => navigator.serviceWorker.ready.then(() => {}));
  await ben.root.context().setOffline(true);
  await ben.root.reload();
  await ben.send("Regret this");
  await ben.waitForState("Regret this", "WAITING");
  await ben.root.addInitScript(() => {
    const { put, delete: remove } = IDBObjectStore.prototype;
    let isFull = !sessionStorage.wasFull;
    sessionStorage.wasFull = true;
    IDBObjectStore.prototype.put = function (...args) {
      if (isFull) throw new DOMException("full", "QuotaExceededError");
      return put.apply(this, args);
    };
    IDBObjectStore.prototype.delete = function (key) {
      isFull &&= !(key instanceof IDBKeyRange);
      return remove.call(this, key);
    };
  });
  await ben.root.reload();
  await ben.chooseFromMenu("Delete chat");
  await ben.root.locator("#open-new-chat:focus").waitFor();
  await ben.root.context().setOffline(false);
  await ben.openChat("Trip");
  await ben.send("Still here");
  await anna.message("Still here").waitFor();
  await anna.openChat("Ben");
  await anna.message("Hello from Ben").waitFor();
  assert.equal(await anna.message("Regret this").count(), 0);
}

// While Ben is offline, 200 strangers write to him, and then a friend who is not his contact yet.
async function testStrangers(browser) {
  const [anna, ben, crowd] = [
    await invite(browser, "Anna"),
    await invite(browser, "Ben"),
    await invite(browser, "Crowd"),
  ];
  const [link, { user }] = [await ben.link(), await ben.storedAccount()];
  await goAway(ben);
  const write = async (modules, { user, invite }) => {
    const { Client, MemoryGroupStore, MemoryStore, discoverRelay, encodeControl, loadMls } = modules;
    const { gatewayName } = await discoverRelay();
    const client = await Client.connect(location.origin, crypto.randomUUID(), new MemoryStore(), {
      invite,
      gatewayName,
    });
    const groups = await client.openGroups(await loadMls(), new MemoryGroupStore());
    await groups.link(await groups.generatePhrase());
    const group = await groups.createDirect(user);
    await group.send("Buy now");
    await group.send(encodeControl({ type: "delivered", ids: Array.from({ length: 5000 }, (_, id) => `${id}`) }));
    await client.close();
  };
  const stranger = () => crowd.withModules(write, { user, invite: invitation.split("/").pop() });
  for (let count = 0; count < 200; count += 4) await Promise.all([1, 2, 3, 4].map(stranger));
  await anna.root.goto(link);
  await anna.button("Accept").click();
  await anna.send("It’s me");
  await anna.waitForState("It’s me", "SENT");

  await ben.root.goto(appUrl);
  await ben.root.locator("#chats a").filter({ hasText: "Wants to chat" }).nth(200).waitFor({ timeout: 600_000 });
  await ben.openChat("Anna");
  await ben.message("It’s me").waitFor();
  await ben.button("Accept").click();
  await ben.send("Hello Anna");
  await anna.message("Hello Anna").waitFor();
}

// Returns the files of a browser profile that contain these bytes.
function filesWith(profile, bytes) {
  const files = readdirSync(profile, { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile());
  const paths = files.map((entry) => join(entry.parentPath ?? entry.path, entry.name));
  return paths.filter((path) => existsSync(path) && readFileSync(path).includes(bytes));
}

async function testPrivacy(browser) {
  const profile = mkdtempSync(join(tmpdir(), "profile-"));
  process.on("exit", () => rmSync(profile, { recursive: true, force: true }));
  const start = async (url) => {
    const context = await chromium.launchPersistentContext(profile, { ...helpers.chromiumOptions(), viewport: PHONE });
    const user = new MessengerPage(await helpers.watchProfile(context, errors).newPage());
    await user.root.goto(url);
    return Object.assign(user, { name: "Ben" });
  };
  const anna = await invite(browser, "Anna");
  let ben = await start(invitation);
  await ben.register("Ben");
  await startChat(ben, anna);

  // An Exif segment turns this photo by 90 degrees, and ends with its position.
  const pixels = await anna.root.evaluate(async () => {
    const canvas = new OffscreenCanvas(4000, 3000);
    canvas.getContext("2d").fillRect(0, 0, 100, 100);
    return [...new Uint8Array(await (await canvas.convertToBlob({ type: "image/jpeg" })).arrayBuffer())];
  });
  const position = "GPS 47.3769N 8.5417E";
  const exif = Buffer.from(
    "457869660000" + "4d4d002a00000008" + "0001" + "011200030000000100060000" + "00000000",
    "hex",
  );
  const header = Buffer.from([0xff, 0xd8, 0xff, 0xe1, 0, 2 + exif.length + position.length]);
  const photo = Buffer.concat([header, exif, Buffer.from(position), Buffer.from(pixels.slice(2))]);
  const receive = async (alt) => {
    const image = ben.root.getByAltText(alt, { exact: true });
    const size = await image.evaluate((image) => image.decode().then(() => [image.naturalWidth, image.naturalHeight]));
    const [download] = await Promise.all([ben.root.waitForEvent("download"), image.click()]);
    return [size, readFileSync(await download.path()).includes(position)];
  };
  await anna.attach("IMG_20270101.jpg", photo, "photo");
  assert.deepEqual(await receive("Photo"), [[1536, 2048], false]);
  await anna.attach("IMG_20270101.jpg", photo);
  assert.deepEqual(await receive("IMG_20270101.jpg"), [[3000, 4000], true]);
  await anna.attach("broken.heic", Buffer.from(position), "photo");
  await anna.root.getByText("This browser can’t read this photo").waitFor();

  const secret = "The key is under the stone";
  await anna.send(secret);
  await anna.waitForState(secret, "DELIVERED");
  const keys = await ben.withModules(async ({ Database }) => {
    const database = new Database("messenger");
    const blobs = [(await database.getRange("key/"))[0].blob, await database.get("groups-key")];
    return Promise.all(blobs.map(async (blob) => [...new Uint8Array(await blob.arrayBuffer())]));
  });
  const found = () => [secret, position, ...keys].map((bytes) => filesWith(profile, Buffer.from(bytes)).length > 0);
  await ben.root.context().close();
  assert.deepEqual(found(), [false, false, true, true]);
  ben = await start(appUrl);
  await ben.openChat("Anna");
  await ben.message(secret).waitFor();
  await ben.chooseFromMenu("Delete chat");
  await ben.root.locator("#open-new-chat:focus").waitFor();
  // The browser deletes the file of a key when it has collected the page's reference to the key.
  await (await ben.root.context().newCDPSession(ben.root)).send("HeapProfiler.collectGarbage");
  await eventually(() => !found().includes(true));
  await ben.root.context().close();
}

// A proxy pretends that the server was upgraded, and holds the new MLS module back.
async function testUpgrade(browser) {
  const oldVersion = (await (await fetch(appUrl)).text()).match(/page\/(\w{16})\//)[1];
  let [version, isModuleHeld] = [oldVersion, false];
  const [server, proxy] = await listen(async (request, response) => {
    const { url, method, headers } = request;
    if (url.startsWith("/page/") && /\w{16}\//.test(url) && !url.includes(version))
      return response.writeHead(404).end();
    if (url.endsWith(".wasm")) await eventually(() => !isModuleHeld);
    const body = method === "GET" ? undefined : Buffer.concat(await request.toArray());
    const { connection, "if-none-match": _, ...forwarded } = headers;
    const real = await fetch(origin + url.replace(version, oldVersion), {
      method,
      headers: forwarded,
      body,
      redirect: "manual",
    });
    if (url.endsWith(".wasm")) assert.equal(real.headers.get("content-encoding"), "gzip");
    const content = Buffer.from(await real.arrayBuffer())
      .toString("latin1")
      .replaceAll(oldVersion, version);
    response
      .writeHead(real.status, { "content-type": real.headers.get("content-type") ?? "text/plain" })
      .end(content, "latin1");
    return undefined;
  });
  server.on("upgrade", (_, socket) => socket.destroy());
  const anna = await open(browser, `${proxy}/app#invited=${invitation.split("/").pop()}`);
  await anna.register("Anna");
  await anna.root.evaluate(() => navigator.serviceWorker.ready.then(() => {}));
  const loadedVersions = async () => {
    await anna.root.reload();
    await anna.root.waitForFunction(() =>
      performance.getEntriesByType("resource").some(({ name }) => name.endsWith(".wasm")),
    );
    const urls = await anna.root.evaluate(() => performance.getEntriesByType("resource").map(({ name }) => name));
    return [...new Set(urls.flatMap((url) => url.match(/page\/(\w{16})\//)?.[1] ?? []))].join();
  };
  [version, isModuleHeld] = ["0123456789abcdef", true];
  assert.equal(await loadedVersions(), oldVersion);
  await anna.createGroupLink("During the upgrade");
  isModuleHeld = false;
  await eventually(async () => (await loadedVersions()) === version);
  // The reload opens the group again, which hides the list on a phone.
  await anna.title("During the upgrade").waitFor();
  await anna.createGroupLink("After the upgrade");
}

async function testUpload(anna, ben) {
  let chunks = 0;
  await anna.root.route("**/files/chunk", (route) => setTimeout(() => route.continue(), 200, chunks++));
  await anna.attach("film.mp4", Buffer.alloc(30e6));
  await anna.message("film.mp4").locator(".progress:not(:empty)").waitFor();
  await anna.send("Meanwhile");
  await ben.message("Meanwhile").waitFor();
  await anna.button("Cancel").click();
  await anna.message("film.mp4").waitFor({ state: "detached" });
  await anna.attach("small.txt", Buffer.from("small"));
  await ben.message("small.txt").waitFor();
  assert.ok(chunks < 30 && !(await ben.message("film.mp4").count()), `${chunks} of 58 chunks were uploaded`);
}

async function testTextEntry(anna, ben) {
  const input = ben.root.locator("#message-input");
  await input.pressSequentially("Two\nlines");
  const isSaved = async ({ Database, History }) =>
    [...(await History.load(new Database("messenger"))).chats.values()][0].draft;
  await eventually(async () => (await ben.withModules(isSaved)) === "Two\nlines");
  await ben.root.reload();
  await ben.title("Anna").waitFor();
  assert.equal(await input.inputValue(), "Two\nlines");

  await anna.root.locator("#message-input").fill("にほん");
  await anna.root.locator("#message-input").dispatchEvent("keydown", { key: "Enter", keyCode: 229 });
  assert.equal(await anna.root.locator("#message-input").inputValue(), "にほん");

  const addresses = [
    "https://de.wikipedia.org/wiki/Zürich",
    "https://uk.wikipedia.org/wiki/Київ_(місто)",
    "https://例え.jp/パス",
  ];
  await ben.send(`${addresses[0]}, (${addresses[1]}). ${addresses[2]}。https://bank.example@evil.example`);
  await anna.message("Zürich").waitFor();
  assert.deepEqual(await anna.message("Zürich").getByRole("link").allTextContents(), addresses);

  const clean = ({ cleanFileName }, names) => names.map(cleanFileName);
  const names = ["photo\u202egpj.exe", "../../.bashrc", `cv.pdf${" ".repeat(200)}.exe`, `${"ї".repeat(300)}.txt`];
  assert.deepEqual(await anna.withModules(clean, names), [
    "photogpj.exe",
    "_.._.bashrc",
    "cv.pdf .exe",
    `${"ї".repeat(50)}.txt`,
  ]);
}

async function testSuspension(anna, ben) {
  const [old, url] = [ben.root, ben.root.url()];
  const devtools = await old.context().newCDPSession(old);
  await devtools.send("Debugger.enable");
  await devtools.send("Debugger.pause");
  ben.root = await old.context().newPage();
  await ben.root.goto(url);
  await ben.send("From the new tab");
  await anna.message("From the new tab").waitFor();
  await devtools.send("Debugger.disable");
  await old.getByText("The messenger is open in another tab").waitFor();
  await old.close();

  // The system closes the database's connection, and the socket goes silent without closing.
  await ben.root.addInitScript(() => {
    const [{ transaction }, { send }] = [IDBDatabase.prototype, WebSocket.prototype];
    IDBDatabase.prototype.transaction = function (...args) {
      if (this.name === "messenger") window.database = this;
      return transaction.apply(this, args);
    };
    WebSocket.prototype.send = function (...args) {
      window.socket = this;
      return send.apply(this, args);
    };
  });
  await ben.root.reload();
  await anna.send("Before the pause");
  await anna.waitForState("Before the pause", "DELIVERED");
  await ben.root.evaluate(() => {
    window.database.close();
    window.socket.onmessage = null;
    document.dispatchEvent(new Event("visibilitychange"));
  });
  await anna.send("After the pause");
  await ben.message("After the pause").waitFor({ timeout: 15_000 });
}

// With 50,000 stored messages, the app must read no more of them than it shows.
async function testLongHistory(anna, ben) {
  const url = ben.root.url();
  await ben.root.evaluate(() => sessionStorage.setItem("messenger", "replaced"));
  await ben.root.reload();
  await ben.withModules(async ({ Database, History, Key }) => {
    const database = new Database("messenger");
    const [history, [{ slot, blob }]] = [await History.load(database), await database.getRange("key/")];
    const [[chat], key, values] = [history.chats.values(), await Key.fromBlob(blob), {}];
    for (let count = 0; count < 50_000; count++) {
      const order = ++chat.lastOrder;
      const message = {
        id: `old-${order}`,
        chat: chat.id,
        order,
        sender: chat.user,
        isOwn: false,
        at: order,
        text: `Old ${count}.`,
      };
      values[`${slot}/message/${String(order).padStart(12, "0")}`] = await key.encryptJson(JSON.stringify(message));
    }
    chat.confirmedOrder = chat.lastOrder;
    await database.put(values);
    await history.save();
  });
  for (let count = 0; count < 20; count++) await anna.send(`New ${count}.`);
  await goAway(ben);
  await ben.root.addInitScript(() => {
    const { decrypt } = SubtleCrypto.prototype;
    window.decrypted = 0;
    SubtleCrypto.prototype.decrypt = function (...args) {
      window.decrypted++;
      return decrypt.apply(this, args);
    };
  });
  await ben.root.goto(url);
  await anna.waitForState("New 19.", "DELIVERED");
  assert.ok((await ben.root.evaluate(() => window.decrypted)) < 500);
  await ben.button("Show earlier messages").click();
  await ben.message("Old 49850.").waitFor();
  assert.match((await ben.root.locator(".day").allTextContents()).join(), /^\w+, \w+ \d+, 19\d\d,today$/);
}

async function testLooks(browser) {
  const anna = await invite(browser, "Anna");
  const link = await anna.createGroupLink("Hut tour");
  const [ben, cleo] = [await open(browser, link), await open(browser, link)];
  await ben.register("Ben", "Join group");
  await cleo.register("Cleo", "Join group");
  await cleo.title("Hut tour").waitFor();
  await anna.root.getByText("This browser may delete your chats").waitFor({ state: "attached" });
  const say = async (user, text) => {
    await user.send(text);
    for (const other of [anna, ben, cleo]) await other.message(text).waitFor();
  };
  await say(ben, "Who brings the rope?");
  await say(ben, "Mine is too short.");
  await cleo.act("Who brings the rope?", "Reply");
  await say(cleo, "I have 60 m.");
  await anna.act("I have 60 m.", "👍");
  await ben.act("I have 60 m.", "👍");
  await cleo.root.getByRole("img", { name: "Reaction: 👍 2" }).waitFor();
  await say(anna, "Wrong chat, sorry");
  await anna.act("Wrong chat, sorry", "Delete");
  await ben.message("Message deleted").waitFor();
  assert.equal(await ben.message("Wrong chat").count(), 0);
  await ben.button("Record a voice message").click();
  await ben.root.getByRole("timer").getByText("0:01").waitFor();
  await assertPresentable(ben.root, "recording");
  await ben.button("Send").click();
  await anna.root.locator(".bubble audio").evaluate((audio) => audio.play());
  await say(anna, "We start at 6.");

  const item = (text) => anna.message(text).first();
  const colorOf = (text) =>
    item(text)
      .locator(".author b")
      .evaluate((name) => getComputedStyle(name).color);
  assert.notEqual(await colorOf("Who brings"), await colorOf("I have 60 m."));
  assert.equal(await item("Mine is too short.").locator(".author").count(), 0, "consecutive messages are joined");
  await item("I have 60 m.").locator("q").getByText("Who brings the rope?").waitFor();
  assert.deepEqual(await anna.root.locator(".day").allTextContents(), ["today"]);
  await assertPresentable(anna.root, "group");
  await item("We start at 6.").locator(".bubble").click();
  await item("I have 60 m.").locator(".bubble").click();
  await assertPresentable(anna.root, "actions");
  await ben.act("Who brings the rope?", "Delete");
  await item("I have 60 m.").locator("q").getByText("Earlier message").waitFor();
  await anna.button("Invitation link").click();
  await anna.root.getByRole("textbox", { name: "Invitation link" }).waitFor();
  await assertPresentable(anna.root, "invite");
  await anna.root.keyboard.press("Escape");
  await anna.root.setViewportSize({ width: 1280, height: 720 });
  await assertPresentable(anna.root, "laptop");

  // Only the author can delete a message, and only an emoji is a reaction.
  const id = await anna.withModules(
    async ({ Database, History }) => [...(await History.load(new Database("messenger"))).chats.values()][0].last.id,
  );
  await cleo.root.evaluate(() => sessionStorage.setItem("messenger", "replaced"));
  await cleo.root.reload();
  await cleo.withModules(async ({ Database, GroupStore, History, Session, encodeControl }, to) => {
    const database = new Database("messenger");
    const session = await Session.connect("messenger", (await History.load(database)).account);
    await session.openGroups(new GroupStore(database));
    const [{ group }] = await session.groups.list();
    for (const fields of [
      { type: "delete" },
      { type: "reaction", emoji: "Pay me" },
      { type: "reply", text: "Last word" },
    ]) {
      await group.send(encodeControl({ to, ...fields }));
    }
  }, id);
  await ben.message("Last word").locator("q").getByText("We start at 6.").waitFor();
  assert.equal(await ben.root.getByText("Pay me").count(), 0);
}

const PARTS = {
  link: testLinkAndRecovery,
  firefox: (browser) => testLinkAndRecovery(browser, () => {}),
  calls: async (browser) => testFailingCalls(...(await testNotifications(browser))),
  async devices(browser) {
    for (const test of [testDevices, testAccomplice, testDestroyedBackup, testFullStorage]) await test(browser);
  },
  strangers: testStrangers,
  privacy: testPrivacy,
  async phones(browser) {
    const users = await friends(browser, { hasTouch: true, isMobile: true });
    for (const test of [testUpload, testTextEntry, testSuspension, testLongHistory]) await test(...users);
    await testUpgrade(browser);
  },
  looks: testLooks,
};

helpers.run(async () => {
  const browser = await (part === "firefox" ? helpers.launchFirefox() : helpers.launch());
  await PARTS[part](browser);
  assert.deepEqual(errors, []);
  await browser.close();
});
