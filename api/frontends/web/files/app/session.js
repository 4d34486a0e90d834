// One connection of the SDK's client, from its start until the app goes offline or the stream fails.

import { failure, isStorageFull } from "../errors.js";
import { baseUrl, fetchJson, fetchRelayStatus, nodeUrls } from "../nodes.js";
import { Client, IndexedDbStore } from "../sdk/index.js";
import { createQueue } from "./vault.js";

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
  const { capabilities, url } = await fetchRelayStatus();
  const clockOffsetMs = capabilities.server_time * 1000 - Date.now();
  const headers = { "X-MOSA-Timestamp": String(capabilities.server_time) };
  const { text } = await fetchJson(`${url}/api/v1/auth/challenge?device_id=page`, headers);
  return {
    urls: [...new Set([baseUrl, ...nodeUrls(capabilities)])],
    // The SDK normally rejects a name that differs from the URL's host. The messenger can trust any
    // host name, because the same relay served this page and the device registers nowhere else.
    gatewayName: text.split("\n")[0],
    registration: capabilities.registration,
    allowsGuests: capabilities.limits.guests_per_user > 0,
    clockOffsetMs,
    hasFiles: capabilities.files_enabled ?? true,
    hasCalls: capabilities.live_frames_enabled ?? true,
  };
}

// Returns the state of a group, even if the SDK has forgotten the group.
export async function groupInfo(group) {
  try {
    return await group.info();
  } catch (error) {
    if (error.code !== "group_not_found") throw error;
    return { id: group.id, name: null, members: [], unsent: [], status: "removed" };
  }
}

let mlsModule;

// Loads the MLS module once. The demo has no module, so it is imported only when it is needed.
export function loadMls() {
  mlsModule ??= import("../mls/index.js").then(({ loadMls }) => loadMls());
  return mlsModule.catch((cause) => {
    mlsModule = undefined;
    throw failure("unreachable", cause);
  });
}

export class Session {
  #controller = new AbortController();
  signal = this.#controller.signal;
  // The SDK's groups and their store, after `openGroups`.
  groups;
  groupStore;
  // Runs the tasks that must not overlap, such as two that would each create a group.
  inTurn = createQueue();

  client;
  #connection = Promise.withResolvers();

  // Registers the device if necessary. A registered device connects without a request.
  static async connect(storeName, { deviceId, invite, relay }, { firstUrl, ...others } = {}) {
    const [session, urls] = [new Session(), [...new Set([firstUrl ?? relay.urls[0], ...relay.urls])]];
    const onConnectionChange = (node) => {
      if (node) session.#connection.resolve();
      else session.#connection = Promise.withResolvers();
      others.onConnectionChange?.(node);
    };
    const options = { ...others, onConnectionChange, invite, gatewayName: relay.gatewayName, retryMs: RETRY_MS };
    session.client = await Client.connect(urls, deviceId, new IndexedDbStore(storeName), options);
    return session;
  }

  // Resolves when the message stream is connected. Never resolves after the session has ended.
  connected() {
    return this.#connection.promise;
  }

  async openGroups(store) {
    this.groupStore = store;
    this.groups = await this.client.openGroups(await loadMls(), store);
  }

  // Runs `action` until it succeeds, fails for a lasting reason, or the session ends. An error for
  // which `isFinal` returns `true` counts as lasting.
  async retry(action, isFinal) {
    for (;;) {
      this.signal.throwIfAborted();
      try {
        return await action();
      } catch (error) {
        if (!error.isRetryable || isStorageFull(error) || isFinal?.(error)) throw error;
        await sleep(Math.max(error.retryAfterMs ?? 0, PAUSE_MS), this.signal);
      }
    }
  }

  // Sends the messages that the SDK still holds for `group`. Returns the error that has stopped this,
  // which can also be another group's. Throws the error if it is temporary.
  async flush(group) {
    if (!(await group.info()).unsent.length) return undefined;
    return this.groups.sync().catch(async (error) => {
      if (error.isRetryable && (await group.info()).unsent.length) throw error;
      return error;
    });
  }

  // Returns the groups that can carry the one-to-one chat with `user`.
  async directGroups(user) {
    const hasUser = ({ members }) => members.some((member) => member.user === user);
    return (await this.groups.list()).filter((info) => info.status === "active" && info.isDirect && hasUser(info));
  }

  close() {
    this.#controller.abort();
    return this.client.close();
  }
}
