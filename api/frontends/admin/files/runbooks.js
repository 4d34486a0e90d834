// Shows the runbooks and guides that are embedded in the node. They are loaded with the console, so
// they stay readable when the node stops responding.

import { $, element } from "./elements.js";
import { renderMarkdown } from "./markdown.js";
import pages from "./runbook-pages.js";

// Returns a link for `href`, which appears on the page `from`. A page that is not embedded is named
// by its path in the source code.
function renderLink(from, content, href) {
  const link = (url) => Object.assign(element("a", "", "", ...content), { href: url });
  if (href.startsWith("https://")) return link(href);
  const { pathname, hash } = new URL(href, `file:///docs/${from}.md`);
  const path = pathname.replace(/^\/docs\/|\.md$/g, "");
  if (Object.hasOwn(pages, path)) return link(`#${path}${hash.replace("#", "/")}`);
  return element("span", "", "", ...content, " ", element("small", `(${pathname.slice(1)})`));
}

// Returns the path of the page and the anchor that `fragment` names. "runbooks/disk-space" names the
// runbook of an alert or alarm, on whichever page has that section.
function locate(fragment) {
  const [folder, name, anchor] = fragment.split("/");
  const hasSection = (path) => path.startsWith("runbooks/") && pages[path].includes(`\n## ${name}\n`);
  const page = folder === "runbooks" && Object.keys(pages).find(hasSection);
  return page ? [page, name.toLowerCase()] : [`${folder}/${name}`, anchor];
}

// Renders the page that `fragment` names, such as "guides/backup/restore-a-backup". Returns the
// heading that the fragment names, or else the whole view. Returns null if either does not exist.
export function showRunbook(fragment) {
  const [path, anchor] = locate(fragment);
  if (!Object.hasOwn(pages, path)) return null;
  const blocks = renderMarkdown(pages[path], `${path}/`, (content, href) => renderLink(path, content, href));
  $("#runbooks article").replaceChildren(...blocks);
  return anchor ? document.getElementById(`${path}/${anchor}`) : $("#runbooks");
}
