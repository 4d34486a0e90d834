// Lists the devices that use the most storage, by pseudonym. Finding them requires reading every
// device, so a button loads a few pages at a time.

import { $, element, show } from "./elements.js";
import { request } from "./api.js";
import { count, format, size } from "./format.js";

// Pages loaded per click. A page has at most 1,000 devices from one shard.
const MAX_PAGES = 5;
const MAX_ROWS = 20;

// The largest of the devices loaded so far, the number of all loaded devices, and the cursor of the
// next page, which is null after the last page.
let largest = [];
let loaded = 0;
let next = null;

const usedBytes = (device) => device.stored_bytes + device.waiting_bytes + device.file_bytes;

async function load() {
  if (next === null) [largest, loaded] = [[], 0];
  for (let page = 0; page < MAX_PAGES; page++) {
    const response = await request(next === null ? "devices" : `devices?after=${encodeURIComponent(next)}`);
    largest = [...largest, ...response.devices].sort((a, b) => usedBytes(b) - usedBytes(a)).slice(0, MAX_ROWS);
    loaded += response.devices.length;
    next = response.next;
    if (next === null) return;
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
  const scope = next === null ? "in total." : "loaded so far. To search all devices, run heliograph devices usage.";
  const caption = `${count(loaded, "device")} ${scope}`;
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
      await load();
      show(container, ...renderTable());
      button.textContent = next === null ? "Reload" : "Load more";
    } catch (error) {
      show(container, element("p", error.message, "error"));
    }
    button.disabled = false;
  };
}
