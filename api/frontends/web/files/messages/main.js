// Entry point of the messaging page, which exchanges text messages with Meshtastic radios.

import { $ } from "../dom.js";
import { translate } from "../i18n.js";
import { baseUrl } from "../nodes.js";
import { generateEntropy, phraseToEntropy, loadWordList } from "../recovery-phrase.js";
import { registerServiceWorker } from "../service-worker.js";
import { initAccountDialog } from "./account.js";
import { initContactDialog } from "./contact.js";
import { initChannels } from "./channels.js";
import { Mailbox, SUSPENDED } from "./mailbox.js";
import { initMap } from "./map.js";
import { initChatList } from "./chat-list.js";
import { initPlanDialog } from "./plan.js";
import { initChat } from "./chat.js";
import { initWeatherDialog } from "./weather.js";

function describeError({ name, code, message }) {
  if (name === "NotSupportedError") return translate("browser_unsupported");
  if (code === SUSPENDED) return translate("reason_suspended");
  // The name is the only field that the user enters.
  if (code === "validation_failed") return translate("name_rejected");
  return translate("error_generic", { reason: message });
}

// Shows the sign-up and sign-in forms. Resolves to the user's mailbox.
function showWelcome() {
  const errorText = $("#welcome-error");
  // Generate the entropy once, so that retries do not create more than one account.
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
          errorText.textContent = describeError(error);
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
  // Without persistent storage, the browser may evict the keys when disk space is low.
  navigator.storage.persist();
  initAccountDialog(mailbox);
  initChatList(mailbox);
  initContactDialog(mailbox);
  initMap(mailbox);
  initPlanDialog(mailbox);
  initWeatherDialog(mailbox);
  initChat(mailbox);
  initChannels(mailbox);
  mailbox.run();
}

await start();
registerServiceWorker();
