/**
 * The authorization logic that all framework adapters share.
 *
 * An adapter names the tool with `toolName`, and passes the name and the validated arguments to
 * `Authorizer.begin`. If the call is allowed, it receives an `Execution`, runs the tool once with
 * exactly the execution's values, and reports the outcome. Model calls use `Step`.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { createHash } from "node:crypto";

import type { Arguments, Values } from "./adapter-arguments.js";
import { applyEdit, changedNames, copy, describeEdit } from "./adapter-arguments.js";
import { differsOnlyInGenerated, isSame, paramsOf } from "./adapter-arguments.js";
import type { Call, CallOptions } from "./call.js";
import { current, currentSession } from "./local/current.js";
import { ApprovalPending, checkOptions, Denied, RunStopped, Unavailable } from "./errors.js";
import type { Outcome } from "./outcome.js";
import { encodeParams } from "./params.js";
import type { Session } from "./session.js";
import { shared } from "./shared.js";

export { type Arguments, type Values, applySchema, paramsOf } from "./adapter-arguments.js";

const OPTIONS = ["session", "estimate", "wait", "secretParams"];
// How many edits by approvers one call follows. Each needs a human decision, so few are realistic.
const MAX_EDITS = 4;
// The number of pending or paused calls that a session remembers. A forgotten call still fails
// closed: it needs a new approval.
const MAX_REMEMBERED_CALLS = 1_000;
// The cluster accepts 256 bytes for a subagent's name and instance together.
const MAX_SUBAGENT_PART_LENGTH = 127;

/** The options that every adapter accepts. */
export interface AdapterOptions {
  /** The session to use. The default is `currentSession()` at the time of each call. */
  session?: Session | undefined;
  /** The expected cost of every tool call, or a function that computes it. */
  estimate?: CallOptions["estimate"] | ((tool: string, args: Values) => CallOptions["estimate"]);
  /** How long a call waits for an approver. The default is that of `session.call`. */
  wait?: CallOptions["wait"];
  /** Returns the JSON Pointers of the arguments that approvers and notifications must not see. */
  secretParams?: ((tool: string) => readonly string[] | undefined) | undefined;
}

/** Where a call comes from, as far as the framework can tell. */
export interface Origin {
  /** The subagent that makes the call. An approval is valid only for this name. */
  subagent?: string | undefined;
  /** The ID of this run of the subagent. Loop detection counts each run separately. */
  instance?: string | undefined;
  /** The agent that the tool belongs to, if two agents can have different tools with one name. */
  owner?: string | undefined;
  /** An ID that stays the same when the framework resumes the call. See `Execution.paused`. */
  resumeKey?: string | undefined;
  /** The signal with which the application cancels the run. */
  signal?: AbortSignal | undefined;
}

/** A call that is waiting for approval, or that has paused after it used one. */
interface Remembered {
  tool: string;
  subagent: string;
  owner: string | undefined;
  raw: Values;
  args: Arguments;
  expiresAt?: number;
  paused?: { call: Call; resumeKey: string; editNotice: string };
}

// Applications often create a new adapter to resume a run, so this state belongs to the session.
const remembered = shared("rememberedCalls", () => new WeakMap<Session, Remembered[]>());
// The execution whose tool is running in this context.
const running = shared(
  "runningExecution",
  () => new AsyncLocalStorage<{ session: Session; path: string; id: string }>(),
);

/**
 * Authorizes each execution of a tool under a new call ID.
 *
 * Every execution needs its own ALLOW, so the framework's tool call ID is unsuitable: frameworks
 * reuse it after a retry, a pause or a crash, and some models give all their calls the same ID.
 * Approvals are matched by tool, arguments and subagent instead.
 */
export class Authorizer {
  /** Throws `TypeError` for an option that is neither a common one nor in `otherOptions`. */
  constructor(
    readonly options: AdapterOptions = {},
    otherOptions: readonly string[] = [],
  ) {
    checkOptions("the adapter", options, [...OPTIONS, ...otherOptions]);
  }

  /** The session of a call that is made now. */
  get session(): Session {
    return this.options.session ?? currentSession();
  }

  /**
   * Returns an allowed execution, whose outcome the caller must report, or the denial of this one
   * call, whose `modelMessage` the adapter passes to the model.
   *
   * @throws RunStopped if the denial ends the run.
   * @throws The reason of `origin.signal` if it is aborted first.
   */
  async begin(tool: string, args: Arguments, origin: Origin = {}): Promise<Execution | Denied> {
    try {
      return await this.authorize(tool, args, origin);
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      if (!(error instanceof RunStopped)) return error;
      // The money may only be held by other calls. If the agent really cannot continue, its next
      // model call ends the run.
      const { message, reason, modelMessage, verdict } = error;
      if (verdict?.reasonClass !== "exhausted" || !verdict.retryAfterMs) throw error;
      return new Denied(message, { reason, modelMessage, verdict });
    }
  }

  /** Returns the `subagent` field, `NAME#INSTANCE`, of a call from `origin` in this context. */
  subagentField(origin: Origin): string | undefined {
    const [name = "", instance = ""] = this.subagent(origin).map((part) => {
      const text = encodeURIComponent(Buffer.from(part).toString()).replaceAll("%2F", "/");
      const isShort = text.length <= MAX_SUBAGENT_PART_LENGTH;
      return isShort ? text : createHash("sha256").update(text).digest("hex");
    });
    return instance ? `${name}#${instance}` : name || undefined;
  }

  /**
   * Returns the caller's name and instance.
   *
   * An agent that a guarded tool starts is named after that tool, and is a new instance each time.
   */
  private subagent({ subagent, instance }: Origin): [string, string] {
    const store = running.getStore();
    const parent = store?.session === this.session ? store : undefined;
    return [joinPath(parent?.path, subagent), joinPath(instance, parent?.id)];
  }

  private async authorize(tool: string, given: Arguments, origin: Origin): Promise<Execution> {
    const { session } = this;
    const { signal, owner } = origin;
    signal?.throwIfAborted();
    // Other code could modify the framework's objects while the call is waiting.
    let args: Arguments = { ...given, values: encodeParams(given.values).copy };
    args.givenParams = copy(given.givenParams);
    const raw = encodeParams(given.raw ?? given.values).copy;
    const key = { tool, subagent: this.subagent(origin)[0], owner, raw };
    const resumed = await resume(session, key, origin);
    if (resumed) return resumed;

    // A retry must send the values that the approver saw, including generated ones.
    const pending = take(session, key, undefined);
    if (pending && (await differsOnlyInGenerated(args, pending.args.values))) args = pending.args;
    let editNotice = "";
    for (let edits = 0; edits < MAX_EDITS; edits++) {
      refuseIfPendingForOtherOwner(session, { ...key, args });
      const sent = paramsOf(args.values);
      // A paused call outlives this run, so it follows the run's signal only while it waits.
      const waiting = anySignal([signal]);
      const options = { ...this.callOptions(tool, args, origin), signal: waiting.signal };
      let call: Call;
      try {
        call = await session.begin(tool, args.values, options).finally(waiting.release);
      } catch (error) {
        if (error instanceof ApprovalPending) {
          const expiresAt = Date.parse(error.verdict?.approval?.expiresAt ?? "");
          remember(session, { ...key, args, expiresAt });
        } else if (pending && (error instanceof Unavailable || signal?.aborted)) {
          remember(session, pending);
        }
        throw error;
      }
      try {
        const allowed = call.edit?.after ?? sent;
        if (changedNames(sent, allowed).length > 0) {
          args = await edit(tool, args, allowed);
          const [after, secrets] = [paramsOf(args.values), options.secretParams ?? []];
          const notice = describeEdit(tool, sent, after, secrets, call.edit?.note ?? "");
          editNotice = `${editNotice} ${notice}`.trimStart();
        }
        signal?.throwIfAborted();
        if (changedNames(paramsOf(args.values), allowed).length === 0) {
          if (call.edit) call.updateEstimate(this.price(tool, args.values));
          return new Execution(session, call, { ...key, args }, origin, editNotice);
        }
      } catch (error) {
        call.notStarted();
        throw error;
      }
      // Validation changed the approver's values, so the result needs a separate verdict.
      call.notStarted();
    }
    throw refusal(tool, "its arguments changed each time after they were authorized");
  }

  private callOptions(
    tool: string,
    { values, givenParams }: Arguments,
    origin: Origin,
  ): CallOptions {
    return {
      estimate: this.price(tool, values),
      wait: this.options.wait,
      secretParams: this.options.secretParams?.(tool),
      followApproval: true,
      givenParams,
      subagent: this.subagentField(origin),
      // The framework's own validation converts an approver's edit.
      convertEdit: (_original, edited) => edited,
    };
  }

  private price(tool: string, values: Values): CallOptions["estimate"] {
    const { estimate } = this.options;
    if (estimate !== undefined) current.hasPrices = true;
    return typeof estimate === "function" ? estimate(tool, values) : estimate;
  }
}

/** The permission to run a tool once, with `values`. Only its first report has an effect. */
export class Execution {
  /** The values that the tool must receive. Do not validate them again. */
  readonly values: Values;
  /** The signal for the tool. It is aborted by a halt and by `Origin.signal`. */
  readonly signal: AbortSignal;
  private readonly release: () => void;
  private hasStarted = false;
  private isFinished = false;

  constructor(
    private readonly session: Session,
    private readonly call: Call,
    private readonly request: Remembered,
    private readonly origin: Origin,
    /** The description of an approver's edits for the model. It is empty if there were none. */
    readonly editNotice: string,
  ) {
    this.values = encodeParams(request.args.values).copy;
    ({ signal: this.signal, release: this.release } = anySignal([call.signal, origin.signal]));
  }

  /** The input from which validation produced `values`, including an approver's edits. */
  get raw(): Values {
    return copy(this.request.args.raw ?? this.values);
  }

  /** Appends `editNotice` to a text result. Application code may depend on other results. */
  withEditNotice<T>(result: T): T | string {
    const hasNotice = this.editNotice && typeof result === "string";
    return hasNotice ? `${result}\n\n${this.editNotice}` : result;
  }

  /**
   * Calls `tool`, and reports its result or its error unless `tool` has reported the call itself.
   *
   * @throws Denied as soon as a halt or an abort stops the call, even if the tool ignores `signal`.
   */
  async run<T>(tool: () => T | PromiseLike<T>): Promise<T> {
    try {
      const result = await this.step(tool);
      this.done({ result });
      return result;
    } catch (error) {
      this.failed(error);
      throw error;
    }
  }

  /** Works like `run` for one part of a tool, such as a step of a generator. It reports nothing. */
  async step<T>(part: () => T | PromiseLike<T>): Promise<T> {
    const { session, signal, request } = this;
    const context = { session, path: joinPath(request.subagent, request.tool), id: this.call.id };
    if (signal.aborted && !this.hasStarted) this.notStarted();
    signal.throwIfAborted();
    this.hasStarted = true;
    let onAbort = () => {};
    try {
      return await new Promise<T>((resolve, reject) => {
        onAbort = () => signal.reason instanceof Denied && reject(signal.reason);
        signal.addEventListener("abort", onAbort);
        running.run(context, async () => this.call.enter(part)).then(resolve, reject);
      });
    } finally {
      signal.removeEventListener("abort", onAbort);
    }
  }

  /** Reports that the tool has returned. Pass `ok: false` if its result describes a failure. */
  done(outcome: Outcome = {}): void {
    if (this.markFinished()) this.call.finish(outcome);
  }

  /** Reports that the tool has thrown `error`, or was canceled. */
  failed(error: unknown): void {
    this.done({ ok: false, error: this.origin.signal?.aborted ? "cancelled" : error });
  }

  /** Reports that the tool did not start, so that the call is not charged. */
  notStarted(): void {
    if (!this.markFinished()) return;
    this.call.leave();
    this.call.notStarted();
  }

  /**
   * Reports that the tool has paused to ask its user a question, and will be run again.
   *
   * A pause is free, and the resumed execution is authorized as a new call. However, the cluster
   * never gives an approval back. A call that used one therefore stays open in this process, and
   * is confirmed again when it is resumed with the same `Origin.resumeKey` and arguments.
   */
  paused(): void {
    if (!this.markFinished()) return;
    const { call, editNotice } = this;
    const { resumeKey } = this.origin;
    call.leave();
    if (resumeKey !== undefined && call.verdict.reason.startsWith("hitl_transition:")) {
      remember(this.session, { ...this.request, paused: { call, resumeKey, editNotice } });
    } else {
      call.paused();
    }
  }

  /** Returns false if the execution had already finished. */
  private markFinished(): boolean {
    const isFirst = !this.isFinished;
    this.isFinished = true;
    this.release();
    return isFirst;
  }
}

/**
 * Returns the name under which a tool is authorized: `NAME`, `NAMESPACE.NAME` or `mcp.SERVER.NAME`.
 *
 * Special characters in the namespace and the server are percent-encoded, so that two different
 * tools never get the same name.
 */
export function toolName(
  name: string,
  { namespace, mcpServer }: { namespace?: string | undefined; mcpServer?: string | undefined } = {},
): string {
  const percent = (char: string) => `%${Buffer.from(char).toString("hex").toUpperCase()}`;
  const escape = (part = "") => part.replace(/[%.*\x00-\x20\x7f]/g, percent);
  // A namespace must not look like the prefix of an MCP server.
  const parts = mcpServer
    ? ["mcp", escape(mcpServer), escape(namespace)]
    : [escape(namespace).replace(/^m(?=cp$)/i, percent)];
  return [...parts.filter(Boolean), name].join(".");
}

/** Returns the denial of a call that the adapter itself refuses, for the given cause. */
export function refusal(tool: string, cause: string): Denied {
  const message = `${tool} did not run, because ${cause}.`;
  return new Denied(message, { reason: "INVALID_REQUEST", modelMessage: message });
}

/** Applies an approver's edit, or throws `Denied` if the tool would not accept it. */
async function edit(tool: string, args: Arguments, params: Values): Promise<Arguments> {
  const edited = await applyEdit(args, params).catch(() => {
    // The text of a validation error can contain secret values, so the model does not get it.
    const names = changedNames(paramsOf(args.values), params).join(", ");
    throw refusal(tool, `an approver's edit of ${names} is not valid`);
  });
  if (!isSame(edited.values, args.values)) return edited;
  throw refusal(tool, "the tool would ignore the change that an approver made");
}

type CallKey = Omit<Remembered, "args">;

/** Returns the paused execution of this call, if there is one and it may still run. */
async function resume(session: Session, key: CallKey, origin: Origin) {
  const entry = origin.resumeKey === undefined ? undefined : take(session, key, origin.resumeKey);
  if (!entry?.paused) return undefined;
  const { paused, ...request } = entry;
  try {
    await paused.call.reconfirm();
    origin.signal?.throwIfAborted();
    // A halt during the pause has aborted the call, even if the halt was released again.
    paused.call.signal.throwIfAborted();
    return new Execution(session, paused.call, request, origin, paused.editNotice);
  } catch (error) {
    if (error instanceof Denied && !(error instanceof Unavailable)) {
      // The approved call can no longer run, so it is authorized again like any other call.
      paused.call.paused();
      return undefined;
    }
    // The caller can resume the call again after an outage or a cancellation.
    remember(session, entry);
    throw error;
  }
}

function remember(session: Session, entry: Remembered): void {
  const entries = remembered.get(session) ?? [];
  if (!remembered.has(session)) {
    remembered.set(session, entries);
    // A call that is never resumed would otherwise be charged.
    session.onEnd(() => entries.splice(0).forEach(({ paused }) => paused?.call.paused()));
  }
  if (entries.push(entry) > MAX_REMEMBERED_CALLS) entries.shift()?.paused?.call.paused();
}

/** Removes and returns the call that paused with `resumeKey`, or without one, the pending call. */
function take(session: Session, key: CallKey, resumeKey: string | undefined) {
  const entry = sameTool(session, key).find(
    ({ owner, raw, paused }) =>
      owner === key.owner && paused?.resumeKey === resumeKey && isSame(raw, key.raw),
  );
  const entries = remembered.get(session) ?? [];
  return entry && entries.splice(entries.indexOf(entry), 1)[0];
}

/** Keeps tools that the cluster cannot tell apart from using each other's approvals. */
function refuseIfPendingForOtherOwner(session: Session, call: Remembered): void {
  const isRival = ({ owner, paused, args }: Remembered) =>
    owner !== call.owner && !paused && isSame(args.values, call.args.values);
  if (!sameTool(session, call).some(isRival)) return;
  throw refusal(
    call.tool,
    "another agent has asked for approval of a call with the same name and arguments. Retry " +
      "after that call has run or its request has expired",
  );
}

/** Returns the remembered calls of the same tool and subagent that have not expired. */
function sameTool(session: Session, key: CallKey): Remembered[] {
  return (remembered.get(session) ?? []).filter(
    ({ tool, subagent, expiresAt }) =>
      tool === key.tool && subagent === key.subagent && (expiresAt || Infinity) > Date.now(),
  );
}

function joinPath(...parts: (string | undefined)[]): string {
  return parts.filter(Boolean).join("/");
}

/** Works like `AbortSignal.any`, but the result stops following `signals` after `release`. */
export function anySignal(signals: (AbortSignal | undefined)[]): {
  signal: AbortSignal;
  release(): void;
} {
  const controller = new AbortController();
  const abort = () => controller.abort(signals.find((signal) => signal?.aborted)?.reason);
  for (const signal of signals) signal?.addEventListener("abort", abort);
  if (signals.some((signal) => signal?.aborted)) abort();
  const release = () => signals.forEach((signal) => signal?.removeEventListener("abort", abort));
  return { signal: controller.signal, release };
}
