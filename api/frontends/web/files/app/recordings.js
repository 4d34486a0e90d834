// The voice messages that are being recorded or have not been sent. A recording is a draft of its
// chat, and stays until the user sends or discards it.

import { recordVoice } from "./media.js";

/** @import { History } from "./history.js" */
/** @typedef {{ recording?: { id: string, name: string, ms: number } }} Chat */

export class Recordings {
  #history;
  #onError;
  /**
   * The latest content of each chat's recording, which the user can send even if the disk is full.
   * @type {WeakMap<Chat, File>}
   */
  #files = new WeakMap();
  /** @type {{ chat: Chat, startedAt: number, stop: () => void, stopped: Promise<unknown> } | undefined} */
  #live;

  /**
   * @param {History} history
   * @param {(error: unknown) => void} onError Reports that a recording could not be saved.
   */
  constructor(history, onError) {
    this.#history = history;
    this.#onError = onError;
  }

  /**
   * Returns the length of a chat's recording and whether it continues, if the chat has a recording.
   * @param {Chat | undefined} chat
   */
  describe(chat) {
    if (chat && this.#live?.chat === chat) return { ms: Date.now() - this.#live.startedAt, isLive: true };
    return chat?.recording && { ms: chat.recording.ms, isLive: false };
  }

  /**
   * Records until `stop` is called, or until the system takes the microphone away.
   * @param {Chat} chat
   * @param {MediaStreamTrack} microphone
   */
  async record(chat, microphone) {
    const [id, startedAt] = [crypto.randomUUID(), Date.now()];
    const recorder = recordVoice(microphone, (/** @type {File} */ file) => {
      this.#files.set(chat, file);
      this.#history.saveRecording(chat, { id, name: file.name, ms: Date.now() - startedAt }, file).catch(this.#onError);
    });
    const live = (this.#live = { chat, startedAt, ...recorder });
    await live.stopped;
    if (this.#live === live) this.#live = undefined;
  }

  /** Turns the microphone off, and keeps the recording. */
  async stop() {
    this.#live?.stop();
    await this.#live?.stopped;
  }

  /**
   * Passes a chat's recording to `send`, and deletes it if that succeeds. Each attempt has the same id.
   * @param {Chat} chat
   * @param {(file: File, id: string) => Promise<unknown>} send
   */
  async take(chat, send) {
    if (this.#live?.chat === chat) await this.stop();
    const { recording } = chat;
    const content = recording && (this.#files.get(chat) ?? (await this.#history.loadRecording(chat)));
    if (recording && content) await send(new File([content], recording.name), recording.id);
    await this.discard(chat);
  }

  /** @param {Chat} chat */
  async discard(chat) {
    if (this.#live?.chat === chat) await this.stop();
    this.#files.delete(chat);
    await this.#history.saveRecording(chat, undefined, undefined);
  }
}
