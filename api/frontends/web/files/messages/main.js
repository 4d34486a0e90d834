// Entry point of the messaging page, which exchanges text messages with Meshtastic radios.

import { bindAction } from "../actions.js";
import { $ } from "../dom.js";
import { errorMessage, failure } from "../errors.js";
import { translate } from "../i18n.js";
import { baseUrl } from "../nodes.js";
import { generateEntropy, phraseToEntropy, loadWordList } from "../recovery-phrase.js";
import { registerServiceWorker } from "../service-worker.js";
import { describeNameError, initAccountDialog } from "./account.js";
import { initContactDialog } from "./contact.js";
import { initChannels } from "./channels.js";
import { Mailbox } from "./mailbox.js";
import { initMap } from "./map.js";
import { initChatList } from "./chat-list.js";
import { initPlanDialog } from "./plan.js";
import { initChat } from "./chat.js";
import { takeDeletionNotice } from "./stored-account.js";
import { initWeatherDialog } from "./weather.js";

// Shows the sign-up and sign-in forms. Resolves to the user's mailbox. `isUnreadable` is set if both
// would replace a stored account that the browser cannot read.
function showWelcome(isUnreadable) {
  const errorText = $("#welcome-error");
  // Generate the entropy once, so that retries do not create more than one account.
  const entropy = generateEntropy();
  $("#unreadable-notice").hidden = !isUnreadable;
  $("#deleted-notice").hidden = !takeDeletionNotice();
  $("#welcome").hidden = false;
  const question = isUnreadable ? translate("account_replace_confirm") : undefined;
  const onError = (error) => (errorText.textContent = describeNameError(error));
  return new Promise((resolve) => {
    const handleSubmit = (form, openMailbox) => {
      const submit = async () => {
        errorText.textContent = "";
        resolve(await openMailbox());
      };
      bindAction(form, submit, { question, onError });
    };
    handleSubmit($("#sign-up"), () => Mailbox.createOrRestore(baseUrl, entropy, $("#name").value.trim()));
    handleSubmit($("#sign-in"), async () => {
      const restoredEntropy = await phraseToEntropy($("#phrase-input").value, await loadWordList());
      if (!restoredEntropy) throw failure("phrase_not_found");
      return Mailbox.createOrRestore(baseUrl, restoredEntropy);
    });
  });
}

function showStartError(error) {
  $("#start-failed").hidden = false;
  $("#start-failed p").textContent = errorMessage(error);
}

async function start() {
  if (!window.isSecureContext) return showStartError(failure("insecure_page"));
  const stored = await Mailbox.load(baseUrl).catch((error) => {
    showStartError(error);
    throw error;
  });
  const mailbox = stored ?? (await showWelcome(stored === null));
  $("#welcome").hidden = true;
  $("#mailbox").hidden = false;
  // Without persistent storage, the browser may evict the keys when disk space is low. WebKitGTK
  // has no such request.
  navigator.storage?.persist?.();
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
