/** What must happen before the package `undici` is loaded. */

import { createRequire } from "node:module";

// The first copy of `undici` supplies the dispatcher of the global `fetch`. This loads Node's own
// copy, so that importing this package does not change how the program's requests are sent.
Reflect.get(globalThis, "Response");

// `undici` is a CommonJS package. In a bundle in the ES module format, esbuild replaces its `require`
// with a function that throws unless there is a global one.
try {
  if (typeof require === "function") require("node:os");
} catch {
  // A module in a Cloudflare Worker has no URL.
  Object.assign(globalThis, { require: createRequire(import.meta.url ?? "/") });
}
