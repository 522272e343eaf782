/**
 * `init`, `run` and `shutdown`, which protect a program without an explicit client or session.
 *
 * `init` installs the default session before its first `await`, and that session's calls wait until
 * the node is ready. A program that forgets to await `init` therefore has the same limits.
 */

import { isDeepStrictEqual } from "node:util";
import { getEnvironmentData, isMainThread, setEnvironmentData } from "node:worker_threads";

import { current, currentRun } from "../current.js";
import { checkOptions } from "../errors.js";
import type { Session } from "../session.js";
import { type Approvals, askParent, chooseApprover } from "./approvals.js";
import { absolutePath } from "./executable.js";
import type { GuardOptions } from "./guards.js";
import { collectLimits, copyLimits, defaultRules, LIMIT_OPTIONS, readGuardFile } from "./limits.js";
import type { LimitOptions, Limits } from "./limits.js";
import { interceptFetch, watchRequests } from "./metering.js";
import type { NodeAddress } from "./private-node.js";
import { Run } from "./run.js";
import { Runtime } from "./runtime.js";

/** The options of `run`. */
export interface RunOptions extends LimitOptions {
  /** A name for the session. Using the same key again continues with its limits and spending. */
  key?: string | undefined;
}

/** The options of `init`. */
export interface InitOptions extends RunOptions {
  /**
   * Who decides the calls that need approval in local mode. The default is the terminal if standard
   * input is one. Otherwise such calls throw `ApprovalPending`. On a cluster, calls always wait for
   * the cluster's approvers instead.
   */
  approvals?: Approvals | undefined;
  /**
   * A directory in which the private node stores its state and its audit log. By default, they are
   * in memory. With this option, the default `key` is `"default"`. A cluster ignores it.
   */
  dataDir?: string | URL | undefined;
  /** Whether requests to models through the global `fetch` are metered. The default is true. */
  meterModels?: boolean | undefined;
}

/** What a worker thread needs to share the session in which it was started. */
interface Inheritance {
  key: string;
  /** This is missing if the parent had not finished starting. */
  limits: Limits[] | undefined;
  isLocal: boolean;
  node: NodeAddress | undefined;
  guardOptions: GuardOptions | undefined;
  hasApprover: boolean;
  metersModels: boolean;
}

const RUN_OPTIONS = [...LIMIT_OPTIONS, "key"];
const INIT_OPTIONS = [...RUN_OPTIONS, "approvals", "dataDir", "meterModels"];
const INHERITANCE_KEY = "haltgate.inheritance";

const inherited = isMainThread
  ? undefined
  : (getEnvironmentData(INHERITANCE_KEY) as { value?: Inheritance } | undefined)?.value;

interceptFetch();
if (inherited && !current.root) activate(joinParent(inherited, Promise.resolve([])));

/**
 * Starts Haltgate for this program, and sets the limits of the calls outside any `run`.
 *
 * If `HALTGATE_URL` is set, the program uses that cluster, where the limits can only tighten the
 * operator's guards. While the cluster is unreachable, every call is denied. Otherwise this
 * function starts a private node, which exits with the program and is never restarted.
 *
 * Unless the guard file or `limits` has its own `rules`, the default rules also apply. They deny
 * destructive shell commands in parameters named `command` or `cmd`, and destructive statements in
 * parameters named `sql`.
 *
 * Calling `init` again shuts down the earlier configuration and starts over. In a worker thread
 * whose parent has called `init`, it only tightens the limits of the session that they share.
 *
 * The promise rejects if an option or the guard file is invalid, if `HALTGATE_REQUIRE_CLUSTER=1` is
 * set without `HALTGATE_URL`, or if the private node cannot be found or started.
 */
export async function init(options: InitOptions = {}): Promise<void> {
  checkOptions("init", options, INIT_OPTIONS);
  const { approvals, maxRepeats, meterModels = true } = options;
  if (typeof approvals !== "function" && ![undefined, "terminal", "console"].includes(approvals)) {
    throw new TypeError('approvals must be "terminal", "console" or a function');
  }
  if (typeof meterModels !== "boolean") throw new TypeError("meterModels must be true or false");
  const dataDir =
    options.dataDir === undefined ? undefined : absolutePath("dataDir", options.dataDir);
  const key = checkKey(options.key);
  const sets = collectLimits(options);
  const limits = copyLimits(options.limits ?? {});
  const guardFile =
    options.guardFile === undefined ? undefined : absolutePath("guardFile", options.guardFile);
  if (inherited) {
    // A worker often repeats the options of its parent, whose guards already apply.
    const stored = inherited.guardOptions;
    const own = sets.filter((each) => !isDeepStrictEqual(each, stored?.limits));
    const file = guardFile === stored?.guardFile ? undefined : guardFile;
    return activate(joinParent(inherited, withGuardFile(own, file))).open();
  }
  const named = collectLimits({ ...options, limits: undefined, maxRepeats: undefined });

  const isLocal = usesLocalMode();
  const runtime = new Runtime(isLocal, isLocal ? chooseApprover(approvals) : undefined);
  runtime.metersModels = meterModels;
  const stopped = shutdown();
  const start = async () => {
    await stopped;
    if (isLocal) {
      const guards = { limits, guardFile, maxRepeats };
      return [...named, ...(await runtime.startNode(dataDir, approvals === "console", guards))];
    }
    const own = await withGuardFile(sets, guardFile);
    return [...own, ...defaultRules(own)];
  };
  const root = activate(new Run(runtime, key ?? (isLocal && dataDir ? "default" : key), start()));
  // A cluster limits the number of open sessions. Another process may share one that has a key.
  if (!isLocal && !key) endAtExit(root.session);
  try {
    await root.open();
  } catch (error) {
    // The failed session stays current, so that a program that continues has every call denied.
    await runtime.stop();
    throw error;
  }
}

/**
 * Calls `fn` in a session of its own, ends that session, and returns the result of `fn`.
 *
 * The run inherits the limits of `init` and of an enclosing run, and its options can only tighten
 * them. It starts with no spending and no history, and what it spends does not count against the
 * budget of `init` or of an enclosing run. It covers all asynchronous work and worker threads that
 * `fn` starts. Calls that such work makes after `fn` has finished are denied.
 *
 * The promise rejects without calling `fn` if an option is invalid or `init` has not been called.
 */
export function run<R>(fn: (session: Session) => R): Promise<Awaited<R>>;
export function run<R>(options: RunOptions, fn: (session: Session) => R): Promise<Awaited<R>>;
export async function run(...args: unknown[]): Promise<unknown> {
  const [options, fn] = (args.length === 1 ? [{}, ...args] : args) as [RunOptions, unknown];
  if (typeof fn !== "function") throw new TypeError("the last argument of run must be a function");
  checkOptions("run", options, RUN_OPTIONS);
  const [key, sets, parent] = [checkKey(options.key), collectLimits(options), currentRun()];
  const limits = Promise.all([parent.ready, withGuardFile(sets, options.guardFile)]);
  const child = new Run(
    parent.runtime,
    key,
    limits.then((both) => both.flat()),
  );
  try {
    await child.open();
    return await current.run.run(child, () => fn(child.session));
  } finally {
    await (key ? child.end() : child.session.end());
  }
}

/**
 * Ends the default session, sends the remaining reports and stops the private node.
 *
 * A program does not need to call this before it exits. Afterward, guarded functions are denied and
 * model clients are not metered, until `init` is called again. In a worker thread, this function
 * leaves the parent's session and node running.
 */
export async function shutdown(): Promise<void> {
  const { root, stopped } = current;
  current.root = undefined;
  const stop = async ({ ready, runtime }: Run, ending: Promise<void>) => {
    await Promise.allSettled([ready, ending]);
    await runtime.stop();
  };
  await (current.stopped = Promise.all([stopped, root && stop(root, root.end())]).then(() => {}));
}

function activate(root: Run): Run {
  current.root = root;
  // Something may have replaced `fetch` since this module was loaded.
  if (root.runtime.metersModels) interceptFetch();
  watchRequests();
  // Node copies this object in the constructor of each `Worker`, which runs the getter in the run
  // that starts the worker. Unlike the environment, the data does not reach child processes.
  setEnvironmentData(INHERITANCE_KEY, {
    get value(): Inheritance | undefined {
      const run = current.run.getStore() ?? current.root;
      if (!run) return undefined;
      const { isLocal, node, guardOptions, approver, metersModels } = run.runtime;
      const { key, limits } = run;
      return {
        key,
        limits,
        isLocal,
        node,
        guardOptions,
        hasApprover: Boolean(approver),
        metersModels,
      };
    },
  });
  return root;
}

/** Returns a run that shares the parent's session, because a new one would have a new budget. */
function joinParent(parent: Inheritance, ownLimits: Promise<Limits[]>): Run {
  const runtime = new Runtime(parent.isLocal, parent.hasApprover ? askParent : undefined);
  runtime.metersModels = parent.metersModels;
  runtime.hasWarnedAboutPrices = true;
  runtime.guardOptions = parent.guardOptions;
  if (parent.node) runtime.connect(parent.node);
  const limits = ownLimits.then((own) => {
    if (parent.limits) return [...parent.limits, ...own];
    throw new Error("this worker was started too early; await haltgate.init() before starting it");
  });
  return new Run(runtime, parent.key, limits, true);
}

function endAtExit(session: Session): void {
  const end = () => void session.end();
  process.once("beforeExit", end);
  session.channel.endListeners.push(() => process.off("beforeExit", end));
}

async function withGuardFile(sets: Limits[], path: RunOptions["guardFile"]): Promise<Limits[]> {
  return path === undefined ? sets : [...sets, await readGuardFile(path)];
}

function usesLocalMode(): boolean {
  const { HALTGATE_URL, HALTGATE_REQUIRE_CLUSTER = "" } = process.env;
  if (HALTGATE_URL) return false;
  if (["", "0", "false"].includes(HALTGATE_REQUIRE_CLUSTER.toLowerCase())) return true;
  throw new Error(
    "HALTGATE_REQUIRE_CLUSTER forbids local mode, but HALTGATE_URL is not set; " +
      "set it to a node's URL, such as https://HOST:8443",
  );
}

function checkKey(key: unknown): string | undefined {
  if (key === undefined || (typeof key === "string" && key)) return key;
  throw new TypeError("key must be a string that is not empty");
}
