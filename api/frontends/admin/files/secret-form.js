// A form that creates a secret, which the node shows only once. After a success, the form cannot be
// submitted again until the operator edits it or dismisses the secret. A double click therefore
// creates one secret, however quickly the node responds.

import { announceChange } from "./actions.js";
import { button, element } from "./elements.js";
import { explain } from "./errors.js";

/**
 * Handles the submissions of `form`, and returns a function that dismisses the secret.
 * @param {HTMLFormElement} form
 * @param {HTMLElement} result The element that shows the secret or the error.
 * @param {(fields: Record<string, FormDataEntryValue>) => Promise<{ text: string, parts: Node[] }>} create
 *   Sends the request. Returns an instruction, and the secret with its buttons.
 * @returns {() => void}
 */
export function watchSecretForm(form, result, create) {
  const submitButton = /** @type {HTMLButtonElement} */ (form.querySelector("button"));
  let isSending = false;
  const unlock = () => {
    submitButton.disabled = isSending;
  };
  const dismiss = () => {
    result.replaceChildren();
    unlock();
  };
  const finish = () => {
    dismiss();
    form.querySelector("input")?.focus();
  };
  form.oninput = unlock;
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (submitButton.disabled) return;
    submitButton.disabled = isSending = true;
    try {
      const { text, parts } = await create(Object.fromEntries(new FormData(form)));
      result.replaceChildren(element("p", text, ""), element("p", "", "actions", ...parts, button("Done", finish)));
      parts.find((part) => part instanceof HTMLButtonElement)?.focus();
      form.reset();
    } catch (error) {
      result.replaceChildren(element("p", explain(error), "error"));
      submitButton.disabled = false;
    }
    isSending = false;
    // A request that failed may still have created the secret, which the list then shows.
    announceChange();
  };
  return dismiss;
}
