/**
 * Fault injection that makes a chosen statement of an adapter throw an error.
 *
 * `instrument` registers a module loader hook, which inserts a call before each statement in
 * the functions of the adapter's modules.
 */

import { type LoadFnOutput, registerHooks } from "node:module";
import { basename } from "node:path";

import { type Node, parse } from "acorn";

const globals = globalThis as { haltgateOnStatement?: (statement: string) => void };

/** Instruments the modules whose URLs start with one of `urls`, unless they are already loaded. */
export function instrument(urls: string[]): void {
  registerHooks({ load: (url, context, next) => addHooks(urls, url, next(url, context)) });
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
