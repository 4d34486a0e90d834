// Beside the page, also while it is closed: keeps its files, so that it opens where the network is bad, and says that
// a message waits when the relay wakes a phone. The node begins this script with `page`: its name, files and texts.

const CACHE_NAME = "page";
// How long the network may take for what is here already.
const TIMEOUT_MS = 3000;
// The page alone: nothing that phones ask or answer.
const cachedPaths = new Set(page.files.map((file) => new URL(file, location).pathname));
// Files come from where their page came from, so that they fit each other.
let isOffline = false;

async function fetchWithCacheFallback({ url, mode }) {
  const cache = await caches.open(CACHE_NAME);
  // Without its language: the last one is kept.
  const { pathname } = new URL(url);
  const cached = await cache.match(pathname);
  if (mode === "navigate") isOffline = false;
  if (cached && isOffline) return cached;
  try {
    const response = await fetch(url, { signal: cached && AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok && cached) throw new Error(response.statusText);
    if (response.ok) await cache.put(pathname, response.clone());
    return response;
  } catch (error) {
    if (!cached) throw error;
    isOffline = true;
    return cached;
  }
}

async function focusOrOpenWindow() {
  const [client] = await clients.matchAll({ type: "window", includeUncontrolled: true });
  if (client) return client.focus();
  // Who has an account there is called for that.
  const databases = (await indexedDB.databases?.()) ?? [];
  return clients.openWindow(databases.some(({ name }) => name === "messages") ? "messages" : "./");
}

addEventListener("install", (event) => {
  skipWaiting();
  event.waitUntil(caches.open(CACHE_NAME).then((cache) => cache.addAll(page.files)));
});
addEventListener("fetch", (event) => {
  if (cachedPaths.has(new URL(event.request.url).pathname)) event.respondWith(fetchWithCacheFallback(event.request));
});
// What the relay pushes says nothing but that there is something.
addEventListener("push", (event) => {
  const options = { body: page.notification, icon: "page/icon-192.png", tag: "waiting" };
  event.waitUntil(registration.showNotification(page.name, options));
});
addEventListener("notificationclick", (event) => {
  event.notification.close();
  event.waitUntil(focusOrOpenWindow());
});
