// The account dialog: display name, recovery phrase, notifications, export, sign-out and deletion.

import { $, runAction, createElement, downloadText } from "../dom.js";
import { translate } from "../i18n.js";
import * as store from "./store.js";
import { loadWordList, entropyToPhrase } from "./recovery-phrase.js";

// Sets up the toggle for push notifications, which also arrive while the page is closed.
async function initNotifications({ relay }) {
  const button = $("#toggle-notifications");
  const registration = window.PushManager && (await navigator.serviceWorker?.getRegistration());
  button.hidden = !registration;
  if (!registration) return;
  let subscription = await registration.pushManager.getSubscription();
  // The endpoint that this browser last gave to the relay. It is set while notifications are on.
  let pushEndpoint = await store.get("pushEndpoint");
  const isActive = () => Boolean(subscription) && subscription.endpoint === pushEndpoint;
  const render = () => (button.ariaPressed = String(isActive()));
  // Makes sure that the relay has a working subscription. The browser may have dropped or replaced
  // its subscription, and the operator may have replaced the relay's key.
  const subscribe = async () => {
    const { push_key } = await relay.request("GET", "push");
    const currentKey = atob(push_key.replaceAll("-", "+").replaceAll("_", "/"));
    const usedKey = subscription?.options?.applicationServerKey;
    if (usedKey && currentKey !== String.fromCharCode(...new Uint8Array(usedKey))) {
      await subscription.unsubscribe();
      subscription = undefined;
    }
    if (isActive()) return;
    subscription ??= await registration.pushManager.subscribe({
      userVisibleOnly: true,
      applicationServerKey: push_key,
    });
    await relay.request("PUT", "push", subscription.toJSON());
    pushEndpoint = subscription.endpoint;
    await store.put({ pushEndpoint });
  };
  const unsubscribe = async () => {
    await relay.request("DELETE", "push");
    pushEndpoint = undefined;
    await store.put({ pushEndpoint });
    await subscription.unsubscribe();
    subscription = undefined;
  };
  button.onclick = async () => {
    await runAction(button, isActive() ? unsubscribe : subscribe, ({ message }) =>
      alert(translate("error_generic", { reason: message })),
    );
    render();
  };
  render();
  // After a failure, the toggle shows whether a subscription remains, and the next visit tries again.
  if (pushEndpoint && Notification.permission === "granted") await subscribe().catch(() => {});
  render();
}

export function initAccountDialog(mailbox) {
  const { account } = mailbox;
  const [dialog, recoverySection, nameInput] = [$("#account"), $("#recovery-phrase"), $("#new-name")];
  const render = () => {
    $("#open-account").textContent = nameInput.value = account.name;
    $("#node-id").textContent = translate("node_id", { id: account.nodeId });
    $("#recovery-reminder").hidden = recoverySection.hidden = !account.entropy;
  };
  const openDialog = () => dialog.showModal();
  $("#open-account").onclick = openDialog;
  $("#recovery-reminder").onclick = () => {
    recoverySection.open = true;
    openDialog();
  };
  $("#close-account").onclick = () => dialog.close();
  $("#rename").onsubmit = async (event) => {
    event.preventDefault();
    nameInput.setCustomValidity("");
    try {
      await mailbox.rename(nameInput.value.trim());
      render();
    } catch (error) {
      nameInput.setCustomValidity(error.code === "validation_failed" ? translate("name_rejected") : error.message);
      nameInput.reportValidity();
    }
  };
  nameInput.oninput = () => nameInput.setCustomValidity("");
  recoverySection.ontoggle = async () => {
    const words = recoverySection.open ? await entropyToPhrase(account.entropy, await loadWordList()) : [];
    $("ol", recoverySection).replaceChildren(...words.map((word) => createElement("li", word)));
  };
  $("#confirm-phrase").onclick = async () => {
    await mailbox.updateAccount({ entropy: undefined });
    recoverySection.open = false;
    render();
  };
  $("#export").onclick = () => downloadText("messages.json", mailbox.export());
  $("#delete-account").onclick = async () => {
    if (!confirm(translate("delete_account_confirm"))) return;
    try {
      await mailbox.deleteAccount();
    } catch (error) {
      alert(error.message);
    }
  };
  initNotifications(mailbox);
  $("#sign-out").onclick = () => {
    const question = account.entropy ? translate("sign_out_no_backup") : translate("sign_out_confirm");
    if (confirm(question)) store.deleteDatabase();
  };
  mailbox.addEventListener("connection", () => dialog.open || render());
  render();
}
