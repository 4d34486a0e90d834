// The account dialog: display name, recovery phrase, notifications, export, sign-out and deletion.

import { $, downloadText } from "../dom.js";
import { translate } from "../i18n.js";
import { initPhraseBackup } from "../phrase-view.js";
import { initNotifications } from "../service-worker.js";
import { store } from "./store.js";

export function initAccountDialog(mailbox) {
  const { account } = mailbox;
  const [dialog, nameInput] = [$("#account"), $("#new-name")];
  const render = () => {
    $("#open-account").textContent = nameInput.value = account.name;
    $("#node-id").textContent = translate("node_id", { id: account.nodeId });
  };
  const openDialog = () => dialog.showModal();
  $("#open-account").onclick = openDialog;
  initPhraseBackup(account.entropy, openDialog, () => mailbox.updateAccount({ entropy: undefined }));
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
  $("#export").onclick = () => downloadText("messages.json", mailbox.export());
  $("#delete-account").onclick = async () => {
    if (!confirm(translate("delete_account_confirm"))) return;
    try {
      await mailbox.deleteAccount();
    } catch (error) {
      alert(error.message);
    }
  };
  const { relay } = mailbox;
  const push = {
    pushKey: async () => (await relay.request("GET", "push")).push_key,
    subscribePush: (subscription) => relay.request("PUT", "push", subscription),
    unsubscribePush: () => relay.request("DELETE", "push"),
  };
  initNotifications(() => push, store);
  $("#sign-out").onclick = () => {
    const question = account.entropy ? translate("sign_out_no_backup") : translate("sign_out_confirm");
    if (confirm(question)) store.deleteDatabase();
  };
  mailbox.addEventListener("connection", () => dialog.open || render());
  render();
}
