/** The session behind `init` and `run`, which has several sets of limits and a local approver. */

import { isDeepStrictEqual } from "node:util";

import { newId } from "../channel.js";
import { Denied, Unavailable, unavailable, warn } from "../errors.js";
import type { Session } from "../session.js";
import type { Tags } from "../tags.js";
import type { PendingApproval } from "../verdict.js";
import { DEFAULT_RULES } from "./default-rules.js";
import type { Limits } from "./limits.js";
import type { Runtime } from "./runtime.js";
import { lowestBudget, Total } from "./totals.js";

// An approval request expires long before this, which also ends the wait.
const UNTIL_EXPIRY_MS = 365 * 24 * 3_600_000;
const REJECTIONS = ["INVALID_REQUEST", "MESSAGE_TOO_LARGE", "FAILED_PRECONDITION"];
const NO_APPROVER =
  "a call needs approval, but there is no terminal and no other approver, so it cannot run; " +
  'pass approvals: "console" or a function as approvals to init';

export class Run {
  readonly key: string;
  readonly session: Session;
  /** The sets of limits, once `ready` has resolved. */
  limits: Limits[] | undefined;
  /** The totals of the enclosing runs and of this one, if it has a budget of its own. */
  readonly totals: Total[] = [];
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

  /** Makes the `enclosing` totals apply to this run, and adds one if `own` has a budget. */
  joinTotals(enclosing: Total[], own: Limits[]): void {
    const { key, session, totals } = this;
    totals.push(...enclosing);
    if (lowestBudget(own) < Infinity) totals.push(new Total(key, session));
    if (totals.length === 0) return;
    session.channel.afterOpen = async () => {
      await Promise.all(enclosing.map((total) => total.add(key, session)));
    };
    session.channel.enclosing = {
      cover: async () =>
        (await Promise.all(totals.map((total) => total.covers(key, session)))).every(Boolean),
      openModelCalls: () => totals[0]!.openModelCalls,
    };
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
  async end(): Promise<void> {
    await this.#close();
    await Promise.all(this.totals.map((total) => total.remove(this.key, this.session)));
  }

  #close(): Promise<void> {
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
    // The default rules come last, because their catalog lists every tool and would otherwise
    // disable a later rule for `tool.unlisted`.
    const rank = (limits: Limits) => Number(isDeepStrictEqual(limits, DEFAULT_RULES));
    for (const limits of sets.toSorted((a, b) => rank(a) - rank(b))) {
      const body = JSON.stringify({ session_key: this.key, limits, tags: this.session.tags });
      try {
        await this.runtime.transport.send({ method: "POST", path: "/v1/sessions", body }, () => {});
      } catch (error) {
        if (error instanceof Denied) error.message = withFieldName(error.message, body);
        throw error;
      }
    }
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
