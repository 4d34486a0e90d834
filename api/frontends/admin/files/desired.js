// Shows the state that `heliograph cluster apply` has declared beside the actual state.

import { $, element, show } from "./elements.js";

const isSetting = ({ key }) => key.startsWith("settings.");
const differs = ({ desired, actual }) => desired !== actual;

function renderTable(comparisons) {
  const heading = (text, scope) => Object.assign(element("th", text), { scope });
  const rows = comparisons.map((comparison) => {
    const { key, desired, actual } = comparison;
    const cells = [element("td", desired), element("td", actual, differs(comparison) ? "differs" : "")];
    return element("tr", "", "", heading(key.replace("settings.", ""), "row"), ...cells);
  });
  const head = element("tr", "", "", ...["Key", "Desired", "Actual"].map((text) => heading(text, "col")));
  return element("table", "", "", element("thead", "", "", head), element("tbody", "", "", ...rows));
}

export function showDesired({ desired }) {
  const container = $("#desired > div");
  if (!desired) {
    const command = element("code", "heliograph cluster apply");
    return show(container, element("p", "", "", "No desired state is stored. Declare one with ", command, "."));
  }
  const { converged, comparisons, waiting } = desired;
  const shown = comparisons.filter((comparison) => !isSetting(comparison) || differs(comparison));
  const parts = shown.length ? [renderTable(shown)] : [];
  if (shown.some(isSetting))
    parts.push(element("p", "An operator has changed these settings. The next apply restores the desired values."));
  else if (converged) parts.push(element("p", "The cluster has reached the desired state."));
  if (!converged) {
    const reasons = waiting.map((reason) => element("li", reason));
    parts.push(element("p", "The cluster is waiting:"), element("ul", "", "rows", ...reasons));
  }
  return show(container, ...parts);
}
