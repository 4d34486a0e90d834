// A WebRTC call between two users. Media flows directly between two of their devices. The signals
// are messages in the chat's group, so they reach all current devices of both users, and no others.

import { messageId } from "./formats.js";
import { applyControl } from "./inbox.js";
import { openCamera, openMicrophone } from "./media.js";

// Time after which an unanswered call ends. The relay tries to wake a device for the same time.
const RING_TIMEOUT_MS = 45_000;
// Time in which two devices find a route, or find a new one after a change of network.
const CONNECT_TIMEOUT_MS = 20_000;
// A device has a few ICE candidates for each of its network interfaces.
const MAX_PENDING_CANDIDATES = 100;
// The reasons for a hang-up that the other side shows.
const REMOTE_REASONS = ["declined", "busy", "no_route", "failed"];

const isAcceptedByPeer = ({ authors, awaitsPeer }) => Boolean(authors?.length) && !awaitsPeer;

// Emits `change` when `state`, `isMuted`, `camera` or `hasRemoteCamera` has changed.
export class Call extends EventTarget {
  // `calling`, `ringing`, `connecting`, `connected`, `reconnecting` or `ended`.
  state;
  // Why the call has ended, unless a user has hung up: an error, `unanswered`, `lost` or a remote
  // reason.
  reason;
  isMuted = false;
  // The track of this device's camera, while it is on.
  camera;
  hasRemoteCamera = false;
  remote = new MediaStream();
  #messenger;
  // The id of the offer, and its group.
  #id;
  #group;
  #offer;
  // The other user's device that takes part, and the devices that this call has woken.
  #device;
  #woken = [];
  #connection;
  #channel;
  #microphone;
  #timer;
  #remoteCandidates = [];
  #localCandidates = [];
  // Signals are sent one at a time, which keeps their order.
  #sending = Promise.resolve();

  // Without an `offer`, the call is outgoing.
  constructor(messenger, chat, offer) {
    super();
    this.#messenger = messenger;
    this.chat = chat;
    this.state = offer ? "ringing" : "calling";
    if (!offer) return;
    [this.#id, this.#group, this.#device, this.#offer] = [offer.to, offer.group, offer.device, offer.sdp];
    // The hang-up never arrives if the caller loses its connection.
    this.#setTimer(Math.min(offer.expiresAt - messenger.now(), RING_TIMEOUT_MS), () => this.#stop());
    messenger.session?.client.cancelRing(offer.device);
  }

  // Whether the other user's devices are known to ring for this user.
  get canRing() {
    return isAcceptedByPeer(this.chat) || this.#messenger.history.sharesGroupWith(this.chat.user);
  }

  start() {
    return this.#attempt(async () => {
      const { account, history } = this.#messenger;
      const info = await this.#messenger.openGroup(this.chat);
      if (!(await this.#connect())) return;
      this.#connection.addTransceiver("video");
      await this.#connection.setLocalDescription();
      if (this.state === "ended") return;
      const id = crypto.randomUUID();
      [this.#id, this.#group] = [messageId(account.user, account.deviceId, id), info.id];
      this.#setTimer(RING_TIMEOUT_MS, () => this.#end("unanswered"));
      this.#woken = [...(history.peerOf(info)?.devices ?? [])];
      for (const device of this.#woken) this.#messenger.session?.client.ring(device);
      // A ring wakes only a device that has approved this device. Until then, the offer must wake it.
      const silent = isAcceptedByPeer(this.chat);
      const expiresAt = this.#messenger.now() + RING_TIMEOUT_MS;
      const sent = this.#send({ type: "offer", sdp: this.#connection.localDescription.sdp, expiresAt }, { id, silent });
      await Promise.all([
        sent,
        history.add(this.chat, { id: this.#id, sender: account.user, isOwn: true, call: "missed" }),
      ]);
    });
  }

  // Answers the call, which also accepts the chat of a caller who is not a contact yet.
  answer() {
    return this.#attempt(async () => {
      if (this.state !== "ringing") return;
      this.#setState("connecting");
      if (this.chat.status === "request") await this.#messenger.accept(this.chat);
      if (!(await this.#connect())) return;
      await this.#setRemoteDescription({ type: "offer", sdp: this.#offer });
      this.#videoTransceiver().direction = "sendrecv";
      await this.#connection.setLocalDescription();
      if (this.state === "ended") return;
      await this.#send({ type: "answer", sdp: this.#connection.localDescription.sdp });
    });
  }

  // Hangs up, or declines with the `reason` that the caller sees.
  hangUp(reason = this.state === "ringing" ? "declined" : undefined) {
    this.#end(undefined, reason);
  }

  toggleMute() {
    this.isMuted = !this.isMuted;
    if (this.#microphone) this.#microphone.enabled = !this.isMuted;
    this.#emit();
  }

  // Throws if the camera is not available. The call continues without it.
  async toggleCamera() {
    this.camera?.stop();
    const camera = this.camera ? undefined : await openCamera();
    if (this.state === "ended") return camera?.stop();
    this.camera = camera;
    // A phone takes the camera away from a page in the background.
    if (camera) camera.onended = () => this.toggleCamera();
    await this.#videoTransceiver().sender.replaceTrack(camera ?? null);
    this.#reportCamera();
    this.#emit();
  }

  // Handles a signal of this call's chat.
  handleSignal({ type, to, sender, device, sdp, candidates, reason }) {
    const isFromPeer = sender === this.chat.user && (this.#device ?? device) === device;
    if (type === "device_removed") return isFromPeer && this.#device && this.#end("failed");
    if (to !== this.#id) return undefined;
    // Another device of this user has answered or declined.
    if (sender !== this.chat.user) return this.state === "ringing" && this.#stop();
    if (!isFromPeer) return undefined;
    if (type === "hangup") return this.#stop(REMOTE_REASONS.includes(reason) ? reason : undefined);
    return this.#attempt(async () => {
      if (type === "answer" && this.state === "calling") {
        this.#device = device;
        this.#setState("connecting");
        await this.#setRemoteDescription({ type: "answer", sdp });
      } else if (type === "candidates" && this.#device && Array.isArray(candidates)) {
        this.#remoteCandidates = [...this.#remoteCandidates, ...candidates].slice(0, MAX_PENDING_CANDIDATES);
        if (this.#connection?.remoteDescription) this.#addRemoteCandidates();
      }
    });
  }

  async #attempt(step) {
    try {
      await step();
    } catch (error) {
      this.#end(error, "failed");
    }
  }

  // Opens the microphone and creates the peer connection. Returns false if the call has ended
  // meanwhile.
  async #connect() {
    const iceServers = await (await this.#messenger.startedSession()).client.iceServers();
    this.#microphone = await openMicrophone();
    if (this.state === "ended") return void this.#microphone.stop();
    this.#microphone.enabled = !this.isMuted;
    const connection = (this.#connection = new RTCPeerConnection({ iceServers, bundlePolicy: "max-bundle" }));
    connection.addTrack(this.#microphone);
    // This channel carries the state of the cameras.
    this.#channel = connection.createDataChannel("camera", { negotiated: true, id: 0 });
    this.#channel.onopen = () => this.#reportCamera();
    this.#channel.onmessage = ({ data }) => {
      this.hasRemoteCamera = data === "on";
      this.#emit();
    };
    connection.ontrack = ({ track }) => this.remote.addTrack(track);
    connection.onicecandidate = ({ candidate }) => candidate && this.#queueCandidate(candidate);
    connection.onconnectionstatechange = () => this.#followConnection(connection.connectionState);
    return true;
  }

  #followConnection(state) {
    if (state === "connected") {
      clearTimeout(this.#timer);
      this.#setState("connected");
    } else if (state === "disconnected" && this.state === "connected") {
      this.#setTimer(CONNECT_TIMEOUT_MS, () => this.#end("lost", "failed"));
      this.#setState("reconnecting");
    } else if (state === "failed") {
      if (this.state === "connecting") this.#end("no_route", "no_route");
      else this.#end("lost", "failed");
    }
  }

  #videoTransceiver() {
    return this.#connection.getTransceivers().find(({ receiver }) => receiver.track.kind === "video");
  }

  #reportCamera() {
    if (this.#channel.readyState === "open") this.#channel.send(this.camera ? "on" : "off");
  }

  async #setRemoteDescription(description) {
    this.#setTimer(CONNECT_TIMEOUT_MS, () => this.#end("no_route", "no_route"));
    this.#cancelRings();
    await this.#connection.setRemoteDescription(description);
    this.#addRemoteCandidates();
  }

  // The other candidates may still work if one is invalid.
  async #addRemoteCandidates() {
    for (const candidate of this.#remoteCandidates.splice(0))
      await this.#connection.addIceCandidate(candidate).catch(() => {});
  }

  // The candidates that appear while a signal is being sent share the next signal.
  #queueCandidate(candidate) {
    if (this.#localCandidates.push(candidate) > 1) return;
    const send = () =>
      this.state !== "ended" && this.#send({ type: "candidates", candidates: this.#localCandidates.splice(0) });
    this.#sending.then(() => this.#attempt(send));
  }

  #send(fields, options) {
    const [{ account, history }, signal] = [this.#messenger, { ...fields, to: this.#id }];
    const sent = this.#sending.then(async () => {
      if (fields.type !== "offer") await applyControl(history, this.chat, account.user, signal);
      await this.#messenger.sendSignal(this.#group, signal, { silent: true, ...options });
    });
    this.#sending = sent.catch(() => {});
    return sent;
  }

  // Ends the call for both sides. Only a missed call is worth a notification.
  #end(reason, remoteReason) {
    if (this.state === "ended") return;
    const silent = this.state !== "calling";
    // If the signal is lost, the other side ends the call by a timeout.
    if (this.#id) this.#send({ type: "hangup", reason: remoteReason }, { silent }).catch(() => {});
    this.#stop(reason);
  }

  #stop(reason) {
    if (this.state === "ended") return;
    clearTimeout(this.#timer);
    this.#cancelRings();
    this.#connection?.close();
    for (const track of [this.#microphone, this.camera]) track?.stop();
    this.reason = reason;
    this.#setState("ended");
  }

  #cancelRings() {
    for (const device of this.#woken.splice(0)) this.#messenger.session?.client.cancelRing(device);
  }

  #setTimer(ms, action) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(action, ms);
  }

  #setState(state) {
    if (this.state === "ended") return;
    this.state = state;
    this.#emit();
  }

  #emit() {
    this.dispatchEvent(new Event("change"));
  }
}
