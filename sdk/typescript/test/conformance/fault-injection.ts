/**
 * Fault injection that makes a chosen statement of an adapter throw an error.
 *
 * `instrument` registers a module loader hook, which inserts a call before each statement in
 * the functions of the adapter's modules.
 */

import module, { type LoadFnOutput, type LoadHook } from "node:module";
import { basename } from "node:path";

import { type Node, parse } from "acorn";

const globals = globalThis as { haltgateOnStatement?: (statement: string) => void };
// The beginnings of the URLs to instrument. Only the loader's copy of this module has them.
let prefixes: string[] = [];

/** Instruments the modules whose URLs start with one of `urls`, unless they are already loaded. */
export function instrument(urls: string[]): void {
  // If Node has synchronous hooks, a TypeScript loader uses them, and must run before this hook.
  const { registerHooks } = module as { registerHooks?: (hooks: object) => void };
  if (!registerHooks || !canMixHooks()) return module.register(import.meta.url, { data: urls });
  registerHooks({
    load: (url: string, context: object, next: (url: string, context: object) => LoadFnOutput) =>
      addHooks(urls, url, next(url, context)),
  });
}

/** Before these versions of Node, tsx uses asynchronous hooks, which a synchronous hook breaks. */
function canMixHooks(): boolean {
  const { node } = process.versions;
  const first = ["22.22.3", "24.11.1"].find((version) => parseInt(version) === parseInt(node));
  return node.localeCompare(first ?? "25.1.0", "en", { numeric: true }) >= 0;
}

/** Returns the instrumented statements that `run` executes, and makes `fault` throw. */
export async function traceStatements(
  fault: string | undefined,
  run: () => Promise<unknown>,
): Promise<Set<string>> {
  const executed = new Set<string>();
  const injected = new Error("fault injected by the conformance suite");
  globals.haltgateOnStatement = (statement) => {
    executed.add(statement);
    if (statement === fault) throw injected;
  };
  // A fault in an event listener or a background task has no caller that could catch it.
  const ignoreInjected = (error: unknown) => {
    if (error !== injected) throw error;
  };
  process.on("uncaughtException", ignoreInjected);
  try {
    await run();
    return executed;
  } finally {
    globals.haltgateOnStatement = undefined;
    await new Promise(setImmediate);
    process.off("uncaughtException", ignoreInjected);
  }
}

/** The loader hook that receives the data from `instrument`. */
export function initialize(urls: string[]): void {
  prefixes = urls;
}

/** The loader hook that instruments a module. */
export const load: LoadHook = async (url, context, nextLoad) =>
  addHooks(prefixes, url, await nextLoad(url, context));

function addHooks(urls: string[], url: string, loaded: LoadFnOutput): LoadFnOutput {
  if (!urls.some((prefix) => url.startsWith(prefix))) return loaded;
  let source = Buffer.from(loaded.source as string).toString();
  const tree = parse(source, { ecmaVersion: "latest", sourceType: "module" });
  for (const start of [...statementOffsets(tree)].sort((a, b) => b - a)) {
    const label = JSON.stringify(`${basename(url)}:${start} (${source.slice(start, start + 24)})`);
    const hook = `;globalThis.haltgateOnStatement?.(${label});`;
    source = source.slice(0, start) + hook + source.slice(start);
  }
  return { ...loaded, source };
}

/** Yields the offset of each statement that is in a block. */
function* statementOffsets(node: unknown): Generator<number> {
  if (typeof node !== "object" || node === null) return;
  if ("type" in node && node.type === "BlockStatement" && "body" in node) {
    yield* (node.body as Node[]).map((statement) => statement.start);
  }
  for (const child of Object.values(node)) yield* statementOffsets(child);
}
