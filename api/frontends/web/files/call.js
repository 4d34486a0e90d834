// A WebRTC video call between two demo phones. Media flows directly between the peers. Signaling is
// encrypted and goes through the relay in `video_signal` frames, which are never stored.

// Time after which an unanswered call ends. The relay holds an offer for the same time.
const RING_TIMEOUT_MS = 45_000;

export class Call extends EventTarget {
  constructor(phone, peer) {
    super();
    this.phone = phone;
    this.peer = peer;
    this.pendingCandidates = [];
    phone.onSignal = (_, bytes) => this.handleSignal(JSON.parse(new TextDecoder().decode(bytes)));
  }

  async start() {
    if (!(await this.connect())) return;
    this.setRingTimeout(() => {
      this.end();
      this.emit("unanswered");
    });
    await this.sendLocalDescription();
  }

  async answer() {
    clearTimeout(this.ringTimer);
    if (!(await this.connect())) return;
    await this.applyRemoteDescription(this.offer);
    await this.sendLocalDescription();
  }

  async sendLocalDescription() {
    await this.connection.setLocalDescription();
    const description = this.connection.localDescription;
    this.sendSignal({ description }, description.type === "offer" ? "offer" : undefined);
  }

  async applyRemoteDescription(description) {
    clearTimeout(this.ringTimer);
    await this.connection.setRemoteDescription(description);
    for (const candidate of this.pendingCandidates.splice(0)) await this.connection.addIceCandidate(candidate);
  }

  end() {
    if (this.offer || this.connection) this.sendSignal({ end: true }, "hangup");
    this.stop();
  }

  // Opens the camera and microphone and creates the peer connection. Returns false if the call
  // ended while the browser was asking for permission.
  async connect() {
    const attempt = (this.attempt = {});
    const iceServers = await this.phone.client.iceServers();
    const localStream = await navigator.mediaDevices.getUserMedia({ audio: true, video: { width: 320, height: 240 } });
    if (this.attempt !== attempt) {
      for (const track of localStream.getTracks()) track.stop();
      return false;
    }
    this.localStream = localStream;
    this.connection = new RTCPeerConnection({ iceServers });
    this.connection.onicecandidate = ({ candidate }) => candidate && this.sendSignal({ candidate });
    this.connection.ontrack = ({ streams }) => this.emit("streams", { local: this.localStream, remote: streams[0] });
    this.connection.onconnectionstatechange = () => this.connection?.connectionState === "failed" && this.end();
    for (const track of this.localStream.getTracks()) this.connection.addTrack(track, this.localStream);
    return true;
  }

  async handleSignal({ description, candidate, end }) {
    if (end) return this.stop();
    if (description?.type === "offer") {
      [this.offer, this.pendingCandidates] = [description, []];
      // The reply tells the relay that this phone is awake and needs no push notification.
      this.sendSignal({ ringing: true });
      // The caller's hang-up never arrives if the caller loses its connection.
      this.setRingTimeout(() => this.stop());
      return this.emit("ringing");
    }
    if (description) return this.connection && this.applyRemoteDescription(description);
    if (!candidate) return;
    if (this.connection?.remoteDescription) return this.connection.addIceCandidate(candidate);
    // Queue ICE candidates that arrive before the call is answered.
    this.pendingCandidates.push(candidate);
  }

  sendSignal(signal, type) {
    return this.phone.client.sendSignal(this.peer.id, JSON.stringify(signal), { type });
  }

  setRingTimeout(action) {
    clearTimeout(this.ringTimer);
    this.ringTimer = setTimeout(action, RING_TIMEOUT_MS);
  }

  stop() {
    clearTimeout(this.ringTimer);
    this.connection?.close();
    for (const track of this.localStream?.getTracks() ?? []) track.stop();
    this.connection = this.localStream = this.offer = this.attempt = undefined;
    this.pendingCandidates = [];
    this.emit("ended");
  }

  emit(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
