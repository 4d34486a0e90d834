// The dialogs that create a group and change its members.

import { $, createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { onClick, onSubmit, openDialog } from "./forms.js";
import { chatHash, labelWithId, userLabel } from "./labels.js";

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
  $(".no-choices", form).hidden = labels.length > 0;
}

function chosenUsers(form) {
  const users = new FormData(form).getAll("user");
  if (!users.length) throw new Error(translate("choose_members"));
  return users;
}

export function initNewGroupDialog(messenger) {
  const [dialog, form] = [$("#new-group"), $("#new-group form")];
  $("#open-new-group").onclick = () => {
    form.reset();
    renderChoices(messenger, form);
    openDialog(dialog);
  };
  onSubmit(form, async () => {
    const chat = await messenger.createGroup($("#group-name").value, chosenUsers(form));
    dialog.close();
    location.hash = chatHash(chat);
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
      if (!canEdit || user === messenger.account.user) return row;
      const button = row.appendChild(createElement("button", translate("remove"), "secondary"));
      button.ariaLabel = translate("remove_named", { name: name.textContent });
      onClick(button, () => messenger.removeMember(chat, user).then(render));
      return row;
    });
    $("ul", dialog).replaceChildren(...rows);
    $("#open-links").textContent = info.links.length ? translate("open_links", { count: info.links.length }) : "";
    [form.hidden, $("#confirm-members").hidden] = [!canEdit, !info.needsReview];
    const members = info.members.map(({ user }) => user);
    renderChoices(messenger, form, members);
    // If the members have changed meanwhile, the confirmation fails and the dialog shows the new ones.
    onClick($("#confirm-members"), async () => {
      await messenger.confirmMembers(chat, info).finally(render);
      dialog.close();
    });
    $(".close", dialog).focus();
  };
  onSubmit(form, () => messenger.addMembers(chat, chosenUsers(form)).then(render));
  await render();
  openDialog(dialog);
}
