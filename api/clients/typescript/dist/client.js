import { fromBase64, fromUtf8, randomBytes, startsWith, toBase64, utf8, } from "./bytes.js";
import { Connection } from "./connection.js";
import { checkId, formatContact, parseContact } from "./contact.js";
import { HeliographError } from "./errors.js";
import * as files from "./files.js";
import { KEY_BYTES } from "./hpke.js";
import { MESSAGE_MAGIC, decryptMessage, deriveIdentity, encryptMessage, } from "./identity.js";
import { Inbox } from "./messages.js";
import { Relay, closedError, parseUrls } from "./relay.js";
import { Scope } from "./scope.js";
/** The types of the frames that carry an entry of the mailbox. */
const MAILBOX_TYPES = ["message", "file", "receipt"];
/** A call needs a few dozen signals. Signals beyond this number are dropped while they wait. */
const MAX_PENDING_SIGNALS = 256;
const POLICY_PATH = "/api/v1/contacts/policy";
const PUSH_PATH = "/api/v1/push";
/** One device's client for a Heliograph cluster. */
export class Client {
    deviceId;
    /** The link that other devices pass to `addContact`. Share it over a channel that you trust. */
    contact;
    #identity;
    #store;
    #relay;
    #options;
    #connection;
    // Encryption is asynchronous. These promise chains keep signals in order.
    #outgoingSignals = Promise.resolve();
    #incomingSignals = Promise.resolve();
    #pendingSignals = 0;
    constructor(identity, store, relay, options) {
        this.deviceId = identity.deviceId;
        this.contact = formatContact({ ...identity.encryption, deviceId: identity.deviceId });
        this.#identity = identity;
        this.#store = store;
        this.#relay = relay;
        this.#options = options;
    }
    /**
     * Loads or creates the device's key in `store`, and registers the device if necessary.
     *
     * `urls` are the addresses of one cluster, in order of preference. The client moves to another
     * URL when its node fails or is cut off from the cluster, and returns when the node has recovered.
     * Throws `device_taken` if `deviceId` is registered with another key.
     */
    static async connect(urls, deviceId, store, options = {}) {
        const nodes = parseUrls(urls);
        checkId("device id", deviceId);
        if (typeof store?.loadOrCreateSecret !== "function") {
            const message = 'The third argument must be a key store, such as new FileStore("a.key").';
            throw new HeliographError("invalid_argument", message);
        }
        const secret = await store.loadOrCreateSecret(randomBytes(KEY_BYTES));
        const identity = await deriveIdentity(deviceId, secret);
        const relay = new Relay(nodes, identity, store, options);
        await relay.signIn();
        return new Client(identity, store, relay, options);
    }
    /**
     * Saves another device's contact link in the store, and returns that device's id.
     *
     * Throws `contact_conflict` if the store has a different key for the device.
     */
    async addContact(link) {
        const contact = parseContact(link);
        const saved = await this.#store.loadContact(contact.deviceId);
        if (saved === undefined) {
            await this.#store.saveContact(contact.deviceId, formatContact(contact));
        }
        else if (saved !== formatContact(contact)) {
            throw new HeliographError("contact_conflict", "The store has a different key for this contact. If the device's owner confirms that " +
                "the key has changed, call `removeContact` and add the contact again.");
        }
        return contact.deviceId;
    }
    /**
     * Tells the relay that this device trusts another device. That device's calls can then wake this
     * device, and that device may learn whether this device is online.
     */
    async approveContact(deviceId) {
        const path = senderPath(deviceId);
        await this.#relay.json({ method: "PUT", path, body: { state: "approved" } });
    }
    /** Removes a contact from the store. Messages from that device then become unreadable. */
    removeContact(deviceId) {
        return this.#store.removeContact(deviceId);
    }
    /**
     * Encrypts and sends a message to the contact `to`. Returns the message id when a majority of
     * replicas has the message on disk.
     *
     * After a retryable error, the message may have been accepted. To retry without a duplicate,
     * send the same content with `{ id: error.id }`.
     */
    async send(to, content, options = {}) {
        const id = options.id ?? crypto.randomUUID();
        const envelope = toBase64(await this.encrypt(to, id, content));
        const body = { ...deliveryFields(to, id, options), content: envelope };
        const request = { path: "/api/v1/messages/send", body, transferBytes: envelope.length };
        await this.#relay.json(request).catch(rethrowWithId(id));
        return id;
    }
    /** Returns the encrypted bytes that `send` gives to the relay for the same arguments. */
    async encrypt(to, id, content) {
        checkId("message id", id);
        if (typeof content !== "string" && !ArrayBuffer.isView(content)) {
            throw new HeliographError("invalid_argument", "The content must be a string or Uint8Array.");
        }
        const plaintext = typeof content === "string" ? utf8(content) : new Uint8Array(content);
        return encryptMessage(this.#identity, await this.#findContact(to), id, plaintext);
    }
    /**
     * Yields the messages that wait in the device's mailbox, and then new messages as they arrive.
     *
     * The stream reconnects by itself, and yields each message once. A message stays on the relay
     * until the app calls its `ack()`, so the next stream yields unacknowledged messages again. The
     * stream ends when the loop is left or the client is closed. A client has one stream at a time.
     */
    async *messages() {
        if (this.#relay.scope.isClosed)
            throw closedError();
        if (this.#connection) {
            const message = "This client already has a `messages()` loop. End that loop first.";
            throw new HeliographError("already_receiving", message);
        }
        const [inbox, scope] = [new Inbox(), new Scope()];
        const remove = this.#relay.scope.onClose(() => scope.close());
        scope.onClose(() => inbox.close());
        this.#connection = new Connection(this.#relay, scope, this.#options, (frame) => {
            if (MAILBOX_TYPES.includes(frame.type))
                inbox.push(frame);
            if (frame.type === "video_signal")
                this.#receiveSignal(frame);
        });
        let failure;
        this.#connection.run().catch((error) => {
            if (!scope.isClosed)
                failure = error;
            scope.close();
        });
        try {
            for (let frame; (frame = await inbox.next());)
                yield await this.#toMessage(frame, inbox);
            if (failure)
                throw failure;
        }
        finally {
            remove();
            scope.close();
            this.#connection = undefined;
        }
    }
    /**
     * Encrypts and uploads a file for the contact `to`. Returns the file id when the relay has
     * accepted the whole file.
     *
     * After an error, send the same file with `{ uploadId: error.id }` to resume the upload.
     */
    async sendFile(to, content, options = {}) {
        if (!(content instanceof Blob)) {
            const message = "The file must be a Blob or File. In Node.js, use `fs.openAsBlob(path)`.";
            throw new HeliographError("invalid_argument", message);
        }
        const { uploadId = files.createUploadId(), name = content.name ?? "" } = options;
        const contact = await this.#findContact(to);
        const file = await files.encryptFile(this.#identity, contact, { content, name, uploadId });
        const fields = deliveryFields(to, uploadId, options);
        return files
            .upload(this.#relay, file, fields, options.onProgress)
            .catch(rethrowWithId(uploadId));
    }
    /** Downloads, decrypts and authenticates a file in memory. Does not acknowledge `message`. */
    async downloadFile(message, options = {}) {
        const parts = [];
        const write = (bytes) => void parts.push(new Blob([bytes]));
        const { name, sentAt } = await this.streamFile(message, write, options);
        return new File(parts, name, { lastModified: sentAt.getTime() });
    }
    /**
     * Downloads a file and passes its decrypted content to `write`, part by part.
     *
     * The file is complete and authentic only when this method returns. Discard the output if this
     * method throws.
     */
    async streamFile(message, write, options = {}) {
        const sender = await this.#findContact(message.sender);
        const encrypted = files.download(this.#relay, message, options);
        try {
            return await files.decryptFile(this.#identity, sender, encrypted, write);
        }
        finally {
            await encrypted.return(undefined);
        }
    }
    /**
     * Sends an encrypted signal, such as a WebRTC offer, to the `onSignal` callback of a contact.
     *
     * The relay does not store signals, so they arrive only if both devices are running
     * `messages()`. The exception is an offer to a device that has approved this device: the relay
     * holds the offer and the later signals for 45 s, until either device hangs up or the recipient
     * replies. Returns `false` if this device has no open WebSocket.
     */
    sendSignal(to, content, options = {}) {
        const sent = this.#outgoingSignals.then(async () => {
            const signal_id = crypto.randomUUID();
            const envelope = toBase64(await this.encrypt(to, signal_id, content));
            const frame = { type: "video_signal", recipient_id: to, signal_id, content: envelope };
            return this.#connection?.send({ ...frame, signal_type: options.type }) ?? false;
        });
        this.#outgoingSignals = sent.catch(() => { });
        return sent;
    }
    /** Returns the STUN and TURN servers that the relay's operator provides for WebRTC calls. */
    async iceServers() {
        const path = "/api/v1/gateway/status";
        const status = await this.#relay.json({ path });
        return status.capabilities.ice_servers ?? [];
    }
    /** Returns the saved contacts, ordered by device id. */
    async listContacts() {
        return (await this.#store.listContacts())
            .map((link) => ({ deviceId: parseContact(link).deviceId, link }))
            .sort((a, b) => (a.deviceId < b.deviceId ? -1 : 1));
    }
    /** Tells the relay to reject a device's messages and calls. */
    async blockContact(deviceId) {
        const path = senderPath(deviceId);
        await this.#relay.json({ method: "PUT", path, body: { state: "blocked" } });
    }
    /** Removes an approval or a block, so that the sender policy applies to the device. */
    async resetContact(deviceId) {
        await this.#relay.json({ method: "DELETE", path: senderPath(deviceId) });
    }
    /** Returns the policy for senders that are neither approved nor blocked. */
    async senderPolicy() {
        return (await this.#relay.json({ path: POLICY_PATH })).accept;
    }
    /** Sets the policy for senders that are neither approved nor blocked. */
    async setSenderPolicy(policy) {
        await this.#relay.json({ method: "PUT", path: POLICY_PATH, body: { accept: policy } });
    }
    /** Returns the relay's VAPID public key, which is the Push API's `applicationServerKey`. */
    async pushKey() {
        return (await this.#relay.json({ path: PUSH_PATH })).push_key;
    }
    /** Sets the device's Web Push subscription. Pass the result of `PushSubscription.toJSON()`. */
    async subscribePush(subscription) {
        await this.#relay.json({ method: "PUT", path: PUSH_PATH, body: subscription });
    }
    /** Deletes the device's push subscription, if it has one. */
    async unsubscribePush() {
        await this.#relay.json({ method: "DELETE", path: PUSH_PATH });
    }
    /**
     * Returns a new code with which `connect` can move this device id to a new key.
     *
     * Show the code to the user once, and do not store it on the device. The previous code stays
     * valid for 2 weeks, unless it is passed as `currentCode`.
     */
    async createRecoveryCode({ currentCode } = {}) {
        const digits = Array.from(randomBytes(16), (byte) => byte.toString(16).padStart(2, "0"));
        const code = digits.join("").match(/.{4}/g).join("-");
        const body = { new_code: code, recovery_code: currentCode };
        const request = { method: "PUT", path: "/api/v1/auth/recovery", body };
        if (currentCode === undefined)
            await this.#relay.jsonWithProof(request);
        else
            await this.#relay.json(request);
        return code;
    }
    /** Ends the message stream. Requests that are still in progress fail with `closed`. */
    async close() {
        this.#relay.scope.close();
    }
    async #findContact(deviceId) {
        const link = await this.#store.loadContact(deviceId);
        if (link !== undefined)
            return parseContact(link);
        throw new HeliographError("unknown_contact", `${JSON.stringify(deviceId)} is not a contact. Pass that device's contact link to ` +
            "`addContact` first.");
    }
    async #toMessage(frame, inbox) {
        const base = {
            // The relay changes `message_id` if another sender has already used the same id.
            id: (frame.type === "message" && frame.sender_message_id) || frame.message_id,
            sender: frame.sender_id,
            acceptedAt: new Date(frame.timestamp_ms),
            ack: async () => {
                const body = { seqs: [{ priority: frame.priority, seq: frame.seq }] };
                await this.#relay.json({ path: "/api/v1/messages/acknowledge", body });
                inbox.markAcknowledged(frame);
            },
        };
        if (frame.type === "receipt") {
            return { type: "receipt", ...base, receiptFor: frame.receipt_for, status: frame.status };
        }
        try {
            if (frame.content_lost || frame.content_missing) {
                const message = "The relay does not have the content. Ask the sender to send it again.";
                throw new HeliographError("content_lost", message);
            }
            if (frame.type === "file") {
                await this.#findContact(frame.sender_id);
                return { type: "file", ...base, fileId: frame.file_id, size: frame.size };
            }
            const envelope = fromBase64(frame.content);
            const bytes = await this.#decrypt(base.sender, base.id, envelope);
            return {
                type: "message",
                ...base,
                bytes,
                envelope,
                get text() {
                    return fromUtf8(bytes);
                },
            };
        }
        catch (error) {
            if (!(error instanceof HeliographError))
                throw error;
            return { type: "unreadable", ...base, reason: error.code, detail: error.message };
        }
    }
    async #decrypt(sender, id, envelope) {
        if (!startsWith(envelope, MESSAGE_MAGIC)) {
            throw new HeliographError("not_encrypted", "The sender did not encrypt the message.");
        }
        return decryptMessage(this.#identity, await this.#findContact(sender), id, envelope);
    }
    /** Signals are unreliable by design, so a signal that cannot be authenticated is dropped. */
    #receiveSignal(frame) {
        const { onSignal } = this.#options;
        if (!onSignal || this.#pendingSignals >= MAX_PENDING_SIGNALS)
            return;
        this.#pendingSignals++;
        const decrypted = this.#incomingSignals
            .then(() => this.#decrypt(frame.sender_id, frame.signal_id, fromBase64(frame.content)))
            .catch(() => undefined);
        this.#incomingSignals = decrypted;
        void decrypted.then((bytes) => {
            this.#pendingSignals--;
            if (bytes)
                onSignal(frame.sender_id, bytes);
        });
    }
}
function senderPath(deviceId) {
    checkId("device id", deviceId);
    const path = `/api/v1/contacts/${encodeURIComponent(deviceId)}`;
    if (path === POLICY_PATH)
        throw new HeliographError("invalid_argument", "Invalid device id.");
    return path;
}
function deliveryFields(to, id, options) {
    const { priority, ttlSeconds, receipt } = options;
    return { recipient_id: to, message_id: id, priority, ttl_seconds: ttlSeconds, receipt };
}
/** Concurrent requests can share the error of a failed registration, so each request copies it. */
const rethrowWithId = (id) => (error) => {
    if (!(error instanceof HeliographError))
        throw error;
    const { code, message, cause, status, retryAfterMs } = error;
    throw new HeliographError(code, message, {
        ...(cause ? { cause } : {}),
        status,
        retryAfterMs,
        id,
    });
};
