// Connects the pages' buttons and forms to their actions, so that an impatient user cannot run an
// action twice.

import { errorMessage } from "./errors.js";

/**
 * @typedef {object} ActionOptions
 * @property {string | (() => string | false | undefined)} [question] The question that the user must
 *   confirm first. Every action that cannot be undone has one.
 * @property {(error: any) => void} [onError] Shows an error. The default is an alert.
 */

/**
 * The controls whose action is running. A page may bind or enable a control again in that time.
 * @type {WeakSet<HTMLElement>}
 */
const running = new WeakSet();

/** @param {any} error */
const alertError = (error) => alert(errorMessage(error));

/**
 * Returns whether an event is the second click of a double click. After a quick action, that click
 * would repeat the action, or hit the button that has moved into the same place.
 * @param {MouseEvent} event
 */
const isRepeated = (event) => event.detail > 1;

/**
 * Runs `action` when a button is clicked or a form is submitted. The button is disabled while the
 * action runs.
 * @param {HTMLButtonElement | HTMLFormElement} control
 * @param {() => unknown} action
 * @param {ActionOptions} [options]
 */
export function bindAction(control, action, { question, onError = alertError } = {}) {
  /** @param {HTMLButtonElement | null} button */
  const run = async (button) => {
    if (running.has(control)) return;
    const text = typeof question === "function" ? question() : question;
    if (text && !confirm(text)) return;
    running.add(control);
    button?.toggleAttribute("disabled", true);
    try {
      await action();
    } catch (error) {
      onError(error);
    } finally {
      running.delete(control);
      button?.toggleAttribute("disabled", false);
    }
  };
  if (control instanceof HTMLButtonElement) {
    control.onclick = (event) => {
      if (!isRepeated(event)) run(control);
    };
    return;
  }
  const submitButton = () => /** @type {HTMLButtonElement | null} */ (control.querySelector("button:not([type=button])"));
  control.onclick = (event) => {
    if (isRepeated(event) && submitButton()?.contains(/** @type {Node} */ (event.target))) event.preventDefault();
  };
  control.onsubmit = (event) => {
    event.preventDefault();
    run(submitButton());
  };
}
