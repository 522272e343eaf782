/**
 * Asks the terminal, a callback or the web console to decide the pending calls of a private node.
 *
 * The request that the approver sees comes from the node, and the decision carries its digest. An
 * approval therefore applies to exactly the call that was shown. Anything but an explicit yes,
 * including an error in a callback, rejects the call.
 */

import { isatty } from "node:tty";
import { BroadcastChannel } from "node:worker_threads";

import { notify, warn } from "../errors.js";
import { type JsonObject, parseJson } from "../json.js";
import type { ApprovalRequest } from "./approval-request.js";
import { administer, type NodeAddress } from "./private-node.js";
import { hasTerminal, prompt } from "./terminal.js";

// A sign-in link expires after a minute.
const LINK_RENEWAL_MS = 55_000;
// The fields of `haltgate approvals show` that describe a proposal.
const PROPOSAL_FIELD = /^(purpose|evidence|alternatives|declared_\w+)$/;

/** Approves a call by returning `true`. Any other result, or an error, rejects the call. */
export type ApprovalCallback = (request: ApprovalRequest) => boolean | PromiseLike<boolean>;

/** Who decides the calls that need approval in local mode. */
export type Approvals = "terminal" | "console" | ApprovalCallback;

/** A pending call: its approval ID, the verdict's message, and a signal for the end of its wait. */
export interface Question {
  id: string;
  message: string;
  signal: AbortSignal;
}

/** Presents a pending call. The caller learns the decision from the node. */
export type Approver = (node: NodeAddress, question: Question) => Promise<void>;

/** The output of `haltgate approvals show`. */
type Shown = Record<
  "tool" | "model" | "params" | "reason" | "rule_message" | "findings" | "estimate_usd",
  string
> & { info_digest: string };

/** Returns the approver for the option `approvals`, or `undefined` if there is nobody to ask. */
export function chooseApprover(choice: Approvals | undefined): Approver | undefined {
  if (typeof choice === "function") return (node, question) => decide(node, question, choice);
  if (choice === "console") return announceConsole;
  if (choice === "terminal" ? hasTerminal() : isatty(0)) {
    let turn: Promise<unknown> = Promise.resolve();
    const askInTurn = (request: ApprovalRequest) => {
      const answer = turn.then(() => prompt(request));
      turn = answer.catch(() => {});
      return answer;
    };
    return (node, question) => decide(node, question, askInTurn);
  }
  if (choice) warn("there is no terminal, so calls that need approval throw ApprovalPending");
  return undefined;
}

/** Passes a worker thread's question to the thread that called `init`, which has the approver. */
export const askParent: Approver = async (node, { id, message, signal }) => {
  const channel = new BroadcastChannel(node.url).unref();
  channel.postMessage({ id, message, isWaiting: true });
  signal.addEventListener("abort", () => {
    channel.postMessage({ id, message, isWaiting: false });
    channel.close();
  });
};

/** Presents the questions from `askParent` until the returned function is called. */
export function serveWorkers(node: NodeAddress, approver: Approver): () => void {
  const channel = new BroadcastChannel(node.url);
  const open = new Map<string, AbortController>();
  channel.onmessage = (event) => {
    const { id, message, isWaiting } = (event as { data: Question & { isWaiting: boolean } }).data;
    open.get(id)?.abort();
    open.delete(id);
    if (!isWaiting) return;
    const controller = new AbortController();
    open.set(id, controller);
    void notify("approvals", () => approver(node, { id, message, signal: controller.signal }));
  };
  channel.unref();
  return () => {
    channel.close();
    for (const controller of open.values()) controller.abort();
  };
}

/** Logs a sign-in link, and replaces it before it expires for as long as the call waits. */
async function announceConsole(node: NodeAddress, { signal }: Question): Promise<void> {
  const announce = async () => {
    const { url } = await administer<{ url: string }>(node, "console");
    warn(
      `a call is waiting for approval; open ${url} within a minute, and accept the private ` +
        "node's self-signed certificate",
    );
  };
  const renewal = setInterval(() => notify("approvals", announce), LINK_RENEWAL_MS).unref();
  signal.addEventListener("abort", () => clearInterval(renewal));
  await announce();
}

async function decide(node: NodeAddress, question: Question, callback: ApprovalCallback) {
  const { id, signal } = question;
  const shown = await administer<Shown>(node, "approvals", "show", id);
  const explanation = [shown.rule_message || question.message, shown.findings];
  const proposal = Object.entries(shown).filter(
    ([name, value]) => PROPOSAL_FIELD.test(name) && value && value.length !== 0,
  );
  if (proposal.length > 0) {
    explanation.push(`The agent's proposal: ${JSON.stringify(Object.fromEntries(proposal))}`);
  }
  const request: ApprovalRequest = {
    id,
    tool: shown.tool || shown.model,
    params: parseJson(shown.params || "{}") as JsonObject,
    reason: shown.reason,
    message: explanation.filter(Boolean).join(" "),
    estimate: shown.estimate_usd,
    signal,
  };
  let decision = "reject";
  await notify("approvals", async () => {
    if (!signal.aborted && (await callback(request)) === true) decision = "approve";
  });
  if (signal.aborted) return;
  await administer(node, "approvals", decision, id, `--info-digest=${shown.info_digest}`);
}
