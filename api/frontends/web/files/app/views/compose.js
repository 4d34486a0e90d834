// The form with which the user writes a text, attaches a photo or a file, or records a voice
// message.

import { submitOnEnter } from "../../chat-view.js";
import { $ } from "../../dom.js";
import { initReplyBar } from "../../reply-view.js";
import { cleanText } from "../formats.js";
import { preparePhoto, recordVoice } from "../media.js";
import { formatDuration, messageText } from "./labels.js";

// A draft is saved after this pause in typing, and when the page is hidden.
const DRAFT_DELAY_MS = 300;

// Returns the functions `open(chat)`, which gives the form to a chat, and `reply(message)`.
export function initCompose(messenger, onSent, onError) {
  const [form, input, recordButton] = [$("#compose"), $("#message-input"), $("#record")];
  const replyBar = initReplyBar();
  let chat;
  let draftTimer;
  // The `{ stop, timer }` of the voice message that is being recorded.
  let recording;

  const render = () => {
    const canRecord = messenger.account.relay.hasFiles && !input.value && !recording;
    form.classList.toggle("recording", Boolean(recording));
    [recordButton.hidden, $("#send").hidden] = [!canRecord, canRecord];
    $("#attach").hidden = !messenger.account.relay.hasFiles;
  };
  const saveDraft = () => messenger.history.save().catch(onError);
  const setDraft = (text) => {
    // Setting the value would end the composition of an input method.
    if (input.value !== text) input.value = text;
    chat.draft = text || undefined;
    clearTimeout(draftTimer);
    draftTimer = setTimeout(saveDraft, DRAFT_DELAY_MS);
    render();
  };
  const send = (queue) => {
    $("#chat [role=alert]").textContent = "";
    return queue(chat).then(onSent, onError);
  };
  // Resolves to the file of the recording, if there is one.
  const stopRecording = async () => {
    const { stop, timer } = recording ?? {};
    recording = clearInterval(timer);
    render();
    return stop?.();
  };

  // Turns the microphone off. The user can still send or discard the recording.
  const holdRecording = () => {
    clearInterval(recording?.timer);
    recording?.stop();
  };
  for (const [element, attribute] of [
    [form, "hidden"],
    [$("#call"), "open"],
  ]) {
    new MutationObserver(() => element[attribute] && holdRecording()).observe(element, {
      attributeFilter: [attribute],
    });
  }

  submitOnEnter(input);
  input.oninput = () => setDraft(input.value);
  document.addEventListener("visibilitychange", saveDraft);
  // A tap on the button must not take the focus, which would close the keyboard.
  $("#send").onmousedown = (event) => event.preventDefault();
  form.onsubmit = (event) => {
    event.preventDefault();
    if (recording) return send(async (chat) => messenger.sendFile(chat, await stopRecording()));
    const text = input.value;
    if (!cleanText(text)) return undefined;
    setDraft("");
    input.focus();
    const restore = (target) => (error) => {
      target.draft ??= text;
      if (target === chat) setDraft(target.draft);
      throw error;
    };
    return send((chat) => messenger.sendText(chat, text, replyBar.take()).catch(restore(chat)));
  };
  for (const [field, prepare] of [
    [$("#attach-photo"), preparePhoto],
    [$("#attach-file"), (file) => file],
  ]) {
    field.onchange = () => {
      const files = [...field.files];
      [field.value, $("#attach").open] = ["", false];
      // One at a time, because a decoded photo can take 200 MB.
      send(async (chat) => {
        for (const file of files) await messenger.sendFile(chat, await prepare(file));
      });
    };
  }
  recordButton.onclick = () =>
    send(async (target) => {
      const [stop, startedAt] = [await recordVoice(), Date.now()];
      if (recording || target !== chat) return stop();
      const showTime = () => ($("#recording-time").textContent = formatDuration(Date.now() - startedAt));
      recording = { stop, timer: setInterval(showTime, 500) };
      showTime();
      render();
      return $("#send").focus();
    });
  $("#discard-recording").onclick = () => stopRecording().then(() => recordButton.focus());

  return {
    open(other) {
      chat = other;
      input.value = chat?.draft ?? "";
      replyBar.take();
      stopRecording();
    },
    reply: (message) => replyBar.start(message.id, messageText(message)),
  };
}
