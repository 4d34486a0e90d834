// A WebRTC call between two devices. Media flows directly between the peers. Signaling is encrypted
// and goes through the relay in `video_signal` frames, which are never stored.

// Time after which an unanswered call ends. The relay holds an offer for the same time.
const RING_TIMEOUT_MS = 45_000;
// A caller has a few ICE candidates for each of its network interfaces.
const MAX_PENDING_CANDIDATES = 100;

// Opens the microphone, and the camera if the device has one.
async function openMedia() {
  try {
    return await navigator.mediaDevices.getUserMedia({ audio: true, video: { width: 640, height: 480 } });
  } catch (error) {
    if (error.name !== "NotFoundError") throw error;
    return navigator.mediaDevices.getUserMedia({ audio: true });
  }
}

// Emits `streams`, `unanswered` and `ended`. A call that has ended cannot be started again.
export class Call extends EventTarget {
  hasEnded = false;
  #messenger;
  #offer;
  #connection;
  #localStream;
  #ringTimer;
  #pendingCandidates = [];

  // `peer` is the `{ group, device }` of the caller. An outgoing call gets its peer in `start`.
  constructor(messenger, peer) {
    super();
    this.#messenger = messenger;
    this.peer = peer;
  }

  async start(chat) {
    this.peer = await this.#messenger.findCallee(chat);
    if (this.hasEnded || !(await this.#connect())) return;
    this.#setRingTimeout(() => {
      this.end();
      this.#emit("unanswered");
    });
    await this.#sendLocalDescription();
  }

  ring(offer) {
    this.#offer = offer;
    // The reply tells the relay that this device is awake and needs no push notification.
    this.#sendSignal({ ringing: true });
    // The caller's hang-up never arrives if the caller loses its connection.
    this.#setRingTimeout(() => this.#stop());
  }

  async answer() {
    clearTimeout(this.#ringTimer);
    if (!(await this.#connect())) return;
    await this.#applyRemoteDescription(this.#offer);
    await this.#sendLocalDescription();
  }

  end() {
    if (!this.hasEnded && this.peer) this.#sendSignal({ end: true }, "hangup");
    this.#stop();
  }

  async handleSignal({ description, candidate, end }) {
    if (end) return this.#stop();
    const isAnswer = description?.type === "answer" && this.#connection?.signalingState === "have-local-offer";
    if (isAnswer) return this.#applyRemoteDescription(description);
    if (!candidate) return;
    if (this.#connection?.remoteDescription) return this.#connection.addIceCandidate(candidate);
    // Queue ICE candidates that arrive before the call is answered.
    if (this.#pendingCandidates.length < MAX_PENDING_CANDIDATES) this.#pendingCandidates.push(candidate);
  }

  // Opens the camera and microphone and creates the peer connection. Returns false if the call
  // ended while the browser was asking for permission.
  async #connect() {
    const iceServers = await (await this.#messenger.startedSession()).client.iceServers();
    const local = (this.#localStream = await openMedia());
    if (this.hasEnded) {
      for (const track of local.getTracks()) track.stop();
      return false;
    }
    const connection = (this.#connection = new RTCPeerConnection({ iceServers }));
    connection.onicecandidate = ({ candidate }) => candidate && this.#sendSignal({ candidate });
    connection.ontrack = ({ streams }) => this.#emit("streams", { local, remote: streams[0] });
    connection.onconnectionstatechange = () => connection.connectionState === "failed" && this.end();
    for (const track of local.getTracks()) connection.addTrack(track, local);
    return true;
  }

  async #sendLocalDescription() {
    await this.#connection.setLocalDescription();
    const description = this.#connection.localDescription;
    this.#sendSignal({ description }, description.type === "offer" ? "offer" : undefined);
  }

  async #applyRemoteDescription(description) {
    clearTimeout(this.#ringTimer);
    await this.#connection.setRemoteDescription(description);
    for (const candidate of this.#pendingCandidates.splice(0)) await this.#connection.addIceCandidate(candidate);
  }

  // A lost signal ends the call by a timeout.
  #sendSignal(signal, type) {
    const { group, device } = this.peer;
    this.#messenger.session?.client.sendSignal(device, JSON.stringify({ ...signal, group }), { type }).catch(() => {});
  }

  #setRingTimeout(action) {
    clearTimeout(this.#ringTimer);
    this.#ringTimer = setTimeout(action, RING_TIMEOUT_MS);
  }

  #stop() {
    if (this.hasEnded) return;
    this.hasEnded = true;
    clearTimeout(this.#ringTimer);
    this.#connection?.close();
    for (const track of this.#localStream?.getTracks() ?? []) track.stop();
    this.#emit("ended");
  }

  #emit(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
