/** The session behind `init` and `run`, which has several sets of limits and a local approver. */

import { isDeepStrictEqual } from "node:util";

import { newId } from "../channel.js";
import { Denied, Unavailable, unavailable, warn } from "../errors.js";
import type { PendingApproval, Session } from "../session.js";
import { DEFAULT_RULES, type Limits } from "./limits.js";
import type { Runtime } from "./runtime.js";

// An approval request expires long before this, which also ends the wait.
const UNTIL_EXPIRY_MS = 365 * 24 * 3_600_000;
const REJECTIONS = ["INVALID_REQUEST", "MESSAGE_TOO_LARGE", "FAILED_PRECONDITION"];

export class Run {
  readonly key: string;
  readonly session: Session;
  /** The sets of limits, once `ready` has resolved. */
  limits: Limits[] | undefined;

  /** `ready` resolves to the sets of limits when the node is running. Calls wait for it. */
  constructor(
    readonly runtime: Runtime,
    key: string | undefined,
    readonly ready: Promise<Limits[]>,
    /** Whether this is a worker thread's view of a session that its parent will end. */
    readonly isInherited = false,
  ) {
    this.key = key ?? newId();
    this.session = runtime.client.session({
      key: this.key,
      wait: runtime.approver || !runtime.isLocal ? UNTIL_EXPIRY_MS : 0,
      onApproval: (approval) => this.#present(approval),
    });
    this.session.channel.beforeOpen = () => this.#registerLimits();
    ready.then(
      (limits) => (this.limits = limits),
      () => {},
    );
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

  async end(): Promise<void> {
    if (this.isInherited) await this.session.channel.close(false);
    else await this.session[Symbol.asyncDispose]();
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
      const body = JSON.stringify({ session_key: this.key, limits });
      try {
        await this.runtime.transport.send({ method: "POST", path: "/v1/sessions", body }, () => {});
      } catch (error) {
        if (error instanceof Denied) error.message = withFieldName(error.message, body);
        throw error;
      }
    }
  }

  async #present({ id, verdict: { message }, signal }: PendingApproval): Promise<void> {
    const { node, approver } = this.runtime;
    if (node && approver) await approver(node, { id, message, signal });
    else warn(`a call is waiting for approval ${id}: ${message}`);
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
