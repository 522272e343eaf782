/** The errors that are thrown when a tool must not run. */

import { shareClass } from "./shared.js";
import type { Verdict } from "./verdict.js";

/** The properties of a new `Denied`. */
export interface DeniedOptions {
  reason?: string;
  modelMessage?: string;
  verdict?: Verdict | undefined;
  cause?: unknown;
}

/**
 * Thrown when a tool must not run, or a request must not be sent to a model.
 *
 * `RunStopped`, `ApprovalPending` and `Unavailable` are subclasses, so `instanceof Denied` covers
 * every case.
 */
export class Denied extends Error {
  override name = "Denied";
  /** A stable, machine-readable code, such as `budget_exhausted`. */
  readonly reason: string;
  /** The text to give the model instead of a tool result. */
  readonly modelMessage: string;
  /** The cluster's verdict, if the error was caused by one. */
  readonly verdict: Verdict | undefined;

  constructor(message: string, options: DeniedOptions = {}) {
    super(message, "cause" in options ? { cause: options.cause } : undefined);
    this.reason = options.reason ?? "";
    this.modelMessage = options.modelMessage ?? "";
    this.verdict = options.verdict;
    // A verdict can contain a ticket and edited parameters, which must not appear in logs.
    Object.defineProperty(this, "verdict", { enumerable: false });
  }
}

/**
 * Thrown when the whole run must end, and not only one call.
 *
 * The kill switch is engaged, the session's circuit breaker is open, the session has ended, or its
 * budget is exhausted. Let this error end the agent's loop, because further calls are denied too.
 */
export class RunStopped extends Denied {
  override name = "RunStopped";
}

/**
 * Thrown when a call needs human approval and no approver has decided yet.
 *
 * Retry the call later with the same `id`, in a session with the same key.
 */
export class ApprovalPending extends Denied {
  override name = "ApprovalPending";
}

/**
 * Thrown when the client did not receive a valid verdict, so the tool must not run.
 *
 * `reason` is `daemon_unavailable` if no node responded in time, or an API error code such as
 * `AUTHENTICATION_FAILED`, `PERMISSION_DENIED` or `INVALID_REQUEST` if the request was rejected.
 */
export class Unavailable extends Denied {
  override name = "Unavailable";
}

for (const [name, type] of Object.entries({ Denied, RunStopped, ApprovalPending, Unavailable })) {
  shareClass(name, type);
}

/**
 * Returns whether a verdict means that the run cannot continue.
 *
 * An agent can replace a tool call that is too expensive with a cheaper one, but it cannot continue
 * without its model.
 */
export function stopsRun(verdict: Verdict, { isModelCall = false } = {}): boolean {
  if (verdict.verdict !== "DENY") return false;
  if (verdict.reasonClass === "unaffordable") return isModelCall;
  return verdict.reasonClass === "stopped" || verdict.reasonClass === "exhausted";
}

// This also matches the message of `circuit_open`, which names the cause.
const LOOP = /max_repeat_exceeded|loop_detected/;
const LOOP_HINT =
  'To let a tool poll, pass limits: { breakers: { polling_tools: ["TOOL"], ' +
  "max_polling_repeats: 1000 } } to haltgate.init, or set these in the cluster's guard. " +
  "To continue now, make further calls inside `haltgate.run(() => ...)`";

/** Returns the error for a verdict that does not let the call run. */
export function denialError(verdict: Verdict, { isModelCall = false } = {}): Denied {
  const { reason, modelMessage, approval } = verdict;
  if (verdict.verdict === "ALLOW") return alreadyAllowedError(verdict.requestId);
  let message = verdict.message || reason;
  if (verdict.verdict === "DENY" && LOOP.test(`${reason} ${message}`)) message += ` ${LOOP_HINT}`;
  let type = stopsRun(verdict, { isModelCall }) ? RunStopped : Denied;
  if (verdict.verdict === "HITL") {
    type = ApprovalPending;
    if (approval && !message.includes(approval.id)) {
      message = `${message.replace(/\.$/, "")}; the call is waiting for approval ${approval.id}`;
    }
  }
  return new type(`${message} (${reason})`, { reason, modelMessage, verdict });
}

/** Returns the error for a call whose ALLOW was given to another attempt. */
export function alreadyAllowedError(id: string): Denied {
  return new Denied(
    `call ${id} was already allowed, so the tool may have run; check whether it did, and if not, ` +
      "retry with a new id (already_allowed)",
    {
      reason: "already_allowed",
      modelMessage:
        "This call may have run already, so it was not run again. " +
        "Do not repeat it until you know whether it ran; tell the user.",
    },
  );
}

/** Returns the error for a halt that the session learned of without asking for a verdict. */
export function stoppedError(reason: string): RunStopped {
  const message = `Haltgate stopped this run (${reason})`;
  return new RunStopped(message, { reason, modelMessage: `${message}.` });
}

/** Returns the error for a single call that an operator or its deadline has aborted. */
export function abortedError(cause: string): Denied {
  const message =
    `Haltgate aborted this call while it was running (${cause}). It may have partly completed. ` +
    "Do not repeat it; tell the user.";
  return new Denied(message, { reason: "call_aborted", modelMessage: message });
}

/** Returns the error for a model request that cannot go through the proxy. */
export function notMetered(what: string): Denied {
  return new Denied(
    `Haltgate cannot meter ${what}, so it was not sent; to count it yourself, get a call from ` +
      "session.modelCall and make the request inside call.send, or pass " +
      "providers: { FULL_URL: null } to init (not_metered)",
    { reason: "not_metered" },
  );
}

/** Returns an `Unavailable` with the standard message for the model. */
export function unavailable(reason: string, detail: string): Unavailable {
  // A call that is only too large is not forbidden, so the model may try smaller ones.
  const advice =
    reason === "MESSAGE_TOO_LARGE"
      ? `You can retry with smaller arguments: ${detail}.`
      : "Do not try to achieve the same effect in another way; tell the user.";
  const modelMessage = `Haltgate could not authorize this call (${reason}), so it did not run.`;
  return new Unavailable(`${detail} (${reason})`, {
    reason,
    modelMessage: `${modelMessage} ${advice}`,
  });
}

/** Returns whether the same request may succeed later. */
export function isTemporary(error: unknown): boolean {
  return error instanceof Denied && ["daemon_unavailable", "RATE_LIMITED"].includes(error.reason);
}

/** Throws a `TypeError` if `options` has a misspelled name, which would silently drop a limit. */
export function checkOptions(owner: string, options: object, names: readonly string[]): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`${owner} takes an object with the options ${names.join(", ")}`);
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) {
    throw new TypeError(`${owner} has no option ${unknown}; its options are ${names.join(", ")}`);
  }
}

/** Logs a problem that has no caller to throw to. */
export function warn(message: string): void {
  console.warn(`haltgate: ${message}`);
}

/** Calls an application's callback, and logs its error instead of passing it on. */
export async function notify(name: string, callback: () => unknown): Promise<void> {
  try {
    await callback();
  } catch (error) {
    console.warn(`haltgate: the ${name} callback failed:`, error);
  }
}
