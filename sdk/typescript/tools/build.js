// Builds the package in dist/.
//
// There is only one compiled copy, in ES modules. The CommonJS entry points load it with `require`,
// because a second copy would have its own default session and its own error classes.

import { execFileSync } from "node:child_process";
import { copyFileSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { fileURLToPath } from "node:url";

process.chdir(fileURLToPath(new URL("..", import.meta.url)));
rmSync("dist", { recursive: true, force: true });
execFileSync("node_modules/.bin/tsc", ["--project", "tsconfig.build.json"], { stdio: "inherit" });

for (const entry of Object.values(JSON.parse(readFileSync("package.json", "utf8")).exports)) {
  if (!entry.require) continue;
  const target = `./${basename(entry.import)}`;
  writeFileSync(entry.require, `module.exports = require("${target}");\n`);
  writeFileSync(
    entry.require.replace(/\.cjs$/, ".d.cts"),
    `// @ts-ignore: The setting "module": "node16" assumes that require cannot load ES modules.\n` +
      `export * from "${target}";\n`,
  );
}
for (const name of ["LICENSE", "NOTICE"]) copyFileSync(`../../${name}`, `dist/${name}`);
