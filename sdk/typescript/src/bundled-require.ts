/**
 * Lets `undici` load Node's modules inside a bundle in the ES module format.
 *
 * `undici` is a CommonJS package. In such a bundle, esbuild replaces its `require` with a function
 * that throws unless there is a global one. Everywhere else, this module does nothing.
 */

import { createRequire } from "node:module";

try {
  if (typeof require === "function") require("node:os");
} catch {
  Object.assign(globalThis, { require: createRequire(import.meta.url) });
}
