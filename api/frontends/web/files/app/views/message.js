// The list item of one message, file, call or notice.

import { bindAction } from "../../actions.js";
import { formatClock } from "../../chat-view.js";
import { $, createElement } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { renderDeleteButton, renderQuote, renderReactions, renderReplyActions } from "../../reply-view.js";
import { findAddresses } from "../formats.js";
import { mediaType } from "../media.js";
import { authorLabel, describeDelivery, messageText, paint, renderIcon, renderNotice, renderStatus } from "./labels.js";

const SIZE_UNITS = ["byte", "kilobyte", "megabyte", "gigabyte"];
// The messages of one sender are joined if they are at most this far apart.
const MAX_JOINED_MS = 5 * 60_000;
// A small file can hold a huge image, and each decoded pixel takes 4 bytes. This limit admits the
// photos of a 50-megapixel camera, which have slightly more pixels than that.
const MAX_IMAGE_PIXELS = 52_000_000;
const DAY_MS = 24 * 60 * 60_000;

const language = document.documentElement.lang;
const percentFormat = new Intl.NumberFormat(language, { style: "percent" });
const relativeFormat = new Intl.RelativeTimeFormat(language, { numeric: "auto" });
const dateFormat = new Intl.DateTimeFormat(language, { dateStyle: "full" });

const startOfDay = (time) => new Date(time).setHours(0, 0, 0, 0);

function formatDay(time) {
  const days = Math.round((startOfDay(time) - startOfDay(Date.now())) / DAY_MS);
  return days >= -1 ? relativeFormat.format(days, "day") : dateFormat.format(time);
}

function formatSize(bytes) {
  const power = Math.min(Math.floor(Math.log10(bytes || 1) / 3), SIZE_UNITS.length - 1);
  const options = {
    style: "unit",
    unit: SIZE_UNITS[power],
    unitDisplay: power ? "short" : "long",
    maximumSignificantDigits: 3,
  };
  return new Intl.NumberFormat(language, options).format(bytes / 1000 ** power);
}

// Returns the parts of a text, with a link for each web address.
function renderText(text) {
  let end = 0;
  const parts = findAddresses(text).flatMap(({ index, address }) => {
    const link = Object.assign(createElement("a", address), { href: address, target: "_blank", rel: "noreferrer" });
    // The address in the title has the ASCII form of its host, which shows look-alike letters.
    link.title = link.href;
    const before = text.slice(end, index);
    end = index + address.length;
    return [before, link];
  });
  return [...parts, text.slice(end)];
}

const isJoined = (first, second) =>
  Boolean(first?.sender) &&
  first.sender === second?.sender &&
  Math.abs(second.at - first.at) <= MAX_JOINED_MS &&
  startOfDay(first.at) === startOfDay(second.at);

// Replaces the content of an element only if it differs, which keeps the user's selection.
const show = (element, label) => element.textContent === label.textContent || element.replaceChildren(label);

// Shows a message. Call `update` when the list has changed, and `remove` to release the message's
// file.
export class MessageView {
  element = createElement("li");
  #context;
  #day = createElement("li", "", "day");
  #author = createElement("small", createElement("b"));
  #bubble = Object.assign(createElement("p", "", "bubble"), { dir: "auto" });
  #menuButton = createElement("button", "⋯", "message-menu");
  #footer = createElement("div", "", "message-footer");
  #actions;
  #message;
  #rendered = {};
  #fileUrl;

  // `context` has the `messenger`, the `chat`, and the functions `reply(message)` and `onResize()`.
  constructor(context) {
    this.#context = context;
    Object.assign(this.#menuButton, { ariaLabel: translate("message_options"), ariaExpanded: "false" });
    this.#menuButton.onclick = () => this.#toggleActions();
    this.#bubble.onclick = ({ target }) =>
      target.closest("a, audio") || !getSelection().isCollapsed || this.#toggleActions();
  }

  // `previous` and `next` are the neighbors in the list.
  update(message, previous, next) {
    const [{ messenger, chat }, { classList }, old] = [this.#context, this.element, this.#message];
    this.#message = message;
    if (previous && startOfDay(previous.at) === startOfDay(message.at)) this.#day.remove();
    else if (this.element.previousSibling !== this.#day) this.element.before(this.#day);
    if (this.#day.isConnected) show(this.#day, new Text(formatDay(message.at)));
    classList.toggle("notice", Boolean(message.notice));
    if (message.notice) return void show(this.element, renderNotice(messenger, message.notice));
    if (!old) this.element.append(this.#author, this.#bubble, this.#menuButton, this.#footer);
    classList.toggle("outgoing", message.isOwn);
    classList.toggle("follows", isJoined(previous, message));
    classList.toggle("continues", isJoined(message, next));
    // The side of a bubble shows its sender in a one-to-one chat, but not to a screen reader.
    const isNamed = chat.group && !message.isOwn && !isJoined(previous, message);
    this.#author.className = message.removedBy ? "removed-device" : isNamed ? "author" : "visually-hidden";
    show(paint(this.#author.firstChild, messenger, message.sender), authorLabel(messenger, message));
    const canWrite = messenger.history.canWrite(chat);
    this.#menuButton.hidden = !canWrite || Boolean(message.call || message.isDeleted);
    const content = [message.isDeleted, message.call, message.isExpected, Boolean(message.download)].join();
    if (content !== this.#rendered.content) this.#renderContent(message);
    // Rendering the footer again would take the keyboard focus from its button.
    const { status, error } = describeDelivery(messenger, message);
    const footer = [status, error?.code, canWrite].join();
    if (message !== old || footer !== this.#rendered.footer) this.#renderFooter(message, error, canWrite);
    this.#rendered = { content, footer };
  }

  forgetQuote(deletedId) {
    if (this.#message?.replyTo === deletedId) $("q", this.#bubble)?.replaceWith(renderQuote());
  }

  showProgress(fraction) {
    $(".progress", this.#footer).textContent = ` ${percentFormat.format(fraction || 0)}`;
    $(".download", this.#footer)?.remove();
  }

  remove() {
    this.element.remove();
    this.#day.remove();
    URL.revokeObjectURL(this.#fileUrl);
  }

  #toggleActions() {
    const [{ messenger, chat, reply, onResize }, message, wasOpen] = [this.#context, this.#message, this.#actions];
    if (!wasOpen) $(".message-menu[aria-expanded=true]", this.element.parentElement)?.click();
    if (wasOpen?.contains(document.activeElement)) this.#menuButton.focus();
    this.#actions = this.#actions?.remove();
    this.#menuButton.ariaExpanded = String(!wasOpen && !this.#menuButton.hidden);
    if (wasOpen || this.#menuButton.hidden) return;
    this.#actions = renderReplyActions(
      (emoji) => messenger.react(chat, this.#message, emoji),
      () => reply(message),
    );
    const remove = () => messenger.deleteMessage(chat, this.#message);
    if (message.isOwn) this.#actions.append(renderDeleteButton(remove, translate("delete_message_confirm")));
    this.#actions.onclick = () => this.#toggleActions();
    this.element.append(this.#actions);
    onResize();
    this.#actions.scrollIntoView({ block: "nearest" });
  }

  #renderContent(message) {
    const { text, file, call, replyTo, download, isDeleted, isOwn } = message;
    URL.revokeObjectURL(this.#fileUrl);
    this.#bubble.classList.toggle("deleted", Boolean(isDeleted));
    this.#bubble.classList.toggle("missed", call === "missed" && !isOwn);
    this.#bubble.replaceChildren(
      ...(text === undefined ? [createElement("bdi", messageText(message))] : renderText(text)),
    );
    if (call) this.#bubble.prepend(renderIcon("call"));
    if (file) this.#bubble.append(` (${formatSize(file.size)})`);
    // A message whose quote or file cannot be read stays as it is.
    if (replyTo) this.#showQuote(replyTo).catch(() => {});
    if (file && !download) this.#showFile(message).catch(() => {});
  }

  #renderFooter(message, error, canWrite) {
    const [{ messenger, chat }, { at, state, download, file, isExpected }] = [this.#context, message];
    const note = createElement("small", `${formatClock(at)} `, "time");
    note.append(state ? renderStatus(messenger, message) : "", createElement("span", "", "progress"));
    const byEmoji = Map.groupBy(
      Object.entries(message.reactions ?? {}).filter(([, emoji]) => emoji),
      ([, emoji]) => emoji,
    );
    const reactions = [...byEmoji].map(([emoji, entries]) => {
      return { emoji, count: entries.length, isOwn: entries.some(([user]) => user === messenger.account.user) };
    });
    const errorNote = createElement("small", error && errorMessage(error), "error");
    errorNote.hidden = !error;
    this.#footer.replaceChildren(renderReactions(reactions) ?? "", note, errorNote);
    if (isExpected) this.#footer.append(createElement("small", translate("file_expected")));
    if (messenger.account.isRemoved) return;
    const addButton = (label, action, className = "", question = undefined) => {
      const button = this.#footer.appendChild(createElement("button", label, `secondary ${className}`));
      const run = () => {
        this.element.parentElement.focus();
        return action();
      };
      bindAction(button, run, { question });
    };
    if (download) addButton(translate("download"), () => messenger.download(chat, message), "download");
    else if (state === "failed" && canWrite) addButton(translate("resend"), () => messenger.resend(chat, message));
    else if (state === "waiting" && file)
      addButton(translate("cancel"), () => messenger.deleteMessage(chat, message), "", translate("cancel_file_confirm"));
  }

  // The quote is this device's copy of the earlier message, so a sender cannot make one up.
  async #showQuote(id) {
    const { messenger, chat, onResize } = this.#context;
    const target = await messenger.history.find(chat, id);
    const quote = renderQuote(target && !target.isDeleted && !target.isHidden ? messageText(target) : undefined);
    if (target?.sender)
      quote.prepend(paint(createElement("b", authorLabel(messenger, target)), messenger, target.sender));
    if (!this.#message.isDeleted) this.#bubble.prepend(quote);
    onResize();
  }

  async #showFile(message) {
    const { messenger, chat, onResize } = this.#context;
    const content = await messenger.history.loadFile(chat, message);
    if (!content || !this.element.isConnected || this.#message.isDeleted) return;
    const [{ name }, type] = [message.file, mediaType(message.file.name)];
    const src = (this.#fileUrl = URL.createObjectURL(
      new Blob([content], { type: type || "application/octet-stream" }),
    ));
    const link = Object.assign(createElement("a"), { href: src, download: name || messageText(message) });
    link.append(...this.#bubble.childNodes);
    this.#bubble.append(link);
    // A file that is not a valid image or recording stays a link.
    const replace = (element, media) => () => {
      element.replaceChildren(media);
      onResize();
    };
    if (type.startsWith("image/")) {
      const image = Object.assign(createElement("img"), { alt: messageText(message), src });
      // Loading reads the dimensions. The browser decodes the pixels when it shows the image.
      image.onload = () => {
        if (image.naturalWidth * image.naturalHeight <= MAX_IMAGE_PIXELS) replace(link, image)();
      };
    } else if (type) {
      const audio = Object.assign(createElement("audio"), { ariaLabel: messageText(message), controls: true, src });
      audio.onloadedmetadata = replace(this.#bubble, audio);
      // Safari on a phone loads nothing until the user presses the button.
      audio.onsuspend = () => audio.error || audio.isConnected || replace(this.#bubble, audio)();
    }
  }
}
