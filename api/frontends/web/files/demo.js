// The demo of a development cluster: two devices side by side, on different nodes. The visitor can
// switch each device offline and kill each node. The devices use the simple envelope, so the demo
// needs no MLS module.

import { bindAction } from "./actions.js";
import { discoverRelay, Session } from "./app/session.js";
import { renderStatusLabel } from "./chat-view.js";
import { $, createElement } from "./dom.js";
import { errorMessage, failure } from "./errors.js";
import { translate } from "./i18n.js";
import { fetchStatus } from "./nodes.js";

// Interval between the checks of each node. It is short because the visitor waits for the result.
const POLL_INTERVAL_MS = 1000;
const STATUSES = {
  SENDING: ["…", translate("status_sending")],
  WAITING: ["◷", translate("status_offline")],
  SENT: ["✓", translate("status_sent")],
  DELIVERED: ["✓✓", translate("status_delivered")],
  FAILED: ["✗", translate("status_failed")],
};

const showError = (error) => ($("#demo [role=alert]").textContent = errorMessage(error));

function renderNode(url, number) {
  const [item, status] = [createElement("li"), createElement("span")];
  const button = createElement("button", translate("demo_kill"), "secondary");
  button.ariaLabel = translate("demo_kill_node", { number });
  status.role = "status";
  item.append(status, button);
  const poll = async () => {
    const isUp = await fetchStatus(url).then(Boolean, () => false);
    const text = isUp ? translate("demo_node_up", { number }) : translate("demo_node_down", { number });
    if (status.textContent !== text) status.textContent = text;
    item.classList.toggle("down", !isUp);
    button.disabled = !isUp;
    setTimeout(poll, POLL_INTERVAL_MS);
  };
  // The node dies before it can respond.
  bindAction(button, () => fetch(`${url}/page/demo/kill`, { method: "POST" }).catch(() => {}));
  button.disabled = true;
  poll();
  return item;
}

// One device and its chat, which lasts until the page is closed.
class Phone {
  // The SDK's session, while the device is switched on.
  session;
  #view = $("#phone").content.cloneNode(true).firstElementChild;
  #connect;
  #peer;
  // The `{ text, state, note }` of each message, by id. A received message has no state.
  #messages = new Map();
  #sending = Promise.resolve();

  constructor(name, firstUrl, nodes, relay) {
    const view = this.#view;
    // A reload keeps the device, and another tab gets its own.
    const deviceId = (sessionStorage[`demo-${name}`] ??= `demo-${crypto.randomUUID()}`);
    const onConnectionChange = (node) => {
      this.#showNode(nodes.indexOf(node) + 1);
    };
    this.#connect = () => Session.connect(deviceId, { deviceId, relay }, { firstUrl, onConnectionChange });
    $("h3", view).textContent = view.ariaLabel = name;
    this.#showNode(0);
    $("#phones").append(view);
  }

  async connect() {
    this.session = await this.#connect();
  }

  // Starts the chat with the device that has this contact link.
  async start(link) {
    this.#peer = await this.session.client.addContact(link);
    const [toggle, form] = [$("[role=switch]", this.#view), $("form", this.#view)];
    let switching = Promise.resolve();
    toggle.onchange = () => (switching = switching.then(() => this.#switch(toggle.checked)).catch(showError));
    form.onsubmit = (event) => {
      event.preventDefault();
      const id = crypto.randomUUID();
      this.#add(id, $("input", form).value, "outgoing");
      form.reset();
      this.#send(id);
    };
    for (const control of this.#view.querySelectorAll(":disabled")) control.disabled = false;
    this.#receive(this.session).catch(showError);
  }

  async #switch(isOnline) {
    const previous = this.session;
    this.session = undefined;
    await previous?.close();
    this.#showNode(0);
    if (isOnline) await this.connect();
    if (isOnline) this.#receive(this.session).catch(showError);
    for (const [id, { state }] of this.#messages) if (state === "WAITING" || state === "SENDING") this.#send(id);
  }

  async #receive(session) {
    for await (const event of session.client.messages()) {
      const isNew = event.type === "message" && !this.#messages.has(event.id);
      if (isNew) this.#add(event.id, event.text);
      if (event.type === "receipt") {
        this.#setState(event.receiptFor, event.status === "expired" ? "FAILED" : "DELIVERED");
      }
      // If the device is switched off first, its next session gets the event again.
      session.retry(event.ack).catch(() => {});
    }
  }

  #send(id) {
    const { session } = this;
    this.#setState(id, session ? "SENDING" : "WAITING");
    if (!session) return;
    const send = () => session.client.send(this.#peer, this.#messages.get(id).text, { id, receipt: true });
    this.#sending = this.#sending.then(async () => {
      try {
        await session.retry(send);
        this.#setState(id, "SENT");
      } catch ({ code }) {
        // A conflict means that the relay has accepted an earlier attempt.
        if (!session.signal.aborted) this.#setState(id, code === "message_conflict" ? "SENT" : "FAILED");
      }
    });
  }

  #add(id, text, className) {
    const [list, item, note] = [$("ol", this.#view), createElement("li", "", className), createElement("small")];
    item.append(createElement("p", text), note);
    list.append(item);
    this.#messages.set(id, { text, note });
    requestAnimationFrame(() => (list.scrollTop = list.scrollHeight));
  }

  #setState(id, state) {
    const message = this.#messages.get(id);
    // A receipt can overtake the relay's response.
    if (!message || message.state === "DELIVERED") return;
    message.state = state;
    message.note.replaceChildren(renderStatusLabel(state, ...STATUSES[state]));
  }

  #showNode(number) {
    const text = number ? translate("demo_connected", { number }) : translate("demo_disconnected");
    $("[role=status]", this.#view).textContent = text;
  }
}

async function startPhones(nodes) {
  if (!window.isSecureContext) throw failure("insecure_page");
  const relay = { ...(await discoverRelay()), urls: nodes };
  const phones = ["Alice", "Bob"].map((name, index) => new Phone(name, nodes[index % nodes.length], nodes, relay));
  await Promise.all(phones.map((phone) => phone.connect()));
  const links = phones.map(({ session }) => session.client.contact);
  await Promise.all(phones.map((phone, index) => phone.start(links[1 - index])));
}

export function startDemo() {
  // The relay's status lists only the nodes that are running, so the page has its own list.
  const nodes = $("#demo").dataset.nodes.split(" ");
  $("#nodes").append(...nodes.map((url, index) => renderNode(url, index + 1)));
  startPhones(nodes).catch(showError);
}
