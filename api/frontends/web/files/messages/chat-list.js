// The list of radios, with the most recent chats first.

import { renderChatRow, replaceChatRows } from "../chat-view.js";
import { $ } from "../dom.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { renderStatus, formatLastHeard, reasonMessage } from "./format.js";
import { previewText } from "./replies.js";
import { SUSPENDED } from "./mailbox.js";

// Interval between reloads of the list.
const POLL_INTERVAL_MS = 60_000;
// Radios beyond this limit can be found by searching.
const MAX_VISIBLE_RADIOS = 100;
// Pause in typing after which the relay searches the radios that the app has not loaded.
const SEARCH_DELAY_MS = 300;

function renderRow(radio, lastMessage, isUnread) {
  return renderChatRow({
    hash: `#${radio.node_id}`,
    initials: radio.short_name,
    title: radio.long_name,
    preview: lastMessage ? previewText(lastMessage) : formatLastHeard(radio),
    status: lastMessage?.direction === "out" && renderStatus(lastMessage),
    time: lastMessage?.at,
    isUnread,
  });
}

export function initChatList(mailbox) {
  const [searchInput, list] = [$("#search"), $("#radios")];
  const { title } = document;
  let [found, searchTimer] = [[], undefined];
  // Apps show a node id with or without its "!".
  const readQuery = () =>
    searchInput.value
      .trim()
      .toLowerCase()
      .replace(/^(?=[0-9a-f]{8}$)/, "!");
  const render = () => {
    const radios = new Map([...found, ...mailbox.nodes].map((radio) => [radio.node_id, radio]));
    // The list of radios can be older than the news of a radio's new id.
    for (const oldId of Object.keys(mailbox.renumbered)) radios.delete(oldId);
    const addUnlisted = (node_id) =>
      radios.has(node_id) || radios.set(node_id, { node_id, long_name: node_id, short_name: node_id.slice(-4) });
    const [lastMessages, unread] = [new Map(), new Set()];
    for (const message of mailbox.messages.values()) {
      const { node_id, at } = message;
      // Keep a chat in the list even if the relay no longer lists its radio.
      addUnlisted(node_id);
      if (!(lastMessages.get(node_id)?.at > at)) lastMessages.set(node_id, message);
      if (mailbox.isUnread(message)) unread.add(node_id);
    }
    const query = readQuery();
    // A user can open an unlisted radio by its id, and then enter its key.
    const { nodes = [], shared_nodes = [] } = mailbox.plan ?? {};
    [...nodes, ...shared_nodes, ...(query.match(/^![0-9a-f]{8}$/) ?? [])].forEach(addUnlisted);
    const matchesQuery = ({ long_name, short_name, node_id }) =>
      [long_name, short_name, node_id].some((name) => name.toLowerCase().includes(query));
    const lastMessageTime = ({ node_id }) => lastMessages.get(node_id)?.at ?? 0;
    const matches = [...radios.values()].filter(matchesQuery);
    matches.sort((a, b) => lastMessageTime(b) - lastMessageTime(a) || (b.last_heard ?? 0) - (a.last_heard ?? 0));
    const toRow = (radio) => renderRow(radio, lastMessages.get(radio.node_id), unread.has(radio.node_id));
    replaceChatRows(list, matches.slice(0, MAX_VISIBLE_RADIOS).map(toRow));
    $("#no-radios").hidden = radios.size > 0 || !mailbox.hasAllRadios;
    $("#no-chat-selected").hidden = !radios.size || location.hash !== "";
    document.title = unread.size ? `(${unread.size}) ${title}` : title;
  };
  const renderConnectionStatus = () => {
    const { lastError } = mailbox;
    const onlineStatus = mailbox.isSuspended ? reasonMessage(SUSPENDED) : "";
    $("#connection-status").textContent = !lastError
      ? onlineStatus
      : lastError.isFinal
        ? errorMessage(lastError)
        : translate("offline");
  };
  const search = async () => {
    const query = readQuery();
    const radios = query ? await mailbox.searchRadios(query).catch(() => []) : [];
    if (query !== readQuery()) return;
    found = radios.filter(({ long_name }) => long_name);
    render();
  };
  searchInput.oninput = () => {
    render();
    clearTimeout(searchTimer);
    if (!mailbox.hasAllRadios) searchTimer = setTimeout(search, SEARCH_DELAY_MS);
  };
  for (const type of ["nodes", "messages", "deleted", "renumbered", "seen"]) mailbox.addEventListener(type, render);
  for (const type of ["connection", "nodes"]) mailbox.addEventListener(type, renderConnectionStatus);
  addEventListener("hashchange", render);
  const refreshIfVisible = () => document.hidden || mailbox.refresh().catch(() => {});
  setInterval(refreshIfVisible, POLL_INTERVAL_MS);
  document.addEventListener("visibilitychange", refreshIfVisible);
  render();
}
