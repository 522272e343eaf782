//! Everything a decision needs, already looked up: plain values, no maps, no text to search.

use crate::builtin_rule::RuleSet;
use crate::value::digest::Digest;
use crate::value::money::{NanoUsd, PerBillion};
use crate::verdict::HaltScope;

/// Holds the facts of one call at its position in the log (docs/internals/specification.md 7).
///
/// By default every extension is unset, so that the certified core alone decides: nothing is counted, nothing denies, and
/// R10 answers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts<'a> {
    /// K1: the outermost engaged halt above this call.
    pub halt: Option<HaltScope>,
    /// K1: the outermost engaged pause, which makes HITL of what would be ALLOW.
    pub pause: Option<HaltScope>,
    /// K2, R4.
    pub status: Status,
    /// R1: the arguments cannot be canonicalized, or their digest is not the announced one.
    pub malformed: bool,
    /// R2.
    pub circuit_tripped: bool,
    /// R4: what an approval is compared with.
    pub nonce: Option<u64>,
    pub digest: Option<Digest>,
    /// R3.
    pub nonce_seen: bool,
    /// R4: what a person decided about the call that is held.
    pub transition: Option<Transition>,
    /// P1: the check of the delegation or ticket that failed.
    pub delegation_failed: Option<&'a str>,
    /// P2: the tool is not on the list.
    pub tool_not_allowed: bool,
    /// P2: one of its types is not.
    pub type_not_allowed: bool,
    /// P2: none of its types has its operation.
    pub operation_not_allowed: bool,
    /// P3: the id of the first policy rule that denies.
    pub policy_denied: Option<&'a str>,
    /// The call is expected to cost more than any one call may.
    pub too_dear: bool,
    /// Then nobody is asked instead.
    pub dear_is_final: bool,
    /// P3: the guard requires arguments, and the call brought none.
    pub params_missing: bool,
    /// R5, R5b, R8, X; unset where there is no account.
    pub budget: Option<BudgetFacts>,
    /// R5, R5b: only in the fixture format, which has a threshold over a budget that is off.
    pub budget_off: bool,
    /// R5b: what the call is expected to cost.
    pub estimate: NanoUsd,
    /// R5, R5b: what a meter of the same account lacks.
    pub meter: Option<Shortfall>,
    /// Q1: the first account above the session and below the organization that is exhausted or would be
    /// overrun, among those that enforce.
    pub ancestor_denied: Option<&'a str>,
    /// Q1: the same among those whose guard only observes.
    pub ancestor_observed: Option<&'a str>,
    /// Q2.
    pub organization_exceeded: bool,
    /// Q3.
    pub timed_out: bool,
    /// Q4: the sliding rate.
    pub rate_exceeded: bool,
    /// Q4: the tool's window.
    pub window_exceeded: bool,
    /// Q5.
    pub total_calls_reached: bool,
    /// R6: how many identical calls in a row may run; unset where off.
    pub max_repeat: Option<u32>,
    /// R6: how many identical calls in a row were allowed before this one.
    pub repeats: u32,
    /// R6: the call before this one was to the same tool.
    pub same_tool: bool,
    /// R6: the previous identical call failed, or its error text has a known signal.
    pub last_error_signal: bool,
    /// R6: such an error lowers the limit by one.
    pub error_amplification: bool,
    /// Q6.
    pub name_repeat_exceeded: bool,
    pub retry_storm: bool,
    pub loop_detected: bool,
    /// R7, R8, and R5b with `OnDeny`.
    pub hitl: HitlRule,
    /// Further rules whose DENY `OnDeny` turns into HITL.
    pub on_deny_rules: RuleSet,
    /// R9.
    pub opaque: bool,
    /// Policy HITL: the id of the first policy rule that asks a person.
    pub policy_hitl: Option<&'a str>,
    /// X.
    pub draw: Option<ProbabilisticDraw>,
    /// Says whether the session's own guard enforces or only observes.
    pub mode: Mode,
}

crate::stored! {
    /// Says where the session stands (docs/internals/specification.md 14).
    #[derive(Copy, Default)]
    pub enum Status {
        #[default]
        0 Active,
        /// `held`: this call is the one that waits; `decided`: a person has answered.
        1 Paused {
            0 held: bool,
            1 decided: bool,
        },
        2 Terminated,
        3 Stale,
    }

    /// Holds the balance of the session's account, or of the account its budget_scope names.
    #[derive(Copy)]
    pub struct BudgetFacts {
        0 initial: NanoUsd,
        /// initial − spent − held; may be negative.
        1 available: NanoUsd,
    }

    /// Holds a person's decision about a held call, and the call it binds (docs/internals/specification.md 8.3).
    #[derive(Copy)]
    pub struct Transition {
        0 decision: HumanDecision,
        1 original_nonce: Option<u64>,
        2 original_digest: Option<Digest>,
        3 successor_nonce: Option<u64>,
        4 successor_digest: Option<Digest>,
        5 terminal: Option<Terminal>,
        6 resume_attempt: bool,
    }
}

crate::string_enum! {
    /// Names what a person decided; a word that is not known decides nothing.
    pub enum HumanDecision {
        0 Unknown "unknown",
        1 Approve "approve",
        2 Reject "reject",
        3 Modify "modify",
        4 Defer "defer",
        5 Escalate "escalate",
    }

    /// Says why an account or a meter does not bear a call.
    pub enum Shortfall {
        /// Less is left than the call needs; an exact fit passes.
        0 Overrun "overrun",
        /// Nothing is left, not even for a free call.
        1 Exhausted "exhausted",
    }

    /// Names the states from which an approval no longer releases anything.
    pub enum Terminal {
        0 Rejected "rejected",
        1 Superseded "superseded",
        2 Consumed "consumed",
        3 Executed "executed",
        4 Expired "expired",
        5 Revoked "revoked",
        6 Cancelled "cancelled",
    }
}

crate::stored! {
    /// Says when a person is asked (HitlMode).
    #[derive(Copy, Default)]
    pub enum HitlRule {
        #[default]
        0 Never,
        1 OnDeny,
        /// From this part of the initial budget downwards.
        2 OnThreshold(PerBillion),
        3 Always,
    }

    /// Holds the number the leader drew for rule X, and the odds it is compared with.
    #[derive(Copy)]
    pub struct ProbabilisticDraw {
        /// Uniform over all of `u32`.
        0 drawn: u32,
        1 jitter: PerBillion,
    }

    /// Says whether a guard stops calls or only records that it would have.
    #[derive(Copy, Default, PartialOrd, Ord, Hash)]
    #[cbor(index_only)]
    pub enum Mode {
        #[default]
        0 Enforce,
        1 Observe,
    }
}

impl Shortfall {
    pub const fn of(left: i64, needed: i64) -> Option<Self> {
        match left {
            ..=0 => Some(Self::Exhausted),
            _ if needed > left => Some(Self::Overrun),
            _ => None,
        }
    }
}
