// The loader for Node.js, whose `fetch` cannot read files.

import { readFile } from "node:fs/promises";

import { loadMls as load } from "./index.js";

export const loadMls = (source) =>
  load(source ?? readFile(new URL("./wasm/heliograph_mls_bg.wasm", import.meta.url)));
