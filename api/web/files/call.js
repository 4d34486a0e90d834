// A call between two phones: sound and picture go from one browser to the other. What sets that up goes sealed through
// the relay, in `video_signal` frames, which are never stored.

export class Call extends EventTarget {
  constructor(phone, other) {
    super();
    this.phone = phone;
    this.other = other;
    this.early = [];
    phone.addEventListener("signal", ({ detail }) => this.heard(detail));
  }

  async begin() {
    if (await this.connect()) await this.describe();
  }

  async answer() {
    if (!(await this.connect())) return;
    await this.take(this.offer);
    await this.describe();
  }

  async describe() {
    await this.connection.setLocalDescription();
    this.say({ description: this.connection.localDescription });
  }

  async take(description) {
    await this.connection.setRemoteDescription(description);
    for (const candidate of this.early.splice(0)) await this.connection.addIceCandidate(candidate);
  }

  end() {
    if (this.offer || this.connection) this.say({ end: true });
    this.stop();
  }

  // Own camera and microphone, and a connection that carries them. Answers whether the call goes on: it may have ended
  // while somebody was asked for the camera.
  async connect() {
    const attempt = (this.attempt = {});
    const iceServers = await this.phone.callServers();
    const own = await navigator.mediaDevices.getUserMedia({ audio: true, video: { width: 320, height: 240 } });
    if (this.attempt !== attempt) {
      for (const track of own.getTracks()) track.stop();
      return false;
    }
    this.own = own;
    this.connection = new RTCPeerConnection({ iceServers });
    this.connection.onicecandidate = ({ candidate }) => candidate && this.say({ candidate });
    this.connection.ontrack = ({ streams }) => this.tell("picture", { own: this.own, other: streams[0] });
    this.connection.onconnectionstatechange = () => this.connection?.connectionState === "failed" && this.end();
    for (const track of this.own.getTracks()) this.connection.addTrack(track, this.own);
    return true;
  }

  async heard({ description, candidate, end }) {
    if (end) return this.stop();
    if (description?.type === "offer") {
      this.offer = description;
      return this.tell("ringing");
    }
    if (description) return this.connection && this.take(description);
    if (this.connection?.remoteDescription) return this.connection.addIceCandidate(candidate);
    // Before somebody has answered.
    this.early.push(candidate);
  }

  say(signal) {
    return this.phone.signal(this.other.id, signal);
  }

  stop() {
    this.connection?.close();
    for (const track of this.own?.getTracks() ?? []) track.stop();
    this.connection = this.own = this.offer = this.attempt = undefined;
    this.early = [];
    this.tell("over");
  }

  tell(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
