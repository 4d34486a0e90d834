// The channels that the operator has opened: their list, their posts and the form to post. Posts
// are public, so the browser does not store them.

import { followMessages, formatTime, renderChatRow, replaceChatRows } from "../chat-view.js";
import { $, createElement } from "../dom.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { initCompose } from "./compose.js";
import { reasonMessage, renderStatus } from "./format.js";
import { RelayClient } from "./relay-client.js";
import { Thread } from "./replies.js";

const HASH_PREFIX = "#channel/";
// Maximum time that the relay holds a long poll open.
const LONG_POLL_SECONDS = 50;
// Time to wait after a failed request.
const RETRY_MS = 5000;
// Minimum time between two polls, so that a busy channel does not use up the account's rate limit.
const POLL_PAUSE_MS = 1000;
// The relay keeps the same number of posts.
const MAX_VISIBLE_POSTS = 500;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const encodedId = ({ channel_id }) => encodeURIComponent(channel_id);

function renderRow(channel) {
  const preview = channel.can_post ? translate("channel") : translate("channel_read_only");
  return renderChatRow({ hash: HASH_PREFIX + encodedId(channel), initials: "#", title: channel.channel_id, preview });
}

// Adds the fields that `Thread` expects of a message.
const toMessage = (post) => ({ ...post, message_id: post.post_id, packet_ids: [post.packet_id], direction: "in" });

// Anyone can choose any name, so the id is shown too. The id has its own box, in which the name's
// control characters cannot reorder it.
function renderAuthor({ name, node_id }) {
  const author = createElement("small", "", "author");
  author.append(name ? createElement("b", name) : "", createElement("span", node_id));
  return author;
}

function renderPost(post, isOwn, thread) {
  const item = createElement("li", "", isOwn ? "outgoing" : "");
  if (!isOwn) item.append(renderAuthor(post));
  const note = createElement("small", `${formatTime(post.at)} `);
  if (isOwn) note.append(renderStatus(post));
  const text = createElement("p", post.text, "bubble");
  text.prepend(thread.renderQuote(post) ?? "");
  item.append(text, thread.renderBadges(post) ?? "", note);
  if (post.state === "FAILED") item.append(createElement("small", translate("channel_post_failed"), "error"));
  return item;
}

function describeError(error) {
  if (error.code === "channel_busy") return translate("channel_busy", { time: formatTime(Date.now() + error.waitMs) });
  if (error.code === "node_not_allowed") return translate("channel_not_in_plan");
  return error.code === "validation_failed" ? reasonMessage(error.code) : errorMessage(error);
}

export function initChannels(mailbox) {
  const [view, list, form] = [$("#channel"), $("#channel .message-list"), $("#compose-post")];
  const [input, errorText] = [$("textarea", form), $("#post-error")];
  const statusText = $("#channel-status");
  const items = new Map();
  // The posts of the open channel by id, including the reactions, which have no item.
  const known = new Map();
  const drafts = new Map();
  let channels = [];
  // The open channel. Each visit has its own object, which ends the polling of earlier visits.
  let current;
  // The post that was submitted last. Sending it again after an error reuses its idempotency key.
  let submitted;
  // A separate client, whose long poll can be canceled without affecting the mailbox.
  const poller = new RelayClient(mailbox.relay.nodes, mailbox.account);

  const scrolling = followMessages(list);

  const post = async (text) => {
    const channel = current;
    // The user may open another channel while the request is in flight.
    const isStillOpen = () => current?.channel_id === channel.channel_id;
    if (submitted?.text !== text) submitted = { text, key: crypto.randomUUID() };
    errorText.textContent = "";
    input.readOnly = true;
    try {
      await mailbox.relay.request("POST", `channels/${encodedId(channel)}/posts`, { text }, 0, submitted.key);
      submitted = undefined;
      drafts.delete(channel.channel_id);
      if (isStillOpen()) input.value = "";
      scrolling.jump();
    } catch (error) {
      if (isStillOpen()) errorText.textContent = describeError(error);
    }
    input.readOnly = false;
    mailbox.refreshPlan();
  };
  const updateByteCounter = initCompose(form, {
    readText: () => input.value.trim().replace(/\s*\n\s*/g, " "),
    senderName: () => mailbox.account.name,
    send: post,
  });
  const removeItem = (id) => {
    items.get(id)?.remove();
    items.delete(id);
  };
  const showPosts = ({ posts, removed = [] }) => {
    for (const id of removed) {
      removeItem(id);
      known.delete(id);
    }
    // Any other post may quote a removed post.
    const changed = [...(removed.length ? known.values() : []), ...posts.map(toMessage)].sort((a, b) => a.at - b.at);
    for (const post of changed) known.set(post.post_id, post);
    // The relay refunds a post that has failed.
    if (posts.some(({ state }) => state === "FAILED")) mailbox.refreshPlan();
    const thread = new Thread([...known.values()]);
    const related = changed.flatMap((post) => thread.related(post)).filter(({ post_id }) => items.has(post_id));
    for (const post of new Set([...changed, ...related])) {
      if (thread.isBadge(post)) {
        removeItem(post.post_id);
        continue;
      }
      const item = renderPost(post, post.node_id === mailbox.account.nodeId, thread);
      if (items.has(post.post_id)) items.get(post.post_id).replaceWith(item);
      else list.append(item);
      items.set(post.post_id, item);
    }
    for (const id of [...known.keys()].slice(0, -MAX_VISIBLE_POSTS)) {
      removeItem(id);
      known.delete(id);
    }
    $("#no-posts").hidden = items.size > 0;
    scrolling.update();
  };
  const follow = async (channel) => {
    for (let after, pauseMs = 0; current === channel; await sleep(pauseMs)) {
      const wait = after === undefined ? 0 : LONG_POLL_SECONDS;
      const path = `channels/${encodedId(channel)}/posts?after=${after ?? 0}&wait=${wait}`;
      const { signal } = poller.polls;
      try {
        const page = await poller.request("GET", path, undefined, 1000 * wait);
        if (current !== channel) return;
        statusText.textContent = "";
        showPosts(page);
        [after, pauseMs] = [page.after, POLL_PAUSE_MS];
      } catch {
        if (current === channel && !signal.aborted) statusText.textContent = translate("channel_load_failed");
        pauseMs = signal.aborted ? 0 : RETRY_MS;
      }
    }
  };
  const render = () => {
    replaceChatRows($("#channels"), channels.map(renderRow));
    const channel = channels.find((channel) => location.hash === HASH_PREFIX + encodedId(channel));
    drafts.set(current?.channel_id, input.value);
    current = channel && { ...channel };
    poller.cancelPolls();
    view.hidden = !current;
    if (!current) return;
    scrolling.jump();
    items.clear();
    known.clear();
    list.replaceChildren();
    $("#no-posts").hidden = true;
    errorText.textContent = statusText.textContent = "";
    input.value = drafts.get(current.channel_id) ?? "";
    $("#channel-name").textContent = current.channel_id;
    $("#channel-kind").textContent = current.can_post ? translate("channel_notice") : translate("channel_read_only");
    input.ariaLabel = translate("compose_to", { peer: current.channel_id });
    form.hidden = !current.can_post;
    updateByteCounter();
    follow(current);
    list.focus();
  };
  const loadChannels = async () => {
    try {
      ({ channels } = await mailbox.relay.request("GET", "channels"));
      render();
    } catch (error) {
      if (!error.isFinal) setTimeout(loadChannels, RETRY_MS);
    }
  };

  addEventListener("hashchange", render);
  loadChannels();
}
