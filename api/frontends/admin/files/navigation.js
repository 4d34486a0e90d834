// Shows one view of the console at a time. The URL's fragment is the id of a section, and selects the
// view that contains the section. A fragment with a slash is the path of a runbook.

import { $ } from "./elements.js";
import { showRunbook } from "./runbooks.js";
import { may } from "./session.js";

// The view that is shown, or null before the caller is known.
let current = null;

// Calls `load` after each of `events` while `section` is shown. By default, these are the opening of
// its view, each change that the operator makes, and each poll. A poll waits for the previous calls.
export function whenShown(section, load, events = ["navigated", "changed", "polled"]) {
  let running = 0;
  const run = async ({ type }) => {
    if (!current?.contains(section) || section.hidden || (type === "polled" && running)) return;
    running++;
    try {
      await load();
    } finally {
      running--;
    }
  };
  for (const type of events) addEventListener(type, run);
}

// Returns the link in the navigation that opens `view`. The links are in the order of the views.
const linkTo = (view) => $("nav").children[[...document.querySelectorAll(".view")].indexOf(view)];

// Returns the element that the fragment names, or the overview if the caller cannot see it.
function findTarget() {
  const fragment = location.hash.slice(1);
  const target = fragment.includes("/") ? showRunbook(fragment) : document.getElementById(fragment);
  const view = target?.closest(".view");
  return view && may(linkTo(view).dataset.role) ? target : $("#overview");
}

// Shows the view that the fragment selects, and returns the element that the fragment names.
export function showView() {
  const target = findTarget();
  const previous = current;
  current = target.closest(".view");
  for (const view of document.querySelectorAll(".view")) {
    view.hidden = view !== current;
    linkTo(view).ariaCurrent = view === current ? "page" : null;
  }
  $("#console").dataset.overview = current.id === "overview";
  if (current !== previous) dispatchEvent(new Event("navigated"));
  return target;
}

export function watchNavigation() {
  addEventListener("hashchange", () => {
    const target = showView();
    // Keyboard and screen reader users continue in the new view.
    const start = target.id === "overview" ? $("#verdict") : target;
    start.tabIndex = -1;
    start.focus({ preventScroll: true });
    if (target === current || target === current.firstElementChild) scrollTo(0, 0);
    else target.scrollIntoView();
  });
}
