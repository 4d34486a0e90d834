// The loader for browsers and bundlers.

import init, { Driver } from "./wasm/heliograph_mls.js";

export async function loadMls(source) {
  try {
    await init({ module_or_path: source });
  } catch (cause) {
    const message = `Cannot load heliograph_mls_bg.wasm (${cause.message}).`;
    throw Object.assign(new Error(message, { cause }), { code: "module_missing" });
  }
  return { Driver };
}
