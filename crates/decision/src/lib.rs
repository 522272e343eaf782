//! The decision logic of Haltgate: whether an AI agent's tool call is allowed (ALLOW), is denied
//! (DENY) or requires approval by a human (HITL, "human in the loop").
//!
//! The crate implements the core rules of SP/1.0 (the SHACKLE protocol, in which an agent asks for
//! permission before each tool call) and Haltgate's extensions to them.
//! It performs no I/O, reads no clock and generates no random numbers. The same inputs therefore
//! produce the same verdict on every replica, and again when an auditor replays the audit log.
//!
//! A call passes through these stages:
//!
//! 1. [`params`] parses the JSON arguments and computes their canonical digest.
//! 2. The `inspect` crate analyzes shell commands, SQL, paths, URLs and email recipients in the
//!    arguments, and reports its findings as [`Signals`].
//! 3. [`policy`] evaluates the rules that users wrote in their *guards* (sets of limits and rules).
//! 4. [`breaker`] checks the session's recent calls against rate limits and loop detectors.
//! 5. The caller combines these results with the session, budget, kill switch and approval state
//!    into [`Facts`], and [`decide()`] turns the facts into a [`Decision`].
//!
//! Section numbers in this documentation refer to `docs/internals/specification.md`.
//!
//! Rules and value types that need no stored state belong here. Code that reads rows to compute a
//! fact belongs in `state-machine`, and the analysis of an argument's text in `inspect`.
//!
//! # Deciding a call
//!
//! ```
//! use haltgate_decision::{BudgetFacts, Facts, HitlRule, Reason, Verdict, decide};
//!
//! // The session has 0.25 USD left, and the call is expected to cost 0.40 USD.
//! let facts = Facts {
//!     budget: Some(BudgetFacts { initial: "5.00".parse()?, available: "0.25".parse()? }),
//!     estimate: "0.40".parse()?,
//!     ..Facts::default()
//! };
//! let decision = decide(&facts);
//! assert_eq!((decision.verdict, decision.reason), (Verdict::Deny, Reason::BudgetOverrun));
//!
//! // With `hitl_mode = "on_deny"`, the same call is sent to an approver instead.
//! let decision = decide(&Facts { hitl: HitlRule::OnDeny, ..facts });
//! assert_eq!(decision.verdict, Verdict::Hitl);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Evaluating policy rules
//!
//! ```
//! use haltgate_decision::work_limit::Fuel;
//! use haltgate_decision::policy::{CallContext, CallInput, Effect, Expr, Hits, Rule};
//! use haltgate_decision::{RuleId, ToolName, ToolPattern, params};
//!
//! // Require approval for refunds of more than 100.
//! let rules = [Rule {
//!     tools: vec![ToolPattern::parse("refund")?],
//!     expr: Some(Expr::parse("args.amount > 100")?),
//!     ..Rule::new(RuleId::parse("large-refund")?, Effect::Ask)
//! }];
//!
//! let arguments = params::inspect(br#"{"amount": 250}"#);
//! let call = CallInput {
//!     tool: &ToolName::parse("refund")?,
//!     tags: &Default::default(),
//!     params: arguments.value.as_ref(),
//! };
//! // `Fuel` limits the work spent on the call, and `Hits` records which rules matched.
//! let hits = Hits::evaluate_call(&rules, &call, &CallContext::default(), &mut Fuel::default());
//! let has_params = call.params.is_some();
//! let matched = hits.effects(&rules, has_params);
//! assert_eq!(matched.approval_rule, Some(RuleId::parse("large-refund")?));
//! assert_eq!(matched.denied, None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![deny(missing_docs)]

pub mod breaker;
pub mod builtin_rule;
pub mod decide;
pub mod denial_text;
pub mod facts;
pub mod halt_mode;
pub mod identity;
pub mod inspector_signal;
pub mod machine_facts;
pub mod mcp_names;
pub mod params;
pub mod policy;
pub mod session_labels;
mod stored_type_macros;
pub mod tool_catalog;
pub mod value;
pub mod verdict;
pub mod work_limit;

pub use breaker::loops::Loops;
pub use breaker::settings_and_detectors::{Breakers, Candidate, Outcomes, RecentCall};
pub use builtin_rule::{Rule, RuleSet};
pub use decide::{Decision, decide};
pub use facts::{
    BudgetFacts, Facts, HitlRule, HumanDecision, ProbabilisticDraw, Status, Terminal, Transition,
};
pub use halt_mode::HaltMode;
pub use inspector_signal::{Signal, Signals};
pub use params::float::billionths;
pub use session_labels::Labels;
pub use value::attribute::{Attribute, Attribution, UnknownAttribute};
pub use value::calendar_period::Period;
pub use value::digest::{Digest, hex, unhex};
pub use value::id::{
    AgentId, ApprovalId, AttemptToken, AttributeValue, BudgetName, CredentialId, GuardId, IdError, KeyId,
    Keyword, OrganizationId, RequestId, RuleId, SessionId, SessionKey, ToolName,
};
pub use value::model_aliases::ModelAliases;
pub use value::money::{MoneyError, NanoUsd, PerBillion};
pub use value::time::{DurationNs, Timestamp};
pub use value::time_zone::TimeZone;
pub use value::wildcard_pattern::{MatchCost, Pattern, ToolPattern};
pub use verdict::{DenyReason, HaltScope, Reason, ReasonClass, Verdict};
