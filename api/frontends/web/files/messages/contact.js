// The dialog with the user's Meshtastic contact link, with which a radio can write first.

import { bindAction } from "../actions.js";
import { $ } from "../dom.js";
import { translate } from "../i18n.js";

export function initContactDialog({ relay }) {
  const [dialog, openButton, copyButton] = [$("#contact"), $("#open-contact"), $("#copy-contact")];
  const openDialog = async () => {
    // The link contains the user's name, which may have changed.
    const { contact_url } = await relay.request("GET", "account");
    $("img", dialog).src = `page/code.svg?text=${encodeURIComponent(contact_url)}`;
    $("a", dialog).href = contact_url;
    copyButton.textContent = translate("contact_copy");
    dialog.showModal();
  };
  const copyLink = async () => {
    await navigator.clipboard.writeText($("a", dialog).href);
    copyButton.textContent = translate("contact_copied");
  };
  bindAction(openButton, openDialog);
  bindAction(copyButton, copyLink);
  $(".close", dialog).onclick = () => dialog.close();
}
