// Entry point of the messenger. It uses the relay only through the public TypeScript SDK.

import { bindAction } from "../actions.js";
import { Database } from "../database.js";
import { $ } from "../dom.js";
import { failure } from "../errors.js";
import { translate } from "../i18n.js";
import { registerServiceWorker } from "../service-worker.js";
import { formatLink, fromJoinField, parseLink } from "./formats.js";
import { groupChatId, History } from "./history.js";
import { Messenger } from "./messenger.js";
import { loadMls } from "./session.js";
import { takeOver } from "./tabs.js";
import { GroupStore } from "./vault.js";
import { askAboutDevices, initAccountDialog, initReminders } from "./views/account.js";
import { initCalls } from "./views/call.js";
import { initChat } from "./views/chat.js";
import { initChatList } from "./views/chat-list.js";
import { bind, openDialog, showError, showLink, showScreen } from "./views/forms.js";
import { initNewGroupDialog } from "./views/groups.js";
import { chatHash, labelWithId, withLabels } from "./views/labels.js";
import { welcome, withGroupName } from "./views/welcome.js";

const NAME = "messenger";
// Users notice that the times of messages are wrong if the clock's error is larger than this.
const MAX_CLOCK_ERROR_MS = 5 * 60_000;

// Returns the question that a link raises, and the action that follows it. Without a question, the
// user has the chat already.
function describeLink(messenger, link) {
  if (!link.join) {
    const { user, name } = messenger.checkLink(link);
    const question = withLabels(translate("request_user"), { peer: labelWithId(messenger, user, name) });
    return { question: !messenger.history.directChat(user) && question, follow: () => messenger.startChat(link) };
  }
  const chat = messenger.history.chats.get(groupChatId(fromJoinField(link.join).group));
  if (chat?.status === "active") return { follow: () => chat };
  return { question: withGroupName(translate("join_question"), link), follow: () => messenger.joinGroup(link) };
}

// Returns a function that follows the link to a user or a group with which the page was opened.
// `agreed` is the `join` field of a link to which the user has agreed already.
function initLinks(messenger) {
  const [{ account }, dialog, prompt] = [messenger, $("#new-chat"), $("#open-link")];
  const open = async (follow) => (location.hash = chatHash(await follow()));
  // Any page can open a link, so only the user's answer adds a contact or joins a group.
  const ask = async (link, agreed) => {
    const { question, follow } = describeLink(messenger, link);
    if (!question) return open(follow);
    // A second link must not replace the question just before the user answers.
    if (prompt.open) return undefined;
    $("#link-question").replaceChildren(question);
    $("#accept-link").textContent = link.join ? translate("join_group") : translate("accept");
    bind($("#accept-link"), () => open(follow).then(() => prompt.close()));
    openDialog(prompt);
    return link.join && link.join === agreed && $("#accept-link").click();
  };
  bind($("#open-new-chat"), () => {
    showLink(dialog, { user: account.user, name: account.name });
    // The server draws the QR code, so the code leaves out the user's name.
    $(".qr-code", dialog).src = `page/code.svg?text=${encodeURIComponent(formatLink({ user: account.user }))}`;
    $("form", dialog).reset();
    openDialog(dialog);
  });
  bind($("form", dialog), async () => {
    await open(describeLink(messenger, parseLink($("#contact-link").value)).follow);
    dialog.close();
  });
  return async (agreed) => {
    const opened = parseLink(location.hash);
    const link = opened.user || opened.join ? opened : account.pendingLink;
    if (!opened.invited && !link) return;
    // A reload must not follow the link again.
    history.replaceState(null, "", location.pathname + location.search);
    // The relay asks for an invitation again if it has forgotten the device.
    Object.assign(account, { invite: opened.invited ?? account.invite, pendingLink: undefined });
    await messenger.history.save();
    if (link) await ask(link, agreed).catch((error) => showError($("#chat-list"), error));
  };
}

async function start() {
  if (!window.isSecureContext) throw failure("insecure_page");
  // The module downloads while the visitor reads the first screen. The session reports a failure.
  loadMls().catch(() => {});
  const database = new Database(NAME);
  await takeOver(database, () => {
    sessionStorage.setItem(NAME, "replaced");
    location.reload();
  });
  const messenger = new Messenger(await History.load(database), new GroupStore(database));
  const { phrase, join } = messenger.account.user ? {} : await welcome(messenger);

  const followLink = initLinks(messenger);
  showScreen("messenger");
  initChatList(messenger);
  initChat(messenger, initCalls(messenger));
  initNewGroupDialog(messenger);
  initAccountDialog(messenger, () => messenger.signOut().then(() => database.deleteDatabase()));
  messenger.addEventListener("relay", () => {
    $("#clock-warning").hidden = Math.abs(messenger.account.relay.clockOffsetMs) <= MAX_CLOCK_ERROR_MS;
  });
  messenger.start();
  addEventListener("hashchange", () => followLink());
  await followLink(join);
  const report = (error) => showError($("#chat-list"), error);
  if (phrase) askAboutDevices(messenger, phrase).catch(report);
  initReminders(messenger, database).catch(report);
}

registerServiceWorker();
bindAction($("#use-here"), () => location.reload());
if (sessionStorage.getItem(NAME)) {
  sessionStorage.removeItem(NAME);
  showScreen("replaced");
  addEventListener("hashchange", () => location.reload());
} else {
  await start().catch((error) => {
    showScreen("starting");
    $("#starting [role=status]").hidden = true;
    showError($("#starting"), error);
  });
}
