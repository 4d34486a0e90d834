// The form that sends a text to a radio or to a channel, with its byte counter.

import { bindAction } from "../actions.js";
import { submitOnEnter } from "../chat-view.js";

// Maximum text length that fits in one radio packet, with headers and encryption overhead.
const MAX_TEXT_BYTES = 200;

/** @param {string} text */
const byteLength = (text) => new TextEncoder().encode(text).length;

/**
 * Sets up a form, and returns the function to call when its text or its limit has changed.
 * @param {HTMLFormElement} form
 * @param {object} options
 * @param {() => string} options.readText Returns the text as it will be sent.
 * @param {() => string | false} options.senderName Returns the name that the relay puts before an
 *   unencrypted text, which counts toward the limit.
 * @param {(text: string) => unknown} options.send
 */
export function initCompose(form, { readText, senderName, send }) {
  const input = /** @type {HTMLTextAreaElement} */ (form.querySelector("textarea"));
  const counter = /** @type {HTMLOutputElement} */ (form.querySelector("output"));
  const button = /** @type {HTMLButtonElement} */ (form.querySelector(":scope > button"));
  const measure = () => {
    const [length, name] = [byteLength(readText()), senderName()];
    const limit = MAX_TEXT_BYTES - (name ? byteLength(`${name} [web]: `) : 0);
    return { length, limit, canSend: length > 0 && length <= limit && !input.readOnly };
  };
  const update = () => {
    const { length, limit, canSend } = measure();
    counter.textContent = length ? `${length} / ${limit}` : "";
    input.ariaInvalid = String(length > limit);
    button.disabled = !canSend;
  };
  input.oninput = update;
  submitOnEnter(input);
  bindAction(form, async () => {
    if (measure().canSend) await send(readText());
    // The button is enabled when this action ends, so the update must come after that.
    setTimeout(update);
  });
  return update;
}
