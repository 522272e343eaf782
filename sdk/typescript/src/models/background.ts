/**
 * Lets a request that is not streamed finish after the application has aborted it.
 *
 * The provider bills the whole response even if the connection closes, and only that response has
 * the usage.
 */

import { shared } from "../shared.js";
import type { ModelCall } from "./call.js";

// This is also the default timeout of the SDKs of OpenAI and Anthropic.
const TIME_LIMIT_MS = 600_000;
const IDLE_CHECK_MS = 500;

const requests = shared("backgroundRequests", () => new Set<AbortController>());

/**
 * Returns the response of `send`, or rejects as soon as `signal` is aborted. The request then continues
 * until it ends, the session is halted, the time limit passes or the program has nothing else to do.
 */
export function finishInBackground<T>(
  send: (abortSignal: AbortSignal) => Promise<T>,
  signal: AbortSignal,
  call: ModelCall,
  session: { halted: string | undefined },
): Promise<T> {
  const controller = new AbortController();
  const abort = () => controller.abort(signal.reason);
  const response = send(controller.signal);
  return new Promise((resolve, reject) => {
    const detach = async () => {
      reject(signal.reason);
      const halt = call.signal;
      // The request continues if the application ends the session, but not if an operator does.
      const abortIfHalted = () => {
        if (session.halted || halt.reason?.reason !== "session_terminated") abort();
      };
      if (halt.aborted) abortIfHalted();
      halt.addEventListener("abort", abortIfHalted);
      const stopPolling = call.pollForHalt(abort);
      requests.add(controller);
      const timers = [setTimeout(abort, TIME_LIMIT_MS), setInterval(abortIfIdle, IDLE_CHECK_MS)];
      for (const timer of timers) timer.unref?.();
      await response.then((result) => Object(result).body?.cancel()).catch(() => {});
      for (const timer of timers) clearTimeout(timer);
      stopPolling();
      requests.delete(controller);
    };
    if (signal.aborted) return void detach();
    signal.addEventListener("abort", detach);
    response.finally(() => signal.removeEventListener("abort", detach)).then(resolve, reject);
  });
}

/** Cuts the requests of all sessions. Each is then charged its whole output limit. */
export function abortBackgroundRequests(): void {
  for (const request of requests) request.abort();
}

/** `fetch` cannot unreference a connection, so these requests would keep the program from exiting. */
function abortIfIdle(): void {
  if (!hasOtherWork()) abortBackgroundRequests();
}

function hasOtherWork(): boolean {
  try {
    // The list includes the standard streams even if nothing waits for them.
    const resources = process.getActiveResourcesInfo().filter((name) => !/^(Pipe|TTY)/.test(name));
    return (
      resources.length > requests.size ||
      (process.stdin.readable && process.stdin.readableFlowing === true)
    );
  } catch {
    // Other runtimes may lack these members.
    return false;
  }
}
