// The few controls that a test needs to run unchanged in Chromium, Firefox and WebKit.
//
// Playwright drives the first two. It cannot drive the system's WebKitGTK, which speaks WebDriver.

const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { mkdtempSync, rmSync, writeFileSync } = require("node:fs");
const { createServer } = require("node:net");
const { tmpdir } = require("node:os");
const { setTimeout: sleep } = require("node:timers/promises");
const { launch, launchFirefox } = require("./browser.js");

// A leader election and the retries after it can take this long on a busy machine.
const TIMEOUT_MS = 90_000;
const POLL_INTERVAL_MS = 200;

/** Repeats `attempt` until it returns a true value without an error, and returns that value. */
async function eventually(what, attempt) {
  let cause;
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(POLL_INTERVAL_MS)) {
    const result = await attempt().catch((error) => void (cause = error));
    if (result) return result;
  }
  throw new Error(`timed out waiting for ${what}`, { cause });
}

async function playwrightWindow(browser) {
  const page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  return {
    goto: (url) => page.goto(url),
    reload: () => page.reload(),
    evaluate: (action, argument) => page.evaluate(action, argument),
    click: (selector) => page.locator(selector).first().click(),
    type: (selector, text) => page.locator(selector).first().fill(text),
    attach: (selector, path) => page.locator(selector).setInputFiles(path),
    screenshot: () => page.screenshot(),
    close: () => browser.close(),
  };
}

async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await server[Symbol.asyncDispose]();
  return port;
}

// One driver serves one window, which has its own storage.
async function webKitWindow(isPrivate) {
  const profile = mkdtempSync(`${tmpdir()}/webkit-`);
  const options = isPrivate ? undefined : { binary: `${__dirname}/webkit_window.py`, args: [profile] };
  const port = await freePort();
  const command = ["--auto-servernum", "--server-args=-screen 0 1280x900x24", "WebKitWebDriver", `--port=${port}`];
  // The process group lets `close` end the X server and the browser too.
  const driver = spawn("xvfb-run", command, { detached: true, stdio: "ignore", env: { ...process.env, no_proxy: "*" } });
  await once(driver, "spawn");
  let base = `http://127.0.0.1:${port}`;
  const call = async (path, body) => {
    const request = body && { method: "POST", body: JSON.stringify(body) };
    const response = await fetch(base + path, { ...request, signal: AbortSignal.timeout(TIMEOUT_MS) });
    const { value } = await response.json();
    if (!response.ok) throw new Error(`${value.error}: ${value.message}`);
    return value;
  };
  const close = () => {
    process.kill(-driver.pid);
    rmSync(profile, { recursive: true, maxRetries: 10 });
  };
  try {
    await eventually("WebKitWebDriver", () => call("/status"));
    const capabilities = { alwaysMatch: { "webkitgtk:browserOptions": options } };
    base += `/session/${(await call("/session", { capabilities })).sessionId}`;
    await call("/window/rect", { width: 1200, height: 860 });
  } catch (error) {
    close();
    throw error;
  }
  const onElement = (selector, action, body) =>
    eventually(selector, async () => {
      const [id] = Object.values(await call("/element", { using: "css selector", value: selector }));
      await call(`/element/${id}/${action}`, body);
      return true;
    });
  const type = (selector, text) => onElement(selector, "value", { text });
  return {
    goto: (url) => call("/url", { url }),
    reload: () => call("/refresh", {}),
    evaluate: (action, argument = null) =>
      call("/execute/sync", { script: `return (${action})(arguments[0])`, args: [argument] }),
    click: (selector) => onElement(selector, "click", {}),
    type,
    attach: type,
    screenshot: async () => Buffer.from(await call("/screenshot"), "base64"),
    close,
  };
}

const LAUNCHERS = {
  chromium: async () => playwrightWindow(await launch()),
  firefox: async () => playwrightWindow(await launchFirefox()),
  webkit: () => webKitWindow(false),
  "private-webkit": () => webKitWindow(true),
};

/** Opens a window of the browser `name`, with empty storage. The caller must close it. */
async function openWindow(name) {
  const window = await LAUNCHERS[name]();
  const shows = ([selector, text]) =>
    [...document.querySelectorAll(selector)].some((it) => it.checkVisibility() && it.textContent.includes(text));
  return {
    ...window,
    /** Waits until a visible element matches `selector` and contains `text`. */
    async waitFor(selector, text = "") {
      await eventually(`${selector} with "${text}"`, () => window.evaluate(shows, [selector, text])).catch(
        async (error) => {
          const shown = await window.evaluate(() => document.body.innerText.replace(/\s+/g, " ").slice(0, 1000));
          throw new Error(`${error.message}. The page shows: ${shown}`);
        },
      );
    },
    /** Saves a screenshot, if the variable SCREENSHOTS names a directory. */
    async saveScreenshot(view) {
      const { SCREENSHOTS } = process.env;
      if (SCREENSHOTS) writeFileSync(`${SCREENSHOTS}/${name}-${view}.png`, await window.screenshot());
    },
  };
}

module.exports = { openWindow };
