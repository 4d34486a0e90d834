// The messaging page: an account in this browser, and texts between it and Meshtastic radios.

import { $ } from "../dom.js";
import { translate } from "../i18n.js";
import { initAccountDialog } from "./account.js";
import { Mailbox } from "./mailbox.js";
import { initMap } from "./map.js";
import { initChatList } from "./chat-list.js";
import { initPlanDialog } from "./plan.js";
import { initChat } from "./chat.js";
import { generateEntropy, phraseToEntropy, loadWordList } from "./recovery-phrase.js";

const baseUrl = new URL(".", location.href).href.replace(/\/$/, "");

// Asks who somebody is; answers their mailbox once there is one.
function showWelcome() {
  const errorText = $("#welcome-error");
  // One account, however often somebody tries.
  const entropy = generateEntropy();
  $("#welcome").hidden = false;
  return new Promise((resolve) => {
    const handleSubmit = (form, openMailbox) => {
      form.onsubmit = async (event) => {
        event.preventDefault();
        const button = $("button", form);
        button.disabled = true;
        errorText.textContent = "";
        try {
          const mailbox = await openMailbox();
          if (mailbox) return resolve(mailbox);
          errorText.textContent = translate("phrase_not_found");
        } catch (error) {
          const isUnsupported = error.name === "NotSupportedError";
          errorText.textContent = isUnsupported
            ? translate("browser_unsupported")
            : translate("error_generic", { reason: error.message });
        }
        button.disabled = false;
      };
    };
    handleSubmit($("#sign-up"), () => Mailbox.createOrRestore(baseUrl, entropy, $("#name").value.trim()));
    handleSubmit($("#sign-in"), async () => {
      const restoredEntropy = await phraseToEntropy($("#phrase-input").value, await loadWordList());
      return restoredEntropy && Mailbox.createOrRestore(baseUrl, restoredEntropy);
    });
  });
}

async function start() {
  if (!window.isSecureContext) {
    $("#welcome").hidden = false;
    $("#sign-up").hidden = $("#welcome details").hidden = true;
    $("#welcome-error").textContent = translate("messaging_requires_https");
    return;
  }
  const mailbox = (await Mailbox.load(baseUrl)) ?? (await showWelcome());
  $("#welcome").hidden = true;
  $("#mailbox").hidden = false;
  // Else a browser that runs out of room forgets the keys.
  navigator.storage.persist();
  initAccountDialog(mailbox);
  initChatList(mailbox);
  initMap(mailbox);
  initPlanDialog(mailbox);
  initChat(mailbox);
  mailbox.run();
}

await start();
// Some browsers allow none in private windows; then the page needs the network.
navigator.serviceWorker?.register(`worker.js?language=${document.documentElement.lang}`).catch(() => {});
