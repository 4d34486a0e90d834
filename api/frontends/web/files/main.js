// The home page. Shows the relay's health and address, and runs two demo phones that are connected
// to different nodes. Each phone is a client of the TypeScript SDK (api/clients/typescript).

import { toBase64 } from "./bytes.js";
import { Call } from "./call.js";
import { $, createElement } from "./dom.js";
import { errorMessage } from "./errors.js";
import { translate } from "./i18n.js";
import { Client, MemoryStore } from "./sdk/index.js";

// The URL of this page. An invitation token arrives in the URL fragment, which is never sent to a
// server.
const baseUrl = new URL(".", location.href).href.replace(/\/$/, "");
const inviteToken = new URLSearchParams(location.hash.slice(1)).get("invited");
const gatewayUrl = inviteToken ? `${baseUrl}/invited/${encodeURIComponent(inviteToken)}` : baseUrl;
// Interval between health checks, and the timeout of each check.
const POLL_INTERVAL_MS = 5000;
// Time for which the demo phones retry a request. It covers a leader election, and is short enough
// for a visitor to wait for the error.
const RETRY_MS = 12_000;
// An encrypted file has a name but no media type, so the demo recognizes images by their extension.
const IMAGE_TYPES = new Map([
  ...["avif", "bmp", "gif", "jpeg", "png", "webp"].map((extension) => [extension, `image/${extension}`]),
  ["jpg", "image/jpeg"],
  ["svg", "image/svg+xml"],
]);

const isLoopback = (hostname) => /^((.+\.)?localhost\.?|127(\.\d+){3}|\[::1\])$/.test(hostname);

const HEALTH_LABELS = {
  online: translate("health_online"),
  degraded: translate("health_degraded"),
  draining: translate("health_draining"),
};
const REGISTRATION_LABELS = {
  open: translate("registration_open"),
  signed: translate("registration_signed"),
  invite: translate("registration_invite"),
  closed: translate("registration_closed"),
};

async function refreshHealth() {
  const health = $("#health");
  try {
    const response = await fetch(`${baseUrl}/api/v1/gateway/status`, { signal: AbortSignal.timeout(POLL_INTERVAL_MS) });
    if (!response.ok) throw new Error(response.statusText);
    const status = await response.json();
    health.textContent = HEALTH_LABELS[status.status];
    health.dataset.status = status.status;
    return status.capabilities;
  } catch {
    health.textContent = translate("health_unreachable");
    health.dataset.status = "unreachable";
  }
}

function showAddress() {
  $("#address").textContent = gatewayUrl;
  $("#copy").onclick = async ({ target }) => {
    await navigator.clipboard.writeText(gatewayUrl);
    target.textContent = translate("copied");
    setTimeout(() => (target.textContent = translate("copy")), 2000);
  };
}

function showRegistration({ registration }) {
  // A loopback address does not work on the phone that would scan the QR code.
  const isLocal = isLoopback(location.hostname);
  if (!isLocal) {
    $("#qr-code").src = `${baseUrl}/page/code.svg?text=${encodeURIComponent(gatewayUrl)}`;
    $("#qr-code").hidden = false;
  }
  const policy = inviteToken ? translate("invited") : REGISTRATION_LABELS[registration];
  $("#registration").textContent = isLocal ? `${policy} ${translate("local_only")}` : policy;
}

// Returns an image element for an image file, or a download link for any other file.
function renderFile(file, list) {
  const type = IMAGE_TYPES.get(file.name.split(".").pop().toLowerCase());
  const url = URL.createObjectURL(new Blob([file], { type: type ?? "application/octet-stream" }));
  if (!type) {
    const link = createElement("a", file.name);
    Object.assign(link, { href: url, download: file.name });
    return link;
  }
  const image = createElement("img");
  Object.assign(image, { src: url, alt: file.name, onload: () => (list.scrollTop = list.scrollHeight) });
  return image;
}

// Sets up a phone's call controls and returns its call button. The videos are muted, because two
// phones on one device would cause audio feedback.
function initCallControls(view, phone, peer) {
  const call = new Call(phone, peer);
  const names = { self: phone.name, peer: peer.name };
  const [panel, callButton, answerButton] = [$(".call", view), $(".start-call", view), $(".answer-call", view)];
  const [remoteVideo, localVideo, status] = [$(".remote", panel), $(".local", panel), $("p", panel)];
  callButton.ariaLabel = translate("call_from", names);
  answerButton.ariaLabel = translate("answer_as", names);
  const showStatus = (text, isRinging) => {
    [panel.hidden, answerButton.hidden, status.textContent] = [false, !isRinging, text];
  };
  const runCallStep = async (step) => {
    try {
      await step();
    } catch (error) {
      call.end();
      const cameraErrors = { NotFoundError: translate("no_camera"), NotAllowedError: translate("camera_not_allowed") };
      showStatus(cameraErrors[error.name] ?? errorMessage(error));
    }
  };
  callButton.onclick = () => {
    showStatus(translate("calling", names));
    runCallStep(() => call.start());
  };
  answerButton.onclick = () => {
    showStatus(translate("call_connecting"));
    runCallStep(() => call.answer());
  };
  $(".end-call", panel).onclick = () => {
    call.end();
    panel.hidden = true;
  };
  call.addEventListener("ringing", () => showStatus(translate("incoming_call", names), true));
  call.addEventListener("unanswered", () => showStatus(translate("call_unanswered", names)));
  call.addEventListener("streams", ({ detail }) => {
    [remoteVideo.srcObject, localVideo.srcObject] = [detail.remote, detail.local];
    remoteVideo.hidden = localVideo.hidden = false;
    // Autoplay starts only for videos that are in the viewport.
    for (const video of [remoteVideo, localVideo]) video.play().catch(() => {});
    showStatus(translate("call_connected", names));
  });
  call.addEventListener("ended", () => {
    remoteVideo.srcObject = localVideo.srcObject = null;
    panel.hidden = remoteVideo.hidden = localVideo.hidden = true;
  });
  return callButton;
}

// Returns a phone's view, and sets the callbacks with which the phone updates that view.
function renderPhone(phone, peer, features) {
  const view = $("#phone").content.cloneNode(true).firstElementChild;
  const [list, form, connectionStatus] = [$(".message-list", view), $("form", view), $(".connection-status", view)];
  const names = { self: phone.name, peer: peer.name };
  $("h3", view).textContent = list.ariaLabel = phone.name;
  $("label", view).textContent = translate("compose_from_to", names);
  $(".file span", view).textContent = translate("send_file", names);
  // Hide features that the operator has disabled.
  $(".file", view).hidden = !features.files;
  form.text.id = `text-${phone.name}`;
  $("label", view).htmlFor = form.text.id;
  form.text.placeholder = translate("compose_to", names);

  const addMessage = (body, content, note, isOutgoing) => {
    const [item, details, status] = [
      createElement("li", "", isOutgoing ? "outgoing" : ""),
      createElement("details"),
      createElement("small", note),
    ];
    const summary = createElement("summary");
    summary.append(body);
    details.append(summary, createElement("p", translate("relay_sees", { content })));
    item.append(details, status);
    list.append(item);
    list.scrollTop = list.scrollHeight;
    return status;
  };
  const addFile = (file, note, isOutgoing) =>
    addMessage(renderFile(file, list), translate("encrypted_bytes", { count: file.size }), note, isOutgoing);
  const callButton = initCallControls(view, phone, peer);
  callButton.hidden = !features.calls;
  let { host } = new URL(phone.urls[0]);
  phone.onConnectionChange = (url) => {
    if (url) host = new URL(url).host;
    connectionStatus.textContent = url ? translate("connected", { host }) : translate("connecting", { host });
    for (const control of [...form.elements, callButton]) control.disabled = !url;
  };
  phone.onConnectionChange(undefined);
  phone.onMessage = async (message) => {
    const note = translate("from", names);
    const showError = (error) => addMessage(errorMessage(error), "", note, false);
    try {
      if (message.type === "message") addMessage(message.text, toBase64(message.envelope), note, false);
      if (message.type === "file") addFile(await phone.client.downloadFile(message), note, false);
      if (message.type === "unreadable") showError({ code: message.reason, message: message.detail });
    } catch (error) {
      showError(error);
    }
  };
  let lastSend = Promise.resolve();
  form.onsubmit = async (event) => {
    event.preventDefault();
    const text = form.text.value.trim();
    if (!text) return;
    form.text.value = "";
    const id = crypto.randomUUID();
    const envelope = await phone.client.encrypt(peer.id, id, text);
    const status = addMessage(text, toBase64(envelope), translate("sending"), true);
    // Messages keep their order only if each send waits for the previous send.
    lastSend = lastSend
      .then(() => phone.client.send(peer.id, text, { id }))
      .then(() => translate("sent"), errorMessage)
      .then((result) => (status.textContent = result));
  };
  $("input[type=file]", view).onchange = async ({ target }) => {
    const [file] = target.files;
    target.value = "";
    if (!file) return;
    const status = addFile(file, translate("sending"), true);
    try {
      const onProgress = (done, total) => (status.textContent = `${Math.floor((100 * done) / total)} %`);
      await phone.client.sendFile(peer.id, file, { onProgress });
      status.textContent = translate("sent");
    } catch (error) {
      status.textContent = errorMessage(error);
    }
  };
  return view;
}

// Returns the name that the relay puts into its registration challenges. The SDK normally rejects a
// name that differs from the URL's host. The demo can trust any name, because the same relay served
// this page and the phones' keys are used nowhere else.
async function fetchGatewayName(urls) {
  const headers = { "X-MOSA-Timestamp": String(Math.floor(Date.now() / 1000)) };
  for (const url of urls) {
    try {
      const options = { headers, signal: AbortSignal.timeout(POLL_INTERVAL_MS) };
      const response = await fetch(`${url}/api/v1/auth/challenge?device_id=page`, options);
      return (await response.json()).text.split("\n")[0];
    } catch {
      // Try the next node. If no node responds, the registration reports the problem.
    }
  }
}

async function registerPhone(phone) {
  phone.client = await Client.connect(phone.urls, phone.id, new MemoryStore(), {
    gatewayName: await fetchGatewayName(phone.urls),
    retryMs: RETRY_MS,
    onConnectionChange: phone.onConnectionChange,
    onSignal: phone.onSignal,
  });
}

// Shows the messages that a phone receives from the other phone, and acknowledges all messages.
async function receive(phone, peer) {
  for await (const message of phone.client.messages()) {
    if (message.sender === peer.id) await phone.onMessage(message);
    // If this fails, the message only stays on the relay until it expires.
    message.ack().catch(() => {});
  }
}

async function startPhones(capabilities) {
  const showNotice = (text) => {
    $("#demo-description").textContent = text;
    document.body.classList.add("without-demo");
  };
  // The demo is for relays that anyone can use. An invitation is meant for the visitor's real phone.
  if (capabilities.registration !== "open") {
    return showNotice(translate("demo_registration_restricted"));
  }
  if (!window.isSecureContext) {
    return showNotice(translate("demo_requires_https"));
  }
  const nodes = (capabilities.nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));
  const normalizedHost = (address) => new URL(address).host.replace("localhost", "127.0.0.1");
  const otherNodes = nodes.filter((node) => normalizedHost(node) !== normalizedHost(baseUrl));
  // The phones start on different nodes, and move to the next node if theirs fails.
  const createPhone = (name, urls) => ({
    name,
    id: `page-${name.toLowerCase()}-${crypto.randomUUID()}`,
    urls: urls.map((url) => gatewayUrl.replace(baseUrl, url)),
  });
  const [alice, bob] = [createPhone("Alice", [baseUrl, ...otherNodes]), createPhone("Bob", [...otherNodes, baseUrl])];
  const { files_enabled: files = true, live_frames_enabled: calls = true } = capabilities;
  $("#phones").append(renderPhone(alice, bob, { files, calls }), renderPhone(bob, alice, { files, calls }));
  const showFailure = (error) => showNotice(translate("demo_failed", { reason: errorMessage(error) }));
  try {
    await Promise.all([registerPhone(alice), registerPhone(bob)]);
    await Promise.all([alice.client.addContact(bob.client.contact), bob.client.addContact(alice.client.contact)]);
    // The relay holds an approved contact's call while the other phone reconnects.
    await Promise.all([alice.client.approveContact(bob.id), bob.client.approveContact(alice.id)]);
  } catch (error) {
    return showFailure(error);
  }
  Promise.all([receive(alice, bob), receive(bob, alice)]).catch(showFailure);
}

showAddress();
// Keep the invitation token when the visitor switches the language.
for (const link of document.querySelectorAll("nav a")) link.hash = location.hash;
let capabilities;
while (!(capabilities = await refreshHealth())) await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
setInterval(refreshHealth, POLL_INTERVAL_MS);
showRegistration(capabilities);
await startPhones(capabilities);
// Some browsers block service workers in private windows. The page then works only online.
navigator.serviceWorker?.register(`worker.js?language=${document.documentElement.lang}`).catch(() => {});
