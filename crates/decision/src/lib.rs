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

pub mod breaker;
pub mod builtin_rule;
pub mod catalogue;
pub mod decide;
pub mod facts;
pub mod fuel;
pub mod halt;
pub mod inspect;
pub mod labels;
mod macros;
pub mod params;
pub mod policy;
pub mod signal;
pub mod value;
pub mod verdict;

pub use breaker::loops::Loops;
pub use breaker::patterns::{Breakers, Candidate, Number, Outcome, Outcomes, RecentCall};
pub use builtin_rule::{Rule, RuleSet};
pub use decide::{Decision, decide};
pub use facts::{
    BudgetFacts, Facts, HitlRule, HumanDecision, ProbabilisticDraw, Status, Terminal, Transition,
};
pub use halt::HaltMode;
pub use labels::Labels;
pub use params::float::billionths;
pub use signal::{Signal, Signals};
pub use value::digest::{Digest, hex, unhex};
pub use value::id::{
    AgentId, ApprovalId, CredentialId, GuardId, InvalidId, KeyId, MeterName, OrganizationId, RequestId,
    RuleId, SessionId, SessionKey, ToolName, Word,
};
pub use value::money::{Limit, NanoUsd, PerBillion};
pub use value::pattern::{Called, Pattern, ToolPattern};
pub use value::period::Period;
pub use value::time::{DurationNs, Timestamp};
pub use verdict::{DenyReason, HaltScope, Reason, Verdict};
