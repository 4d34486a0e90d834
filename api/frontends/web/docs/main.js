// Shows the OpenAPI document of the port that served this page, using Swagger UI.

import { EMPTY_BODY, prefill } from "./examples.js";

const TIMESTAMP_HEADER = "X-MOSA-Timestamp";
// The operations that a new user needs are listed first, in this order.
const FIRST_TAG = "MOSA";
const FIRST_PATHS = [
  "/api/v1/auth/register",
  "/api/v1/messages/send",
  "/api/v1/messages/receive/{userId}",
  "/api/v1/messages/acknowledge",
];

// The explanations of the statuses with which the node can refuse to send its document.
const LOAD_ERRORS = {
  401: "The token is not valid for this cluster. Enter a named token, or the one in the file set by admin.token-file.",
  403: "The operator does not allow requests from your address.",
  429: "There were too many requests. Wait a few seconds and try again.",
  503: "The node is busy or not ready. Try again in a few seconds.",
};
const LOAD_FAILED = "The API reference could not be loaded. Check your connection, and reload the page.";

const signIn = document.querySelector("#sign-in");
const error = document.querySelector("#error");
const unixTime = () => Math.floor(Date.now() / 1000);
const loadedAt = unixTime();

// Fills in the examples, and the timestamp header that most MOSA requests require.
function prefillRequests(spec) {
  const operations = Object.values(spec.paths).flatMap(Object.values);
  operations.forEach(prefill);
  for (const parameter of operations.flatMap((operation) => operation.parameters ?? [])) {
    if (parameter.name === TIMESTAMP_HEADER) parameter.example = loadedAt;
  }
}

// The server rejects an old timestamp, so the prefilled value is replaced with the server's current
// time, which the browser's clock may not match. A value that the user has typed is sent unchanged.
async function refreshTimestamp(request) {
  if (Number(request.headers[TIMESTAMP_HEADER]) !== loadedAt) return request;
  const status = await fetch("api/v1/gateway/status", { cache: "no-store", signal: AbortSignal.timeout(5000) })
    .then((response) => response.json())
    .catch(() => ({}));
  request.headers[TIMESTAMP_HEADER] = `${status.capabilities?.server_time ?? unixTime()}`;
  return request;
}

// A plugin that keeps Swagger UI from making up a request body, which the node would reject.
const emptyBodies = () => ({
  afterLoad({ fn: { getSampleSchema } }) {
    this.fn.getSampleSchema = (...args) => (args[3] === EMPTY_BODY ? "" : getSampleSchema(...args));
  },
});

// Returns a position for sorting. The other operations keep their order.
function rank(operation) {
  const index = FIRST_PATHS.indexOf(operation.get("path"));
  return index < 0 ? FIRST_PATHS.length : index;
}

function showReference(spec, adminToken) {
  prefillRequests(spec);
  // A proxy may serve the node below a path prefix, which requests must keep.
  spec.servers = [{ url: new URL(".", location).href.slice(0, -1) }];
  const viewer = globalThis.SwaggerUIBundle({
    spec,
    dom_id: "#reference",
    plugins: [emptyBodies],
    deepLinking: true,
    tagsSorter: (a, b) => (b === FIRST_TAG) - (a === FIRST_TAG),
    operationsSorter: (a, b) => rank(a) - rank(b),
    tryItOutEnabled: true,
    defaultModelsExpandDepth: 0,
    requestInterceptor: refreshTimestamp,
    onComplete: () => adminToken && viewer.preauthorizeApiKey("admin_token", adminToken),
    // By default, Swagger UI sends the document's address to an online validator.
    validatorUrl: null,
  });
}

// Loads and shows the OpenAPI document. The admin port serves it only with the admin token.
async function load(adminToken) {
  // A value that cannot be sent in a header cannot be a valid token.
  error.textContent = /[^\x21-\x7e]/.test(adminToken ?? "") ? LOAD_ERRORS[401] : "";
  if (error.textContent) return;
  try {
    const headers = adminToken ? { Authorization: `Bearer ${adminToken}` } : {};
    const response = await fetch("openapi.json", { headers });
    if (response.ok) {
      showReference(await response.json(), adminToken);
      signIn.hidden = true;
    } else if (response.status === 401 && !adminToken) signIn.hidden = false;
    else error.textContent = LOAD_ERRORS[response.status] ?? LOAD_FAILED;
  } catch {
    error.textContent = LOAD_FAILED;
  }
}

// Swagger UI's dark theme depends on a class, while the page's background follows the browser.
const darkScheme = matchMedia("(prefers-color-scheme: dark)");
const applyColorScheme = () => document.documentElement.classList.toggle("dark-mode", darkScheme.matches);
darkScheme.addEventListener("change", applyColorScheme);
applyColorScheme();
signIn.addEventListener("submit", (event) => {
  event.preventDefault();
  load(signIn.elements.token.value.trim());
});
load();
