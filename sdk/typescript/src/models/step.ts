/** Tells the HTTP layer whose model requests it is sending. */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Denied } from "../errors.js";
import type { Session } from "../session.js";
import { shared } from "../shared.js";
import type { Wait } from "../units.js";

/** Assigns the model requests of a context to a session, and records what became of them. */
export interface ModelStep {
  /** Without a session, the requests already have a model call, and are sent directly. */
  readonly session?: Session;
  readonly subagent?: string | undefined;
  /** How long a request may wait for approval. The default is that of the session. */
  readonly wait?: Wait | undefined;
  /** A step that is not open is ignored, because the callbacks of a stream inherit its context. */
  isOpen: boolean;
  reachedProxy?: boolean;
  /** Whether a mock or a custom transport has answered a request. */
  isMocked?: boolean;
  /** The output limit of the last request, if the budget has lowered it. */
  loweredLimit?: number | undefined;
  /** The error of the last request, which a framework may have wrapped or hidden. */
  denial?: Denied | undefined;
}

/** The step of this context. It takes effect even without `init`. */
export const currentStep = shared("modelStep", () => new AsyncLocalStorage<ModelStep>());

/** Calls `send` in `step`, which is open until the result has settled. */
export async function withStep<T>(step: ModelStep, send: () => T | PromiseLike<T>): Promise<T> {
  step.isOpen = true;
  try {
    return await currentStep.run(step, async () => await send());
  } finally {
    step.isOpen = false;
  }
}
