/** The real node that the conformance suite runs against, and its administrator and approver. */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

import { cleanEnvironment } from "../../src/local/executable.js";

/** The note that the approver adds to every edit. */
export const EDIT_NOTE = "Only part of the invoice is due.";
/** The name of the guard that contains the suite's rules. */
export const GUARD = "conformance";
/** The name of a guard with the same rules, whose approval requests expire after three seconds. */
export const SHORT_TTL_GUARD = "conformance-short-ttl";

const LARGE_AMOUNT = "has(args.amount) && args.amount > 100";
const RULES = `
access.agents = ["*"]
max_repeat_calls = 0
approvals.pause_scope = "call"
rules = [
  { id = "banned", effect = "deny", tools = ["banned", "*.banned"] },
  { id = "gated", effect = "ask", tools = ["gated*", "*.gated*"] },
  { id = "refund", effect = "deny", tools = ["refund", "*.refund"], expr = "${LARGE_AMOUNT}" },
]
`;
// The shell kills the node when its standard input closes, even if this process is killed.
const SUPERVISOR = '"$@" & exec >&-; read _; kill $!; wait';

/** A development node that stores its data in memory. */
export class Cluster {
  private constructor(
    private readonly binary: string,
    private readonly directory: string,
    private readonly shell: ChildProcess,
    /** The path of the node's Unix socket. */
    readonly socket: string,
    /** An API key for an agent. */
    readonly apiKey: string,
  ) {}

  /** Starts a node with the executable `binary`, and adds the suite's guards. */
  static async start(binary: string): Promise<Cluster> {
    const directory = await mkdtemp(join(tmpdir(), "haltgate-"));
    const socket = join(directory, "socket");
    const options = ["--memory", "--base-port", "0", "--socket", socket, "--output", "json"];
    const shell = spawn("sh", ["-c", SUPERVISOR, "sh", binary, "dev", directory, ...options], {
      stdio: ["pipe", "pipe", "inherit"],
      detached: true,
    });
    const output = await createInterface(shell.stdout)[Symbol.asyncIterator]().next();
    const apiKey = output.done ? "" : JSON.parse(output.value).key;
    const cluster = new Cluster(binary, directory, shell, socket, apiKey);
    try {
      if (output.done) throw new Error(`\`${binary} dev\` failed to start; see its error output`);
      await cluster.cli("admin", "budget", "set", "total", "unlimited", "--org=acme");
      await cluster.putGuard(GUARD, 300);
      await cluster.putGuard(SHORT_TTL_GUARD, 3);
      return cluster;
    } catch (error) {
      await cluster.stop();
      throw error;
    }
  }

  /** Approves or rejects a request, or replaces the parameters of its call. */
  decide(approval: string, decision: "approve" | "reject" | object): Promise<unknown> {
    if (typeof decision === "string") return this.cli("approver", "approvals", decision, approval);
    const options = ["--params", JSON.stringify(decision), "--reason", EDIT_NOTE];
    return this.cli("approver", "approvals", "modify", approval, ...options);
  }

  /** Engages the kill switch for a session. */
  async halt(session: string): Promise<void> {
    await this.cli("admin", "kill", "engage", `session/${session}`, "--reason", "conformance");
  }

  /** Returns new tags, whose calls have a budget of `limit` tokens. */
  async capTokens(limit: number): Promise<Record<string, string>> {
    const options = ["--org=acme", "--unit=tokens", "--where=tag:capped=yes", "--each=tag:trial"];
    await this.cli("admin", "budget", "set", "conformance", `${limit}`, ...options);
    return { capped: "yes", trial: crypto.randomUUID() };
  }

  /** Waits until no model call of a session holds money, and returns the facts of each charge. */
  async charges(session: string): Promise<Record<string, any>[]> {
    const search = ["audit", "search", `--session=${session}`, "--output=json"];
    for (const end = performance.now() + 60_000; performance.now() < end; await setTimeout(100)) {
      const entries: Record<string, any>[] = JSON.parse(await this.cli("admin", ...search));
      const calls = (field: string, value: string) => {
        const found = entries.filter((each) => each.model_call && each[field] === value);
        return new Map(found.map((each) => [each.call_number, each]));
      };
      const [allowed, settled] = [calls("verdict", "ALLOW"), calls("kind", "settlement")];
      if ([...allowed.keys()].some((number) => !settled.has(number))) continue;
      return [...settled]
        .filter(([, each]) => each.cost_nanos)
        .map(([number, each]) => ({
          ...allowed.get(number)?.decoded_facts,
          ...each.decoded_facts,
        }));
    }
    throw new Error("a model call was not reported");
  }

  /** Stops the node and deletes its directory. */
  async stop(): Promise<void> {
    this.shell.stdin?.end();
    if (this.shell.exitCode === null) await once(this.shell, "exit");
    await rm(this.directory, { recursive: true, force: true });
  }

  private async putGuard(name: string, approvalTtlSeconds: number): Promise<void> {
    const file = join(this.directory, `${name}.toml`);
    await writeFile(file, `approvals.approval_ttl_seconds = ${approvalTtlSeconds}${RULES}`);
    await this.cli("admin", "guard", "set", `org/acme/guard/${name}`, file);
  }

  /** Runs a CLI command with the certificate of `user`. */
  async cli(user: "admin" | "approver", ...args: string[]): Promise<string> {
    const script = await readFile(join(this.directory, "env"), "utf8");
    const settings = [...script.matchAll(/(HALTGATE_\w+)='?([^'\n]*)/g)];
    const env = {
      ...cleanEnvironment(),
      ...Object.fromEntries(settings.map((match) => match.slice(1))),
      HALTGATE_CERT: join(this.directory, "clients", `${user}.crt`),
      HALTGATE_KEY: join(this.directory, "clients", `${user}.key`),
    };
    return (await promisify(execFile)(this.binary, args, { env })).stdout;
  }
}
