// Lists the devices that use the most storage, by pseudonym. Finding them requires reading every
// device, so the search starts only when the operator asks for it.

import { $, element, show } from "./elements.js";
import { request } from "./api.js";
import { count, format, size } from "./format.js";

// The delay between two pages of at most 1,000 devices. It leaves half of the operator's rate limit
// of 20 requests per second to the rest of the console.
const PAGE_DELAY_MS = 100;
const MAX_ROWS = 20;

// The largest of the devices loaded so far, the number of all loaded devices, and the cursor of the
// next page, which is null after the last page.
let largest = [];
let loaded = 0;
let next = null;

const usedBytes = (device) => device.stored_bytes + device.waiting_bytes + device.file_bytes;

// Loads all remaining pages, and calls `onProgress` after each page but the last.
async function load(onProgress) {
  if (next === null) [largest, loaded] = [[], 0];
  for (;;) {
    const response = await request(next === null ? "devices" : `devices?after=${encodeURIComponent(next)}`);
    largest = [...largest, ...response.devices].sort((a, b) => usedBytes(b) - usedBytes(a)).slice(0, MAX_ROWS);
    loaded += response.devices.length;
    next = response.next;
    if (next === null) return;
    onProgress();
    await new Promise((resolve) => setTimeout(resolve, PAGE_DELAY_MS));
  }
}

function render(device) {
  const states = [device.connected ? "connected" : "offline", device.banned && "banned"].filter(Boolean).join(", ");
  const amount = (number, bytes) => (number ? `${format(number)} (${size(bytes)})` : "–");
  const name = element("th", device.pseudonym.slice(0, 12));
  Object.assign(name, { scope: "row", title: device.pseudonym });
  const cells = [
    amount(device.waiting_messages, device.waiting_bytes),
    amount(device.stored_messages, device.stored_bytes),
    amount(device.files, device.file_bytes),
    states,
  ];
  return element("tr", "", "", name, ...cells.map((text) => element("td", text)));
}

function renderTable() {
  const caption = `${count(loaded, "device")} in total.`;
  if (!largest.length) return [element("p", caption)];
  const headings = ["Device", "Mailbox", "Outgoing", "Files", "Status"];
  const head = element("tr", "", "", ...headings.map((text) => Object.assign(element("th", text), { scope: "col" })));
  const table = element(
    "table",
    "",
    "",
    element("thead", "", "", head),
    element("tbody", "", "", ...largest.map(render)),
  );
  return [element("div", "", "wide", table), element("p", caption)];
}

export function watchDevices() {
  const [button, container] = [$("#devices button"), $("#devices > div")];
  button.onclick = async () => {
    button.disabled = true;
    try {
      await load(() => show(container, element("p", `Searching: ${count(loaded, "device")} examined.`)));
      show(container, ...renderTable());
      button.textContent = "Reload";
    } catch (error) {
      show(container, element("p", error.message, "error"));
      if (next !== null) button.textContent = "Continue";
    }
    button.disabled = false;
  };
}
