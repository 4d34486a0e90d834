// The service worker. It caches the app's files for offline use and shows push notifications, even
// while the app is closed. The server prepends a `page` constant with the app's `name`, the `texts`
// of notifications, the paths of its `pages`, and the `files` in the directory `assets`.

// The directory of a version's files, which is also the name of that version's cache.
const ASSETS = /page\/[0-9a-f]{16}(?=\/)/;
// Time to wait for the network before using a cached page.
const TIMEOUT_MS = 3000;
// The payload of the push message for a call.
const CALL_PAYLOAD = "2";
// Without `renotify`, a notification that replaces an earlier one makes no sound. WebKit lacks it,
// and on iOS it does not replace by tag either (WebKit bug 258922).
const canRenotify = () => "renotify" in (self.Notification?.prototype ?? {});
// A notification sounds only once, so the worker repeats it for as long as a caller waits. WebKit
// cannot close a notification in its first 30 s, so each repetition would remain on the screen.
const [RINGS, RING_INTERVAL_MS] = [9, 5000];
// A caller who gives up sends a message. It arrives within this time after the first ring.
const CALL_MS = 60_000;

const toPath = (file) => new URL(file, location).pathname;
const [pagePaths, homePath] = [new Set(page.pages.map(toPath)), toPath("./")];
const versionOf = async (response) => response.ok && (await response.clone().text()).match(ASSETS)?.[0];

// The pages are stored last, so a cache that has a page is complete.
async function install() {
  const responses = await Promise.all(page.pages.map((path) => fetch(`${path}${location.search}`)));
  // During an upgrade, a node of another version may respond. The browser then tries again later.
  const versions = await Promise.all(responses.map(versionOf));
  if (versions.some((version) => version !== page.assets)) throw new Error("mixed versions");
  const cache = await caches.open(page.assets);
  await cache.addAll(page.files);
  await Promise.all(responses.map((response, index) => cache.put(toPath(page.pages[index]), response)));
}

// A worker is activated when no page of an earlier worker is open, so no page needs another
// version.
async function deleteOtherCaches() {
  if (registration.installing) return;
  for (const name of await caches.keys()) if (name !== page.assets) await caches.delete(name);
}

// Returns the server's page if its version is cached. After an upgrade, an app therefore keeps its
// version until the next worker has the whole new version. The home page holds no data, and is
// fresh.
async function fetchPage(url) {
  // The cache key omits the `language` parameter, so the most recently used language is cached.
  const { pathname } = new URL(url);
  const find = (cacheName) => caches.match(pathname, { cacheName });
  const cached = (await Promise.all((await caches.keys()).map(find))).findLast(Boolean);
  try {
    const fetched = await fetch(url, { signal: cached && AbortSignal.timeout(TIMEOUT_MS) });
    // The timeout aborts the body of `fetched` even after its arrival, so the browser gets a copy.
    const response = new Response(await fetched.arrayBuffer(), fetched);
    const version = await versionOf(response);
    if (version && (await find(version)))
      await (await caches.open(version)).put(pathname, response.clone()).catch(() => {});
    else if (cached && !(version && pathname === homePath)) return cached;
    return response;
  } catch (error) {
    if (!cached) throw error;
    return cached;
  }
}

async function focusOrOpenWindow() {
  // A push message does not say which page it is for, so open the page that this browser has used.
  const databases = ((await indexedDB.databases?.()) ?? []).map(({ name }) => name);
  const usesMessenger = databases.includes("heliograph:messenger") && page.pages.includes("app");
  const url = new URL(usesMessenger ? "app" : databases.includes("messages") ? "messages" : "./", location);
  const windows = await clients.matchAll({ type: "window", includeUncontrolled: true });
  const open = windows.find((client) => new URL(client.url).pathname === url.pathname);
  return open ? open.focus() : clients.openWindow(url);
}

// Shows a notification in place of the earlier ones with its tag.
async function notify(body, options) {
  if (!canRenotify()) for (const earlier of await registration.getNotifications({ tag: options.tag })) earlier.close();
  const icon = `${page.assets}/icon-192.png`;
  await registration.showNotification(page.name, { body, icon, renotify: true, ...options });
}

// The notifications are in the order of their creation.
const currentCall = async () => (await registration.getNotifications({ tag: "call" })).at(-1)?.data;

// The call may have been missed, or answered on another device.
const endCall = (startedAt) => notify(page.texts.notification_call_ended, { tag: "call", data: { startedAt } });

// Rings until the user opens or dismisses the notification, or the call ends.
async function ring() {
  const data = { startedAt: Date.now(), isRinging: true };
  const options = { tag: "call", data, requireInteraction: true, vibrate: [800, 400, 800] };
  for (let count = 0; count < RINGS; count++) {
    if (canRenotify() || count === 0) await notify(page.texts.notification_call, options);
    await new Promise((resolve) => setTimeout(resolve, RING_INTERVAL_MS));
    const current = await currentCall();
    if (!current?.isRinging || current.startedAt !== data.startedAt) return;
  }
  await endCall(data.startedAt);
}

async function announceMessage() {
  const { startedAt = 0 } = (await currentCall()) ?? {};
  return Date.now() - startedAt < CALL_MS ? endCall(0) : notify(page.texts.notification, { tag: "waiting" });
}

addEventListener("install", (event) => {
  // API requests bypass the worker where the browser allows that, which saves time.
  event.addRoutes?.({ condition: { urlPattern: new URLPattern({ pathname: "*/api/*" }) }, source: "network" });
  event.waitUntil(install());
});
addEventListener("activate", (event) => event.waitUntil(deleteOtherCaches()));
addEventListener("fetch", (event) => {
  const { request } = event;
  const { origin, pathname } = new URL(request.url);
  if (origin !== location.origin) return;
  if (pagePaths.has(pathname)) event.respondWith(fetchPage(request.url));
  else if (ASSETS.test(pathname)) event.respondWith(caches.match(pathname).then((cached) => cached ?? fetch(request)));
});
// A push message only says whether a message or a call is waiting.
addEventListener("push", (event) => event.waitUntil(event.data?.text() === CALL_PAYLOAD ? ring() : announceMessage()));
addEventListener("notificationclick", (event) => {
  event.notification.close();
  event.waitUntil(focusOrOpenWindow());
});
