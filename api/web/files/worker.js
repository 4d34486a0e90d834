// Beside the page, also while it is closed: keeps its files, so that it opens where the network is bad, and says that
// a message waits when the relay wakes a phone. The node begins this script with `page`: its name, files and texts.

const CACHE = "page";
// How long the network may take for what is here already.
const PATIENCE_MS = 3000;
// The page alone: nothing that phones ask or answer.
const own = new Set(page.files.map((file) => new URL(file, location).pathname));
// Files come from where their page came from, so that they fit each other.
let isAway = false;

async function answer({ url, mode }) {
  const cache = await caches.open(CACHE);
  // Without its language: the last one is kept.
  const { pathname } = new URL(url);
  const kept = await cache.match(pathname);
  if (mode === "navigate") isAway = false;
  if (kept && isAway) return kept;
  try {
    const fresh = await fetch(url, { signal: kept && AbortSignal.timeout(PATIENCE_MS) });
    if (!fresh.ok && kept) throw new Error(fresh.statusText);
    if (fresh.ok) await cache.put(pathname, fresh.clone());
    return fresh;
  } catch (error) {
    if (!kept) throw error;
    isAway = true;
    return kept;
  }
}

async function open() {
  const [shown] = await clients.matchAll({ type: "window", includeUncontrolled: true });
  if (shown) return shown.focus();
  // Who has an account there is called for that.
  const kept = (await indexedDB.databases?.()) ?? [];
  return clients.openWindow(kept.some(({ name }) => name === "messages") ? "messages" : "./");
}

addEventListener("install", (event) => {
  skipWaiting();
  event.waitUntil(caches.open(CACHE).then((cache) => cache.addAll(page.files)));
});
addEventListener("fetch", (event) => {
  if (own.has(new URL(event.request.url).pathname)) event.respondWith(answer(event.request));
});
// What the relay pushes says nothing but that there is something.
addEventListener("push", (event) => {
  const about = { body: page.waiting, icon: "page/icon-192.png", tag: "waiting" };
  event.waitUntil(registration.showNotification(page.name, about));
});
addEventListener("notificationclick", (event) => {
  event.notification.close();
  event.waitUntil(open());
});
