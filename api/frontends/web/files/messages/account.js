// The account dialog: display name, recovery phrase, notifications, export, sign-out and deletion.

import { bindAction } from "../actions.js";
import { $, downloadText } from "../dom.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { initPhraseBackup } from "../phrase-view.js";
import { initNotifications } from "../service-worker.js";
import { store } from "./store.js";

// Returns the sentence for an error of a form whose only field for the relay is the name.
export const describeNameError = (error) =>
  errorMessage(error.code === "validation_failed" ? { code: "invalid_name" } : error);

export function initAccountDialog(mailbox) {
  const { account } = mailbox;
  const [dialog, nameInput] = [$("#account"), $("#new-name")];
  const render = () => {
    $("#open-account").textContent = account.name;
    if (document.activeElement !== nameInput) nameInput.value = account.name;
    $("#node-id").textContent = translate("node_id", { id: account.nodeId });
  };
  const openDialog = () => dialog.showModal();
  $("#open-account").onclick = openDialog;
  initPhraseBackup(account.entropy, openDialog, () => mailbox.updateAccount({ entropy: undefined }));
  $("#close-account").onclick = () => dialog.close();
  const showNameError = (error) => {
    nameInput.setCustomValidity(describeNameError(error));
    nameInput.reportValidity();
  };
  bindAction($("#rename"), () => mailbox.rename(nameInput.value.trim()), { onError: showNameError });
  // After a network error, the user may save the same name again.
  nameInput.oninput = nameInput.onblur = nameInput.onkeydown = () => nameInput.setCustomValidity("");
  bindAction($("#export"), () => downloadText("messages.json", mailbox.export()));
  bindAction($("#delete-account"), () => mailbox.deleteAccount(), { question: translate("delete_account_confirm") });
  const { relay } = mailbox;
  const push = {
    pushKey: async () => (await relay.request("GET", "push")).push_key,
    subscribePush: (subscription) => relay.request("PUT", "push", subscription),
    unsubscribePush: () => relay.request("DELETE", "push"),
  };
  initNotifications(() => push, store);
  const question = () => (account.entropy ? translate("sign_out_no_backup") : translate("sign_out_confirm"));
  bindAction($("#sign-out"), () => store.deleteDatabase(), { question });
  mailbox.addEventListener("account", render);
  render();
}
