// The list item of one message, file or notice.

import { formatTime } from "../../chat-view.js";
import { $, createElement } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { authorLabel, messageText, renderNotice, renderStatus } from "./labels.js";

// An encrypted file has a name but no media type, so images are recognized by their extension. SVG
// is left out because it can contain scripts, which would run with this page's origin.
const IMAGE_TYPES = new Map([
  ...["avif", "bmp", "gif", "jpeg", "png", "webp"].map((extension) => [extension, `image/${extension}`]),
  ["jpg", "image/jpeg"],
]);
const SIZE_UNITS = ["byte", "kilobyte", "megabyte", "gigabyte"];

const language = document.documentElement.lang;
const percentFormat = new Intl.NumberFormat(language, { style: "percent" });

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

// Returns the parts of a text, with a link for each web address. Final punctuation is not included.
function renderText(text) {
  const toLink = (href) => Object.assign(createElement("a", href), { href, target: "_blank", rel: "noreferrer" });
  return text.split(/(https?:\/\/[!-~]*[\w/=-])/).map((part, index) => (index % 2 ? toLink(part) : part));
}

// Shows a message. Call `update` when the message has changed, and `remove` to release its file.
export class MessageView {
  element = createElement("li");
  #messenger;
  #onResize;
  #author = createElement("b");
  #bubble = createElement("p", "", "bubble");
  #footer = createElement("div");
  #rendered;
  #hasFile = false;
  #fileUrl;

  constructor(messenger, chat, message, onResize) {
    this.#messenger = messenger;
    this.#onResize = onResize;
    this.element.className = message.notice ? "notice" : message.isOwn ? "outgoing" : "";
    this.#bubble.dir = "auto";
    if (message.notice) return;
    // The side of a bubble shows its sender in a one-to-one chat, but not to a screen reader.
    const author = createElement("small", "", chat.group && !message.isOwn ? "author" : "visually-hidden");
    if (message.removedBy) author.className = "removed-device";
    author.append(this.#author);
    this.#bubble.append(...(message.file ? [messageText(message)] : renderText(message.text)));
    if (message.file) this.#bubble.append(` (${formatSize(message.file.size)})`);
    this.element.append(author, this.#bubble, this.#footer);
  }

  update(message) {
    const messenger = this.#messenger;
    const show = (element, label) => element.textContent === label.textContent || element.replaceChildren(label);
    if (message.notice) return void show(this.element, renderNotice(messenger, message.notice));
    show(this.#author, authorLabel(messenger, message));
    // Rendering the footer again would take the keyboard focus from its button.
    const isWaitingOffline = message.state === "waiting" && !messenger.node;
    if (this.#rendered?.message === message && this.#rendered.isWaitingOffline === isWaitingOffline) return;
    this.#rendered = { message, isWaitingOffline };
    this.#renderFooter(message);
    if (message.file && !message.download && !this.#hasFile) this.#showFile(message);
  }

  showProgress(fraction) {
    $(".progress", this.#footer).textContent = ` ${percentFormat.format(fraction || 0)}`;
    $("button", this.#footer)?.remove();
  }

  remove() {
    this.element.remove();
    URL.revokeObjectURL(this.#fileUrl);
  }

  #renderFooter(message) {
    const { at, isOwn, state, error, download } = message;
    const note = createElement("small", `${formatTime(at)} `);
    note.append(isOwn ? renderStatus(this.#messenger, message) : "", createElement("span", "", "progress"));
    this.#footer.replaceChildren(note, error ? createElement("small", errorMessage(error), "error") : "");
    if (!download && state !== "failed") return;
    const button = createElement("button", download ? translate("download") : translate("resend"), "secondary");
    button.onclick = () => {
      this.element.parentElement.focus();
      this.#messenger.retry(message);
    };
    this.#footer.append(button);
  }

  async #showFile(message) {
    this.#hasFile = true;
    const content = await this.#messenger.history.loadFile(message);
    if (!content || !this.element.isConnected) return;
    const name = messageText(message);
    const type = IMAGE_TYPES.get(name.split(".").pop().toLowerCase());
    this.#fileUrl = URL.createObjectURL(new Blob([content], { type: type ?? "application/octet-stream" }));
    const label = this.#bubble.textContent;
    const link = Object.assign(createElement("a", label), { href: this.#fileUrl, download: name });
    this.#bubble.replaceChildren(link);
    if (!type) return;
    const image = Object.assign(createElement("img"), { alt: name, src: this.#fileUrl });
    // A file that is not a valid image stays a link.
    image.onload = () => {
      link.replaceChildren(image);
      this.#onResize();
    };
  }
}
