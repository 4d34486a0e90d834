// One connection of the SDK's client, from its start until the app goes offline or the stream fails.

import { isStorageFull } from "../errors.js";
import { baseUrl, fetchJson, fetchStatus, nodeUrls } from "../nodes.js";
import { Client, IndexedDbGroupStore, IndexedDbStore, MemoryStore } from "../sdk/index.js";
import { deriveDeviceId } from "./formats.js";

// Time for which the SDK retries a request. It covers a leader election, and is short enough for a
// user to wait for the error.
const RETRY_MS = 12_000;
// Pause before background work is tried again, after the SDK has given up.
const PAUSE_MS = 2000;

// Resolves after `ms`, or as soon as `signal` is aborted.
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", end);
  });
}

// Returns what the messenger needs to know about the relay. The result is saved, so that the
// messenger can start while the node that served it is down.
export async function discoverRelay() {
  const { capabilities } = await fetchStatus(baseUrl);
  const headers = { "X-MOSA-Timestamp": String(Math.floor(Date.now() / 1000)) };
  const { text } = await fetchJson(`${baseUrl}/api/v1/auth/challenge?device_id=page`, headers);
  return {
    urls: [...new Set([baseUrl, ...nodeUrls(capabilities)])],
    // The SDK normally rejects a name that differs from the URL's host. The messenger can trust any
    // host name, because the same relay served this page and the device registers nowhere else.
    gatewayName: text.split("\n")[0],
    registration: capabilities.registration,
    hasFiles: capabilities.files_enabled ?? true,
    hasCalls: capabilities.live_frames_enabled ?? true,
  };
}

// Creates the device's keys if necessary, and returns the device id that is derived from them.
export async function createDeviceId(storeName) {
  const secret = await new IndexedDbStore(storeName).loadOrCreateSecret(crypto.getRandomValues(new Uint8Array(32)));
  // A client that has an API key sends no request, and its link contains the public keys.
  const store = new MemoryStore();
  await store.loadOrCreateSecret(secret);
  await store.saveApiKey("unregistered", "none");
  return deriveDeviceId((await Client.connect(baseUrl, "unregistered", store)).contact);
}

export class Session {
  #controller = new AbortController();
  signal = this.#controller.signal;
  // The SDK's groups, after `openGroups`.
  groups;

  constructor(client) {
    this.client = client;
  }

  // Registers the device if necessary. A registered device connects without a request.
  static async connect(storeName, { deviceId, invite, relay }, { firstUrl, ...callbacks } = {}) {
    const urls = [...new Set([firstUrl ?? relay.urls[0], ...relay.urls])];
    const options = { ...callbacks, invite, gatewayName: relay.gatewayName, retryMs: RETRY_MS };
    return new Session(await Client.connect(urls, deviceId, new IndexedDbStore(storeName), options));
  }

  async openGroups(storeName) {
    const { loadMls } = await import("../mls/index.js");
    this.groups = await this.client.openGroups(await loadMls(), new IndexedDbGroupStore(storeName));
  }

  // Runs `action` until it succeeds, fails for a lasting reason, or the session ends.
  async retry(action) {
    for (;;) {
      this.signal.throwIfAborted();
      try {
        return await action();
      } catch (error) {
        if (!error.isRetryable || isStorageFull(error)) throw error;
        await sleep(Math.max(error.retryAfterMs ?? 0, PAUSE_MS), this.signal);
      }
    }
  }

  // Returns the groups that can carry the one-to-one chat with `user`.
  async directGroups(user) {
    const hasUser = ({ members }) => members.some((member) => member.user === user);
    return (await this.groups.list()).filter((info) => info.status === "active" && info.isDirect && hasUser(info));
  }

  // Returns the group with an id that another device has sent, or nothing.
  async findGroup(id) {
    return (await this.groups.list()).find((info) => info.id === id);
  }

  close() {
    this.#controller.abort();
    return this.client.close();
  }
}
