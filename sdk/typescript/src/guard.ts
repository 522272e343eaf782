/** The wrapper behind `Session.guard`, which authorizes every invocation of a function. */

import type { Call, CallOptions } from "./call.js";
import { checkOptions, warn } from "./errors.js";
import { isRecord } from "./json.js";
import { encodeParams, unrepresentable, unusableEdit } from "./params.js";
import { formatDollars, type Money, parseWait } from "./units.js";

const OPTIONS = [
  ...["estimate", "names", "wait", "tags", "model", "estimatedTokens"],
  ...["followApproval", "subagent", "secretParams"],
];

/** The options of a guarded function with the arguments `A`. */
export interface GuardOptions<A extends unknown[] = never[]> extends Omit<
  CallOptions,
  "id" | "estimate" | "signal" | "convertEdit"
> {
  /** The expected cost, or a function that computes it from the arguments. */
  estimate?: Money | ((...args: A) => Money | undefined) | undefined;
  /**
   * The names under which rules and approvers see the positional arguments. `null` marks an
   * argument that the application supplies, such as a connection, which is not sent.
   *
   * Without names, a single plain object is sent as it is, and anything else as `{ args }`.
   */
  names?: readonly (string | null)[] | undefined;
}

type Params = Record<string, unknown>;

interface CallSource {
  begin(tool: string, params: Params, options: CallOptions): Promise<Call>;
}

/** Wraps `fn` so that each invocation is a call in the session that `getSession` then returns. */
export function guardFunction<This, A extends unknown[], R>(
  getSession: () => CallSource | Promise<CallSource>,
  tool: string,
  fn: (this: This, ...args: A) => R,
  options: GuardOptions<A> = {},
): (this: This, ...args: A) => Promise<Awaited<R>> {
  if (typeof tool !== "string" || !tool || typeof fn !== "function") {
    throw new TypeError('guard takes a tool name and a function, as in guard("search", search)');
  }
  checkOptions("guard", options, OPTIONS);
  const { estimate, names, ...callOptions } = options;
  if (estimate !== undefined && typeof estimate !== "function") formatDollars(estimate, "estimate");
  parseWait(options.wait);
  if (names?.some((name, index) => name !== null && names.indexOf(name) !== index)) {
    throw new TypeError(`the names of the arguments of ${tool} must be different`);
  }
  const price = (args: A) => (typeof estimate === "function" ? estimate(...args) : estimate);

  async function guarded(this: This, ...args: A): Promise<Awaited<R>> {
    const [params, toArguments] = bind(args, names);
    // The copy is made before the first `await`, after which the caller can change its objects.
    const { copy } = encodeParams(params);
    const estimate = price(args);
    const call = await (await getSession()).begin(tool, copy, { ...callOptions, estimate });
    let authorized: A;
    try {
      authorized = toArguments(call.params) as A;
    } catch (error) {
      call.notStarted();
      throw error;
    }
    try {
      if (call.edit) call.updateEstimate(price(authorized));
    } catch (error) {
      warn(`cannot estimate the edited call ${call.id}, so its first estimate is used: ${error}`);
    }
    return call.run(() => fn.apply(this, authorized));
  }
  return Object.defineProperty(guarded, "name", { value: fn.name || tool });
}

/** Returns the parameters for `args`, and a function that converts parameters back to arguments. */
function bind(
  args: unknown[],
  names: GuardOptions["names"],
): [Params, (params: Params) => unknown[]] {
  const given = args.slice(0, args.findLastIndex((value) => value !== undefined) + 1);
  const expect = (params: Params, required: string[], allowed: readonly unknown[]) => {
    // The function would use a default for a removed parameter, which no rule has evaluated.
    const removed = required.find((name) => !Object.hasOwn(params, name));
    if (removed !== undefined) throw unusableEdit(`the parameter ${removed} was removed`);
    const added = Object.keys(params).find((name) => !allowed.includes(name));
    if (added !== undefined) throw unusableEdit(`the parameter ${added} cannot be added`);
    return new Map(Object.entries(params));
  };
  if (names) {
    if (given.length > names.length) throw unrepresentable("", "outnumber their names");
    const members = names.flatMap((name, n) =>
      name === null || given[n] === undefined ? [] : [[name, given[n]] as const],
    );
    const required = members.map(([name]) => name);
    const toArguments = (params: Params) => {
      const values = expect(params, required, names);
      return names.map((name, n) => (name === null ? given[n] : values.get(name)));
    };
    return [Object.fromEntries(members), toArguments];
  }
  if (given.length === 0) return [{}, (params) => [...expect(params, [], []).values()]];
  if (given.length === 1 && isRecord(given[0])) return [given[0], (params) => [params]];
  const toArguments = (params: Params) => {
    const values = expect(params, ["args"], ["args"]).get("args");
    if (Array.isArray(values) && values.length === given.length) return values;
    throw unusableEdit("the number of arguments changed");
  };
  return [{ args: given }, toArguments];
}
