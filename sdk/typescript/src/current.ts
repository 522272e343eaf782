/**
 * The session that `guard`, the adapters and metered model requests use if they are given none.
 *
 * The state is stored on `globalThis`, because a bundler, a test runner or a development server can
 * load this module more than once. A second copy must not start a second budget.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Session } from "./session.js";

/** @internal The state that `init` and `run` share with `currentSession`. */
export interface Current {
  /** The session of the innermost `run`. */
  readonly run: AsyncLocalStorage<Session>;
  /** The default session of `init`. */
  session?: Session | undefined;
}

const globals = globalThis as Record<symbol, unknown>;

/** @internal */
export const current = (globals[Symbol.for("haltgate.current")] ??= {
  run: new AsyncLocalStorage(),
}) as Current;

/**
 * Returns the session of the innermost `run`, or the default session of `init` outside any run.
 *
 * @throws Error if `init` has not been called in this thread.
 */
export function currentSession(): Session {
  const session = current.run.getStore() ?? current.session;
  if (!session) throw new Error("Haltgate is not initialized; call haltgate.init() first");
  return session;
}
