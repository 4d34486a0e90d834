// The dialog in which the user compares a radio's keys and accepts one of them.

import { bindAction } from "../actions.js";
import { $, createElement } from "../dom.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { formatTime } from "../chat-view.js";

// A key's fingerprint is the whole key in Base64, because that is what the Meshtastic apps show.
// Groups of 4 characters are easier to compare and to read aloud.
function renderFingerprint(publicKey) {
  const fingerprint = createElement("code", "", "fingerprint");
  fingerprint.translate = false;
  fingerprint.append(...publicKey.match(/.{1,4}/g).map((group) => createElement("b", group)));
  return fingerprint;
}

// Returns the keys to offer for a radio, starting with the current key.
function listKeys(mailbox, nodeId) {
  const { public_key, announced_keys = [] } = mailbox.radio(nodeId);
  const used = mailbox.chatMessages(nodeId).flatMap(({ isOfNewKey, radioKey }) => (isOfNewKey ? [radioKey] : []));
  const keys = [mailbox.currentKey(nodeId), public_key, ...announced_keys.map((key) => key.public_key), ...used];
  return [...new Set(keys.filter(Boolean))];
}

// Opens the dialog. Resolves to true if the user chose a key.
export function chooseKey(mailbox, nodeId) {
  const [dialog, form, input, errorText] = [$("#radio-keys"), $("#enter-key"), $("#key-input"), $("#key-error")];
  let hasChosen = false;
  const onError = (error) => {
    errorText.textContent = error.code === "validation_failed" ? translate("key_invalid") : errorMessage(error);
    errorText.scrollIntoView();
  };
  const choose = async (publicKey) => {
    await mailbox.acceptKey(nodeId, publicKey);
    hasChosen = true;
    dialog.close();
  };
  const renderKey = (publicKey) => {
    const isCurrent = publicKey === mailbox.currentKey(nodeId);
    const announced = mailbox.radio(nodeId).announced_keys?.find((key) => key.public_key === publicKey);
    const item = createElement("li");
    item.append(
      createElement("h3", isCurrent ? translate("key_current") : translate("key_other")),
      renderFingerprint(publicKey),
    );
    if (announced) {
      const [first, last] = [announced.first_heard, announced.last_heard].map((seconds) => formatTime(1000 * seconds));
      item.append(createElement("p", translate("key_announced", { first, last })));
    }
    if (!isCurrent || mailbox.hasNewKey(nodeId)) {
      const button = createElement("button", isCurrent ? translate("key_keep") : translate("key_accept"), "secondary");
      bindAction(button, () => choose(publicKey), { onError });
      item.append(button);
    }
    return item;
  };
  const keys = listKeys(mailbox, nodeId);
  $("ul", dialog).replaceChildren(...keys.map(renderKey));
  $("details", dialog).open = !keys.length;
  input.value = errorText.textContent = "";
  bindAction(form, () => choose(input.value.replace(/\s/g, "")), { onError });
  $(".close", dialog).onclick = () => dialog.close();
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(hasChosen)));
}
