/**
 * The private node of local mode, which is the ordinary server running as a child process.
 *
 * The node exits when its standard input closes. The operating system closes that pipe however this
 * process ends, so no exit handler or signal handler is needed, and the node is still running while
 * the program sends its last reports. Nothing restarts it, because a new node has a fresh budget.
 */

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import type { Socket } from "node:net";

import { warn } from "../errors.js";
import {
  cleanEnvironment,
  errorText,
  findExecutable,
  INSTALL_HINT,
  runCommand,
  tryParse,
} from "./executable.js";

const PROTOCOL = 1;
// A node that has not finished starting or stopping in this time is killed.
const START_TIMEOUT_MS = 60_000;
const STOP_TIMEOUT_MS = 5_000;
// Only the end of the node's standard error is kept.
const MAX_ERROR_LENGTH = 4096;

/** What a thread needs to use a private node. It must stay out of the environment. */
export interface NodeAddress {
  readonly url: string;
  readonly apiKey: string;
  readonly adminEnv: Readonly<Record<string, string>>;
  readonly executable: string;
}

interface Announcement {
  protocol: number;
  url: string;
  api_key: string;
  admin_env: Record<string, string>;
}

/** Runs a command as the administrator of a private node, and returns its JSON output. */
export function administer<T>(node: NodeAddress, ...args: string[]): Promise<T> {
  return runCommand<T>(args, { executable: node.executable, env: node.adminEnv });
}

export class PrivateNode {
  readonly #executable = findExecutable();
  readonly #child: ChildProcessWithoutNullStreams;
  readonly #exited: Promise<void>;
  #errors = "";
  #isServing = false;

  constructor(dataDir: string | undefined, hasConsole: boolean) {
    const args = ["private-node"];
    if (dataDir) args.push(`--data-dir=${dataDir}`);
    if (hasConsole) args.push("--console");
    // The node gets its own process group, because Ctrl+C must reach only the program.
    const child = spawn(this.#executable, args, { detached: true, env: cleanEnvironment() });
    this.#child = child;
    child.on("error", (error) => (this.#errors = error.message));
    child.stdin.on("error", () => {});
    child.stderr.setEncoding("utf8").on("data", (text: string) => {
      this.#errors = (this.#errors + text).slice(-MAX_ERROR_LENGTH);
    });
    this.#exited = new Promise((resolve) => child.on("close", () => resolve(this.#onExit())));
  }

  /** Waits until the node can give verdicts. It then no longer keeps the program alive. */
  async ready(): Promise<NodeAddress> {
    const line = await this.#killAfter(START_TIMEOUT_MS, this.#firstLine());
    const announcement = tryParse<Announcement>(line);
    if (announcement?.protocol !== PROTOCOL) {
      await this.stop();
      const reason = line
        ? `the executable does not match this version of the SDK; ${INSTALL_HINT}`
        : this.#exitReason();
      throw new Error(`\`${this.#child.spawnargs.join(" ")}\` failed to start: ${reason}`);
    }
    this.#isServing = true;
    const child = this.#child;
    for (const pipe of [child.stdin, child.stdout, child.stderr]) (pipe as Socket).unref();
    child.unref();
    const { url, api_key: apiKey, admin_env: adminEnv } = announcement;
    return { url, apiKey, adminEnv, executable: this.#executable };
  }

  /** Stops the node and waits until it has exited. */
  stop(): Promise<void> {
    this.#isServing = false;
    this.#child.stdin.destroy();
    return this.#killAfter(STOP_TIMEOUT_MS, this.#exited);
  }

  #firstLine(): Promise<string> {
    let output = "";
    return new Promise((resolve) => {
      this.#child.stdout.setEncoding("utf8").on("data", (text: string) => {
        output += text;
        if (output.includes("\n")) resolve(output);
      });
      void this.#exited.then(() => resolve(output));
    });
  }

  async #killAfter<T>(timeoutMs: number, event: Promise<T>): Promise<T> {
    const timer = setTimeout(() => this.#child.kill("SIGKILL"), timeoutMs);
    return event.finally(() => clearTimeout(timer));
  }

  #onExit(): void {
    if (!this.#isServing) return;
    warn(`the private node has exited (${this.#exitReason()}), so every call is denied`);
  }

  #exitReason(): string {
    const { signalCode, exitCode } = this.#child;
    return errorText(this.#errors) || (signalCode ?? `exit status ${exitCode}`);
  }
}
