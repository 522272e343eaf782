/**
 * Tells a metered `fetch` whose request it is sending, so that each request is counted once.
 *
 * A request that already has a model call passes unchanged. The request of an adapter is metered in
 * the adapter's session, and the adapter then does not count it.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Denied } from "../errors.js";
import { shared } from "../shared.js";
import type { ModelCall, ModelCallOptions } from "./call.js";

/** The members of `Session` that metering uses. */
export interface MeteringSession {
  readonly halted: string | undefined;
  readonly isPrivate: boolean;
  modelCall(model: string, options: ModelCallOptions): Promise<ModelCall>;
  checkOtherModel(model: string, options: ModelCallOptions): Promise<void>;
}

/** A request that a framework is about to send, as its adapter knows it. */
export interface AdapterRequest {
  readonly session: MeteringSession;
  /** Announces that `fetch` has seen a request for `model`, which the adapter must not count. */
  handOver(model: string): Promise<void>;
  /** Works like the method of the session, with the adapter's options. */
  modelCall: MeteringSession["modelCall"];
  /** Receives a denial, because the framework may wrap the error or retry the request. */
  onDenied(denial: Denied): void;
}

const owners = shared(
  "requestOwners",
  () => new AsyncLocalStorage<{ adapter: AdapterRequest | undefined; isActive: boolean }>(),
);

/**
 * The requests of the adapters that cannot use `withOwner`, because they only get a callback. Each has
 * a function that recognizes it by its model and its body.
 */
export const announced = shared(
  "announcedRequests",
  () => new Map<AdapterRequest, (model: string, body: string) => boolean>(),
);

/** Calls `send`, whose requests belong to `adapter`. Without one, they already have a model call. */
export async function withOwner<T>(
  adapter: AdapterRequest | undefined,
  send: () => T | PromiseLike<T>,
): Promise<T> {
  const owner = { adapter, isActive: true };
  try {
    return await owners.run(owner, async () => await send());
  } finally {
    // The callbacks of a stream inherit this context, and can run tools that call a model.
    owner.isActive = false;
  }
}

/** Returns the owner of a request that is sent now, if it has one. */
export function currentOwner(): { adapter: AdapterRequest | undefined } | undefined {
  const owner = owners.getStore();
  return owner?.isActive ? owner : undefined;
}
