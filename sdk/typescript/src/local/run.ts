/** The session behind `init` and `run`, which has several sets of limits and a local approver. */

import { isDeepStrictEqual } from "node:util";

import { newId } from "../channel.js";
import { Denied, Unavailable, unavailable, warn } from "../errors.js";
import type { Session } from "../session.js";
import type { Tags } from "../tags.js";
import { type PendingApproval, text } from "../verdict.js";
import { DEFAULT_RULES } from "./default-rules.js";
import type { Limits } from "./limits.js";
import type { Runtime } from "./runtime.js";

// An approval request expires long before this, which also ends the wait.
const UNTIL_EXPIRY_MS = 365 * 24 * 3_600_000;
const REJECTIONS = ["INVALID_REQUEST", "MESSAGE_TOO_LARGE", "FAILED_PRECONDITION"];
const NO_APPROVER =
  "a call needs approval, but there is no terminal and no other approver, so it cannot run; " +
  'pass approvals: "console" or a function as approvals to init';

/** A run with a budget of its own, which also pays for the runs inside it. */
export interface Budget {
  key: string;
  limits: Limits[];
  /** The ID of a session of the run, once it has one. That session may have ended. */
  id?: string;
}

export class Run {
  readonly key: string;
  readonly session: Session;
  /** The sets of limits, once `ready` has resolved. */
  limits: Limits[] | undefined;
  /** The budgets of the enclosing runs and of this one, once `ready` has resolved. */
  budgets: Budget[] = [];
  readonly #hasCallerKey: boolean;

  /** `ready` resolves to the sets of limits when the node is running. Calls wait for it. */
  constructor(
    readonly runtime: Runtime,
    { key, tags }: { key: string | undefined; tags: Tags | undefined },
    readonly ready: Promise<Limits[]>,
    /** Whether this is a worker thread's view of a session that its parent will end. */
    readonly isInherited = false,
  ) {
    this.key = key ?? newId();
    this.#hasCallerKey = key !== undefined;
    this.session = runtime.client.session({
      key: this.key,
      tags,
      wait: runtime.approver || !runtime.isLocal ? UNTIL_EXPIRY_MS : 0,
      onApproval: (approval) => this.#present(approval),
    });
    this.session.channel.beforeOpen = () => this.#registerLimits();
    if (runtime.isLocal && !runtime.approver) {
      this.session.channel.onPending = () => runtime.warnOnce(NO_APPROVER);
    }
    runtime.openRuns.add(this);
    ready.then(
      (limits) => (this.limits = limits),
      () => {},
    );
  }

  /** Makes the `enclosing` budgets apply to this run, and adds the budget in `own`, if any. */
  setBudgets(enclosing: Budget[], own: Limits[]): void {
    const hasBudget = own.some((limits) => limits.budget_usd);
    this.budgets = hasBudget ? [...enclosing, { key: this.key, limits: own }] : enclosing;
  }

  /** Opens the session, and rejects if the limits are invalid, but not if the cluster is down. */
  async open(): Promise<void> {
    await this.ready;
    try {
      await this.session.open();
    } catch (error) {
      // The session has already been ended by `shutdown` or by another `init`.
      if (this.session.channel.isEnded) return;
      if (!(error instanceof Unavailable)) throw error;
      if (REJECTIONS.includes(error.reason)) {
        const problem = error.message.replace(` (${error.reason})`, "").replace(/^body: /, "");
        throw new Error(`invalid limits: ${problem}`);
      }
      warn(`every call is denied until a session can be opened: ${error.message}`);
    }
  }

  /** Denies the later calls of this run, and ends its session unless another run uses it. */
  end(): Promise<void> {
    const { openRuns } = this.runtime;
    openRuns.delete(this);
    const isShared = this.#hasCallerKey && [...openRuns].some(({ key }) => key === this.key);
    if (isShared || this.isInherited) return this.session.channel.close(false);
    // A later run with the same key can resume a call that is waiting for approval.
    return this.#hasCallerKey ? this.session[Symbol.asyncDispose]() : this.session.end();
  }

  /**
   * Registers each set with the same key, which tightens the limits of the session. This finishes
   * before the session counts as open, so no call is evaluated with only a part of them.
   */
  async #registerLimits(): Promise<void> {
    const sets = await this.ready.catch((error: Error) => {
      throw unavailable("not_initialized", `Haltgate did not start: ${error.message}`);
    });
    const id = await this.#register(this.key, sets, this.session.tags);
    const ids = [];
    for (const budget of this.budgets) {
      if (budget.key === this.key) budget.id = id;
      else ids.push((budget.id ??= await this.#register(budget.key, budget.limits)));
    }
    if (ids.length > 0) this.session.channel.enclosingIds = ids;
  }

  /** Registers sets of limits for a run, and returns the ID of its session if there are any. */
  async #register(key: string, sets: Limits[], tags?: Tags): Promise<string> {
    let id = "";
    // The default rules come last, because their catalog lists every tool and would otherwise
    // disable a later rule for `tool.unlisted`.
    const rank = (limits: Limits) => Number(isDeepStrictEqual(limits, DEFAULT_RULES));
    for (const limits of sets.toSorted((a, b) => rank(a) - rank(b))) {
      const body = JSON.stringify({ session_key: key, limits, tags });
      try {
        const request = { method: "POST", path: "/v1/sessions", body } as const;
        id = await this.runtime.transport.send(request, (reply) => text(reply, "session"));
      } catch (error) {
        if (error instanceof Denied) error.message = withFieldName(error.message, body);
        throw error;
      }
    }
    return id;
  }

  async #present({ id, tool, verdict, signal }: PendingApproval): Promise<void> {
    const { node, approver } = this.runtime;
    if (node) return approver?.(node, { id, message: verdict.message, signal });
    warn(
      `a call to ${JSON.stringify(tool)} is waiting for approval (${verdict.reason}); an ` +
        `approver can review it in the console or with \`haltgate approvals show ${id}\``,
    );
  }
}

/** Replaces the position in an error about a JSON body with the name of the field there. */
function withFieldName(message: string, body: string): string {
  return message.replace(/ at line 1 column (\d+)/, (position, column: string) => {
    const before = Buffer.from(body).subarray(0, Number(column)).toString();
    const name = [...before.matchAll(/"(\w+)":/g)].at(-1)?.[1];
    if (message.includes("unknown field")) return "";
    return name ? ` for \`${name}\`` : position;
  });
}
