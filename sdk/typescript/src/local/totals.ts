/**
 * Makes the budgets of `init` and of enclosing runs apply to the runs inside them.
 *
 * Each run is a session of its own. On a private node, the budget of `init` is also the limit of the
 * agent's account, which all sessions draw on. For every other enclosing budget, a `Total` adds up
 * what the inner sessions have used, and a call that the cluster has allowed is taken back if it
 * does not fit.
 */

import { readFile, rename, writeFile } from "node:fs/promises";
import { join } from "node:path";

import type { Session } from "../session.js";
import { formatDollars, toNanos } from "../units.js";
import type { Limits } from "./limits.js";
import { administer, type NodeAddress } from "./private-node.js";

const AGENT_SCOPE = "org/local/agent/app";
// The file in a data directory that has the agent's spending at the first use of each key.
const STARTS_FILE = "budget-starts.json";

/** What a session has neither spent nor reserved, in nano-USD. */
class Balance {
  first: bigint | undefined;
  latest = 0n;
  /** The open runs that use the session. */
  readonly sessions = new Set<Session>();
  #sent = 0;
  #received = 0;

  async read(session: Session): Promise<void> {
    const position = ++this.#sent;
    const { budgetRemaining = "0" } = await session.state();
    const amount = toNanos(budgetRemaining.replace("-", ""));
    // Responses can overtake each other.
    if (position < this.#received) return;
    this.#received = position;
    this.latest = budgetRemaining.startsWith("-") ? -amount : amount;
    this.first ??= this.latest;
  }

  get used(): bigint {
    return (this.first ?? this.latest) - this.latest;
  }
}

/** The balances of a session that has a budget, and of the sessions inside it. */
export class Total {
  readonly #own = new Balance();
  readonly #inner = new Map<string, Balance>();
  #usedByEnded = 0n;

  constructor(
    private readonly key: string,
    private readonly owner: Session,
  ) {}

  /** Starts to count what a session uses. Call this when it is open, before its first call. */
  async add(key: string, session: Session): Promise<void> {
    if (key === this.key) return;
    const balance = this.#inner.get(key) ?? new Balance();
    this.#inner.set(key, balance);
    balance.sessions.add(session);
    if (balance.first === undefined) await balance.read(session);
  }

  /** Counts the final usage of a session. If that cannot be read, the latest one counts. */
  async remove(key: string, session: Session): Promise<void> {
    const balance = this.#inner.get(key);
    if (!balance?.sessions.has(session)) return;
    await balance.read(session).catch(() => {});
    if (!balance.sessions.delete(session) || balance.sessions.size > 0) return;
    this.#inner.delete(key);
    this.#usedByEnded += balance.used;
  }

  /** Returns whether the budget covers all sessions, after one of them has got a new hold. */
  async covers(key: string, session: Session): Promise<boolean> {
    if (this.#inner.size === 0 && this.#usedByEnded === 0n) return true;
    // The owner's session has no ID if the cluster was unreachable at the start.
    if (!this.owner.id) await this.owner.open();
    await Promise.all([this.#own.read(this.owner), this.#inner.get(key)?.read(session)]);
    if (this.#remaining >= 0n) return true;
    // The other sessions may have settled their holds since they were last read.
    const balances = [...this.#inner.values()];
    await Promise.all(balances.map((balance) => balance.read([...balance.sessions][0]!)));
    return this.#remaining >= 0n;
  }

  /** The number of model calls whose holds may be released soon. */
  get openModelCalls(): number {
    const inner = [...this.#inner.values()].flatMap((balance) => [...balance.sessions]);
    return [this.owner, ...inner].reduce((sum, { channel }) => sum + channel.openModelCalls, 0);
  }

  get #remaining(): bigint {
    const rest = this.#own.latest - this.#usedByEnded;
    return [...this.#inner.values()].reduce((amount, { used }) => amount - used, rest);
  }
}

/** Returns the lowest budget in US dollars, or `Infinity` if there is none. */
export function lowestBudget(sets: Limits[]): number {
  return Math.min(...sets.map((limits) => Number(limits.budget_usd) || Infinity));
}

/** Limits the total of all sessions on a private node. In a data directory, each key has a total. */
export async function setAgentBudget(
  node: NodeAddress,
  budget: number,
  stored: { dataDir: string; key: string } | undefined,
): Promise<void> {
  const set = (limit: string) =>
    administer<{ spent: string }>(node, "budget", "set", AGENT_SCOPE, limit);
  let start = "0";
  if (stored) {
    const file = join(stored.dataDir, STARTS_FILE);
    const saved = await readFile(file, "utf8").catch((error: NodeJS.ErrnoException) => {
      if (error.code !== "ENOENT") throw error;
    });
    const starts = new Map(Object.entries<string>(JSON.parse(saved ?? "{}")));
    const { spent } = await set("unlimited");
    start = starts.get(stored.key) ?? spent;
    await writeFile(
      `${file}.new`,
      JSON.stringify(Object.fromEntries(starts.set(stored.key, start))),
    );
    await rename(`${file}.new`, file);
  }
  if (budget < Infinity) await set(formatDollars(toNanos(start) + toNanos(budget.toFixed(9))));
}

/** Throws for a budget inside `haltgate run`, whose session on a cluster has the model calls. */
export function refuseBudgetBehindProxy(owner: string, sets: Limits[]): void {
  if (!process.env.HALTGATE_PROXY_URL || lowestBudget(sets) === Infinity) return;
  // Counting the requests in this session too would charge the agent and its organization twice.
  throw new Error(
    `${owner} cannot have its own budget inside \`haltgate run\` on a cluster, because the proxy ` +
      "charges all model calls to the command; start the program without that command, or give " +
      "the budget to the agent with `haltgate budget set`",
  );
}
