// The dialogs that create a group, invite to it and change its members.

import { $, createElement } from "../../dom.js";
import { failure } from "../../errors.js";
import { translate } from "../../i18n.js";
import { bind, openDialog, showError, showLink } from "./forms.js";
import { chatHash, labelWithId, userLabel } from "./labels.js";

const CANCEL_LINKS_QUESTION = translate("cancel_links_confirm");

// Fills a form with a checkbox for each contact that is not in `members`.
function renderChoices(messenger, form, members = []) {
  const chats = [...messenger.history.chats.values()];
  const users = chats.filter(({ user, status }) => user && status === "active" && !members.includes(user));
  const labels = users.map(({ user }) => {
    const label = createElement("label", userLabel(messenger, user));
    label.prepend(Object.assign(createElement("input"), { type: "checkbox", name: "user", value: user }));
    return label;
  });
  $(".choices", form).replaceChildren(...labels.sort((a, b) => a.textContent.localeCompare(b.textContent)));
  $("fieldset", form).hidden = !labels.length;
  return labels.length;
}

const chosenUsers = (form) => new FormData(form).getAll("user");

// Shows the link with which guests join a group. The link is a secret, so it gets no QR code from
// the server.
export function showInvitation(messenger, chat) {
  const [dialog, { registration, allowsGuests }] = [$("#invite"), messenger.account.relay];
  $("#needs-account").hidden = !(registration === "closed" || (registration === "invite" && !allowsGuests));
  $(".link", dialog).hidden = true;
  bind($("#cancel-link"), () => messenger.cancelLinks(chat).then(() => dialog.close()), CANCEL_LINKS_QUESTION);
  openDialog(dialog);
  dialog.dataset.chat = chat.id;
  const show = (join) => {
    // The user may have opened the dialog of another group meanwhile.
    if (dialog.dataset.chat !== chat.id) return;
    showLink(dialog, { name: chat.name, from: messenger.account.name, join });
    $(".link", dialog).hidden = false;
  };
  messenger.invitationLink(chat).then(show, (error) => showError(dialog, error));
}

export function initNewGroupDialog(messenger) {
  const [dialog, form] = [$("#new-group"), $("#new-group form")];
  bind($("#open-new-group"), () => {
    form.reset();
    renderChoices(messenger, form);
    openDialog(dialog);
    $("#group-name").focus();
  });
  bind(form, async () => {
    const users = chosenUsers(form);
    const chat = await messenger.createGroup($("#group-name").value, users);
    dialog.close();
    location.hash = chatHash(chat);
    if (!users.length) showInvitation(messenger, chat);
  });
}

// Shows the members of a chat. An admin can change them, and a review ends here.
export async function showMembers(messenger, chat) {
  const [dialog, form] = [$("#members"), $("#members form")];
  const render = async () => {
    const info = await messenger.groupInfo(chat);
    const canEdit = info.members.some(({ user, isAdmin }) => user === messenger.account.user && isAdmin);
    const rows = info.members.map(({ user, isAdmin }) => {
      const [row, name] = [createElement("li"), labelWithId(messenger, user)];
      const label = row.appendChild(createElement("span", name));
      if (isAdmin) label.append(createElement("b", translate("admin")));
      if (user === messenger.account.user) return row;
      const actions = row.appendChild(createElement("div"));
      const chatButton = actions.appendChild(createElement("button", translate("message"), "secondary"));
      chatButton.ariaLabel = translate("compose_to", { peer: name.textContent });
      chatButton.hidden = !chat.group || info.needsReview;
      bind(chatButton, async () => {
        location.hash = chatHash(await messenger.startChat({ user }));
        dialog.close();
      });
      if (!canEdit) return row;
      const button = actions.appendChild(createElement("button", translate("remove"), "secondary"));
      button.ariaLabel = translate("remove_named", { name: name.textContent });
      const question = translate("remove_member_confirm", { name: name.textContent });
      bind(button, () => messenger.removeMember(chat, user).then(render), question);
      return row;
    });
    $("ul", dialog).replaceChildren(...rows);
    $("#open-links").textContent = info.links.length ? translate("open_links", { count: info.links.length }) : "";
    const members = info.members.map(({ user }) => user);
    form.hidden = !(renderChoices(messenger, form, members) && canEdit);
    $("#confirm-members").hidden = !info.needsReview;
    $("#cancel-links").hidden = !(canEdit && info.links.length);
    bind($("#cancel-links"), () => messenger.cancelLinks(chat).then(render), CANCEL_LINKS_QUESTION);
    // If the members have changed meanwhile, the confirmation fails and the dialog shows the new ones.
    bind($("#confirm-members"), async () => {
      await messenger.confirmMembers(chat, info).finally(render);
      dialog.close();
    });
    $(".close", dialog).focus();
  };
  bind(form, async () => {
    if (!chosenUsers(form).length) throw failure("no_members");
    await messenger.addMembers(chat, chosenUsers(form)).then(render);
  });
  await render();
  openDialog(dialog);
}
