// Lists the devices that use the most storage. Finding them requires reading every device, so in a
// large cluster the search continues only when the operator asks for it.

import { $, button, element, show } from "./elements.js";
import { nodeTime, request } from "./api.js";
import { describeState, findDevice } from "./device.js";
import { explain } from "./errors.js";
import { count, format, formatTime, size } from "./format.js";
import { whenShown } from "./navigation.js";

// The delay between two pages of at most 1,000 devices. It leaves half of the operator's rate limit
// of 20 requests per second to the rest of the console.
const PAGE_DELAY_MS = 100;
const MAX_ROWS = 20;
// Opening the view examines about this many devices, which is one full page.
const MAX_UNASKED_DEVICES = 1000;

// The largest of the devices loaded so far, the number of all loaded devices, and the cursor of the
// next page, which is null after the last page.
let largest = [];
let loaded = 0;
let next = null;

// Loads pages until none remain or `limit` devices are loaded. Calls `onProgress` between pages.
async function load(limit, onProgress) {
  if (next === null) [largest, loaded] = [[], 0];
  for (;;) {
    const query = new URLSearchParams({ names: $("#devices input").checked });
    if (next !== null) query.set("after", next);
    const response = await request(`devices?${query}`);
    largest = [...largest, ...response.devices].sort((a, b) => b.disk_bytes - a.disk_bytes).slice(0, MAX_ROWS);
    loaded += response.devices.length;
    next = response.next;
    if (next === null || loaded >= limit) return;
    onProgress();
    await new Promise((resolve) => setTimeout(resolve, PAGE_DELAY_MS));
  }
}

function render(device) {
  const amount = (number, bytes) => (number ? `${format(number)} (${size(bytes)})` : "–");
  const id = device.device;
  const name = element("th", "", "", id ? button(id, () => findDevice(id), "") : device.pseudonym.slice(0, 12));
  Object.assign(name, { scope: "row", title: device.pseudonym });
  const cells = [
    size(device.disk_bytes),
    amount(device.waiting_messages, device.waiting_bytes),
    amount(device.stored_messages, device.stored_bytes),
    amount(device.files, device.file_bytes),
    describeState(device),
  ];
  return element("tr", "", "", name, ...cells.map((text) => element("td", text)));
}

function renderTable() {
  const examined = count(loaded, "device");
  const extent = next === null ? `${examined} in total.` : `Only the first ${examined} were examined.`;
  const caption = `${extent} Last read on ${formatTime(nodeTime())}.`;
  if (!largest.length) return [element("p", caption)];
  const headings = ["Device", "Total", "Mailbox", "Outgoing", "Files", "Status"];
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

async function search(limit) {
  const [reload, checkbox, container] = [$("#devices header button"), $("#devices input"), $("#devices > div")];
  if (reload.disabled) return;
  const focused = document.activeElement;
  reload.disabled = checkbox.disabled = true;
  try {
    await load(limit, () => show(container, element("p", `Searching: ${count(loaded, "device")} examined.`)));
    show(container, ...renderTable());
  } catch (error) {
    show(container, element("p", explain(error), "error"));
  }
  reload.textContent = next === null ? "Reload" : "Continue";
  reload.disabled = checkbox.disabled = false;
  // Disabling a control has removed its focus.
  if (document.activeElement === document.body) focused.focus();
}

export function watchDevices() {
  // The result of a long search is kept.
  const searchAgain = () => loaded < MAX_UNASKED_DEVICES && search(MAX_UNASKED_DEVICES);
  whenShown($("#devices"), searchAgain, ["navigated", "changed"]);
  $("#devices header button").onclick = () => search(Infinity);
  $("#devices input").onchange = () => {
    next = null;
    search(MAX_UNASKED_DEVICES);
  };
}
