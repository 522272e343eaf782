export { Call, type CallOptions, currentCall, type Edit } from "./call.js";
export { Haltgate, type HaltgateOptions } from "./client.js";
export { ApprovalPending, Denied, RunStopped, Unavailable } from "./errors.js";
export type { GuardOptions } from "./guard.js";
export type { Json, JsonObject } from "./json.js";
export type { Outcome } from "./outcome.js";
export { type PendingApproval, Session, type SessionOptions } from "./session.js";
export type { Money, Wait } from "./units.js";
export type { Approval, Successor, Verdict } from "./verdict.js";
