// Who one is: a name that radios show, and the words by which one comes back.

import { $, attempt, element, save } from "../dom.js";
import { say } from "../i18n.js";
import { forget } from "./store.js";
import { loadWords, toWords } from "./recovery-phrase.js";

// Whether this browser is woken when a radio has written, also while the page is closed.
async function showWaking({ relay }) {
  const wake = $("#wake");
  const worker = window.PushManager && (await navigator.serviceWorker?.getRegistration());
  wake.hidden = !worker;
  if (!worker) return;
  let subscription = await worker.pushManager.getSubscription();
  const show = () => (wake.ariaPressed = String(Boolean(subscription)));
  const change = async () => {
    if (subscription) {
      await relay.ask("DELETE", "push");
      await subscription.unsubscribe();
      subscription = undefined;
    } else {
      const { push_key } = await relay.ask("GET", "push");
      subscription = await worker.pushManager.subscribe({ userVisibleOnly: true, applicationServerKey: push_key });
      await relay.ask("PUT", "push", subscription.toJSON());
    }
  };
  wake.onclick = async () => {
    await attempt(wake, change, ({ message }) => alert(say("not_begun", { reason: message })));
    show();
  };
  show();
}

export function showAccount(mailbox) {
  const { account } = mailbox;
  const [dialog, keep, name] = [$("#account"), $("#keep"), $("#new-name")];
  const show = () => {
    $("#me").textContent = name.value = account.name;
    $("#number").textContent = say("number", { id: account.nodeId });
    $("#remind").hidden = keep.hidden = !account.entropy;
  };
  const open = () => dialog.showModal();
  $("#me").onclick = open;
  $("#remind").onclick = () => {
    keep.open = true;
    open();
  };
  $("#close").onclick = () => dialog.close();
  $("#rename").onsubmit = async (event) => {
    event.preventDefault();
    name.setCustomValidity("");
    try {
      await mailbox.rename(name.value.trim());
      show();
    } catch (error) {
      name.setCustomValidity(error.message);
      name.reportValidity();
    }
  };
  name.oninput = () => name.setCustomValidity("");
  keep.ontoggle = async () => {
    const words = keep.open ? await toWords(account.entropy, await loadWords()) : [];
    $("ol", keep).replaceChildren(...words.map((word) => element("li", word)));
  };
  $("#kept").onclick = async () => {
    await mailbox.keep({ entropy: undefined });
    keep.open = false;
    show();
  };
  $("#export").onclick = () => save("messages.json", mailbox.export());
  $("#delete").onclick = async () => {
    if (!confirm(say("delete_sure"))) return;
    try {
      await mailbox.leave();
    } catch (error) {
      alert(error.message);
    }
  };
  showWaking(mailbox);
  $("#leave").onclick = () => {
    if (confirm(account.entropy ? say("sign_out_lost") : say("sign_out_sure"))) forget();
  };
  mailbox.addEventListener("link", () => dialog.open || show());
  show();
}
