// The screen of an incoming or outgoing call. A device has one call at a time.

import { $ } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { closeNotifications, notifyIfHidden } from "../../service-worker.js";
import { Call } from "../call.js";
import { bind } from "./forms.js";
import { chatTitle, renderAvatar, withLabels } from "./labels.js";

const STATES = {
  calling: translate("calling"),
  ringing: translate("incoming_call"),
  connecting: translate("call_connecting"),
  connected: translate("call_connected"),
  reconnecting: translate("call_reconnecting"),
};
const REASONS = {
  unanswered: translate("call_unanswered"),
  declined: translate("call_declined"),
  busy: translate("call_busy"),
  no_route: translate("call_no_route"),
  lost: translate("call_lost"),
  failed: translate("call_failed"),
};
const RING_INTERVAL_MS = 3000;
// The start in seconds and the pitch in hertz of each tone of one ring, and the length of a tone.
const [TONES, TONE_SECONDS] = [
  [
    [0, 660],
    [0.25, 880],
    [0.5, 660],
    [0.75, 880],
  ],
  0.2,
];

// Rings until the returned function is called. A browser stays silent until the user has touched
// the page.
function startRinging() {
  const audio = new AudioContext();
  const volume = new GainNode(audio, { gain: 0.2 });
  volume.connect(audio.destination);
  const ring = () => {
    navigator.vibrate?.([400, 200, 400]);
    for (const [start, frequency] of TONES) {
      const tone = new OscillatorNode(audio, { frequency });
      tone.connect(volume);
      tone.start(audio.currentTime + start);
      tone.stop(audio.currentTime + start + TONE_SECONDS);
    }
  };
  const timer = setInterval(ring, RING_INTERVAL_MS);
  ring();
  return () => {
    clearInterval(timer);
    audio.close();
  };
}

// Plays a track in an element, or stops the element if there is no track.
function play(element, track) {
  element.hidden = !track;
  if (element.srcObject?.getTracks()[0] === track) return;
  element.srcObject = track ? new MediaStream([track]) : null;
  if (track) element.play().catch(() => {});
}

// Returns a function that calls the other user of a chat.
export function initCalls(messenger) {
  const [dialog, status] = [$("#call"), $("#call-status")];
  let call;
  let stopRinging;

  const render = () => {
    const { state, reason, chat, remote } = call;
    const [isRinging, isOver, isConnected] = [state === "ringing", state === "ended", state === "connected"];
    const text = isOver ? REASONS[reason] : STATES[state];
    if (isRinging) stopRinging ??= startRinging();
    else if (stopRinging) {
      stopRinging = stopRinging();
      closeNotifications("call").catch(() => {});
    }
    const hasMedia = isConnected || state === "reconnecting";
    play($("audio", dialog), hasMedia ? remote.getAudioTracks()[0] : undefined);
    play($(".remote", dialog), isConnected && call.hasRemoteCamera ? remote.getVideoTracks()[0] : undefined);
    play($(".local", dialog), isOver ? undefined : call.camera);
    if (isOver && !reason) return dialog.close();
    $("#call-avatar").replaceChildren(renderAvatar(messenger, chat));
    status.replaceChildren(text ? withLabels(text, { peer: chatTitle(messenger, chat) }) : errorMessage(reason));
    $("#call-hint").hidden = state !== "calling" || call.canRing;
    const hasFocus = (button) => button === document.activeElement;
    const hidden = {
      "#answer-call": !isRinging,
      "#mute": isRinging || isOver,
      "#camera": !hasMedia,
      "#decline-call": !isRinging,
      "#end-call": isOver || isRinging,
      "#close-call": !isOver,
    };
    for (const [id, isHidden] of Object.entries(hidden)) {
      if (isHidden && hasFocus($(id))) status.focus();
      $(id).hidden = isHidden;
    }
    [$("#mute").ariaPressed, $("#camera").ariaPressed] = [String(call.isMuted), String(Boolean(call.camera))];
    return dialog.open || dialog.showModal();
  };
  const show = (next) => {
    call = next;
    $("[role=alert]", dialog).textContent = "";
    call.addEventListener("change", () => call === next && render());
    render();
  };
  const handleOffer = (offer) => {
    // The history shows an old offer as a missed call.
    if (offer.sender !== offer.chat.user || !(offer.expiresAt > messenger.now())) return;
    const incoming = new Call(messenger, offer.chat, offer);
    // If two users call each other at the same time, both calls end.
    if (call && call.state !== "ended") return incoming.hangUp("busy");
    show(incoming);
    notifyIfHidden(status.textContent, "", { tag: "call", requireInteraction: true });
  };

  // The next call must find the button ready, even if this one still waits for the microphone.
  bind($("#answer-call"), () => void call.answer());
  bind($("#mute"), () => call.toggleMute());
  bind($("#camera"), () => call.toggleCamera());
  for (const id of ["#end-call", "#decline-call", "#close-call"]) bind($(id), () => dialog.close());
  // The event comes late, so the dialog may already be open again.
  dialog.onclose = () => dialog.open || call.hangUp();
  messenger.addEventListener("signal", ({ detail: signal }) => {
    if (signal.type === "offer") return handleOffer(signal);
    const isMissed = signal.type === "hangup" && signal.sender === signal.chat.user && call?.state === "ringing";
    if (signal.chat === call?.chat) call.handleSignal(signal);
    if (isMissed && call.state === "ended")
      notifyIfHidden(chatTitle(messenger, signal.chat).textContent, translate("call_missed"));
  });
  return (chat) => {
    if (call && call.state !== "ended") return;
    show(new Call(messenger, chat));
    call.start();
  };
}
