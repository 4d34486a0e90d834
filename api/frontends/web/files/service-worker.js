// The pages' side of the service worker in worker.js: its registration, and push notifications.

import { bindAction } from "./actions.js";
import { $ } from "./dom.js";

const ICON = new URL("icon-192.png", import.meta.url).href;

// Some browsers block service workers in private windows. The page then works only online.
export function registerServiceWorker() {
  const registered = navigator.serviceWorker?.register(`worker.js?language=${document.documentElement.lang}`);
  // A browser postpones its own check for a new version while the page is busy.
  registered?.then((registration) => registration.active && registration.update()).catch(() => {});
}

// Sets up the toggle for push notifications, which also arrive while the page is closed. `relay`
// resolves to an object with the methods `pushKey`, `subscribePush` and `unsubscribePush` of the SDK.
// `onChange` gets the state, whenever it may have changed.
export async function initNotifications(relay, store, onChange) {
  const button = $("#toggle-notifications");
  // The button stays hidden if the browser has no push service or blocks the service worker.
  const registration = window.PushManager && (await navigator.serviceWorker?.ready);
  if (!registration) return;
  button.hidden = false;
  let subscription = await registration.pushManager.getSubscription();
  // The endpoint that this browser last gave to the relay. It is set while notifications are on.
  let pushEndpoint = await store.get("pushEndpoint");
  const isActive = () => Boolean(subscription) && subscription.endpoint === pushEndpoint;
  const render = () => {
    button.ariaPressed = String(isActive());
    onChange?.(isActive());
  };
  // Makes sure that the relay has a working subscription. The browser may have dropped or replaced
  // its subscription, and the operator may have replaced the relay's key.
  const subscribe = async () => {
    const pushKey = await (await relay()).pushKey();
    const currentKey = atob(pushKey.replaceAll("-", "+").replaceAll("_", "/"));
    const usedKey = subscription?.options?.applicationServerKey;
    if (usedKey && currentKey !== String.fromCharCode(...new Uint8Array(usedKey))) {
      await subscription.unsubscribe();
      subscription = undefined;
    }
    if (isActive()) return;
    subscription ??= await registration.pushManager.subscribe({
      userVisibleOnly: true,
      applicationServerKey: pushKey,
    });
    await (await relay()).subscribePush(subscription.toJSON());
    pushEndpoint = subscription.endpoint;
    await store.put({ pushEndpoint });
  };
  const unsubscribe = async () => {
    await (await relay()).unsubscribePush();
    pushEndpoint = undefined;
    await store.put({ pushEndpoint });
    await subscription.unsubscribe();
    subscription = undefined;
  };
  // Safari and Firefox ask for the permission only during a click, so no request may come first.
  const turnOn = () => Notification.requestPermission().then(subscribe);
  bindAction(button, () => (isActive() ? unsubscribe() : turnOn()).finally(render));
  render();
  // After a failure, the toggle shows whether a subscription remains, and the next visit tries again.
  if (pushEndpoint && Notification.permission === "granted") await subscribe().catch(() => {});
  render();
}

// Shows a notification if the page is hidden and the user has turned notifications on. The relay
// sends no push notification for something that the page has received.
export async function notifyIfHidden(title, body, options) {
  if (!document.hidden || $("#toggle-notifications").ariaPressed !== "true") return;
  const registration = await navigator.serviceWorker.ready;
  const notification = { body, icon: ICON, tag: "waiting", renotify: true, ...options };
  // See `canRenotify` in worker.js.
  if (!("renotify" in Notification.prototype)) await closeNotifications(notification.tag);
  // The user may have withdrawn the permission.
  await registration.showNotification(title, notification).catch(() => {});
}

// Closes the notification with this tag, or all notifications.
export async function closeNotifications(tag) {
  const registration = await navigator.serviceWorker?.getRegistration();
  for (const notification of (await registration?.getNotifications?.({ tag })) ?? []) notification.close();
}
