// The part of the console test that checks alarms and runbooks.

import assert from "node:assert";

import { changeStatus, checkAppearance, confirm, openView } from "./console_support.mjs";

const occurrences = async (page, text) => (await page.locator("body").innerText()).split(text).length - 1;

// Raises a real alarm on all nodes, and follows the link to its runbook.
export async function checkRealAlarm(page, admin, definitions) {
  await admin("settings", { "turn-urls": ["turn:turn.example.org"] });
  const finding = page.getByRole("listitem").filter({ hasText: "Alarm config-drift on nodes 1, 2 and 3" });
  await finding.getByText(definitions["config-drift"].summary).waitFor();
  await finding.getByText("calls.turn-secret-file").waitFor();
  await page.getByText("Messages are accepted and delivered. 1 problem needs your attention.").waitFor();
  assert.equal(await occurrences(page, "config-drift"), 1);
  await checkAppearance(page, "alarm");

  await finding.getByRole("link", { name: "Runbook" }).click();
  // The runbook is far down on its page.
  const runbookIsInView = () => {
    const top = document.querySelector('article [id$="/config-drift"]')?.getBoundingClientRect().top;
    return top >= 0 && top < innerHeight;
  };
  await page.waitForFunction(runbookIsInView);
  await page.reload();
  await page.waitForFunction(runbookIsInView);
  await checkAppearance(page, "runbook");
  await page.goBack();
  await admin("settings", { "turn-urls": [] });
  await page.getByRole("heading", { name: "The cluster is healthy" }).waitFor();
}

// Adds one alarm of each kind to the status. The button for the clock still calls the real node.
export async function checkEveryAlarm(page, definitions) {
  const kinds = [...Object.keys(definitions), "not-invented-yet"];
  let detail = "If the wall clock is right, run `heliograph cluster clock confirm`.";
  await changeStatus(page, () => ({
    alarms: kinds.flatMap((kind) => [1, 2].map((group) => ({ node: 2, kind, group, detail }))),
    reasons: kinds.map((kind) => `node 2 has the alarm ${kind}`),
  }));
  await page.getByText(`${kinds.length} problems need your attention.`).waitFor();
  await page.getByText("more findings").click();
  for (const kind of kinds) {
    assert.equal(await occurrences(page, kind), 1, kind);
    const finding = page.locator(`#found-alarm-${kind}-on-node-2-shards-0-and-1`);
    const { summary, runbook } = definitions[kind] ?? { summary: "newer release", runbook: "runbooks/README" };
    await finding.getByText(summary).waitFor();
    assert.equal(await finding.getByRole("link", { name: "Runbook" }).getAttribute("href"), `#${runbook}`);
  }
  const buttons = () => page.locator("#findings").getByRole("button").allTextContents();
  assert.deepEqual(await buttons(), ["Drain"], "a fix that deletes data should have no button");

  detail = detail.replace("confirm", "reset");
  await page.getByRole("button", { name: "Reset the cluster's clock" }).click();
  await checkAppearance(page, "dialog");
  await confirm(page, "Reset");
  await page.getByText("The cluster's clock was reset.").waitFor();
  await page.unrouteAll({ behavior: "wait" });
  await page.getByRole("heading", { name: "The cluster is healthy" }).waitFor();
}

// Renders every embedded page, and follows every link on it and in `sources`, which is the console's
// source code.
export async function checkRunbooks(page, sources) {
  const named = [...sources.matchAll(/"#?((?:runbooks|guides)\/[\w/-]+)"/g)].map(([, fragment]) => fragment);
  assert(named.length > 10, "the console's links to runbooks should be found");
  const problems = await page.evaluate(async (named) => {
    const { showRunbook } = await import("./runbooks.js");
    const { default: pages } = await import("./runbook-pages.js");
    const [problems, links] = [[], new Set(named)];
    const words = (text) => text.replace(/[^a-z]/gi, "");
    for (const [path, markdown] of Object.entries(pages)) {
      const article = showRunbook(path).cloneNode(true);
      for (const { hash, origin } of article.querySelectorAll("a"))
        if (origin === location.origin) links.add(hash.slice(1));
      for (const note of article.querySelectorAll("small")) note.remove();
      if (words(article.textContent) !== words(markdown.replace(/<!--.*?-->|\]\(.*?\)|```\w*/gs, "")))
        problems.push(`${path} has lost text`);
      for (const code of article.querySelectorAll("code, pre")) code.remove();
      const [markup] = article.textContent.match(/.*([`*|<]|\]\(|^\s*(#|>|-|\d+\.) ).*/m) ?? [];
      if (markup) problems.push(`${path} has unsupported Markdown: ${markup}`);
    }
    return [...problems, ...[...links].filter((link) => !showRunbook(link)).map((link) => `${link} does not exist`)];
  }, named);
  assert.deepEqual(problems, []);

  await openView(page, "Runbooks");
  await page.getByRole("link", { name: "HeliographNodeDown" }).click();
  await page.getByRole("link", { name: "Kubernetes equivalents" }).first().click();
  await page.getByRole("heading", { name: "Commands on Kubernetes" }).and(page.locator(":focus")).waitFor();
  await checkAppearance(page, "runbook-index");
  await openView(page, "Overview");
}
