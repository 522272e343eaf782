import type { JsonObject } from "../json.js";

/** A call that needs approval, as the `approvals` callback of `init` receives it. */
export interface ApprovalRequest {
  /** The approval ID. */
  readonly id: string;
  /** The name of the tool, or of the model for a model call. */
  readonly tool: string;
  /** The JSON form of the call's parameters. Secret values are masked. */
  readonly params: JsonObject;
  /** The code of the rule that requires approval, such as `policy:large-payment`. */
  readonly reason: string;
  /** An explanation for the approver. It includes the agent's proposal, if there is one. */
  readonly message: string;
  /** The expected cost in US dollars. */
  readonly estimate: string;
  /** Aborted when the call stops waiting, after which the answer is ignored. */
  readonly signal: AbortSignal;
}
