/**
 * `guard`, which wraps a tool or a dispatcher so that each call uses the session that is current.
 *
 * Mistaking a tool for a dispatcher would let a model choose the name under which it is evaluated.
 * A function is therefore a dispatcher only if its options or an unambiguous name say so.
 */

import { current, currentRun, currentSession } from "./current.js";
import { Denied } from "../errors.js";
import { guardFunction, type GuardOptions } from "../guard.js";
import { dumpJson, isRecord, parseJson } from "../json.js";
import { canonical, encodeParams } from "../params.js";
import { formatDollars, type Money } from "../units.js";
import { hasPrices } from "./limits.js";

/** The options of a function that is guarded without a tool name, and may be a dispatcher. */
export interface DispatcherOptions<A extends unknown[] = never[]> extends Omit<
  GuardOptions<A>,
  "estimate"
> {
  /** The expected cost, the cost of each tool, or a function of the arguments. */
  estimate?: GuardOptions<A>["estimate"] | Readonly<Record<string, Money>>;
  /**
   * Whether the function is a dispatcher. By default, it is one if it has a name such as
   * `callTool`, `executeTool` or `dispatch`.
   */
  dispatcher?: boolean | undefined;
}

type Tool = (this: unknown, ...args: unknown[]) => unknown;
type Guarded<This, A extends unknown[], R> = (this: This, ...args: A) => Promise<Awaited<R>>;

const DISPATCHER_NAME =
  /^((call|run|exec|execute|invoke|use|handle|route|dispatch)_?tool(_?call)?|dispatch)$/i;

/** Returns an async function that runs `fn` only if the current session allows a call to `tool`. */
export function guard<This, A extends unknown[], R>(
  tool: string,
  fn: (this: This, ...args: A) => R,
  options?: GuardOptions<A>,
): Guarded<This, A, R>;
/**
 * Guards a dispatcher such as `callTool(name, args)`, or else a tool with the name of `fn`.
 *
 * A dispatcher's first argument is the name of the tool. Its second holds the parameters, as an
 * object or as JSON text. Further arguments are passed on without being evaluated.
 */
export function guard<This, A extends unknown[], R>(
  fn: (this: This, ...args: A) => R,
  options?: DispatcherOptions<A>,
): Guarded<This, A, R>;
export function guard(...args: unknown[]): Tool {
  const [tool, fn, given] = (typeof args[0] === "function" ? [undefined, ...args] : args) as [
    string | undefined,
    Tool,
    DispatcherOptions<unknown[]> | undefined,
  ];
  const name = tool ?? fn?.name?.replace(/^bound /, "");
  const { dispatcher = !tool && DISPATCHER_NAME.test(name), estimate, ...options } = given ?? {};
  if (dispatcher && (tool || options.names)) {
    throw new TypeError("a dispatcher receives its tool and parameters, so it cannot name them");
  }
  if (!name && !dispatcher) {
    throw new TypeError(
      'guard needs a tool name, as in guard("search", fn), or a dispatcher, as in ' +
        "guard(fn, { dispatcher: true })",
    );
  }
  const prices = isRecord(estimate) ? new Map(Object.entries(estimate)) : undefined;
  for (const [each, price] of prices ?? []) formatDollars(price, `estimate of ${each}`);
  const estimateOf = (tool: string) =>
    (prices ? prices.get(tool) : estimate) as GuardOptions<unknown[]>["estimate"];
  // This also validates the options of a dispatcher.
  const guarded = guardFunction(toolSession, name || "dispatch", fn, {
    ...options,
    estimate: estimateOf(name),
  });
  if (estimate !== undefined) current.hasPrices = true;
  if (!dispatcher) return guarded;

  return async function (this: unknown, tool, args, ...rest) {
    const [called, params] = parseDispatch(tool, args);
    const toArguments = (authorized: object) => [
      called,
      inOriginalForm(args, params, authorized),
      ...rest,
    ];
    const price = estimateOf(called);
    const { proposal } = options;
    return guardFunction(
      toolSession,
      called,
      (params: object) => fn.apply(this, toArguments(params)),
      {
        ...options,
        estimate: typeof price === "function" ? (params) => price(...toArguments(params)) : price,
        proposal: typeof proposal === "function" ? proposal(...toArguments(params)) : proposal,
      },
    )(params);
  };
}

/** Returns the tool and the parameters that a dispatcher was given, or throws `Denied`. */
function parseDispatch(tool: unknown, args: unknown): [string, object] {
  let params = args === "" ? {} : (args ?? {});
  try {
    if (typeof params === "string") params = parseJson(params) ?? {};
  } catch {
    // The text is not an object, so the call is denied below.
  }
  if (typeof tool === "string" && tool && isRecord(params)) return [tool, params];
  const problem = "call did not run, because it needs a tool name and an object of arguments";
  throw new Denied(`the ${problem}; if the function is not a dispatcher, give guard its name`, {
    reason: "INVALID_REQUEST",
    modelMessage: `The ${problem}.`,
  });
}

/** Returns the authorized parameters in the form of `args`, from which `params` was read. */
function inOriginalForm(args: unknown, params: object, authorized: object): unknown {
  if (isRecord(args)) return authorized;
  if (canonical(authorized) === canonical(params)) return args;
  return typeof args === "string" ? dumpJson(encodeParams(authorized).json, false) : authorized;
}

/** Returns the current session, and warns once if its budget cannot stop anything. */
async function toolSession() {
  const { runtime, ready } = currentRun();
  const session = currentSession();
  // If `ready` rejects, the session denies the call.
  const sets = await ready.catch(() => []);
  const isPriced = !runtime.lacksPrices || current.hasPrices || sets.some(hasPrices);
  if (!isPriced && sets.some((each) => each.budget_usd)) {
    runtime.warnOnce(
      "a budget is set, but nothing has had a price so far, so the budget cannot stop this " +
        'call; state the cost of a tool, as in guard("search", search, { estimate: "0.01" })',
    );
  }
  return session;
}
