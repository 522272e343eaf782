//! What may run: the rules of SP/1.0 and ours, in one order, over facts that were looked up before.
//!
//! Pure and total: the same facts give the same answer on every replica, and every call gets one.
//! Nothing here reads a clock, draws a number, or waits.
//!
//! ```text
//!   params_json ──► params::inspect ────► digest, malformed, opaque ─┐
//!        └──► inspect ──► signals ──► policy ──► denied, asks, cost ─┤
//!   last calls, results ──► loops, behaviour ──► loop_detected, … ───┤
//!   counters, windows, draw ──► limits ──► timed_out, window_…  ─────┼─► facts::Facts
//!   session, accounts, halts, approval, guard ───────────────────────┘        │
//!                                                                             ▼
//!   Decision { verdict, reason, rule, also, released } ◄── K1 … R10 ── decide::decide
//! ```

pub mod behaviour;
pub mod catalogue;
pub mod decide;
pub mod digest;
pub mod facts;
mod float;
pub mod halt;
pub mod id;
pub mod inspect;
pub mod json;
pub mod labels;
pub mod limits;
pub mod loops;
pub mod money;
pub mod params;
pub mod pattern;
pub mod period;
pub mod policy;
pub mod rule;
pub mod signal;
pub mod steps;
mod stored;
pub mod time;
pub mod verdict;

pub use behaviour::{Breakers, Candidate, Number, Outcome, Outcomes, RecentCall};
pub use decide::{Decision, decide};
pub use digest::{Digest, hex, unhex};
pub use facts::{
    BudgetFacts, Facts, HitlRule, HumanDecision, ProbabilisticDraw, Status, Terminal, Transition,
};
pub use float::billionths;
pub use halt::HaltMode;
pub use id::{
    AgentId, ApprovalId, CredentialId, GuardId, InvalidId, KeyId, MeterName, OrganizationId, RequestId,
    RuleId, SessionId, SessionKey, ToolName, Word,
};
pub use labels::Labels;
pub use loops::Loops;
pub use money::{Limit, NanoUsd, PerBillion};
pub use pattern::{Called, Pattern, ToolPattern};
pub use period::Period;
pub use rule::{Rule, RuleSet};
pub use signal::{Signal, Signals};
pub use time::{DurationNs, Timestamp};
pub use verdict::{DenyReason, HaltScope, Reason, Verdict};
