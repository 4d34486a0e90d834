// The account dialog, with the user's recovery phrase and devices, and the reminders that lead to
// it.

import { bindAction } from "../../actions.js";
import { $, createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { initPhraseBackup } from "../../phrase-view.js";
import { initNotifications } from "../../service-worker.js";
import { describeDevice } from "../devices.js";
import { readPhrase } from "../messenger.js";
import { bind, openDialog, showError } from "./forms.js";

const dateFormat = new Intl.DateTimeFormat(document.documentElement.lang, { dateStyle: "medium", timeStyle: "short" });

// Returns the browser and the system of a device, the time at which it was added, and its id.
function renderDevice({ account }, id) {
  const isThis = id === account.deviceId;
  const name = isThis ? describeDevice() : account.deviceLabels?.[id];
  const addedAt = isThis ? account.addedAt : account.deviceDates?.[id];
  const label = createElement("span", createElement("b", name || translate("device_unknown")), "device");
  if (addedAt) label.append(createElement("span", translate("device_added", { date: dateFormat.format(addedAt) })));
  label.append(createElement("small", id));
  return label;
}

function askToRemove(messenger, id) {
  const dialog = $("#remove-device");
  const form = $("form", dialog);
  $("#device-to-remove").replaceChildren(renderDevice(messenger, id));
  bind(form, async () => {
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
    bind(button, () => askToRemove(messenger, id));
    row.append(renderDevice(messenger, id), button);
    button.ariaDescribedByElements = [row.firstChild];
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
      const remove = async () => {
        await messenger.removeDevice(phrase, id, { wasErased });
        row.remove();
        if (!list.children.length) dialog.close();
      };
      bind(row.appendChild(createElement("button", label, "secondary")), remove, translate("remove_device_confirm"));
    }
    return row;
  });
  list.replaceChildren(...rows);
  bind($("#keep-devices"), () => dialog.close());
  // The buttons hold the phrase.
  dialog.onclose = () => list.replaceChildren();
  if (rows.length) openDialog(dialog);
}

// Shows a reminder until the user dismisses it, or until `show(false)` is called.
function initReminder({ account, history }, reminder) {
  bindAction($(".dismiss", reminder), () => {
    reminder.hidden = true;
    account.dismissed = [...(account.dismissed ?? []), reminder.id];
    history.save().catch(() => {});
  });
  return (isDue) => (reminder.hidden = !isDue || Boolean(account.dismissed?.includes(reminder.id)));
}

// Suggests notifications, and warns if the browser may evict the keys when disk space is low.
export async function initReminders(messenger, database) {
  const [suggest, warn] = ["#notifications-reminder", "#storage-warning"].map((id) => initReminder(messenger, $(id)));
  const persist = async () => warn(!(await navigator.storage?.persist?.().catch(() => false)));
  persist();
  bindAction($("#notifications-reminder button"), () => $("#toggle-notifications").click());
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
  const describeOthers = () => JSON.stringify([account.deviceLabels, account.deviceDates]);
  let shown;
  const showDevices = () => {
    shown = describeOthers();
    renderDevices(messenger).catch((error) => showError(dialog, error));
  };
  const open = () => {
    $("#new-name").value = account.name ?? "";
    $("#this-device").replaceChildren(renderDevice(messenger, account.deviceId));
    // An earlier list would hide that the current one is unknown.
    $("#devices").replaceChildren();
    openDialog(dialog);
    showDevices();
  };
  messenger.history.addEventListener("change", () => dialog.open && shown !== describeOthers() && showDevices());
  bind($("#open-account"), open);
  initPhraseBackup(account.entropy && Uint8Array.from(account.entropy), open, () => messenger.erasePhrase());
  bind($("#rename"), () => messenger.rename($("#new-name").value).then(() => dialog.close()));
  bind($("#erase"), erase, () => (account.entropy ? translate("sign_out_no_backup") : translate("erase_confirm")));
}
