// The account dialog, with the user's recovery phrase and devices, and the reminders that lead to
// it.

import { $, createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { initPhraseBackup } from "../../phrase-view.js";
import { initNotifications } from "../../service-worker.js";
import { readPhrase } from "../messenger.js";
import { onClick, onSubmit, openDialog, showError } from "./forms.js";

// Returns the id of a device, with its browser and system if they are known.
function renderDevice({ account }, id) {
  const label = createElement("span", createElement("b", account.deviceLabels?.[id]));
  label.append(createElement("small", id));
  return label;
}

function askToRemove(messenger, id) {
  const dialog = $("#remove-device");
  const form = $("form", dialog);
  $("h2", dialog).textContent = translate("remove_named", { name: id });
  onSubmit(form, async () => {
    await messenger.removeDevice(await readPhrase($("textarea", form).value), id);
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
    row.append(renderDevice(messenger, id), button);
    return row;
  });
  $("#devices").replaceChildren(...rows);
}

// Asks a user who has just entered the phrase which of the other devices are gone.
export async function askAboutDevices(messenger, phrase) {
  const [dialog, [, ...others]] = [$("#lost-devices"), await (await messenger.groups()).devices()];
  const list = $("ul", dialog);
  const rows = others.map(({ id }) => {
    const row = createElement("li", renderDevice(messenger, id));
    for (const [label, wasErased] of [
      [translate("device_erased"), true],
      [translate("device_stolen"), false],
    ]) {
      onClick(row.appendChild(createElement("button", label, "secondary")), async () => {
        await messenger.removeDevice(phrase, id, { wasErased });
        row.remove();
        if (!list.children.length) dialog.close();
      });
    }
    return row;
  });
  list.replaceChildren(...rows);
  $("#keep-devices").onclick = () => dialog.close();
  // The buttons hold the phrase.
  dialog.onclose = () => list.replaceChildren();
  if (rows.length) openDialog(dialog);
}

// Shows a reminder until the user dismisses it, or until `show(false)` is called.
function initReminder({ account, history }, reminder) {
  $(".dismiss", reminder).onclick = () => {
    reminder.hidden = true;
    account.dismissed = [...(account.dismissed ?? []), reminder.id];
    history.save().catch(() => {});
  };
  return (isDue) => (reminder.hidden = !isDue || Boolean(account.dismissed?.includes(reminder.id)));
}

// Suggests notifications, and warns if the browser may evict the keys when disk space is low.
export async function initReminders(messenger, database) {
  const [suggest, warn] = ["#notifications-reminder", "#storage-warning"].map((id) => initReminder(messenger, $(id)));
  const persist = async () => warn(!(await navigator.storage?.persist?.().catch(() => false)));
  persist();
  $("#notifications-reminder button").onclick = () => $("#toggle-notifications").click();
  await messenger.connected();
  await initNotifications(
    async () => (await messenger.startedSession()).client,
    database,
    (isOn) => {
      suggest(!isOn && Notification.permission !== "denied");
      // Chromium grants persistent storage to a site that may show notifications.
      if (isOn) persist();
    },
  );
}

// `erase` deletes everything that this browser has stored.
export function initAccountDialog(messenger, erase) {
  const [dialog, { account }] = [$("#account"), messenger];
  const open = () => {
    $("#new-name").value = account.name ?? "";
    $("#device-id").textContent = translate("device_id", { id: account.deviceId });
    openDialog(dialog);
    renderDevices(messenger).catch((error) => showError(dialog, error));
  };
  $("#open-account").onclick = open;
  initPhraseBackup(account.entropy && Uint8Array.from(account.entropy), open, () => messenger.erasePhrase());
  onSubmit($("#rename"), () => messenger.rename($("#new-name").value).then(() => dialog.close()));
  onClick($("#erase"), () => {
    const question = account.entropy ? translate("sign_out_no_backup") : translate("erase_confirm");
    return confirm(question) && erase();
  });
}
