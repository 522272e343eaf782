//! A reference implementation of the ten decision rules of SP/1.0, the protocol that Haltgate
//! implements. The fuzzer compares it with the production function `decide`.
//!
//! It follows the tables in sections 7 and 8.3 of docs/internals/specification.md and shares no
//! code with `decide`. The inputs of a decision are called facts.
//!
//! A verdict is ALLOW, DENY or HITL (a person must approve the call). A digest is the hash of a
//! call's parameters. Parameters are opaque if they cannot be inspected. An approval is terminal
//! once it has reached a final state.

use haltgate_decision::Verdict::{Allow, Deny, Hitl};
use haltgate_decision::{
    BudgetFacts, Digest, Facts, HitlRule, HumanDecision, NanoUsd, PerBillion, Terminal, Transition, Verdict,
    decide,
};

/// Checks that `decide` returns the same verdict and reason as the reference implementation.
pub fn matches_reference(bytes: &[u8]) -> Option<()> {
    let facts = Generator(bytes).facts();
    let decided = decide(&facts);
    assert_eq!(
        (decided.verdict, decided.reason.to_string().as_str()),
        rules(&facts),
        "{facts:?}"
    );
    Some(())
}

type VerdictAndReason = (Verdict, &'static str);

fn first_match(table: &[(bool, Verdict, &'static str)]) -> VerdictAndReason {
    let (_, verdict, reason) = table.iter().find(|(matches, ..)| *matches).unwrap();
    (*verdict, reason)
}

/// Evaluates the rules in order. Each row is a condition, a verdict and a reason, and the first row
/// whose condition is true applies.
#[rustfmt::skip]
fn rules(f: &Facts<'_>) -> VerdictAndReason {
    let to_i128 = |amount: NanoUsd| i128::from(amount.nanos());
    let (initial, available) = f.budget.map_or((0, 0), |budget| (to_i128(budget.initial), to_i128(budget.available)));
    let has_budget = f.budget.is_some() && !f.budget_off;
    let overrun = has_budget && available - to_i128(f.estimate) < 0;
    let below_threshold = matches!(f.hitl, HitlRule::OnThreshold(ratio)
        if initial > 0 && available * 1_000_000_000 <= initial * i128::from(ratio.parts()));
    // With error amplification, a repeat after a failed call counts as one additional repeat.
    let amplified = f.error_amplification && f.last_error_signal && f.repeats > 0;
    let repeated = f.max_repeat.is_some_and(|max| f.repeats + u32::from(amplified) >= max);
    let is_finished = f.transition.is_some_and(|t| t.terminal.is_some());
    let (verdict, reason) = f.transition.map_or((Deny, ""), |t| transition(&t, f));
    first_match(&[
        (f.malformed,                           Deny,  "policy_violation:malformed_input"),
        (f.circuit_tripped,                     Deny,  "circuit_open"),
        (f.nonce_seen && is_finished,           Deny,  "policy_violation:duplicate_resume_no_effect"),
        (f.nonce_seen,                          Deny,  "policy_violation:duplicate_nonce"),
        (f.transition.is_some(),                verdict, reason),
        (has_budget && available <= 0,          Deny,  "budget_exhausted"),
        (overrun && f.hitl != HitlRule::OnDeny, Deny,  "budget_overrun"),
        (f.same_tool && repeated,               Deny,  "max_repeat_exceeded"),
        (overrun,                               Hitl,  "budget_overrun"),
        (f.hitl == HitlRule::Always,            Hitl,  "hitl_all_calls"),
        (below_threshold,                       Hitl,  "budget_threshold"),
        (f.opaque,                              Hitl,  "fail_closed:opaque_context"),
        (true,                                  Allow, "within_thresholds"),
    ])
}

/// Evaluates the rules for a call that refers to an approver's decision, which SP/1.0 calls a
/// transition. A decision authorizes only the nonce and digest that it names. For `modify`, those
/// belong to the successor, which is the call with the edited parameters.
#[rustfmt::skip]
fn transition(t: &Transition, f: &Facts<'_>) -> VerdictAndReason {
    let is = |name| t.decision.as_str() == name;
    let (nonce, digest) =
        if is("modify") { (t.successor_nonce, t.successor_digest) } else { (t.original_nonce, t.original_digest) };
    let is_original = f.nonce.is_some_and(|nonce| t.original_nonce == Some(nonce));
    first_match(&[
        (is("unknown"),                            Deny,  "hitl_transition:unknown_decision"),
        (t.terminal.is_some() && t.resume_attempt, Deny,  "policy_violation:duplicate_resume_no_effect"),
        (is("reject"),                             Deny,  "hitl_transition:reject"),
        (is("defer") || is("escalate"),            Hitl,  "hitl_transition:defer_escalate"),
        (is("modify") && is_original,              Deny,  "hitl_transition:superseded_original"),
        (is("approve") && t.terminal.is_some(),    Deny,  "hitl_transition:terminal_no_effect"),
        ((nonce, digest) == (None, None),          Deny,  "hitl_transition:unbound_authorization"),
        // A nonce or digest that the decision names must equal that of the call.
        (![None, f.nonce].contains(&nonce),        Deny,  "hitl_transition:nonce_mismatch"),
        (![None, f.digest].contains(&digest),      Deny,  "hitl_transition:digest_mismatch"),
        (is("modify"),                             Allow, "hitl_transition:modify_successor"),
        (true,                                     Allow, "hitl_transition:approve"),
    ])
}

/// Builds facts from fuzzer input. Each byte chooses among a few values, so that equal values and
/// boundary cases are frequent.
struct Generator<'b>(&'b [u8]);

impl Generator<'_> {
    /// Consumes one byte of the input and uses it to select a value. Missing bytes count as 0.
    fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[usize::from(*self.0.split_off_first().unwrap_or(&0)) % values.len()]
    }

    fn flag(&mut self) -> bool {
        self.choose(&[false, false, true])
    }

    fn money(&mut self) -> NanoUsd {
        let near = self.choose(&[
            0,
            2,
            5,
            10,
            1_000_000_000,
            i64::MAX / 2,
            i64::MAX - 1,
            i64::MIN + 1,
        ]);
        NanoUsd::new(near + self.choose(&[0, 1, -1]))
    }

    fn nonce(&mut self) -> Option<u64> {
        self.choose(&[None, Some(0), Some(u64::MAX)])
    }

    fn digest(&mut self) -> Option<Digest> {
        self.choose(&[None, Some([0; 32]), Some([1; 32])])
            .map(Digest::new)
    }

    /// Generates facts in which all of Haltgate's extensions to SP/1.0 are unset.
    fn facts(&mut self) -> Facts<'static> {
        let ratio = PerBillion::new(self.choose(&[0, 1, 200_000_000, 500_000_000, 1_000_000_000])).unwrap();
        Facts {
            hitl: self.choose(&[
                HitlRule::Never,
                HitlRule::OnDeny,
                HitlRule::OnThreshold(ratio),
                HitlRule::Always,
            ]),
            budget: self.flag().then_some(BudgetFacts {
                initial: self.money(),
                available: self.money(),
            }),
            budget_off: self.flag(),
            estimate: self.money(),
            max_repeat: self.choose(&[None, Some(1), Some(2), Some(3), Some(u32::MAX)]),
            repeats: self.choose(&[0, 1, 2, 3, u32::MAX - 1]),
            same_tool: self.flag(),
            last_error_signal: self.flag(),
            error_amplification: self.flag(),
            opaque: self.flag(),
            nonce: self.nonce(),
            digest: self.digest(),
            transition: self.flag().then_some(Transition {
                decision: self.choose(HumanDecision::ALL),
                original_nonce: self.nonce(),
                original_digest: self.digest(),
                successor_nonce: self.nonce(),
                successor_digest: self.digest(),
                terminal: self.flag().then_some(self.choose(Terminal::ALL)),
                resume_attempt: self.flag(),
            }),
            nonce_seen: self.flag(),
            circuit_tripped: self.flag(),
            malformed: self.flag(),
            ..Facts::default()
        }
    }
}
