// The service worker. It caches the app's files for offline use and shows push notifications, even
// while the app is closed. The server prepends a `page` constant with the app's name, file list and
// notification text.

const CACHE_NAME = "page";
// Time to wait for the network before using a cached file.
const TIMEOUT_MS = 3000;
// Only the app's own files are cached, never API requests.
const cachedPaths = new Set(page.files.map((file) => new URL(file, location).pathname));
// After one file is served from the cache, the rest of that page load is too, so that the versions
// match.
let isOffline = false;

async function fetchWithCacheFallback({ url, mode }) {
  const cache = await caches.open(CACHE_NAME);
  // The cache key omits the `language` parameter, so the most recently used language is cached.
  const { pathname } = new URL(url);
  const cached = await cache.match(pathname);
  if (mode === "navigate") isOffline = false;
  if (cached && isOffline) return cached;
  try {
    const response = await fetch(url, { signal: cached && AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok && cached) throw new Error(response.statusText);
    const isUnchanged = cached?.headers.get("ETag") === response.headers.get("ETag");
    if (response.ok && !isUnchanged) await cache.put(pathname, response.clone());
    return response;
  } catch (error) {
    if (!cached) throw error;
    isOffline = true;
    return cached;
  }
}

async function focusOrOpenWindow() {
  // A push message does not say which page it is for, so open the page that this browser has used.
  const databases = ((await indexedDB.databases?.()) ?? []).map(({ name }) => name);
  const usesMessenger = databases.includes("heliograph:messenger") && page.files.includes("app");
  const url = new URL(usesMessenger ? "app" : databases.includes("messages") ? "messages" : "./", location);
  const windows = await clients.matchAll({ type: "window", includeUncontrolled: true });
  const open = windows.find((client) => new URL(client.url).pathname === url.pathname);
  return open ? open.focus() : clients.openWindow(url);
}

addEventListener("install", (event) => {
  skipWaiting();
  // API requests bypass the worker where the browser allows that. They would keep an old worker
  // busy, and Chromium can lose a navigation during which the new worker finally takes over.
  event.addRoutes?.({ condition: { urlPattern: new URLPattern({ pathname: "*/api/*" }) }, source: "network" });
  event.waitUntil(caches.open(CACHE_NAME).then((cache) => cache.addAll(page.files)));
});
addEventListener("fetch", (event) => {
  if (cachedPaths.has(new URL(event.request.url).pathname)) event.respondWith(fetchWithCacheFallback(event.request));
});
// A push message has no content. It only signals that a message is waiting.
addEventListener("push", (event) => {
  // Without `renotify`, a notification that replaces an earlier one would make no sound.
  const options = { body: page.notification, icon: "page/icon-192.png", tag: "waiting", renotify: true };
  event.waitUntil(registration.showNotification(page.name, options));
});
addEventListener("notificationclick", (event) => {
  event.notification.close();
  event.waitUntil(focusOrOpenWindow());
});
