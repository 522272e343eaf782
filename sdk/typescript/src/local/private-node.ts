/**
 * The child processes: the private node of local mode, and the private proxy for a cluster.
 *
 * The node exits when its standard input closes. The operating system closes that pipe however this
 * process ends, so no exit handler or signal handler is needed, and the node is still running while
 * the program sends its last reports. Nothing restarts it, because a new node has a fresh budget.
 */

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { mkdtempSync, renameSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { type Connections, isPem } from "../connections.js";
import { warn } from "../errors.js";
import { warnOnce } from "../models/call.js";
import { shared } from "../shared.js";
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
  readonly proxy: ProxyAddress;
}

/** The path of `url` can be a secret. Only the proxy of a child process has a `directory`. */
export type ProxyAddress = { url: string; directory?: string };

interface Announcement {
  protocol?: number;
  proxy_url: string;
  directory: string;
  url: string;
  api_key: string;
  admin_env: Record<string, string>;
}

/** Runs a command as the administrator of a private node, and returns its JSON output. */
export function administer<T>(node: NodeAddress, ...args: string[]): Promise<T> {
  return runCommand<T>(args, { executable: node.executable, env: node.adminEnv });
}

/** Returns this thread's proxy for a cluster, which starts unless it is running. */
export function privateProxy({ endpoints, apiKey, sources }: Connections): Promise<ProxyAddress> {
  const proxies = shared("privateProxies", () => new Map<string, Promise<ProxyAddress>>());
  const urls = endpoints.map(({ url }) => url);
  const sdk = { urls, api_key_file: apiKey?.file, ...Object.fromEntries(sources) };
  const key = JSON.stringify(sdk);
  const start = async () => {
    findExecutable();
    // The proxy reads certificates only from files.
    const texts = sources.filter(([, source]) => isPem(source));
    const directory = texts.length > 0 ? mkdtempSync(join(tmpdir(), "haltgate-")) : "";
    try {
      for (const [name, pem] of texts)
        writeFileSync((Object(sdk)[name] = join(directory, name)), pem);
      const input = `${JSON.stringify({ sdk })}\n`;
      const server = new PrivateServer(["private-proxy"], input, () => proxies.delete(key));
      const { proxy } = await server.ready();
      // It reads them again for each connection, and deletes its own directory when it exits.
      const moved = join(proxy.directory!, "cluster");
      if (directory) renameSync(directory, moved);
      if (directory) symlinkSync(moved, directory);
      return proxy;
    } catch (error) {
      if (directory) rmSync(directory, { recursive: true, force: true });
      throw error;
    }
  };
  if (!proxies.has(key))
    proxies
      .set(key, start())
      .get(key)!
      .catch(() => proxies.delete(key));
  return proxies.get(key)!;
}

export function warnAboutOpenRequests(count: number): void {
  const subject = count === 1 ? "1 model request is" : `${count} model requests are`;
  if (count) warn(`${subject} still open, so the charges so far are incomplete`);
}

export class PrivateServer {
  readonly #executable = findExecutable();
  readonly #child: ChildProcessWithoutNullStreams;
  readonly #exited: Promise<void>;
  #errors = "";
  #isServing = false;

  constructor(
    args: string[],
    input = "",
    private readonly onExit?: () => void,
  ) {
    // The node gets its own process group, because Ctrl+C must reach only the program.
    const child = spawn(this.#executable, args, { detached: true, env: cleanEnvironment() });
    this.#child = child;
    child.on("error", (error) => (this.#errors = error.message));
    child.stdin.on("error", () => {});
    if (input) child.stdin.write(input);
    child.stderr.setEncoding("utf8").on("data", (text: string) => {
      this.#errors = (this.#errors + text).slice(-MAX_ERROR_LENGTH);
    });
    this.#exited = new Promise((resolve) => child.on("close", () => resolve(this.#onExit())));
  }

  /** Waits until the node can give verdicts. It then no longer keeps the program alive. */
  async ready(): Promise<NodeAddress> {
    const line = await this.#killAfter(START_TIMEOUT_MS, this.#nextLine());
    const announcement = tryParse<Announcement>(line);
    if (!announcement?.proxy_url || (announcement.protocol ?? PROTOCOL) !== PROTOCOL) {
      await this.stop();
      const reason = line
        ? `the executable does not match this version of the SDK; ${INSTALL_HINT}`
        : this.#exitReason();
      throw new Error(`\`${this.#child.spawnargs.join(" ")}\` failed to start: ${reason}`);
    }
    this.#isServing = true;
    const child = this.#child;
    // On Bun, standard input is not a socket.
    for (const pipe of [child.stdin, child.stdout, child.stderr]) (pipe as Socket).unref?.();
    child.unref();
    const { url, api_key: apiKey, admin_env: adminEnv } = announcement;
    const proxy = { url: announcement.proxy_url, directory: announcement.directory };
    return { url, apiKey, adminEnv, proxy, executable: this.#executable };
  }

  /** Stops the node and waits until it has exited, unless it still has open requests. */
  async stop(): Promise<void> {
    // A second call must not kill a node that is finishing its requests.
    if (this.#child.stdin.destroyed) return;
    this.#isServing = false;
    this.#child.stdin.destroy();
    const line = await this.#killAfter(STOP_TIMEOUT_MS, this.#nextLine());
    const { open_requests: count, warnings = [] } = Object(tryParse(line));
    for (const warning of warnings) warnOnce(warning);
    if (count) warnAboutOpenRequests(count);
    else await this.#killAfter(STOP_TIMEOUT_MS, this.#exited);
  }

  #nextLine(): Promise<string> {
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
    if (this.onExit) return this.onExit();
    warn(`the private node has exited (${this.#exitReason()}), so every call is denied`);
  }

  #exitReason(): string {
    const { signalCode, exitCode } = this.#child;
    return errorText(this.#errors) || (signalCode ?? `exit status ${exitCode}`);
  }
}
