//! The words of an answer: verdicts, wire reasons, and the normative reason strings (docs/internals/specification.md 7).

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};

use crate::value::id::RuleId;

crate::string_enum! {
    /// Says whether a call may run; 0 is no verdict, so an empty answer never executes (docs/internals/specification.md 4).
    pub enum Verdict {
        1 Allow "ALLOW",
        2 Deny "DENY",
        3 Hitl "HITL",
    }
}

crate::numbers! {
    /// Names the coarse reason of a denial on the SP/1.0 wire; numbers are the contract (docs/internals/specification.md 4).
    pub enum DenyReason {
        0 Unspecified,
        1 BudgetExhausted,
        2 MaxRepeatExceeded,
        3 CircuitOpen,
        4 WindowExceeded,
        5 GlobalLimit,
        6 PolicyViolation,
        7 AuthFailed,
        8 OrganizationQuotaExceeded,
        9 ParentGuardDenied,
        10 RunHalted,
        11 BudgetOverrun,
    }
}

crate::stored! {
    /// Says how far a kill switch reaches, outermost first (docs/internals/specification.md 13).
    #[derive(PartialOrd, Ord, Hash)]
    pub enum HaltScope {
        0 Global,
        1 Organization,
        2 Agent,
        /// A guard and everything below it, by the guard's id.
        3 Guard(String),
        4 Session,
    }
}

/// Writes `global`, `organization`, `agent`, `guard:<id>` or `session`.
impl fmt::Display for HaltScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HaltScope::Global => f.write_str("global"),
            HaltScope::Organization => f.write_str("organization"),
            HaltScope::Agent => f.write_str("agent"),
            HaltScope::Guard(id) => write!(f, "guard:{id}"),
            HaltScope::Session => f.write_str("session"),
        }
    }
}

impl FromStr for HaltScope {
    type Err = ();

    fn from_str(text: &str) -> Result<HaltScope, ()> {
        Ok(match text {
            "global" => HaltScope::Global,
            "organization" => HaltScope::Organization,
            "agent" => HaltScope::Agent,
            "session" => HaltScope::Session,
            _ => HaltScope::Guard(text.strip_prefix("guard:").ok_or(())?.to_owned()),
        })
    }
}

/// Declares the reasons. A row reads: number on disk, name and what it carries, word (or what stands before that which it
/// carries), the wire's reason where it denies, a sentence for people.
macro_rules! reasons {
    ($($(#[$doc:meta])* $number:literal $name:ident $(($($carried:tt)+))?: $word:expr, $denies:ident, $text:literal;)*) => {
        /// Names why a verdict was given; its word is the contract for programs (docs/internals/specification.md 7).
        #[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[$doc])* #[n($number)] $name $((#[n(0)] $($carried)+))?,)*
        }

        impl Reason {
            /// How many there are.
            pub const COUNT: usize = [$($number),*].len();

            const fn row(&self) -> (&'static str, DenyReason, &'static str) {
                match self { $(Reason::$name { .. } => ($word, DenyReason::$denies, $text),)* }
            }

            /// Reads a reason that wraps no other.
            fn parse_plain(word: &str) -> Option<Reason> {
                $(if let Some(rest) = word.strip_prefix($word)
                    && let Some(reason) = reasons!(@read $name rest $($($carried)+)?)
                {
                    return Some(reason);
                })*
                None
            }
        }
    };
    (@read $name:ident $rest:ident) => { $rest.is_empty().then_some(Reason::$name) };
    // Wrappers are taken off before.
    (@read $name:ident $rest:ident Box<Reason>) => {{ _ = $rest; None }};
    (@read $name:ident $rest:ident $carried:ty) => { $rest.parse::<$carried>().ok().map(Reason::$name) };
}

const OBSERVED: &str = "observe:";
const DRY_RUN: &str = "dry_run:";

reasons! {
    // K1, K2
    0 RunHalted(HaltScope): "run_halted:", RunHalted, "The kill switch is engaged.";
    1 SessionTerminated: "session_terminated", PolicyViolation, "The session has ended.";
    2 SessionStale: "session_stale", PolicyViolation, "The session missed its heartbeats; register again.";
    // R1 R2 R3
    3 MalformedInput: "policy_violation:malformed_input", PolicyViolation,
        "The call's arguments are not a canonical JSON object.";
    4 CircuitOpen: "circuit_open", CircuitOpen, "The session's circuit breaker is open.";
    5 DuplicateNonce: "policy_violation:duplicate_nonce", PolicyViolation,
        "This nonce was used before in this session.";
    6 DuplicateResumeNoEffect: "policy_violation:duplicate_resume_no_effect", PolicyViolation,
        "This approval was used before; resuming again has no effect.";
    // R4
    7 HitlPending: "hitl_pending", Unspecified, "The call waits for a person's decision.";
    8 SessionPaused: "session_paused", PolicyViolation, "The session is paused while another call waits for a person.";
    9 UnknownDecision: "hitl_transition:unknown_decision", PolicyViolation,
        "The recorded decision is none that is known here.";
    10 Rejected: "hitl_transition:reject", PolicyViolation, "A person rejected the call.";
    11 DeferredOrEscalated: "hitl_transition:defer_escalate", Unspecified,
        "The decision was deferred or handed to another person.";
    12 SupersededOriginal: "hitl_transition:superseded_original", PolicyViolation,
        "A person replaced this call with a modified one.";
    13 TerminalNoEffect: "hitl_transition:terminal_no_effect", PolicyViolation,
        "The approval is over: nobody decided in time, it was used, or it was taken back.";
    14 UnboundAuthorization: "hitl_transition:unbound_authorization", PolicyViolation, "The approval names no call.";
    15 NonceMismatch: "hitl_transition:nonce_mismatch", PolicyViolation,
        "The approval is for a call with another nonce.";
    16 DigestMismatch: "hitl_transition:digest_mismatch", PolicyViolation,
        "The approval is for a call with other arguments.";
    17 Approved: "hitl_transition:approve", Unspecified, "A person approved the call.";
    18 ModifiedSuccessor: "hitl_transition:modify_successor", Unspecified,
        "A person approved the call in this modified form.";
    // P1 P2 P3
    /// Carries the check of a delegation or ticket that failed.
    19 Delegation(String): "delegation:", AuthFailed, "The delegation or ticket is not valid for this call.";
    20 ToolNotAllowed: "escalation:tool_not_allowed", PolicyViolation, "The guard does not allow this tool.";
    /// Carries the id of the policy rule that matched.
    21 Policy(String): "policy:", PolicyViolation, "A policy rule matched the call.";
    22 ParamsRequired: "policy_violation:params_required", PolicyViolation,
        "The guard decides only calls that come with their arguments.";
    // R5 R5b Q1 Q2
    23 BudgetExhausted: "budget_exhausted", BudgetExhausted, "The budget is used up.";
    24 BudgetOverrun: "budget_overrun", BudgetOverrun, "The estimated cost is above what the budget has left.";
    /// Carries the name of the account above the session that refused.
    25 ParentGuardDenied(String): "parent_guard_denied:", ParentGuardDenied,
        "An account above this session has too little left, or a guard above it is stopped by another \
         session's trip.";
    26 OrganizationQuotaExceeded: "organization_quota_exceeded", OrganizationQuotaExceeded,
        "The organization's account has too little left, or there is none. Whoever runs the cluster fills it: \
         `haltgate budget grant`, or `set` for the first time.";
    // Q3 Q4 Q5
    27 Timeout: "timeout", GlobalLimit, "The session has run longer than its guard allows.";
    28 RateExceeded: "rate_exceeded", WindowExceeded, "Calls come faster than the guard allows.";
    29 WindowExceeded: "window_exceeded", WindowExceeded, "The guard's number of calls for this window is reached.";
    30 GlobalLimit: "global_limit", GlobalLimit, "The guard's number of calls for this session is reached.";
    // R6 Q6
    31 MaxRepeatExceeded: "max_repeat_exceeded", MaxRepeatExceeded,
        "The same call with the same arguments was repeated too often.";
    32 NameRepeatExceeded: "name_repeat_exceeded", MaxRepeatExceeded,
        "Many calls in a row went to this tool. Look at what they returned and take another step; whoever \
         runs the tool has to report how its calls end (PostExec). Going on like this stops the session.";
    33 RetryStorm: "retry_storm", MaxRepeatExceeded,
        "Far more of the last calls failed than succeeded. Read their errors and change the approach before \
         the next try, or say what stands in the way. Going on like this stops the session.";
    34 LoopDetected: "loop_detected", MaxRepeatExceeded,
        "The last calls only repeat earlier ones. Use the results you have, take a step that you have not \
         taken yet (to wait, wait longer), or finish and say what is missing. Going on like this stops the \
         session.";
    // R7 R8 R9 X R10
    35 HitlAllCalls: "hitl_all_calls", Unspecified, "The guard asks a person for every call.";
    36 BudgetThreshold: "budget_threshold", Unspecified, "The budget is below the part from which a person is asked.";
    37 OpaqueContext: "fail_closed:opaque_context", Unspecified,
        "The call depends on a context that cannot be inspected.";
    38 Probabilistic: "probabilistic", BudgetExhausted, "The budget is nearly used up.";
    39 WithinThresholds: "within_thresholds", Unspecified, "The call is within its limits.";
    // Around another reason: a guard that only observes, a call that only asks.
    40 Observed(Box<Reason>): OBSERVED, Unspecified, "The guard only observes; it would have stopped this call.";
    41 DryRun(Box<Reason>): DRY_RUN, PolicyViolation, "This was a question only; nothing may run on it.";
    // Why an outcome tripped a circuit; the calls after it are denied `circuit_open`.
    42 ErrorRateExceeded: "error_rate_exceeded", CircuitOpen, "Too many of the last calls failed.";
    43 TokenCeiling: "token_ceiling_reached", BudgetExhausted, "The session has used the tokens its guard allows.";
    44 CostCeiling: "cost_ceiling_reached", BudgetExhausted, "The session has cost what its guard allows.";
    45 ConsecutiveDenials: "consecutive_denials", CircuitOpen, "Too many calls in a row were denied.";
    // P3: what one call may cost.
    46 CallLimitExceeded: "call_limit_exceeded", BudgetOverrun, "The estimated cost is above what one call may cost.";
    // P2: what the catalogue says of the tool.
    47 TypeNotAllowed: "escalation:type_not_allowed", PolicyViolation, "The guard does not allow tools of this type.";
    48 OperationNotAllowed: "escalation:operation_not_allowed", PolicyViolation,
        "The guard does not allow this operation for tools of this type.";
}

impl Reason {
    /// Gives the normative reason string, verbatim (PreExecResponse.reason).
    pub fn word(&self) -> Cow<'static, str> {
        let (word, ..) = self.row();
        let carried: &dyn fmt::Display = match self {
            Reason::RunHalted(scope) => scope,
            Reason::Delegation(name) | Reason::Policy(name) | Reason::ParentGuardDenied(name) => name,
            Reason::Observed(inner) | Reason::DryRun(inner) => inner,
            _ => return Cow::Borrowed(word),
        };
        Cow::Owned(format!("{word}{carried}"))
    }

    /// Gives the word without the name that it may carry, for labels of metrics: there are only so many.
    pub fn kind(&self) -> &'static str {
        self.row().0.trim_end_matches(':')
    }

    /// Gives the wire's coarse reason of a denial; `Unspecified` for reasons that never deny.
    pub fn deny_reason(&self) -> DenyReason {
        match self {
            // A dry run is always a denial: one that nothing else denied is the guard's policy.
            Reason::DryRun(inner) => match inner.deny_reason() {
                DenyReason::Unspecified => DenyReason::PolicyViolation,
                denied => denied,
            },
            _ => self.row().1,
        }
    }

    /// Gives a short sentence for people (human_readable_reason); carries no figures.
    pub fn text(&self) -> &'static str {
        match self {
            Reason::Policy(rule) if rule == RuleId::ERROR => {
                "A rule of the guard cannot be judged: a value that it compares is missing, or of another type."
            }
            _ => self.row().2,
        }
    }

    /// Reads a normative reason string back. A dry run may be of what was observed; nothing else wraps a wrapper.
    pub fn parse(word: &str) -> Option<Reason> {
        if let Some(asked) = word.strip_prefix(DRY_RUN) {
            return Reason::parse_observed(asked).map(|inner| Reason::DryRun(Box::new(inner)));
        }
        Reason::parse_observed(word)
    }

    fn parse_observed(word: &str) -> Option<Reason> {
        match word.strip_prefix(OBSERVED) {
            Some(seen) => Reason::parse_plain(seen).map(|inner| Reason::Observed(Box::new(inner))),
            None => Reason::parse_plain(word),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.word())
    }
}
