/** Asks the person at the terminal whether a call may run. */

import { openSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { isatty, ReadStream, WriteStream } from "node:tty";

import { dumpJson } from "../json.js";
import type { ApprovalRequest } from "./approval-request.js";

// Input that arrives in this time was typed before the question, so it is not an answer.
const TYPE_AHEAD_MS = 100;
const MAX_ANSWER_LENGTH = 64;

/** Returns whether the program has a terminal, even if its standard input is redirected. */
export function hasTerminal(): boolean {
  if (isatty(0)) return true;
  try {
    new WriteStream(openSync("/dev/tty", "w")).destroy();
    return true;
  } catch {
    return false;
  }
}

/** Returns whether the answer is yes. It is no if the call stops waiting first. */
export async function prompt(request: ApprovalRequest): Promise<boolean> {
  const { signal } = request;
  if (signal.aborted) return false;
  // The program may be reading standard input too. A second reader would lose keys to it.
  const input = isatty(0) ? process.stdin : new ReadStream(openSync("/dev/tty", "r"));
  const screen = isatty(2) ? process.stderr : new WriteStream(openSync("/dev/tty", "w"));
  const wasFlowing = input.readableFlowing;
  try {
    input.resume();
    await sleep(TYPE_AHEAD_MS);
    if (signal.aborted) return false;
    screen.write(describe(request));
    const line = await readLine(input, signal);
    if (signal.aborted) screen.write("\nThe call is no longer waiting.\n");
    return /^y(es)?$/i.test(line.trim());
  } finally {
    if (!wasFlowing) input.pause();
    if (!isatty(0)) input.destroy();
    if (screen !== process.stderr) screen.end();
  }
}

/** Returns the question. It omits nothing, and a model's text cannot control the terminal. */
function describe({ tool, message, reason, estimate, params }: ApprovalRequest): string {
  const entries = Object.entries(params);
  const lines = [
    "",
    `Haltgate: a call to ${tool} needs your approval.`,
    `  Reason: ${message} (${reason})`,
    `  Estimated cost: $${estimate}`,
    entries.length > 0 ? "  Arguments:" : "  Arguments: none",
    ...entries.map(([name, value]) => `    ${JSON.stringify(name)}: ${dumpJson(value, false)}`),
    `Allow this call to ${tool}? [y/N] `,
  ];
  const escape = (char: string) => `\\u{${char.codePointAt(0)?.toString(16)}}`;
  return lines.map((line) => line.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escape)).join("\n");
}

/** Returns the next line, or an empty string if the input ends or `signal` is aborted. */
function readLine(input: ReadStream, signal: AbortSignal): Promise<string> {
  return new Promise((resolve) => {
    let line = "";
    const finish = (answer: string) => {
      input.off("data", read).off("end", cancel).off("error", cancel);
      signal.removeEventListener("abort", cancel);
      resolve(answer);
    };
    const cancel = () => finish("");
    // If the program has put the terminal into raw mode, the keys arrive one at a time.
    const read = (keys: Buffer | string) => {
      for (const key of String(keys)) {
        if (key === "\r" || key === "\n") return finish(line);
        if (key === "\x03" || key === "\x04") return cancel();
        line = key === "\x7f" ? line.slice(0, -1) : (line + key).slice(0, MAX_ANSWER_LENGTH);
      }
    };
    input.on("data", read).on("end", cancel).on("error", cancel);
    signal.addEventListener("abort", cancel);
    if (input.readableEnded) cancel();
  });
}
