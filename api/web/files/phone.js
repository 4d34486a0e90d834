// A MOSA client for the demo. It registers a device, holds a WebSocket connection, and encrypts and
// decrypts messages.

import { fromBase64, concat, toBase64 } from "./bytes.js";
import { RequestError, errorMessage, request } from "./errors.js";
import { exportKey, generateKeyPair, open, seal } from "./hpke.js";
import { translate } from "./i18n.js";

const encoder = new TextEncoder();
const decoder = new TextDecoder();
const MESSAGE_INFO = encoder.encode("heliograph 1");
const CHALLENGE_INFO = encoder.encode("heliograph challenge 1");
// Prefix of every encrypted payload.
const MAGIC = encoder.encode("HGS1");
const MAX_BACKOFF_MS = 10_000;
const CHUNK_BYTES = 1 << 20;

// Binds a ciphertext to its sender, recipient and id, so that the relay cannot redirect it or
// replay it under another id.
const associatedData = (from, to, id) => encoder.encode([from, to, id].join("\n"));

export class Phone extends EventTarget {
  // `node` is the HTTP URL of the node to connect to.
  constructor(name, node) {
    super();
    this.name = name;
    this.node = node;
    this.id = `page-${name.toLowerCase()}-${crypto.randomUUID()}`;
    this.contacts = new Map();
    // Encryption and decryption are asynchronous. These promise chains keep call signals in order.
    this.outgoingSignals = this.incomingSignals = Promise.resolve();
  }

  async start() {
    this.keys = await generateKeyPair();
    this.publicKey = await exportKey(this.keys.publicKey);
    const body = { device_id: this.id, public_key: toBase64(this.publicKey) };
    // Prove ownership of the key by decrypting the gateway's challenge. The challenge needs no
    // further check, because the same gateway served this page.
    const { sealed: ciphertext } = await this.request(`/api/v1/auth/challenge?${new URLSearchParams(body)}`);
    body.opened = decoder.decode(await open(this.keys, null, CHALLENGE_INFO, new Uint8Array(), fromBase64(ciphertext)));
    const { api_key } = await this.post("/api/v1/auth/register", body);
    this.token = api_key;
    this.connect();
  }

  post(path, body) {
    return this.request(path, { method: "POST", body: JSON.stringify(body) });
  }

  async request(path, options) {
    const headers = { "Content-Type": "application/json", "X-MOSA-Timestamp": String(Math.floor(Date.now() / 1000)) };
    if (this.token) headers.Authorization = `Bearer ${this.token}`;
    return request(this.node + path, { ...options, headers });
  }

  addContact(phone) {
    this.contacts.set(phone.id, phone.publicKey);
  }

  connect(backoffMs = 250) {
    this.socket = new WebSocket(this.node.replace(/^http/, "ws") + "/ws");
    this.socket.onopen = () => this.socket.send(JSON.stringify({ type: "auth", token: this.token }));
    this.socket.onmessage = ({ data }) => this.handleFrame(JSON.parse(data), () => (backoffMs = 250));
    this.socket.onclose = () => {
      this.emit("offline");
      setTimeout(() => this.connect(Math.min(backoffMs * 2, MAX_BACKOFF_MS)), backoffMs * (0.5 + Math.random()));
    };
  }

  async handleFrame(frame, onAuthenticated) {
    if (frame.type === "auth_success") {
      onAuthenticated();
      this.emit("online");
    }
    if (frame.type === "accepted" || frame.type === "error") this.emit(frame.type, frame);
    if (!this.contacts.has(frame.sender_id)) return;
    try {
      if (frame.content_lost) return this.emit("message", { ...frame, text: translate("error_content_lost") });
      if (frame.type === "message") {
        // The relay assigns a new message id if another sender has already used the original id.
        const id = frame.sender_message_id ?? frame.message_id;
        const plaintext = await this.decrypt(frame.sender_id, id, fromBase64(frame.content));
        this.emit("message", { ...frame, text: decoder.decode(plaintext) });
      }
      if (frame.type === "video_signal") {
        const decrypted = this.decrypt(frame.sender_id, frame.signal_id, fromBase64(frame.content));
        this.incomingSignals = Promise.allSettled([this.incomingSignals, decrypted]).then(([, { value }]) => {
          if (value) this.emit("signal", JSON.parse(decoder.decode(value)));
        });
      }
      if (frame.type === "file") this.emit("file", { ...frame, file: await this.downloadFile(frame) });
    } catch (error) {
      // Report a failed download as a network error, not as a forged message.
      this.emit("message", {
        ...frame,
        text: error instanceof RequestError ? errorMessage(error) : translate("sender_unverified"),
      });
    }
  }

  async encrypt(to, id, plaintext) {
    return concat(
      MAGIC,
      await seal(this.keys, this.contacts.get(to), MESSAGE_INFO, associatedData(this.id, to, id), plaintext),
    );
  }

  async decrypt(from, id, ciphertext) {
    if (MAGIC.some((byte, index) => ciphertext[index] !== byte)) throw new Error("the payload is not encrypted");
    return open(
      this.keys,
      this.contacts.get(from),
      MESSAGE_INFO,
      associatedData(from, this.id, id),
      ciphertext.slice(MAGIC.length),
    );
  }

  // Encrypts and sends a text message. Returns the frame that was sent.
  async send(to, text) {
    const id = crypto.randomUUID();
    const ciphertext = await this.encrypt(to, id, encoder.encode(text));
    const frame = { type: "message", message_id: id, recipient_id: to, content: toBase64(ciphertext) };
    this.socket.send(JSON.stringify(frame));
    return frame;
  }

  // Sends a call signal. It is delivered only if the recipient is online.
  sendSignal(to, data) {
    const id = crypto.randomUUID();
    const ciphertext = this.encrypt(to, id, encoder.encode(JSON.stringify(data)));
    this.outgoingSignals = Promise.allSettled([ciphertext, this.outgoingSignals]).then(([{ value }]) => {
      if (!value || this.socket?.readyState !== WebSocket.OPEN) return;
      const frame = { type: "video_signal", recipient_id: to, signal_id: id, content: toBase64(value) };
      this.socket.send(JSON.stringify(frame));
    });
  }

  // Returns the STUN and TURN servers that calls use for NAT traversal.
  async fetchIceServers() {
    const { capabilities } = await this.request("/api/v1/gateway/status");
    return capabilities.ice_servers ?? [];
  }

  // Encrypts a file together with its name and type, and uploads it in chunks. `onProgress`
  // receives the uploaded fraction, from 0 to 1.
  async sendFile(to, file, onProgress) {
    const id = crypto.randomUUID();
    const metadata = encoder.encode(JSON.stringify({ name: file.name, type: file.type }));
    const length = new Uint8Array(new Uint32Array([metadata.length]).buffer);
    const content = new Uint8Array(await file.arrayBuffer());
    const ciphertext = await this.encrypt(to, id, concat(length, metadata, content));
    const total = Math.ceil(ciphertext.length / CHUNK_BYTES);
    for (let index = 0; index < total; index++) {
      const chunk = ciphertext.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES);
      const chunkInfo = { message_id: id, recipient_id: to, chunk_index: index, total_chunks: total };
      await this.post("/api/v1/files/chunk", { ...chunkInfo, chunk_data: toBase64(chunk) });
      onProgress((index + 1) / total);
    }
  }

  async downloadFile({ url, sender_id, upload_id }) {
    const headers = { Authorization: `Bearer ${this.token}` };
    const ciphertext = await request(url, { headers }, (response) => response.arrayBuffer());
    const plaintext = await this.decrypt(sender_id, upload_id, new Uint8Array(ciphertext));
    const [length] = new Uint32Array(plaintext.slice(0, 4).buffer);
    const { name, type } = JSON.parse(decoder.decode(plaintext.subarray(4, 4 + length)));
    return new File([plaintext.subarray(4 + length)], name, { type });
  }

  emit(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
