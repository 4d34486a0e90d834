// Access to the stores in fixtures/format-2/clients.

import { cpSync, globSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const FIXTURES = join(import.meta.dirname, "../../../../fixtures/format-2/clients");

export const readFixture = (sdk, name) => JSON.parse(readFileSync(join(FIXTURES, sdk, name)));

/** Returns a temporary copy of an SDK's store, whose API key is valid for the relay at `url`. */
export function copyStore(t, sdk, url) {
  const store = mkdtempSync(join(tmpdir(), "heliograph-store-"));
  t.after(() => rmSync(store, { recursive: true }));
  cpSync(join(FIXTURES, sdk, "store"), store, { recursive: true });
  const apiKey = join(store, globSync("*.api-key", { cwd: store })[0]);
  const savedUrl = readFixture(sdk, "expected.json").url;
  writeFileSync(apiKey, readFileSync(apiKey, "utf8").replace(savedUrl, url));
  return store;
}
