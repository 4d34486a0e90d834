// Helpers for the messenger's dialogs and forms.

import { bindAction } from "../../actions.js";
import { $ } from "../../dom.js";
import { errorMessage } from "../../errors.js";
import { translate } from "../../i18n.js";
import { formatLink } from "../formats.js";

// Time for which a button confirms that it has copied a link.
const CONFIRMATION_MS = 2000;
// A backlog arrives faster than a phone can draw it. Users do not notice this delay.
const RENDER_DELAY_MS = 40;

// Returns the element that shows the errors of `element`.
const errorArea = (element) => $("[role=alert]", element.closest("dialog, section, main"));

export function showError(element, error) {
  errorArea(element).textContent = errorMessage(error);
}

// Binds a button or a form to `action`, and shows its error in the same dialog or section. The user
// must first confirm the `question`, if there is one.
export function bind(control, action, question) {
  let area;
  const run = () => {
    area = errorArea(control);
    area.textContent = "";
    return action();
  };
  bindAction(control, run, { question, onError: (error) => (area.textContent = errorMessage(error)) });
}

export function openDialog(dialog) {
  $("[role=alert]", dialog).textContent = "";
  bindAction($(".close", dialog), () => dialog.close());
  if (!dialog.open) dialog.showModal();
}

// Shows a link as text and behind a button. A phone offers its apps, and other devices copy the
// link.
export function showLink(container, fields) {
  const [url, button] = [formatLink(fields), $(".copy-link", container)];
  const label = navigator.share ? translate("share_link") : translate("contact_copy");
  [$("input[readonly]", container).value, button.textContent] = [url, label];
  bind(button, async () => {
    if (navigator.share)
      return navigator.share({ url }).catch((error) => error.name === "AbortError" || Promise.reject(error));
    await navigator.clipboard.writeText(url);
    button.textContent = translate("contact_copied");
    setTimeout(() => (button.textContent = label), CONFIRMATION_MS);
  });
}

// Returns a function that calls `render` soon, but only once for a burst of changes.
export function throttle(render) {
  let timer;
  const run = () => {
    timer = undefined;
    render();
  };
  return () => (timer ??= setTimeout(run, RENDER_DELAY_MS));
}

// Shows one of the page's `main` elements.
export function showScreen(id) {
  for (const screen of document.querySelectorAll("main")) screen.hidden = screen.id !== id;
}
