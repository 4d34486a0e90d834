// Entry point of the messenger. It uses the relay only through the public TypeScript SDK.

import { Database } from "../database.js";
import { $ } from "../dom.js";
import { translate } from "../i18n.js";
import { initNotifications, registerServiceWorker } from "../service-worker.js";
import { parseLink } from "./formats.js";
import { History } from "./history.js";
import { Messenger } from "./messenger.js";
import { discoverRelay } from "./session.js";
import { takeOver } from "./tabs.js";
import { initAccountDialog } from "./views/account.js";
import { initCalls } from "./views/call.js";
import { initChat } from "./views/chat.js";
import { initChatList } from "./views/chat-list.js";
import { onClick, onSubmit, openDialog, showError, showLink } from "./views/forms.js";
import { initNewGroupDialog, showMembers } from "./views/groups.js";
import { chatHash, labelWithId, withLabels } from "./views/labels.js";

const storeName = "messenger";

// Shows one of the page's `main` elements.
function showScreen(id) {
  for (const screen of document.querySelectorAll("main")) screen.hidden = screen.id !== id;
}

// Lets the visitor create a user or enter a recovery phrase. Resolves when the device has a user.
async function welcome(messenger) {
  const { account, history } = messenger;
  const { registration } = await discoverRelay().catch(() => ({}));
  // A friend's link can arrive before the invitation, and is followed after the registration.
  const readLinks = async () => {
    const [pasted, opened] = [parseLink($("#invitation").value), parseLink(location.hash)];
    account.pendingLink = [pasted, opened].find(({ user }) => user) ?? account.pendingLink;
    await history.save();
    return pasted.invited ?? opened.invited;
  };
  const render = () => {
    $("#invitation-field").hidden = registration !== "invite";
    // The field stays visible, so that the visitor can replace an invitation that has expired.
    if (parseLink(location.hash).invited) $("#invitation").value = location.href;
    return readLinks();
  };
  addEventListener("hashchange", render);
  await render();
  await new Promise((resolve) => {
    const register = async (phrase) => messenger.register(await readLinks(), phrase).then(resolve);
    onSubmit($("#register"), () => register());
    onSubmit($("#sign-in"), () => register($("#phrase-input").value));
    showScreen("welcome");
  });
  removeEventListener("hashchange", render);
  $("#sign-in").reset();
}

// Returns a function that follows a link to a user.
function initLinks(messenger) {
  const dialog = $("#new-chat");
  const follow = async (link) => {
    const chat = await messenger.startChat(link);
    // A new user chooses a name first, so that the friend knows who is writing.
    if (messenger.account.name) location.hash = chatHash(chat);
    else $("#first-name").focus();
  };
  // Any page can open a link, so only the user's answer adds a contact.
  const ask = async (link) => {
    const [question, { user, name }] = [$("#open-link"), messenger.checkLink(link)];
    if (messenger.history.directChat(user)) return follow({ user });
    // A second link must not replace the question just before the user answers.
    if (question.open) return;
    const peer = labelWithId(messenger, user, name);
    $("#link-question").replaceChildren(withLabels(translate("request_user"), { peer }));
    onClick($("#accept-link"), () => {
      question.close();
      return follow({ user, name }).catch((error) => showError($("#chat-list"), error));
    });
    openDialog(question);
  };
  $("#open-new-chat").onclick = () => {
    showLink(dialog, { user: messenger.account.user, name: messenger.account.name });
    $("form", dialog).reset();
    openDialog(dialog);
  };
  onSubmit($("form", dialog), () => follow(parseLink($("#contact-link").value)).then(() => dialog.close()));
  return async () => {
    const link = { ...messenger.account.pendingLink, ...parseLink(location.hash) };
    messenger.account.pendingLink = undefined;
    if (!link.invited && !link.user) return;
    // A reload must not follow the link again.
    history.replaceState(null, "", location.pathname + location.search);
    // The relay asks for an invitation again if it has forgotten the device.
    if (link.invited) messenger.account.invite = link.invited;
    await messenger.history.save();
    if (link.user) await ask(link).catch((error) => showError($("#chat-list"), error));
  };
}

async function erase(messenger, database) {
  // This fails while the device is offline, which must not keep the user from erasing the data.
  await messenger.session?.client.unsubscribePush().catch(() => {});
  await messenger.stop();
  for (const name of [`heliograph:${storeName}`, `heliograph-groups:${storeName}`]) indexedDB.deleteDatabase(name);
  database.deleteDatabase();
}

async function start() {
  if (!window.isSecureContext) throw new Error(translate("messaging_requires_https"));
  let messenger;
  await takeOver(storeName, async () => {
    await messenger?.stop();
    // Only a new page load is sure to end everything that could still write to the history.
    sessionStorage.setItem(storeName, "replaced");
    location.reload();
    await new Promise(() => {});
  });
  const database = new Database(storeName);
  messenger = new Messenger(await History.load(database), storeName);
  if (!messenger.account.user) await welcome(messenger);
  // Without persistent storage, the browser may evict the keys when disk space is low.
  navigator.storage.persist?.();

  const followLink = initLinks(messenger);
  showScreen("messenger");
  initChatList(messenger);
  initChat(messenger, {
    call: initCalls(messenger),
    showMembers: (chat) => showMembers(messenger, chat),
  });
  initNewGroupDialog(messenger);
  initAccountDialog(messenger, () => erase(messenger, database));
  addEventListener("hashchange", followLink);
  await followLink();
  messenger.start();
  await messenger.connected();
  await initNotifications(async () => (await messenger.startedSession()).client, database);
}

registerServiceWorker();
$("#use-here").onclick = () => location.reload();
if (sessionStorage.getItem(storeName)) {
  sessionStorage.removeItem(storeName);
  showScreen("replaced");
  addEventListener("hashchange", () => location.reload());
} else {
  await start().catch((error) => {
    showScreen("starting");
    $("#starting [role=status]").hidden = true;
    showError($("#starting"), error);
  });
}
