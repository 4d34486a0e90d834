// Tests channels, replies, reactions, the weather and a firmware upgrade on the messaging page in
// Chromium. The script also plays a gateway radio, with its own protobuf encoder and the ciphers of
// Node.js. The channel LongFast must be open for posts.
//
// Usage: node web_replies.js NODE_URL MQTT_URL. Prints "passed". Set SCREENSHOTS to a directory to
// save each view in narrow, wide, light and dark variants.

const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const crypto = require("node:crypto");
const { once } = require("node:events");
const net = require("node:net");
const { crc32 } = require("node:zlib");
const { chromium } = require("playwright-core");

const [, , address, mqttUrl] = process.argv;
const [RADIO, RADIO_ID, BROADCAST] = [0x55b552b4, "!55b552b4", 0xffffffff];
const STRANGER = 0x0badc0de;
const MARKUP = "<img src=x onerror=alert(1)>";
const DEFAULT_CHANNEL_KEY = Buffer.from("d4f1bb3a20290759f0bcffabcf4e6901", "hex");
const CHANNEL_HASHES = { LongFast: 8, PKI: 0 };
const [TEXT_PORT, NODEINFO_PORT, TELEMETRY_PORT] = [1, 4, 67];
const errors = [];

const concat = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
const varint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...varint(number >> 7)]);
const uint32 = (number) => new Uint8Array(Uint32Array.of(number).buffer);
const integerField = (field, number) => concat(varint(field << 3), varint(number));
const fixed32Field = (field, number) => concat(varint((field << 3) | 5), uint32(number));
const floatField = (field, number) => concat(varint((field << 3) | 5), Float32Array.of(number).buffer);
const bytesField = (field, bytes) => concat(varint((field << 3) | 2), varint(Buffer.byteLength(bytes)), bytes);
const encodeData = (port, payload, ...fields) =>
  concat(integerField(1, port), bytesField(2, payload), ...fields, integerField(9, 1));
const replyTo = (packetId) => fixed32Field(7, packetId);
const IS_REACTION = fixed32Field(8, 1);
const mqttString = (text) => concat([0, text.length], text);
const mqttPacket = (header, ...parts) => concat([header], varint(concat(...parts).length), ...parts);

// Returns an X25519 key pair, and the Ed25519 key whose signatures are XEdDSA signatures for it.
function generateKeys() {
  const exportKey = (key, field) => Buffer.from(key.export({ format: "jwk" })[field], "base64url");
  const signingKey = crypto.generateKeyPairSync("ed25519").privateKey;
  // XEdDSA needs a sign bit of 0, which half of all keys have.
  if (exportKey(signingKey, "x")[31] > 127) return generateKeys();
  const scalar = crypto.createHash("sha512").update(exportKey(signingKey, "d")).digest().subarray(0, 32);
  const key = concat(Buffer.from("302e020100300506032b656e04220420", "hex"), scalar);
  const privateKey = crypto.createPrivateKey({ key, format: "der", type: "pkcs8" });
  return { privateKey, publicKey: exportKey(privateKey, "x"), signingKey };
}

class Radio {
  keys = generateKeys();
  number = RADIO;
  lastPacketId = 0xf0000000;

  async connect() {
    const { hostname, port } = new URL(mqttUrl);
    this.socket = net.connect(port, hostname);
    await this.request(mqttPacket(0x10, mqttString("MQTT"), [4, 2, 0, 0], mqttString(RADIO_ID)));
  }

  // Sends an MQTT packet and waits for its acknowledgment.
  async request(packet) {
    this.socket.write(packet);
    await once(this.socket, "data");
  }

  subscribe() {
    const filters = Object.keys(CHANNEL_HASHES).map((channel) => concat(mqttString(`msh/2/e/${channel}/+`), [0]));
    return this.request(mqttPacket(0x82, [0, 1], ...filters));
  }

  // Uploads a packet whose payload is `encrypt(packetId)`. Returns the packet id.
  async upload(channel, to, encrypt, from = this.number) {
    const id = ++this.lastPacketId;
    const header = concat(fixed32Field(1, from), fixed32Field(2, to), integerField(3, CHANNEL_HASHES[channel]));
    const packet = concat(header, bytesField(5, encrypt(id)), fixed32Field(6, id));
    const envelope = concat(bytesField(1, packet), bytesField(2, channel), bytesField(3, RADIO_ID));
    await this.request(mqttPacket(0x32, mqttString(`msh/2/e/${channel}/${RADIO_ID}`), [0, 1], envelope));
    return id;
  }

  broadcast(data, from = RADIO) {
    const encrypt = (id) => {
      const nonce = concat(...[id, 0, from, 0].map(uint32));
      return crypto.createCipheriv("aes-128-ctr", DEFAULT_CHANNEL_KEY, nonce).update(data);
    };
    return this.upload("LongFast", BROADCAST, encrypt, from);
  }

  announce(name) {
    const { publicKey } = this.keys;
    const user = concat(bytesField(1, RADIO_ID), bytesField(2, name), bytesField(3, "ALP"), bytesField(8, publicKey));
    return this.broadcast(encodeData(NODEINFO_PORT, user));
  }

  // Takes the number that is derived from the key, and signs a node info as firmware 2.8.0 does.
  upgrade(name) {
    const { publicKey, signingKey } = this.keys;
    this.number = crc32(publicKey);
    const user = concat(bytesField(2, name), bytesField(3, "ALP"), bytesField(8, publicKey));
    const signed = concat(...[this.number, this.lastPacketId + 1, NODEINFO_PORT].map(uint32), user);
    const signature = bytesField(10, crypto.sign(null, signed, signingKey));
    return this.broadcast(encodeData(NODEINFO_PORT, user, signature), this.number);
  }

  setContact({ node_id, public_key }) {
    const x = Buffer.from(public_key, "base64").toString("base64url");
    const publicKey = crypto.createPublicKey({ format: "jwk", key: { kty: "OKP", crv: "X25519", x } });
    const secret = crypto.diffieHellman({ privateKey: this.keys.privateKey, publicKey });
    this.contact = { number: parseInt(node_id.slice(1), 16), key: crypto.createHash("sha256").update(secret).digest() };
  }

  sendText(text, ...fields) {
    return this.upload("PKI", this.contact.number, (id) => {
      const nonce = concat(...[id, 7, this.number].map(uint32), [0]);
      const cipher = crypto.createCipheriv("aes-256-ccm", this.contact.key, nonce, { authTagLength: 8 });
      const data = encodeData(TEXT_PORT, text, ...fields);
      return concat(cipher.update(data), cipher.final(), cipher.getAuthTag(), uint32(7));
    });
  }

  decrypt({ packet_id, payload }) {
    const bytes = Buffer.from(payload, "base64");
    const nonce = concat(uint32(packet_id), bytes.subarray(-4), uint32(this.contact.number), [0]);
    const cipher = crypto.createDecipheriv("aes-256-ccm", this.contact.key, nonce, { authTagLength: 8 });
    return concat(cipher.setAuthTag(bytes.subarray(-12, -4)).update(bytes.subarray(0, -12)), cipher.final());
  }
}

async function takeScreenshots(page, view) {
  const folder = process.env.SCREENSHOTS;
  if (!folder) return;
  for (const [size, width] of Object.entries({ wide: 1200, narrow: 360 })) {
    await page.setViewportSize({ width, height: 720 });
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: `${folder}/messages-${view}-${size}-${colorScheme}.png`, animations: "disabled" });
    }
  }
}

// Runs `action`, and returns the body of the request that it sends to `path`.
async function captureRequest(page, path, action) {
  const [response] = await Promise.all([page.waitForResponse(`**/api/v1/mesh/${path}`), action()]);
  assert(response.ok(), await response.text());
  return { ...response.request().postDataJSON(), ...(await response.json()) };
}

async function testWeather(page) {
  await page.getByRole("button", { name: "Weather" }).click();
  const text = await page.getByRole("dialog").getByRole("listitem").innerText();
  assert.match(text, /Alp Hut[^]*\b0°C\s+Wind\s+18 km\/h\s+Air pressure\s+794 hPa$/);
  await takeScreenshots(page, "weather");
  await page.getByRole("button", { name: "Close" }).click();
}

async function testReplies(page, radio) {
  await page.getByRole("link", { name: "Alp Hut" }).click();
  const items = page.locator("#chat .message-list li");
  const input = page.getByRole("textbox", { name: "Message Alp Hut" });
  const send = async (action) => (await captureRequest(page, "messages", action)).sealed;
  const question = "Is the path over the northern ridge still open after the snow?";
  await input.fill(question);
  const copies = await send(() => input.press("Enter"));

  // The radio may have received any copy of the message.
  await radio.sendText("👍", replyTo(copies[1].packet_id), IS_REACTION);
  await items.first().getByRole("img", { name: "Reaction: 👍" }).waitFor();
  const answerId = await radio.sendText("Yes, but bring poles", replyTo(copies[0].packet_id));
  const answer = items.nth(1);
  assert.equal(await answer.locator("q").textContent(), question);

  await answer.locator("summary").click();
  await takeScreenshots(page, "react");
  const [reaction] = await send(() => answer.getByRole("button", { name: "❤️" }).click());
  assert.deepEqual(radio.decrypt(reaction), encodeData(TEXT_PORT, "❤️", replyTo(answerId), IS_REACTION));
  await answer.getByRole("img", { name: "Your reaction: ❤️" }).waitFor();
  await answer.locator("summary").click();
  await answer.getByRole("button", { name: "Reply" }).click();
  await input.fill("Will do");
  await takeScreenshots(page, "reply");
  const [reply] = await send(() => input.press("Enter"));
  assert.deepEqual(radio.decrypt(reply), encodeData(TEXT_PORT, "Will do", replyTo(answerId)));
  assert(await page.getByRole("button", { name: "Cancel reply" }).isHidden());

  // A reaction to a message that this account does not have must not disappear.
  await radio.sendText("❓", replyTo(1), IS_REACTION);
  await items.getByText("Earlier message").waitFor();
  await page.reload();
  await items.getByText("Earlier message").waitFor();
  assert.deepEqual([await items.count(), await items.getByRole("img").count()], [4, 2]);
  assert(await page.locator("#chat .message-list").evaluate((list) => list.scrollWidth <= list.clientWidth));
  await takeScreenshots(page, "thread");
}

// Reads the channel while hostile radios post to it, and then posts as the user.
async function testChannel(page, radio) {
  const post = (from, text, ...fields) => radio.broadcast(encodeData(TEXT_PORT, text, ...fields), from);
  const [list, items] = [page.locator("#channel .message-list"), page.locator("#channel li")];
  await page.getByRole("link", { name: "LongFast" }).click();
  await page.getByText("No posts in the last 7 days.").waitFor();
  const first = await post(RADIO, "Soup is ready");
  for (const from of [RADIO, STRANGER]) await post(from, "👍", replyTo(first), IS_REACTION);
  await post(STRANGER, MARKUP, replyTo(first));
  await post(radio.contact.number, "Forged");
  const { lastPacketId } = radio;
  radio.lastPacketId = first - 1;
  await post(STRANGER, "This post reuses the first post's packet id");
  radio.lastPacketId = lastPacketId;
  await post(STRANGER, "I take that back", replyTo(first), IS_REACTION);
  await list.getByText("I take that back").waitFor();
  await items.first().getByRole("img", { name: "Reaction: 👍 2" }).waitFor();
  assert.equal(await items.nth(1).locator("p").textContent(), `Soup is ready${MARKUP}`);
  assert.equal(await page.locator("#mailbox img").count(), 0, "names and texts are not markup");
  assert.match(await items.last().innerText(), /!0badc0de[^]*I take that back/, "words are never an anonymous badge");
  assert.equal(await list.locator(".outgoing").count(), 0, "a radio cannot post as the user");

  const input = page.getByRole("textbox", { name: "Message LongFast" });
  const submit = async (text) => {
    await input.fill(text);
    await input.press("Enter");
  };
  await submit("On my way");
  await page.getByText("No gateway is connected to this channel").waitFor();
  await takeScreenshots(page, "channel-offline");
  await page.getByRole("link", { name: "Back to all radios" }).click();
  await takeScreenshots(page, "list");
  await page.route("**/posts?*", (route) => route.abort());
  await page.getByRole("link", { name: "LongFast" }).click();
  await page.getByText("Couldn’t load new posts").waitFor();
  await page.unroute("**/posts?*");
  await page.getByText("Couldn’t load new posts").waitFor({ state: "hidden" });
  assert.equal(await list.locator("q").first().textContent(), "Soup is ready");
  assert.equal(await input.inputValue(), "On my way", "the draft is kept");
  await radio.subscribe();
  // The cluster learns of the subscription with a short delay.
  for (let attempt = 0; attempt < 30; attempt++) {
    const [response] = await Promise.all([page.waitForResponse("**/posts"), submit("On my way")]);
    if (response.ok()) break;
    await page.waitForTimeout(500);
  }
  await list.locator(".outgoing").getByText("Transmitted by radio").waitFor();
  assert(await list.evaluate((list) => list.scrollWidth <= list.clientWidth));
  await takeScreenshots(page, "channel");
  await page.getByRole("link", { name: "Back to all radios" }).click();
}

// Upgrades the radio while the chat from `testReplies` is open.
async function testFirmwareUpgrade(page, radio) {
  await radio.upgrade("Alp Hut");
  const newId = `!${radio.number.toString(16).padStart(8, "0")}`;
  await radio.sendText("I have new firmware");
  // The two numbers are joined with a short delay.
  const notice = page.getByText(`New id ${newId} after a firmware update, previously ${RADIO_ID}`);
  for (let attempt = 0; attempt < 30 && !(await notice.isVisible()); attempt++) {
    await page.reload();
    await page.waitForTimeout(1000);
  }
  assert.equal(new URL(page.url()).hash, `#${newId}`);
  const items = page.locator("#chat .message-list li");
  await items.getByText("I have new firmware").waitFor();
  assert.match(await items.first().innerText(), /^Is the path over the northern ridge/);
  const input = page.getByRole("textbox", { name: "Message Alp Hut" });
  await input.fill("Good");
  const { target_node_id, sealed } = await captureRequest(page, "messages", () => input.press("Enter"));
  assert.deepEqual([target_node_id, radio.decrypt(sealed[0])], [newId, encodeData(TEXT_PORT, "Good")]);
  assert.equal(await page.locator(`#radios a[href="#${RADIO_ID}"]`).count(), 0);
  await takeScreenshots(page, "upgrade");
}

async function main() {
  const radio = new Radio();
  await radio.connect();
  await radio.announce("Alp Hut");
  // U+202E reverses the text that follows it.
  const hostileNames = concat(bytesField(2, `${MARKUP}\u202e`), bytesField(3, "<img"));
  await radio.broadcast(encodeData(NODEINFO_PORT, hostileNames), STRANGER);
  const sensors = concat(floatField(1, 0), floatField(2, NaN), floatField(3, 794.2), floatField(14, 5));
  await radio.broadcast(encodeData(TELEMETRY_PORT, bytesField(3, sensors)));

  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const page = await browser.newPage({
    viewport: { width: 360, height: 720 },
    locale: "en-GB",
    serviceWorkers: "block",
  });
  page.on("pageerror", (error) => errors.push(error.message));
  await page.goto(new URL("messages", address).href);
  await page.getByLabel("Your name").first().fill("Free Bitcoin");
  await page.keyboard.press("Enter");
  await page.getByText("This name isn’t allowed").waitFor();
  await page.getByLabel("Your name").first().fill("Ann");
  radio.setContact(await captureRequest(page, "account/node", () => page.keyboard.press("Enter")));
  await testWeather(page);
  await testChannel(page, radio);
  await testReplies(page, radio);
  await testFirmwareUpgrade(page, radio);
  assert.deepEqual(errors, []);
  radio.socket.destroy();
  await browser.close();
  console.log("passed");
}

main();
