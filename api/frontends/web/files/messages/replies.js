// Replies and reactions. Both are messages whose `reply_to` is the packet id of an earlier message.

import { $ } from "../dom.js";
import { translate } from "../i18n.js";
import { initReplyBar, isEmoji, renderQuote, renderReactions, renderReplyActions } from "../reply-view.js";

const packetIds = ({ packet_ids }) => packet_ids ?? [];

// A radio can mark any text as a reaction. Texts other than an emoji appear as replies.
const isReaction = ({ is_reaction, text }) => Boolean(is_reaction) && isEmoji(text);

// Returns a message's text, or the reason why it is missing.
export const displayText = ({ text, is_locked }) => text ?? (is_locked ? translate("locked") : translate("unreadable"));

// Returns the text that stands for a message in the list of chats.
export function previewText(message) {
  return isReaction(message) ? translate("reacted", { emoji: message.text }) : displayText(message);
}

// The links between the messages of one chat.
export class Thread {
  constructor(messages) {
    const byPacketId = new Map();
    // The oldest message keeps its id. Otherwise, any radio on a channel could reuse the id of a
    // post, and so change what the replies to that post quote.
    for (const message of messages.toReversed()) {
      for (const id of packetIds(message)) byPacketId.set(`${message.direction} ${id}`, message);
    }
    // The earlier message and the later messages, by message id.
    this.targets = new Map();
    this.responses = new Map(messages.map(({ message_id }) => [message_id, []]));
    for (const message of messages.filter(({ reply_to }) => reply_to)) {
      // Each side chooses its own packet ids. A reply usually refers to the other side's message.
      const directions = message.direction === "in" ? ["out", "in"] : ["in", "out"];
      const target = directions.map((direction) => byPacketId.get(`${direction} ${message.reply_to}`)).find(Boolean);
      if (!target || target === message || isReaction(target)) continue;
      this.targets.set(message.message_id, target);
      this.responses.get(target.message_id).push(message);
    }
  }

  // Returns whether a message appears only as a badge on another message. A reaction keeps its own
  // place in the chat if it needs a warning or an explanation.
  isBadge(message) {
    const { message_id, state, reason, is_late, is_waiting_for_radio, isOfNewKey } = message;
    const needsNote = state === "FAILED" || reason || is_late || is_waiting_for_radio || isOfNewKey;
    return isReaction(message) && !needsNote && this.targets.has(message_id);
  }

  // Returns the reactions that appear as badges on a message.
  badges({ message_id }) {
    return this.responses.get(message_id)?.filter((message) => this.isBadge(message)) ?? [];
  }

  // Returns the messages whose appearance depends on `message`.
  related({ message_id }) {
    return [this.targets.get(message_id), ...(this.responses.get(message_id) ?? [])].filter(Boolean);
  }

  // Returns the element that quotes the earlier message, or undefined if `message` is no reply.
  renderQuote(message) {
    return message.reply_to ? renderQuote(this.targets.get(message.message_id)?.text) : undefined;
  }

  // Returns the element with a message's reactions, or undefined if there are none.
  renderBadges(message) {
    const groups = Map.groupBy(this.badges(message), ({ direction, text }) => `${direction} ${text}`);
    const toReaction = (group) => {
      const { direction, state, text } = group.at(-1);
      // On a channel, several radios can react with the same emoji.
      const count = new Set(group.map(({ node_id }) => node_id)).size;
      return { emoji: text, count, isOwn: direction === "out", state };
    };
    return renderReactions([...groups.values()].map(toReaction));
  }
}

// Manages the buttons that reply or react to a message, and the quote above the compose form.
export function initReplies(mailbox) {
  const [bar, list] = [initReplyBar(), $("#chat .message-list")];
  return {
    // Returns the buttons for a message, or undefined if it takes no replies.
    renderActions(message) {
      const [reply_to] = packetIds(message);
      if (message.direction !== "in" || isReaction(message) || !message.text || !reply_to) return undefined;
      const row = renderReplyActions(
        (emoji) => mailbox.enqueue(message.node_id, emoji, message.isClear, { reply_to, is_reaction: true }),
        () => bar.start({ reply_to }, message.text),
      );
      row.classList.add(message.isClear ? "plaintext" : "encrypted");
      row.onclick = () => row.closest("details")?.removeAttribute("open");
      return row;
    },
    // Sets how the chat sends messages: "encrypted", "plaintext" or "closed". A radio shows encrypted
    // and plaintext messages in different chats, so a reply must be sent like the original.
    setMode(mode) {
      if (list.dataset.mode !== mode) bar.take();
      list.dataset.mode = mode;
    },
    // Ends the reply that is being written, and returns its fields for `Mailbox.enqueue`.
    take: bar.take,
  };
}
