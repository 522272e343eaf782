export { Call, type CallOptions, currentCall, type Edit } from "./call.js";
export type { HaltgateOptions } from "./client-options.js";
export { Haltgate } from "./client.js";
export { ApprovalPending, Denied, RunStopped, Unavailable } from "./errors.js";
export type { GuardOptions } from "./guard.js";
export type { Json, JsonObject } from "./json.js";
export { ModelCall, type ModelCallOptions } from "./models/call.js";
export { estimateInputTokens, type Usage } from "./models/usage.js";
export type { Outcome } from "./outcome.js";
export type { Proposal, SignedEvidence } from "./proposal.js";
export {
  type DelegateOptions,
  Session,
  type SessionOptions,
  type SessionState,
} from "./session.js";
export type { Money, Wait } from "./units.js";
export type { Approval, Balance, PendingApproval, Successor, Verdict } from "./verdict.js";
export { currentSession } from "./local/current.js";
export type { ApprovalRequest } from "./local/approval-request.js";
export type { ApprovalCallback, Approvals } from "./local/approvals.js";
export { type DispatcherOptions, guard } from "./local/guard.js";
export { init, type InitOptions, run, type RunOptions, shutdown } from "./local/init.js";
export { check, evaluate, exportAudit, verifyAudit } from "./local/inspection.js";
export type { AuditResult, CheckOptions, EvaluatedCall, Evaluation } from "./local/inspection.js";
export type { TextKind, VerifyAuditOptions } from "./local/inspection.js";
export type { LimitOptions, Limits } from "./local/limits.js";
