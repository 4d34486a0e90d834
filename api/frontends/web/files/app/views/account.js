// The account dialog, with the user's recovery phrase and devices.

import { $, createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { onClick, onSubmit, openDialog, showError } from "./forms.js";

function askToRemove(messenger, id) {
  const dialog = $("#remove-device");
  const form = $("form", dialog);
  $("h2", dialog).textContent = translate("remove_named", { name: id });
  onSubmit(form, async () => {
    await messenger.removeDevice($("textarea", form).value, id);
    await renderDevices(messenger);
    dialog.close();
    $("#account .close").focus();
  });
  // The phrase must not stay in the page.
  dialog.onclose = () => dialog.open || form.reset();
  openDialog(dialog);
}

async function renderDevices(messenger) {
  const [, ...others] = await (await messenger.groups()).devices();
  const rows = others.map(({ id }) => {
    const [row, button] = [createElement("li"), createElement("button", translate("remove"), "secondary")];
    button.ariaLabel = translate("remove_named", { name: id });
    button.onclick = () => askToRemove(messenger, id);
    row.append(createElement("span", id), button);
    return row;
  });
  $("#devices").replaceChildren(...rows);
}

function renderPhrase({ account: { phrase } }) {
  $("#phrase").hidden = $("#phrase-reminder").hidden = !phrase;
  $("#phrase ol").replaceChildren(...(phrase?.split(" ") ?? []).map((word) => createElement("li", word)));
}

// `erase` deletes everything that this browser has stored.
export function initAccountDialog(messenger, erase) {
  const dialog = $("#account");
  const open = (showsPhrase) => {
    $("#new-name").value = messenger.account.name ?? "";
    $("#device-id").textContent = translate("device_id", { id: messenger.account.deviceId });
    $("#phrase").open = showsPhrase;
    openDialog(dialog);
    renderDevices(messenger).catch((error) => showError(dialog, error));
  };
  $("#open-account").onclick = () => open(false);
  $("#phrase-reminder").onclick = () => open(true);
  onClick($("#phrase button"), async () => {
    if (!confirm(translate("phrase_erase_confirm"))) return;
    await messenger.erasePhrase();
    renderPhrase(messenger);
    $(".close", dialog).focus();
  });
  onSubmit($("#rename"), () => messenger.rename($("#new-name").value).then(() => dialog.close()));
  onClick($("#erase"), () => {
    const question = messenger.account.phrase ? translate("sign_out_no_backup") : translate("erase_confirm");
    return confirm(question) && erase();
  });
  renderPhrase(messenger);
}
