// A connection on which the relay pushes frames. It reconnects until its scope is closed.
import { checkCertificate, isCertificateError } from "./certificate.js";
import { HeliographError } from "./errors.js";
import { DEFAULT_HEARTBEAT_MS } from "./nodes.js";
import { REQUEST_TIMEOUT_MS, isApiKeyRejected, isClientError } from "./relay.js";
import { backoffMs } from "./scope.js";
/** A client with several URLs pings more often, because it has another node to move to. */
const EARLY_PINGS_PER_HEARTBEAT = 3;
/** With 32 heartbeat intervals, the largest message can arrive over a link of 12 kbit/s. */
const MAX_REPLY_INTERVALS = 32;
/** The user of a page that has just resumed is waiting, and a reconnect costs little. */
const RESUME_PROBE_MS = 3000;
const [MIN_BACKOFF_MS, MAX_BACKOFF_MS] = [100, 2500];
/** WebSocket close codes for an API key that is invalid or was revoked. */
const KEY_REJECTED_CODES = [3000, 4401];
/** WebSocket close codes for protocol errors, and for a banned device. */
const PERMANENT_CODES = [1002, 1003, 1007, 3003];
export class Connection {
    #relay;
    #scope;
    #options;
    #onFrame;
    /** The transport, while it is authenticated. */
    #transport;
    /**
     * The number of heartbeat intervals that a probe may take. A WebSocket shows nothing of a frame
     * until the frame is complete, so a slow link can look dead. Each timeout doubles this number.
     */
    #replyIntervals = 1;
    constructor(relay, scope, options, onFrame) {
        this.#relay = relay;
        this.#scope = scope;
        this.#options = options;
        this.#onFrame = onFrame;
    }
    /** Sends a frame. Returns `false` if there is no authenticated connection. */
    send(frame) {
        this.#transport?.send(frame);
        return this.#transport !== undefined;
    }
    /** Stays connected until the scope is closed. Throws if a reconnect would not help. */
    async run() {
        let failures = 0;
        let isKeyNew = false;
        const untrusted = new Set();
        while (!this.#scope.isClosed) {
            const [{ url }, { apiKey }] = [this.#relay.nodes, this.#relay];
            let mustStay = false;
            try {
                await this.#connect(url, apiKey, () => {
                    [failures, isKeyNew] = [0, false];
                    untrusted.clear();
                    this.#options.onConnectionChange?.(url);
                });
            }
            catch (error) {
                mustStay = isClientError(error);
                if (isApiKeyRejected(error) && !isKeyNew) {
                    isKeyNew = await this.#relay.renewApiKey(apiKey).then(() => true, ignoreIfRetryable);
                }
                else if (!isCertificateError(error) ||
                    untrusted.add(url).size === this.#relay.nodes.count) {
                    ignoreIfRetryable(error);
                }
            }
            if (this.#scope.isClosed)
                return;
            if (!mustStay)
                this.#relay.nodes.failOver(url);
            await this.#scope.sleep(backoffMs(failures++, MIN_BACKOFF_MS, MAX_BACKOFF_MS));
        }
    }
    /** Connects once, and returns when the connection has ended. */
    async #connect(url, apiKey, onAuthenticated) {
        const heartbeatMs = this.#options.heartbeatMs ?? DEFAULT_HEARTBEAT_MS;
        let end = () => { };
        const ended = new Promise((resolve) => (end = resolve));
        let timer;
        const setTimer = (ms, action) => {
            clearTimeout(timer);
            timer = setTimeout(action, ms);
        };
        const giveUp = () => {
            this.#replyIntervals = Math.min(2 * this.#replyIntervals, MAX_REPLY_INTERVALS);
            end();
        };
        // Browsers cannot send a Ping. The relay responds to this frame with an `unknown_type` error.
        const ping = () => this.send({ type: "ping" });
        const probe = () => {
            ping();
            setTimer(heartbeatMs * this.#replyIntervals, giveUp);
        };
        let clockOffsetMs = 0;
        const transport = openWebSocket(url, apiKey, {
            onAuthenticated: (serverTime) => {
                if (serverTime)
                    clockOffsetMs = serverTime * 1000 - Date.now();
                this.#transport = transport;
                onAuthenticated();
            },
            onTraffic: () => {
                setTimer(heartbeatMs, probe);
                monitor.onTraffic();
            },
            onFrame: (json) => {
                const frame = JSON.parse(json);
                if (frame.type === "error" && frame.code === "unknown_type")
                    this.#replyIntervals = 1;
                // A call offer that expired in the socket of a suspended app must not ring.
                const expiresMs = frame.offer_expires_ms;
                const isExpired = typeof expiresMs === "number" && expiresMs <= Date.now() + clockOffsetMs;
                if (frame.type !== "video_signal" || !isExpired)
                    this.#onFrame(frame);
            },
            onEnd: end,
        });
        const monitor = monitorNode(this.#relay.nodes, url, heartbeatMs, ping, () => end());
        setTimer(Math.min(REQUEST_TIMEOUT_MS, 2 * heartbeatMs), () => end());
        const remove = this.#scope.onClose(end);
        // A phone takes the network away from a suspended page without closing its sockets.
        const onResume = () => document.hidden || (ping() && setTimer(RESUME_PROBE_MS, () => end()));
        globalThis.document?.addEventListener("visibilitychange", onResume);
        const error = await ended;
        globalThis.document?.removeEventListener("visibilitychange", onResume);
        remove();
        monitor.stop();
        clearTimeout(timer);
        transport.close();
        if (this.#transport) {
            this.#transport = undefined;
            this.#options.onConnectionChange?.(undefined);
        }
        if (error)
            throw error;
    }
}
/** Watches the node of a connection whenever a reply is due, and calls `leave` to move away. */
function monitorNode(nodes, url, heartbeatMs, ping, leave) {
    const remove = nodes.onAbandon(url, "streams", leave);
    let stopWatching = nodes.watch(url);
    let timer;
    const onSilence = () => {
        ping();
        stopWatching = nodes.watch(url);
    };
    return {
        onTraffic() {
            stopWatching();
            clearTimeout(timer);
            if (nodes.count > 1)
                timer = setTimeout(onSilence, heartbeatMs / EARLY_PINGS_PER_HEARTBEAT);
            void nodes.considerReturn(url);
        },
        stop() {
            stopWatching();
            clearTimeout(timer);
            remove();
        },
    };
}
function ignoreIfRetryable(error) {
    if (error instanceof HeliographError && error.isRetryable)
        return false;
    throw error;
}
function openWebSocket(url, token, listener) {
    const socket = new WebSocket(`${url.replace(/^http/, "ws")}/ws`);
    const send = (frame) => socket.send(JSON.stringify(frame));
    const controller = new AbortController();
    let isAuthenticated = false;
    // Without `ack`, the relay would take the platform's automatic Pongs as acknowledgments.
    socket.onopen = () => send({ type: "auth", token, ack: "explicit" });
    socket.onmessage = ({ data }) => {
        try {
            listener.onTraffic();
            if (isAuthenticated)
                return listener.onFrame(data);
            const frame = JSON.parse(data);
            isAuthenticated = frame.type === "auth_success";
            if (isAuthenticated)
                listener.onAuthenticated(frame.server_time);
        }
        catch (error) {
            listener.onEnd(error);
        }
    };
    // A failed handshake may be a certificate error, so ignore its `close` event and check.
    socket.onerror = () => {
        if (isAuthenticated)
            return listener.onEnd();
        socket.onerror = socket.onclose = null;
        void checkCertificate(url, controller.signal).then(listener.onEnd);
    };
    socket.onclose = ({ code }) => listener.onEnd(closeError(code));
    return {
        send,
        close() {
            socket.onopen = socket.onmessage = socket.onerror = socket.onclose = null;
            socket.close();
            controller.abort();
        },
    };
}
function closeError(code) {
    if (KEY_REJECTED_CODES.includes(code)) {
        return new HeliographError("token_invalid", "The relay rejected the API key.", { status: 401 });
    }
    if (!PERMANENT_CODES.includes(code))
        return undefined;
    return code === 3003
        ? new HeliographError("device_banned", "The relay's operator has banned this device.")
        : new HeliographError("protocol_error", `The relay closed the WebSocket (code ${code}).`);
}
