// Generates TypeScript types from a node's OpenAPI document, type-checks generated.ts in strict
// mode, and runs it. Usage: generated.js NODE_URL
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");

const url = process.argv[2].replace(/\/$/, "");
const packages = process.env.NODE_PATH;
// Work next to node_modules, so that the tools can find the packages.
const home = fs.mkdtempSync(path.join(packages, "..", "generated-"));
const run = (...command) => execFileSync("node", command, { cwd: home, encoding: "utf8" });
const tool = (name) => path.join(packages, ".bin", name);
try {
  fs.copyFileSync(path.join(__dirname, "generated.ts"), path.join(home, "main.ts"));
  run(tool("openapi-typescript"), `${url}/openapi.json`, "--output", "heliograph.ts");
  run(tool("tsc"), "--strict", "--noUncheckedIndexedAccess", "--module", "nodenext", "--target", "es2022",
    "--skipLibCheck", "main.ts");
  process.stdout.write(run("main.js", url));
} catch (error) {
  process.stderr.write(error.stdout ?? "");
  throw error;
} finally {
  fs.rmSync(home, { recursive: true });
}
