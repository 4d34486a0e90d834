// Finds one device by its id, shows its mailbox and state, and offers to ban or unban it.

import { actionButton } from "./actions.js";
import { request } from "./api.js";
import { element, show } from "./elements.js";
import { ApiError, explain } from "./errors.js";
import { count, formatTime, size } from "./format.js";
import { whenShown } from "./navigation.js";

/**
 * The admin API's description of a device.
 * @typedef {object} Device
 * @property {string} device
 * @property {string} pseudonym
 * @property {string | null} network
 * @property {boolean} banned
 * @property {boolean} connected
 * @property {boolean} unused
 * @property {number} registered
 * @property {number} api_keys
 * @property {number} waiting_messages
 * @property {number} waiting_bytes
 * @property {number} stored_messages
 * @property {number} stored_bytes
 * @property {number} files
 * @property {number} file_bytes
 * @property {number} disk_bytes
 */

const section = /** @type {HTMLElement} */ (document.querySelector("#device"));
const form = /** @type {HTMLFormElement} */ (section.querySelector("form"));
const input = /** @type {HTMLInputElement} */ (form.querySelector("input"));
const result = /** @type {HTMLElement} */ (section.querySelector(":scope > div"));

/**
 * The id that the operator has searched for.
 * @type {string | null}
 */
let wanted = null;
// Increases with each request, so that responses to earlier requests are ignored.
let generation = 0;

/** @param {Device} device */
export function describeState({ banned, connected, unused }) {
  if (banned) return "banned";
  if (connected) return "connected";
  return unused ? "never signed in" : "offline";
}

/** @type {(number: number, noun: string, bytes: number) => string} */
const amount = (number, noun, bytes) => (number ? `${count(number, noun)} (${size(bytes)})` : `no ${noun}s`);

/** @param {Device} device */
function render(device) {
  const facts = [
    ["State", describeState(device)],
    ["Mailbox", amount(device.waiting_messages, "message", device.waiting_bytes)],
    ["Waiting for recipients", amount(device.stored_messages, "message", device.stored_bytes)],
    ["Files", amount(device.files, "file", device.file_bytes)],
    ["Disk space", size(device.disk_bytes)],
    ["Registered", formatTime(device.registered)],
    ["API keys", String(device.api_keys)],
    ["Network", device.network ?? "unknown"],
    ["Pseudonym", device.pseudonym],
  ];
  const rows = facts.map(([name, value]) => element("div", "", "", element("dt", name, ""), element("dd", value, "")));
  const action = actionButton({ type: device.banned ? "unban" : "ban", device: device.device }, null, "quiet");
  return [element("header", "", "", element("h3", device.device, ""), action), element("dl", "", "", ...rows)];
}

async function load() {
  if (wanted === null) return;
  const [id, ownGeneration] = [wanted, ++generation];
  const parts = await request(`devices/by-id/${encodeURIComponent(id)}`)
    .then(render)
    .catch((error) => {
      const isMissing = error instanceof ApiError && error.code === "not_found";
      const text = isMissing ? `No device has the id “${id}”. Capitals and spaces must match.` : explain(error);
      return [element("p", text, "error")];
    });
  if (ownGeneration === generation) show(result, ...parts);
}

/**
 * Shows the device with this id, and keeps it up to date.
 * @param {string} id
 */
export function findDevice(id) {
  wanted = input.value = id;
  input.focus();
  show(result, element("p", "Searching…", ""));
  return load();
}

export function watchDevice() {
  whenShown(section, load);
  form.onsubmit = (event) => {
    event.preventDefault();
    findDevice(input.value);
  };
}
