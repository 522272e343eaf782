/** A real node, the scripted model server of the Python tests, and the providers' real clients. */

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, afterEach, before, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import Anthropic from "@anthropic-ai/sdk";
import { GoogleGenAI } from "@google/genai";
import OpenAI from "openai";
import { fetch as undiciFetch } from "undici";

import { Haltgate, type Session, type SessionOptions } from "../src/index.js";
import { Cluster } from "./conformance/cluster.js";
import { toNanos } from "../src/units.js";

const BINARY = process.env.HALTGATE_BIN ?? "haltgate";
const SERVER = fileURLToPath(new URL("../../../tests/support/model_server.py", import.meta.url));
// Each request states its own reply in a header. A reply with `above` rejects higher output limits.
// One with `after_tool` calls a tool, and uses those fields for the next request.
// One with `attempts` uses the fields of each item for one request, in order.
// One with `subagent` starts a subagent. `tool_call` has the name and the arguments of a call.
const SCRIPT = `
import json
remaining = {}
def script(request):
    reply = json.loads(request.headers.get("x-reply", DEFAULT))
    if (request.max_output_tokens or 0) > reply.pop("above", 10**9):
        return Reply("max_tokens is too large", status=400)
    if attempts := reply.pop("attempts", None):
        reply.update(next(remaining.setdefault(str(attempts), iter(attempts))))
    if (later := reply.pop("after_tool", None)) and "'tool_result'" in str(request.body):
        reply.update(later)
    elif later:
        reply["tool_calls"] = [ToolCall("Glob", {"pattern": "*"})]
    if call := reply.pop("tool_call", None):
        reply["tool_calls"] = [ToolCall(*call)]
    if reply.pop("subagent", False):
        task = {"description": "Help", "prompt": "Help.", "run_in_background": False}
        reply["tool_calls"] = [ToolCall("Agent", task)]
    return Reply(**{"text": "A good name.", **reply})
`;

/** A model that costs 3 USD for a million input tokens and 15 USD for a million output tokens. */
export const SONNET = "claude-sonnet-4-5";
export const MESSAGES = [{ role: "user" as const, content: "Suggest a name." }];

/** Starts the servers for the tests of the calling file. */
export class Fixture {
  cluster!: Cluster;
  url = "";
  /** The reports that the current test has sent, and the error codes that it has received. */
  reports: Record<string, any>[] = [];
  errors: string[] = [];
  #haltgate!: Haltgate;
  #server?: ChildProcess;
  directory = "";
  #sessions: Session[] = [];

  /** @param reply The reply to a request that states none. */
  constructor(private readonly reply: object = {}) {
    before(() => this.#start());
    afterEach(async () => {
      await Promise.all(this.#sessions.splice(0).map((session) => session.end()));
      [this.reports, this.errors] = [[], []];
    });
    after(async () => {
      this.#server?.kill();
      await this.#haltgate?.close();
      await this.cluster?.stop();
      await rm(this.directory, { recursive: true, force: true });
    });
  }

  /** Returns a session, by default with a budget of 10 USD. */
  session(options: SessionOptions = {}): Session {
    const session = this.#haltgate.session({ budget: "10", ...options });
    this.#sessions.push(session);
    return session;
  }

  /** Returns the three clients. `reply` has the fields of `Reply` in model_server.py. */
  clients(reply: object = {}, url = this.url) {
    const headers = { "x-reply": JSON.stringify(reply) };
    const options = { apiKey: "key", defaultHeaders: headers };
    const retryOptions = { attempts: 3, initialDelay: 0.001 };
    return {
      openai: new OpenAI({ ...options, baseURL: `${url}/v1` }),
      anthropic: new Anthropic({ ...options, baseURL: url }),
      google: new GoogleGenAI({
        apiKey: "key",
        httpOptions: { baseUrl: url, headers, retryOptions },
      }),
    };
  }

  /** Returns the three clients, wrapped for `session`. */
  wrapped(session: Session, reply: object = {}, url = this.url) {
    const { openai, anthropic, google } = this.clients(reply, url);
    return {
      openai: session.wrap(openai),
      anthropic: session.wrap(anthropic),
      google: session.wrap(google),
    };
  }

  /** Returns a variable of an agent that uses TLS, without the prefix `HALTGATE_`. */
  setting(name: string): string {
    const script = readFileSync(join(this.cluster["directory"], "agent-env"), "utf8");
    return new RegExp(`HALTGATE_${name}='?([^'\\n]*)`).exec(script)![1]!;
  }

  /** Stores a named guard, which a session can select with its option `guard`. */
  async putGuard(name: string, text: string): Promise<void> {
    const file = join(this.directory, `${name}.toml`);
    await writeFile(file, `access.agents = ["*"]\n${text}`);
    await this.cli("guard", "set", `org/acme/guard/${name}`, file);
  }

  /** Returns the amount that the organization has on hold, in nano-USD. */
  held(): Promise<bigint> {
    return this.amount("held");
  }

  /** Returns an amount of the organization's budget, in nano-USD. */
  async amount(name: "held" | "spent"): Promise<bigint> {
    return toNanos((await this.cli("budget", "show", "total"))[name]);
  }

  /** Waits until the audit log has `count` settled model calls of a session, and returns all. */
  async charges(session: Session, count = 1): Promise<Record<string, any>[]> {
    let entries: any[] = [];
    await until(async () => {
      const file = join(await mkdtemp(join(this.directory, "audit-")), "log.jsonl");
      await this.cli("audit", "export", "--to", file);
      const lines = (await readFile(file, "utf8")).trim().split("\n");
      entries = lines
        .map((line) => JSON.parse(line).entry)
        .filter((entry) => entry?.session_id === session.id && entry.detail?.type === "settled")
        .filter((entry) => entry.tool_name.startsWith("(model) "));
      return entries.length >= count;
    });
    return entries.map((entry) => ({ ...entry.detail, ...entry.decoded_facts }));
  }

  /** Starts a central proxy that has the key of the model server, and returns its URL. */
  async startProxy(t: TestContext): Promise<string> {
    const config = join(this.directory, "proxy.toml");
    const upstream = `api = "openai"\nurl = "${this.url}/v1"\napi_key_env = "KEY"`;
    await writeFile(config, `listen = "127.0.0.1:0"\n[[upstreams]]\nname = "openai"\n${upstream}`);
    const pki = this.cluster["directory"];
    const issue = ["issue", "org/acme/proxy/llm", `--dir=${pki}`, "--name=llm", "--force"];
    await promisify(execFile)(BINARY, ["access", "pki", ...issue]);
    const env = {
      PATH: process.env.PATH,
      HALTGATE_URL: this.setting("URL"),
      HALTGATE_CA: this.setting("CA"),
      HALTGATE_PROXY_CERT: join(pki, "llm.crt"),
      HALTGATE_PROXY_KEY: join(pki, "llm.key"),
      KEY: "managed",
    };
    const proxy = spawn(BINARY, ["proxy", "--config", config], { env });
    t.after(() => void proxy.kill("SIGKILL"));
    const { value } = await createInterface(proxy.stdout)[Symbol.asyncIterator]().next();
    return value?.split(" ")[2] ?? assert.fail(`${proxy.stderr.read()}`);
  }

  /** Runs a module that can reach the cluster and the model server, and returns its output. */
  async runProgram(code: string, runOptions?: string[]): Promise<string> {
    const env = {
      ...process.env,
      HALTGATE_URL: `unix://${this.cluster.socket}`,
      HALTGATE_API_KEY: this.cluster.apiKey,
      OPENAI_BASE_URL: `${this.url}/v1`,
    };
    const node = [process.execPath, "--import", "tsx", "--input-type=module", "--eval", code];
    const [command, ...args] = runOptions ? [BINARY, "run", ...runOptions, "--", ...node] : node;
    return (await promisify(execFile)(command!, args, { env, timeout: 120_000 })).stdout;
  }

  async stats(): Promise<{ received: number; open_streams: number }> {
    return (await fetch(`${this.url}/_stats`)).json() as any;
  }

  /** Returns the requests that the model server has received, oldest first. */
  async requests(): Promise<{ path: string; body: any; headers: Record<string, string> }[]> {
    return (await fetch(`${this.url}/_requests`)).json() as any;
  }

  /** Runs a command as the administrator, and returns its JSON output. */
  async cli(...args: string[]): Promise<any> {
    const script = ['. "$0/env" && "$@" --output json', this.cluster["directory"], BINARY, ...args];
    return JSON.parse((await promisify(execFile)("sh", ["-c", ...script])).stdout);
  }

  async #start(): Promise<void> {
    this.directory = await mkdtemp(join(tmpdir(), "haltgate-models-"));
    const script = join(this.directory, "script.py");
    await writeFile(script, `DEFAULT = '${JSON.stringify(this.reply)}'${SCRIPT}`);
    // The option -I keeps the tests' directory, which has modules of its own, off the import path.
    this.#server = spawn("python3", ["-I", SERVER, "--script", script], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    const line = await createInterface(this.#server.stdout!)[Symbol.asyncIterator]().next();
    this.url = JSON.parse(line.value!).url;
    this.cluster = await Cluster.start(BINARY);
    const spy = async (url: any, init: any) => {
      if (String(url).endsWith("/outcome")) this.reports.push(JSON.parse(init.body));
      const response = await undiciFetch(url, init);
      if (!response.ok) this.errors.push(await response.clone().text());
      return response;
    };
    this.#haltgate = new Haltgate({
      endpoints: `unix://${this.cluster.socket}`,
      apiKey: this.cluster.apiKey,
      timeoutMs: 60_000,
      fetch: spy as unknown as typeof fetch,
    });
  }
}

/** Returns what a session with a budget of 10 USD has spent or has on hold, in nano-USD. */
export async function used(session: Session): Promise<bigint> {
  const verdict = await session.ask("probe", {}, { dryRun: true });
  return toNanos("10") - toNanos(verdict.budgetRemaining!);
}

export async function until(condition: () => unknown): Promise<void> {
  const deadline = performance.now() + 60_000;
  while (!(await condition())) {
    assert(performance.now() < deadline, "the condition was not met within a minute");
    await setTimeout(20);
  }
}

export async function collect<T>(stream: PromiseLike<AsyncIterable<T>>): Promise<T[]> {
  const items = [];
  for await (const item of await stream) items.push(item);
  return items;
}
