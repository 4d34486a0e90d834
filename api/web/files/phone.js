// A phone as the gateway knows one: it registers, keeps a WebSocket, seals what it writes and opens what it gets.

import { fromBase64, join, toBase64 } from "./bytes.js";
import { Refused, inWords, request } from "./errors.js";
import { exportKey, makeKeys, open, seal } from "./hpke.js";
import { say } from "./i18n.js";

const bytes = new TextEncoder();
const text = new TextDecoder();
const INFO = bytes.encode("heliograph 1");
const CHALLENGE_INFO = bytes.encode("heliograph challenge 1");
// What everything sealed begins with.
const MAGIC = bytes.encode("HGS1");
const PAUSE_MAX = 10_000;
const CHUNK_BYTES = 1 << 20;

// What a message is bound to: the relay can neither swap nor repeat it under another name.
const binding = (from, to, id) => bytes.encode([from, to, id].join("\n"));

export class Phone extends EventTarget {
  // `node` is the HTTP address of the node that it speaks to.
  constructor(name, node) {
    super();
    this.name = name;
    this.node = node;
    this.id = `page-${name.toLowerCase()}-${crypto.randomUUID()}`;
    this.contacts = new Map();
    // Signals keep their order, though sealing and opening take their time.
    this.told = this.heard = Promise.resolve();
  }

  async start() {
    this.keys = await makeKeys();
    this.publicKey = await exportKey(this.keys.publicKey);
    const body = { device_id: this.id, public_key: toBase64(this.publicKey) };
    // The key proves itself by opening what the gateway seals for it. This page is the gateway's own: it asks no other.
    const { sealed } = await this.ask(`/api/v1/auth/challenge?${new URLSearchParams(body)}`);
    body.opened = text.decode(await open(this.keys, null, CHALLENGE_INFO, new Uint8Array(), fromBase64(sealed)));
    const { api_key } = await this.post("/api/v1/auth/register", body);
    this.token = api_key;
    this.connect();
  }

  post(path, body) {
    return this.ask(path, { method: "POST", body: JSON.stringify(body) });
  }

  async ask(path, options) {
    const headers = { "Content-Type": "application/json", "X-MOSA-Timestamp": String(Math.floor(Date.now() / 1000)) };
    if (this.token) headers.Authorization = `Bearer ${this.token}`;
    return request(this.node + path, { ...options, headers });
  }

  know(phone) {
    this.contacts.set(phone.id, phone.publicKey);
  }

  connect(pause = 250) {
    this.socket = new WebSocket(this.node.replace(/^http/, "ws") + "/ws");
    this.socket.onopen = () => this.socket.send(JSON.stringify({ type: "auth", token: this.token }));
    this.socket.onmessage = ({ data }) => this.frame(JSON.parse(data), () => (pause = 250));
    this.socket.onclose = () => {
      this.tell("offline");
      setTimeout(() => this.connect(Math.min(pause * 2, PAUSE_MAX)), pause * (0.5 + Math.random()));
    };
  }

  async frame(frame, connected) {
    if (frame.type === "auth_success") {
      connected();
      this.tell("online");
    }
    if (frame.type === "accepted" || frame.type === "error") this.tell(frame.type, frame);
    if (!this.contacts.has(frame.sender_id)) return;
    try {
      if (frame.content_lost) return this.tell("message", { ...frame, text: say("refused_lost") });
      if (frame.type === "message") {
        // Where another sender had used its id, the mailbox calls the message something else.
        const id = frame.sender_message_id ?? frame.message_id;
        const plain = await this.open(frame.sender_id, id, fromBase64(frame.content));
        this.tell("message", { ...frame, text: text.decode(plain) });
      }
      if (frame.type === "video_signal") {
        const opened = this.open(frame.sender_id, frame.signal_id, fromBase64(frame.content));
        this.heard = Promise.allSettled([this.heard, opened]).then(([, { value }]) => {
          if (value) this.tell("signal", JSON.parse(text.decode(value)));
        });
      }
      if (frame.type === "file") this.tell("file", { ...frame, file: await this.fetch(frame) });
    } catch (error) {
      // A file that could not be fetched is no forgery.
      this.tell("message", { ...frame, text: error instanceof Refused ? inWords(error) : say("not_sealed") });
    }
  }

  async seal(to, id, plain) {
    return join(MAGIC, await seal(this.keys, this.contacts.get(to), INFO, binding(this.id, to, id), plain));
  }

  async open(from, id, sealed) {
    if (MAGIC.some((byte, at) => sealed[at] !== byte)) throw new Error("it is not sealed");
    return open(this.keys, this.contacts.get(from), INFO, binding(from, this.id, id), sealed.slice(MAGIC.length));
  }

  // Answers what goes to the relay.
  async send(to, written) {
    const id = crypto.randomUUID();
    const sealed = await this.seal(to, id, bytes.encode(written));
    const frame = { type: "message", message_id: id, recipient_id: to, content: toBase64(sealed) };
    this.socket.send(JSON.stringify(frame));
    return frame;
  }

  // Says something to whoever is there now, for a call.
  signal(to, data) {
    const id = crypto.randomUUID();
    const sealed = this.seal(to, id, bytes.encode(JSON.stringify(data)));
    this.told = Promise.allSettled([sealed, this.told]).then(([{ value }]) => {
      if (!value || this.socket?.readyState !== WebSocket.OPEN) return;
      const frame = { type: "video_signal", recipient_id: to, signal_id: id, content: toBase64(value) };
      this.socket.send(JSON.stringify(frame));
    });
  }

  // By which calls get through home routers.
  async callServers() {
    const { capabilities } = await this.ask("/api/v1/gateway/status");
    return capabilities.ice_servers ?? [];
  }

  // Sends a file in chunks; its name and type are sealed with it. `told` hears how much of it is there.
  async sendFile(to, file, told) {
    const id = crypto.randomUUID();
    const about = bytes.encode(JSON.stringify({ name: file.name, type: file.type }));
    const length = new Uint8Array(new Uint32Array([about.length]).buffer);
    const content = new Uint8Array(await file.arrayBuffer());
    const sealed = await this.seal(to, id, join(length, about, content));
    const total = Math.ceil(sealed.length / CHUNK_BYTES);
    for (let index = 0; index < total; index++) {
      const chunk = sealed.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES);
      const place = { message_id: id, recipient_id: to, chunk_index: index, total_chunks: total };
      await this.post("/api/v1/files/chunk", { ...place, chunk_data: toBase64(chunk) });
      told((index + 1) / total);
    }
  }

  async fetch({ url, sender_id, upload_id }) {
    const headers = { Authorization: `Bearer ${this.token}` };
    const sealed = await request(url, { headers }, (answer) => answer.arrayBuffer());
    const plain = await this.open(sender_id, upload_id, new Uint8Array(sealed));
    const [length] = new Uint32Array(plain.slice(0, 4).buffer);
    const { name, type } = JSON.parse(text.decode(plain.subarray(4, 4 + length)));
    return new File([plain.subarray(4 + length)], name, { type });
  }

  tell(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail }));
  }
}
