// The home page. Shows the relay's health and address, and starts the demo on a development cluster.

import { $ } from "./dom.js";
import { translate } from "./i18n.js";
import { baseUrl, fetchRelayStatus } from "./nodes.js";
import { registerServiceWorker } from "./service-worker.js";

// An invitation token arrives in the URL fragment, which is never sent to a server.
const inviteToken = new URLSearchParams(location.hash.slice(1)).get("invited");
const gatewayUrl = inviteToken ? `${baseUrl}/invited/${encodeURIComponent(inviteToken)}` : baseUrl;
// Interval between health checks.
const POLL_INTERVAL_MS = 5000;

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
    const status = await fetchRelayStatus();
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

showAddress();
// Keep the invitation token when the visitor switches the language.
for (const link of document.querySelectorAll("nav a")) link.hash = location.hash;
let capabilities;
while (!(capabilities = await refreshHealth())) await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
setInterval(refreshHealth, POLL_INTERVAL_MS);
showRegistration(capabilities);
if ($("#demo")) (await import("./demo.js")).startDemo();
registerServiceWorker();
