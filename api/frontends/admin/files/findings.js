// Renders the health summary and the list of findings.

import { actionButton } from "./actions.js";
import { $, element, show, setText } from "./elements.js";
import { capitalize, count } from "./format.js";

// Further findings are collapsed. A large cluster can have one finding for each node.
const MAX_OPEN_FINDINGS = 5;
const ICONS = { healthy: "✓", info: "›", warning: "!", critical: "✕" };

function renderStep({ instruction, command, action, isPrimary, link }, status) {
  const step = element("p", "", "", element("span", instruction));
  if (command) step.append(element("code", command));
  if (action) step.append(actionButton(action, status, isPrimary ? "" : "quiet"));
  if (link) step.append(Object.assign(element("a", "Show"), { href: link }));
  return step;
}

function renderFinding({ severity, label, text, steps }, status) {
  const description = element("p", "", "", element("b", `${capitalize(label)}.`));
  if (text) description.append(element("span", text));
  const item = element("li", "", "", description, ...steps.map((step) => renderStep(step, status)));
  item.id = `found-${label.replace(/\W+/g, "-")}`;
  item.dataset.severity = severity;
  return item;
}

export function showVerdict({ severity, headline, findings }, status) {
  $("#verdict").dataset.severity = severity;
  setText($("#headline"), headline);
  const items = findings.map((finding) => renderFinding(finding, status));
  const rest = items.splice(MAX_OPEN_FINDINGS);
  if (rest.length) {
    const summary = element("summary", count(rest.length, "more finding"));
    items.push(element("li", "", "", element("details", "", "", summary, element("ul", "", "", ...rest))));
  }
  show($("#findings"), ...items);
  document.title = `${ICONS[severity]} ${severity === "healthy" ? "Healthy" : capitalize(findings[0].label)} – Heliograph`;
}
