// The form with which the user writes a text, attaches a photo or a file, or records a voice
// message. The text, its quote and the recording are drafts, which stay with their chat.

import { bindAction } from "../../actions.js";
import { submitOnEnter } from "../../chat-view.js";
import { $ } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { initReplyBar } from "../../reply-view.js";
import { cleanFileName, requireText } from "../formats.js";
import { openMicrophone, preparePhoto } from "../media.js";
import { Recordings } from "../recordings.js";
import { createQueue } from "../vault.js";
import { formatDuration, messageText } from "./labels.js";

// A draft is saved after this pause in typing, and when the page is hidden.
const DRAFT_DELAY_MS = 300;
// The length of a recording is shown in seconds.
const TIMER_INTERVAL_MS = 500;

// Calls `action` whenever an attribute of `element` has been turned on.
function whenSet(element, attribute, action) {
  new MutationObserver(() => element[attribute] && action()).observe(element, { attributeFilter: [attribute] });
}

export class Compose {
  #messenger;
  #onSent;
  #onError;
  #recordings;
  #chat;
  #input = $("#message-input");
  #alert = $("#chat [role=alert]");
  #replyBar = initReplyBar();
  #draftTimer;
  #inOrder = createQueue();
  // The number of sends whose messages are not on disk yet.
  #unsaved = 0;

  constructor(messenger, onSent, onError) {
    [this.#messenger, this.#onSent, this.#onError] = [messenger, onSent, onError];
    this.#recordings = new Recordings(messenger.history, onError);
    submitOnEnter(this.#input);
    this.#input.oninput = () => this.#setDraft(this.#input.value);
    document.addEventListener("visibilitychange", () => this.#saveDraft());
    addEventListener("beforeunload", (event) => this.#unsaved && event.preventDefault());
    whenSet($("#reply-bar"), "hidden", () => this.#chat?.draftReplyTo && this.#setReplyTo(undefined));
    whenSet($("#compose"), "hidden", () => this.#recordings.stop());
    whenSet($("#call"), "open", () => this.#recordings.stop());
    // A tap on the button must not take the focus, which would close the keyboard.
    $("#send").onmousedown = (event) => event.preventDefault();
    const submit = () => (this.#recordings.describe(this.#chat) ? this.#sendRecording() : this.#sendText());
    bindAction($("#compose"), submit, { onError });
    bindAction($("#record"), () => this.#record(), { onError });
    bindAction($("#discard-recording"), () => this.#discardRecording(), {
      question: translate("discard_recording_confirm"),
      onError,
    });
    $("#attach-photo").onchange = ({ target }) => this.#sendFiles(target, preparePhoto);
    $("#attach-file").onchange = ({ target }) => this.#sendFiles(target, (file) => file);
  }

  // Gives the form to a chat.
  open(chat) {
    if (chat !== this.#chat) this.#recordings.stop();
    this.#chat = chat;
    this.#input.value = chat?.draft ?? "";
    this.#replyBar.take();
    if (chat?.draftReplyTo) this.#showQuote(chat, chat.draftReplyTo).catch(this.#onError);
    this.#render();
  }

  reply(message) {
    this.#replyBar.start(message.id, messageText(message));
    this.#setReplyTo(message.id);
  }

  async #showQuote(chat, id) {
    this.#replyBar.start(id, "");
    const message = await this.#messenger.history.find(chat, id);
    if (message && this.#chat?.draftReplyTo === id) $("#reply-bar q").textContent = messageText(message);
  }

  #render() {
    const [{ hasFiles }, recording] = [this.#messenger.account.relay, this.#recordings.describe(this.#chat)];
    const canRecord = hasFiles && !this.#input.value && !recording;
    $("#compose").classList.toggle("recording", Boolean(recording));
    $("#recording-time").classList.toggle("live", Boolean(recording?.isLive));
    $("#recording-time").textContent = recording ? formatDuration(recording.ms) : "";
    [$("#record").hidden, $("#send").hidden] = [!canRecord, canRecord];
    $("#attach").hidden = !hasFiles;
  }

  #setDraft(text) {
    // Setting the value would end the composition of an input method.
    if (this.#input.value !== text) this.#input.value = text;
    this.#chat.draft = text || undefined;
    this.#saveDraftSoon();
    this.#render();
  }

  #setReplyTo(id) {
    this.#chat.draftReplyTo = id;
    this.#saveDraftSoon();
  }

  #saveDraftSoon() {
    clearTimeout(this.#draftTimer);
    this.#draftTimer = setTimeout(() => this.#saveDraft(), DRAFT_DELAY_MS);
  }

  #saveDraft() {
    this.#messenger.history.save().catch(this.#onError);
  }

  // Runs `task` for the open chat. A photo takes longer to prepare than a text, so tasks take turns.
  async #send(task) {
    const chat = this.#chat;
    this.#alert.textContent = "";
    this.#unsaved++;
    await this.#inOrder(() => task(chat)).then(this.#onSent, this.#onError);
    this.#unsaved--;
  }

  // Does not wait for the disk, so that the user can send the next text at once.
  #sendText() {
    const text = this.#input.value;
    if (!requireText(text)) return;
    const replyTo = this.#replyBar.take();
    this.#setDraft("");
    this.#input.focus();
    this.#send((chat) =>
      this.#messenger.sendText(chat, text, replyTo).catch((error) => {
        chat.draft = [text, chat.draft].filter(Boolean).join("\n");
        chat.draftReplyTo ??= replyTo;
        if (chat === this.#chat) this.open(chat);
        throw error;
      }),
    );
  }

  #sendFiles(field, prepare) {
    const files = [...field.files];
    [field.value, $("#attach").open] = ["", false];
    this.#send(async (chat) => {
      const failures = [];
      // One at a time, because a decoded photo can take 200 MB.
      for (const file of files) {
        try {
          await this.#messenger.sendFile(chat, await prepare(file));
        } catch (error) {
          failures.push({ name: cleanFileName(file.name), reason: errorMessage(error) });
        }
      }
      for (const [reason, failed] of Map.groupBy(failures, ({ reason }) => reason)) {
        const names = failed.map(({ name }) => name).join(", ");
        this.#alert.append(`${translate("files_not_sent", { names })} ${reason} `);
      }
    });
  }

  async #record() {
    const chat = this.#chat;
    this.#alert.textContent = "";
    const microphone = await openMicrophone();
    if (chat !== this.#chat || $("#compose").hidden) return microphone.stop();
    const timer = setInterval(() => this.#render(), TIMER_INTERVAL_MS);
    this.#recordings
      .record(chat, microphone)
      .catch(this.#onError)
      .then(() => {
        clearInterval(timer);
        this.#render();
      });
    this.#render();
    return $("#send").focus();
  }

  async #sendRecording() {
    await this.#send((chat) => this.#recordings.take(chat, (file, id) => this.#messenger.sendFile(chat, file, id)));
    this.#render();
  }

  async #discardRecording() {
    await this.#recordings.discard(this.#chat).finally(() => this.#render());
    $("#record").focus();
  }
}
