// The home page. Shows the relay's health and address, and runs two demo phones that are connected
// to different nodes.

import { Call } from "./call.js";
import { $, createElement } from "./dom.js";
import { Phone } from "./phone.js";
import { errorMessage } from "./errors.js";
import { translate } from "./i18n.js";

// The URL of this page. An invitation token arrives in the URL fragment, which is never sent to a
// server.
const baseUrl = new URL(".", location.href).href.replace(/\/$/, "");
const inviteToken = new URLSearchParams(location.hash.slice(1)).get("invited");
const gatewayUrl = inviteToken ? `${baseUrl}/invited/${encodeURIComponent(inviteToken)}` : baseUrl;
// Interval between health checks, and the timeout of each check.
const POLL_INTERVAL_MS = 5000;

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
  $("#qr-code").src = `${baseUrl}/page/code.svg?text=${encodeURIComponent(gatewayUrl)}`;
  const isLocal = ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
  const policy = inviteToken ? translate("invited") : REGISTRATION_LABELS[registration];
  $("#registration").textContent = isLocal ? `${policy} ${translate("local_only")}` : policy;
}

// Returns an image element for an image file, or a download link for any other file.
function renderFile(file, list) {
  const url = URL.createObjectURL(file);
  if (!file.type.startsWith("image/")) {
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

function renderPhone(phone, peer, features) {
  const view = $("#phone").content.cloneNode(true).firstElementChild;
  const [list, form, connectionStatus] = [$(".message-list", view), $("form", view), $(".connection-status", view)];
  const { host } = new URL(phone.node);
  const names = { self: phone.name, peer: peer.name };
  const statusByMessageId = new Map();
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
  const setOnline = (isOnline) => {
    connectionStatus.textContent = isOnline ? translate("connected", { host }) : translate("connecting", { host });
    for (const control of [...form.elements, callButton]) control.disabled = !isOnline;
  };
  setOnline(false);
  phone.addEventListener("online", () => setOnline(true));
  phone.addEventListener("offline", () => setOnline(false));
  phone.addEventListener("message", ({ detail }) =>
    addMessage(detail.text, detail.content, translate("from", names), false),
  );
  phone.addEventListener("file", ({ detail }) => addFile(detail.file, translate("from", names), false));
  phone.addEventListener("accepted", ({ detail }) => {
    const status = statusByMessageId.get(detail.message_id);
    if (status) status.textContent = translate("sent");
  });
  phone.addEventListener("error", ({ detail }) => {
    const status = statusByMessageId.get(detail.message_id);
    if (status) status.textContent = errorMessage(detail);
  });
  form.onsubmit = async (event) => {
    event.preventDefault();
    const text = form.text.value.trim();
    if (!text) return;
    form.text.value = "";
    const frame = await phone.send(peer.id, text);
    statusByMessageId.set(frame.message_id, addMessage(text, frame.content, translate("sending"), true));
  };
  $("input[type=file]", view).onchange = async ({ target }) => {
    const [file] = target.files;
    target.value = "";
    if (!file) return;
    const status = addFile(file, translate("sending"), true);
    try {
      await phone.sendFile(peer.id, file, (progress) => (status.textContent = `${Math.floor(100 * progress)} %`));
      status.textContent = translate("sent");
    } catch (error) {
      status.textContent = errorMessage(error);
    }
  };
  return view;
}

async function startPhones(capabilities) {
  const showNotice = (text) => ($("#demo-description").textContent = text);
  // The demo phones need open registration. They do not sign their registration, and an invitation
  // is meant for the visitor's real phone.
  if (capabilities.registration !== "open") {
    return showNotice(translate("demo_registration_restricted"));
  }
  if (!window.isSecureContext) {
    return showNotice(translate("demo_requires_https"));
  }
  const nodes = (capabilities.nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));
  const normalizedHost = (address) => new URL(address).host.replace("localhost", "127.0.0.1");
  const otherNode = nodes.find((node) => normalizedHost(node) !== normalizedHost(baseUrl)) ?? baseUrl;
  const [alice, bob] = [new Phone("Alice", gatewayUrl), new Phone("Bob", gatewayUrl.replace(baseUrl, otherNode))];
  const { files_enabled: files = true, live_frames_enabled: calls = true } = capabilities;
  $("#phones").append(renderPhone(alice, bob, { files, calls }), renderPhone(bob, alice, { files, calls }));
  try {
    await Promise.all([alice.start(), bob.start()]);
  } catch (error) {
    return showNotice(translate("demo_failed", { reason: errorMessage(error) }));
  }
  alice.addContact(bob);
  bob.addContact(alice);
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
