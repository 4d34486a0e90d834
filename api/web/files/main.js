// The page: how the relay does, its address, and two phones that talk over two of its nodes.

import { Call } from "./call.js";
import { $, element } from "./dom.js";
import { Phone } from "./phone.js";
import { inWords } from "./errors.js";
import { say } from "./i18n.js";

// Where this page stands; an invitation that was opened here comes behind the #, which no server sees.
const home = new URL(".", location.href).href.replace(/\/$/, "");
const invited = new URLSearchParams(location.hash.slice(1)).get("invited");
const gateway = invited ? `${home}/invited/${encodeURIComponent(invited)}` : home;
// How often it asks how the relay does, and how long that may take.
const EVERY = 5000;

const HEALTH = {
  online: say("health_online"),
  degraded: say("health_degraded"),
  draining: say("health_draining"),
};
const WHO = {
  open: say("registration_open"),
  signed: say("registration_signed"),
  invite: say("registration_invite"),
  closed: say("registration_closed"),
};

async function watch() {
  const health = $("#health");
  try {
    const answer = await fetch(`${home}/api/v1/gateway/status`, { signal: AbortSignal.timeout(EVERY) });
    if (!answer.ok) throw new Error(answer.statusText);
    const status = await answer.json();
    health.textContent = HEALTH[status.status];
    health.dataset.is = status.status;
    return status.capabilities;
  } catch {
    health.textContent = say("health_silent");
    health.dataset.is = "silent";
  }
}

function showAddress() {
  $("#address").textContent = gateway;
  $("#copy").onclick = async ({ target }) => {
    await navigator.clipboard.writeText(gateway);
    target.textContent = say("copied");
    setTimeout(() => (target.textContent = say("copy")), 2000);
  };
}

function showRegistration({ registration }) {
  $("#code").src = `${home}/page/code.svg?text=${encodeURIComponent(gateway)}`;
  const isLocal = ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
  const who = invited ? say("invited") : WHO[registration];
  $("#registration").textContent = isLocal ? `${who} ${say("local_only")}` : who;
}

// A picture, or a link by which the file is kept.
function show(file, talk) {
  const url = URL.createObjectURL(file);
  if (!file.type.startsWith("image/")) {
    const link = element("a", file.name);
    Object.assign(link, { href: url, download: file.name });
    return link;
  }
  const picture = element("img");
  Object.assign(picture, { src: url, alt: file.name, onload: () => (talk.scrollTop = talk.scrollHeight) });
  return picture;
}

// The part of a phone that calls. Without sound: both phones are in one room, and it would howl.
function drawCall(view, phone, other) {
  const call = new Call(phone, other);
  const names = { own: phone.name, other: other.name };
  const [panel, begin, answer] = [$(".call", view), $(".begin", view), $(".answer", view)];
  const [theirs, own, state] = [$(".other", panel), $(".own", panel), $("p", panel)];
  begin.ariaLabel = say("call_from", names);
  answer.ariaLabel = say("answer_as", names);
  const show = (text, isRinging) => {
    [panel.hidden, answer.hidden, state.textContent] = [false, !isRinging, text];
  };
  const attempt = async (step) => {
    try {
      await step();
    } catch (error) {
      call.end();
      const ofCamera = { NotFoundError: say("no_camera"), NotAllowedError: say("camera_not_allowed") };
      show(ofCamera[error.name] ?? inWords(error));
    }
  };
  begin.onclick = () => {
    show(say("calling", names));
    attempt(() => call.begin());
  };
  answer.onclick = () => {
    show(say("call_connecting"));
    attempt(() => call.answer());
  };
  $(".end", panel).onclick = () => {
    call.end();
    panel.hidden = true;
  };
  call.addEventListener("ringing", () => show(say("calls", names), true));
  call.addEventListener("picture", ({ detail }) => {
    [theirs.srcObject, own.srcObject] = [detail.other, detail.own];
    theirs.hidden = own.hidden = false;
    // By themselves they begin only where they are seen.
    for (const video of [theirs, own]) video.play().catch(() => {});
    show(say("call_connected", names));
  });
  call.addEventListener("over", () => {
    theirs.srcObject = own.srcObject = null;
    panel.hidden = theirs.hidden = own.hidden = true;
  });
  return begin;
}

function draw(phone, other, offered) {
  const view = $("#phone").content.cloneNode(true).firstElementChild;
  const [talk, form, where] = [$(".talk", view), $("form", view), $(".where", view)];
  const { host } = new URL(phone.node);
  const names = { own: phone.name, other: other.name };
  const sent = new Map();
  $("h3", view).textContent = talk.ariaLabel = phone.name;
  $("label", view).textContent = say("write_from", names);
  $(".file span", view).textContent = say("send_file", names);
  // What the operator has switched off is not shown.
  $(".file", view).hidden = !offered.files;
  form.text.id = `text-${phone.name}`;
  $("label", view).htmlFor = form.text.id;
  form.text.placeholder = say("write", names);

  const add = (shown, content, note, isOwn) => {
    const [item, details, state] = [element("li", "", isOwn ? "own" : ""), element("details"), element("small", note)];
    const summary = element("summary");
    summary.append(shown);
    details.append(summary, element("p", say("relay_sees", { content })));
    item.append(details, state);
    talk.append(item);
    talk.scrollTop = talk.scrollHeight;
    return state;
  };
  const addFile = (file, note, isOwn) => add(show(file, talk), say("sealed_bytes", { count: file.size }), note, isOwn);
  const begin = drawCall(view, phone, other);
  begin.hidden = !offered.calls;
  const enable = (isOnline) => {
    where.textContent = isOnline ? say("connected", { host }) : say("connecting", { host });
    for (const control of [...form.elements, begin]) control.disabled = !isOnline;
  };
  enable(false);
  phone.addEventListener("online", () => enable(true));
  phone.addEventListener("offline", () => enable(false));
  phone.addEventListener("message", ({ detail }) => add(detail.text, detail.content, say("from", names), false));
  phone.addEventListener("file", ({ detail }) => addFile(detail.file, say("from", names), false));
  phone.addEventListener("accepted", ({ detail }) => {
    const state = sent.get(detail.message_id);
    if (state) state.textContent = say("accepted");
  });
  phone.addEventListener("error", ({ detail }) => {
    const state = sent.get(detail.message_id);
    if (state) state.textContent = inWords(detail);
  });
  form.onsubmit = async (event) => {
    event.preventDefault();
    const text = form.text.value.trim();
    if (!text) return;
    form.text.value = "";
    const frame = await phone.send(other.id, text);
    sent.set(frame.message_id, add(text, frame.content, say("on_its_way"), true));
  };
  $("input[type=file]", view).onchange = async ({ target }) => {
    const [file] = target.files;
    target.value = "";
    if (!file) return;
    const state = addFile(file, say("on_its_way"), true);
    try {
      await phone.sendFile(other.id, file, (part) => (state.textContent = `${Math.floor(100 * part)} %`));
      state.textContent = say("accepted");
    } catch (error) {
      state.textContent = inWords(error);
    }
  };
  return view;
}

async function startPhones(capabilities) {
  const explain = (text) => ($("#try-text").textContent = text);
  // They prove nothing, and an invitation that is opened here is for somebody's own phone.
  if (capabilities.registration !== "open") {
    return explain(say("try_not_open"));
  }
  if (!window.isSecureContext) {
    return explain(say("try_not_secure"));
  }
  const nodes = (capabilities.nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));
  const place = (address) => new URL(address).host.replace("localhost", "127.0.0.1");
  const elsewhere = nodes.find((node) => place(node) !== place(home)) ?? home;
  const [alice, bob] = [new Phone("Alice", gateway), new Phone("Bob", gateway.replace(home, elsewhere))];
  const { files_enabled: files = true, live_frames_enabled: calls = true } = capabilities;
  $("#phones").append(draw(alice, bob, { files, calls }), draw(bob, alice, { files, calls }));
  try {
    await Promise.all([alice.start(), bob.start()]);
  } catch (error) {
    return explain(say("try_failed", { reason: inWords(error) }));
  }
  alice.know(bob);
  bob.know(alice);
}

showAddress();
// Who reads on in another language stays invited.
for (const link of document.querySelectorAll("nav a")) link.hash = location.hash;
let capabilities;
while (!(capabilities = await watch())) await new Promise((resolve) => setTimeout(resolve, EVERY));
setInterval(watch, EVERY);
showRegistration(capabilities);
await startPhones(capabilities);
// Some browsers allow none in private windows; then the page needs the network.
navigator.serviceWorker?.register(`worker.js?language=${document.documentElement.lang}`).catch(() => {});
