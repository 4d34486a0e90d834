// The dialog of an incoming or outgoing call. A device has one call at a time.

import { $ } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { notifyIfHidden } from "../../service-worker.js";
import { Call } from "../call.js";
import { chatTitle, withLabels } from "./labels.js";

const MEDIA_ERRORS = { NotFoundError: translate("no_camera"), NotAllowedError: translate("camera_not_allowed") };

// Returns a function that calls the other user of a chat.
export function initCalls(messenger) {
  const [dialog, answerButton] = [$("#call"), $("#answer-call")];
  const [remoteVideo, localVideo] = [$(".remote", dialog), $(".local", dialog)];
  let call;

  const show = (text, isRinging) => {
    $("#call-status").replaceChildren(text);
    answerButton.hidden = !isRinging;
    if (!dialog.open) dialog.showModal();
  };
  const runStep = async (step) => {
    const current = call;
    try {
      await step();
    } catch (error) {
      if (current.hasEnded) return;
      current.end();
      show(MEDIA_ERRORS[error.name] ?? errorMessage(error));
    }
  };
  const createCall = (chat, peer) => {
    const names = { peer: chatTitle(messenger, chat) };
    call = new Call(messenger, peer);
    call.addEventListener("unanswered", () => show(withLabels(translate("call_unanswered"), names)));
    call.addEventListener("streams", ({ detail }) => {
      [remoteVideo.srcObject, localVideo.srcObject] = [detail.remote, detail.local];
      remoteVideo.hidden = localVideo.hidden = false;
      // Autoplay starts only for videos that are in the viewport.
      for (const video of [remoteVideo, localVideo]) video.play().catch(() => {});
      show(withLabels(translate("call_connected"), names));
    });
    call.addEventListener("ended", () => {
      remoteVideo.srcObject = localVideo.srcObject = null;
      remoteVideo.hidden = localVideo.hidden = true;
      call = undefined;
      dialog.close();
    });
    return names;
  };

  answerButton.onclick = () => {
    show(translate("call_connecting"));
    $("#end-call").focus();
    runStep(() => call.answer());
  };
  $("#end-call").onclick = () => dialog.close();
  // The event comes late, so the dialog may already be open again.
  dialog.onclose = () => dialog.open || call?.end();
  messenger.addEventListener("signal", ({ detail: { chat, peer, signal } }) => {
    const isOfCall = call?.peer?.device === peer.device && call.peer.group === peer.group;
    if (signal.description?.type !== "offer") return isOfCall && runStep(() => call.handleSignal(signal));
    // Declines a second call. If two users call each other at the same time, both calls end.
    if (call) return new Call(messenger, peer).end();
    show(withLabels(translate("incoming_call"), createCall(chat, peer)), true);
    notifyIfHidden($("#call-status").textContent);
    call.ring(signal.description);
  });
  return (chat) => {
    show(withLabels(translate("calling"), createCall(chat)));
    runStep(() => call.start(chat));
  };
}
