/** The session that `guard`, the adapters and metered model requests use if they are given none. */

import { AsyncLocalStorage } from "node:async_hooks";

import { unavailable } from "../errors.js";
import type { Session } from "../session.js";
import { shared } from "../shared.js";
import type { Run } from "./run.js";

interface Current {
  /** The innermost `run`. */
  readonly run: AsyncLocalStorage<Run>;
  /** The run that `init` started, which has the default session. */
  root?: Run | undefined;
  /** Resolves when every earlier configuration has shut down. */
  stopped?: Promise<unknown>;
  /** Whether a tool has an estimate, or a request to a model has been metered. */
  hasPrices?: boolean;
}

/** @internal */
export const current = shared<Current>("current", () => ({ run: new AsyncLocalStorage() }));

/**
 * Returns the session of the innermost `run`, or the default session of `init` outside any run.
 *
 * @throws {Unavailable} `init` has not been called (`not_initialized`).
 */
export function currentSession(): Session {
  const { runtime, session } = currentRun();
  // JavaScript cannot tell a call that belongs to no run from one that has lost its run's context.
  if (!current.run.getStore() && runtime.openRuns.size > 1) {
    runtime.warnOnce(
      "a call uses the session of init while a run is open, so that run's limits do not apply to " +
        "it; if it comes from a listener or a queue of the run, wrap the callback in " +
        "AsyncResource.bind",
    );
  }
  return session;
}

/** @internal */
export function currentRun(): Run {
  const run = current.run.getStore() ?? current.root;
  if (run) return run;
  throw unavailable("not_initialized", "Haltgate is not running; call haltgate.init() first");
}
