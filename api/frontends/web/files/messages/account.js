// The account dialog: display name, recovery phrase, notifications, export, sign-out and deletion.

import { $, runAction, createElement, downloadText } from "../dom.js";
import { translate } from "../i18n.js";
import { deleteDatabase } from "./store.js";
import { loadWordList, entropyToPhrase } from "./recovery-phrase.js";

// Sets up the toggle for push notifications, which also arrive while the page is closed.
async function initNotifications({ relay }) {
  const button = $("#toggle-notifications");
  const registration = window.PushManager && (await navigator.serviceWorker?.getRegistration());
  button.hidden = !registration;
  if (!registration) return;
  let subscription = await registration.pushManager.getSubscription();
  const render = () => (button.ariaPressed = String(Boolean(subscription)));
  const subscribe = async (applicationServerKey) => {
    subscription = await registration.pushManager.subscribe({ userVisibleOnly: true, applicationServerKey });
    await relay.request("PUT", "push", subscription.toJSON());
  };
  // A subscription works with only one key, and the operator may have replaced the relay's key.
  const renewSubscription = async () => {
    const usedKey = subscription?.options?.applicationServerKey;
    if (!usedKey) return;
    const { push_key } = await relay.request("GET", "push");
    const currentKey = atob(push_key.replaceAll("-", "+").replaceAll("_", "/"));
    if (currentKey === String.fromCharCode(...new Uint8Array(usedKey))) return;
    await subscription.unsubscribe();
    subscription = undefined;
    await subscribe(push_key);
  };
  const toggleSubscription = async () => {
    if (subscription) {
      await relay.request("DELETE", "push");
      await subscription.unsubscribe();
      subscription = undefined;
    } else {
      const { push_key } = await relay.request("GET", "push");
      await subscribe(push_key);
    }
  };
  button.onclick = async () => {
    await runAction(button, toggleSubscription, ({ message }) =>
      alert(translate("error_generic", { reason: message })),
    );
    render();
  };
  render();
  // After a failure, the toggle shows whether a subscription remains, and the next visit tries again.
  await renewSubscription().catch(() => {});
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
    if (confirm(account.entropy ? translate("sign_out_no_backup") : translate("sign_out_confirm"))) deleteDatabase();
  };
  mailbox.addEventListener("connection", () => dialog.open || render());
  render();
}
