//! Runs SP/1.0 conformance test vectors against Haltgate's decision function.
//!
//! A *fixture* (test vector) is a JSON object with a configuration, a session state, a call and the
//! expected result. This crate converts a fixture to [`Facts`], calls [`decide()`] and compares the
//! results.
//!
//! Some fixtures deliberately omit fields or use the wrong type. This crate coerces such values in
//! the same way as the Python reference implementation. The server does not: its API layer rejects
//! them.
//!
//! SP/1.0 is the published protocol that Haltgate implements. It specifies when an agent's tool
//! call is allowed, is denied or needs human approval (HITL, for "human in the loop").
//!
//! Only the reading and comparison of fixtures belong here. The rules belong in `decision`, and the
//! conformance suites for framework adapters in the SDKs.

#![deny(missing_docs)]
use std::collections::BTreeMap;
use std::fmt;

use haltgate_decision::billionths;
use haltgate_decision::decide::{Decision, decide};
use haltgate_decision::facts::{BudgetFacts, Facts, HitlRule, HumanDecision, Terminal, Transition};
use haltgate_decision::params::json::{JsonError, Value};
use haltgate_decision::params::{DEPTH_MAX, SearchDepth, canonical_json, fold, is_opaque};
use haltgate_decision::value::digest::Digest;
use haltgate_decision::value::money::{NanoUsd, PerBillion};

/// The maximum nesting depth of a fixture file. It exceeds [`DEPTH_MAX`], because the file wraps
/// the arguments and some fixtures deliberately nest them too deeply.
const FILE_DEPTH_MAX: u32 = 256;
/// The key with which a fixture represents arguments that cannot be expressed in JSON.
const NONCANONICAL_MARKER: &str = "__noncanonical__";

/// Runs all fixtures in a file, which contains an object with a `fixtures` array, a single fixture,
/// or one fixture per line (JSON Lines).
///
/// # Errors
/// Fails if the file is neither valid JSON nor valid JSON Lines.
pub fn run_file(text: &[u8]) -> Result<Vec<Outcome>, JsonError> {
    match Value::parse(text, FILE_DEPTH_MAX) {
        Ok(file) => Ok(match file.field("fixtures").and_then(Value::as_array) {
            Some(fixtures) => fixtures.iter().map(run).collect(),
            None => vec![run(&file)],
        }),
        Err(_not_a_single_document) => text
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.trim_ascii().is_empty())
            .map(|line| Value::parse(line, FILE_DEPTH_MAX).map(|fixture| run(&fixture)))
            .collect(),
    }
}

/// Runs one fixture and compares the result with its expectations.
pub fn run(fixture: &Value<'_>) -> Outcome {
    let params = fixture.field("call").and_then(|call| call.field("params"));
    let decision = with_facts(fixture, decide);
    Outcome {
        name: text_field(Some(fixture), "name").unwrap_or_default().to_owned(),
        verdict: Check::compare(fixture, "expected_verdict", decision.verdict.as_str()),
        reason: Check::compare(fixture, "expected_reason", &decision.reason.code()),
        canonical_hash: Check::compare(fixture, "canonical_hash", &hash(params)),
        vector_hash: Check::compare(fixture, "vector_hash", &hash(Some(&without_vector_hash(fixture)))),
        decision,
    }
}

/// The result of running one fixture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The name of the fixture, or an empty string if it has none.
    pub name: String,
    /// The decision that Haltgate computed.
    pub decision: Decision,
    /// The comparison with `expected_verdict`.
    pub verdict: Check,
    /// The comparison with `expected_reason`.
    pub reason: Check,
    /// The comparison with `canonical_hash`, the digest of the call's arguments.
    pub canonical_hash: Check,
    /// The comparison with `vector_hash`, the digest of the rest of the fixture.
    pub vector_hash: Check,
}

impl Outcome {
    /// Returns whether the fixture specifies a verdict and all of its expectations were met.
    pub fn passed(&self) -> bool {
        let differs = |(_, check): (&str, &Check)| matches!(check, Check::Differs { .. });
        self.verdict == Check::Equal && !self.checks().into_iter().any(differs)
    }

    fn checks(&self) -> [(&'static str, &Check); 4] {
        [
            ("verdict", &self.verdict),
            ("reason", &self.reason),
            ("canonical_hash", &self.canonical_hash),
            ("vector_hash", &self.vector_hash),
        ]
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, decision, .. } = self;
        if self.passed() {
            return write!(f, "ok {name}: {} {}", decision.verdict, decision.reason);
        }
        write!(f, "FAILED {name}:")?;
        for (field, check) in self.checks() {
            if let Check::Differs { expected, computed } = check {
                write!(f, " {field} is {computed}, expected {expected};")?;
            }
        }
        match self.verdict {
            Check::Absent => f.write_str(" the fixture has no expected_verdict"),
            Check::Equal | Check::Differs { .. } => Ok(()),
        }
    }
}

/// The result of comparing a computed value with the fixture's expectation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// The fixture has no expectation for this value.
    Absent,
    /// The values are equal.
    Equal,
    /// The values differ.
    Differs {
        /// The value in the fixture.
        expected: String,
        /// The value that Haltgate computed.
        computed: String,
    },
}

impl Check {
    fn compare(fixture: &Value<'_>, key: &str, computed: &str) -> Check {
        match fixture.field(key) {
            None => Check::Absent,
            Some(Value::String(expected)) if expected == computed => Check::Equal,
            Some(expected) => Check::Differs {
                expected: expected.as_str().unwrap_or("<not a string>").to_owned(),
                computed: computed.to_owned(),
            },
        }
    }
}

/// Returns the hexadecimal SHA-256 digest of a value's canonical JSON. A missing value is hashed as
/// `null`, and a value without a canonical form is hashed as an empty string.
fn hash(value: Option<&Value<'_>>) -> String {
    let canonical = canonical_json(value.unwrap_or(&Value::Null)).unwrap_or_default();
    Digest::sha256(canonical.as_bytes()).to_string()
}

fn without_vector_hash<'a>(fixture: &Value<'a>) -> Value<'a> {
    let mut fixture = fixture.clone();
    if let Value::Object(fields) = &mut fixture {
        fields.retain(|(key, _)| key != "vector_hash");
    }
    fixture
}

/// Converts a fixture to [`Facts`] and passes them to `callback`. This allows other implementations
/// to run the same fixtures.
pub fn with_facts<T>(fixture: &Value<'_>, callback: impl FnOnce(&Facts<'_>) -> T) -> T {
    let config = fixture.field("config");
    let state = fixture.field("state");
    let call = fixture.field("call");
    let empty = Value::Object(Vec::new());
    let params = field(call, "params")
        .filter(|params| is_truthy(params))
        .unwrap_or(&empty);
    let pending = field(state, "pending_transition").filter(|pending| is_truthy(pending));
    let mut nonces = Nonces::default();
    let nonce = nonces.number(field(call, "nonce"));
    let transition = pending.map(|pending| read_transition(pending, &mut nonces));
    let seen = field(state, "seen_nonces")
        .and_then(Value::as_array)
        .unwrap_or_default();
    let nonce_seen = nonce.is_some() && seen.iter().any(|used| nonces.number(Some(used)) == nonce);
    let tool = text_field(call, "tool_name").filter(|tool| !tool.is_empty());
    let repeat_count = tool
        .and_then(|tool| field(field(state, "repeat_counts"), tool))
        .and_then(count);

    callback(&Facts {
        malformed: is_malformed(params),
        circuit_tripped: field(state, "circuit_tripped").is_some_and(is_truthy),
        nonce,
        digest: canonical_json(params).map(|canonical| Digest::sha256(canonical.as_bytes())),
        nonce_seen,
        transition,
        budget: Some(BudgetFacts {
            initial: money(state, "budget_initial_usd"),
            available: money(state, "budget_remaining_usd"),
        }),
        budget_off: !is_budget_enabled(field(config, "budget_usd")),
        estimate: money(call, "estimated_cost_usd"),
        max_repeat: repeat_limit(field(config, "max_repeat_calls")),
        repeats: repeat_count.unwrap_or_default(),
        same_tool: repeat_count.is_some() && text_field(state, "last_tool_name") == tool,
        hitl: read_hitl(config),
        opaque: is_opaque(params, SearchDepth::OneListLevel),
        ..Facts::default()
    })
}

/// Returns whether the budget is enabled, which requires a positive number or a truthy value of
/// another type.
fn is_budget_enabled(budget: Option<&Value<'_>>) -> bool {
    match budget {
        Some(Value::Number(text)) => billionths(text).is_some_and(|budget| budget > NanoUsd::ZERO),
        Some(other) => is_truthy(other),
        None => false,
    }
}

/// Reads the limit on identical calls. Null disables the limit, and any other non-numeric value is
/// treated as zero.
fn repeat_limit(value: Option<&Value<'_>>) -> Option<u32> {
    let value = value.filter(|value| **value != Value::Null)?;
    Some(count(value).unwrap_or_default())
}

/// Returns whether the arguments are malformed by the conventions of the fixture format.
fn is_malformed(params: &Value<'_>) -> bool {
    let marked = params.field(NONCANONICAL_MARKER) == Some(&Value::Bool(true));
    !matches!(params, Value::Object(_))
        || marked
        || exceeds_depth(params, DEPTH_MAX)
        || canonical_json(params).is_none()
}

fn exceeds_depth(value: &Value<'_>, depth_left: u32) -> bool {
    let deeper = |inner: &Value<'_>| match depth_left.checked_sub(1) {
        Some(left) => exceeds_depth(inner, left),
        None => true,
    };
    match value {
        Value::Array(items) => items.iter().any(deeper),
        Value::Object(fields) => fields.iter().any(|(_, field)| deeper(field)),
        _ => false,
    }
}

/// Reads a fixture's `pending_transition`, which is a human's decision about an earlier call. The
/// original is the call that needed approval, and the successor is the replacement that the human
/// created by editing it.
fn read_transition(pending: &Value<'_>, nonces: &mut Nonces) -> Transition {
    // `fold` normalizes a name so that the comparison ignores differences such as letter case.
    let folded_field = |key: &str| text_field(Some(pending), key).map(fold).unwrap_or_default();
    let digest = |key: &str| {
        let text = text_field(Some(pending), key).filter(|text| !text.is_empty())?;
        // An invalid digest still binds the approval. Hash it to get a digest that no real call is
        // expected to match.
        Some(Digest::from_hex(text).unwrap_or(Digest::sha256(text.as_bytes())))
    };
    Transition {
        decision: HumanDecision::from_name(&folded_field("decision")).unwrap_or(HumanDecision::Unknown),
        original_nonce: nonces.number(pending.field("original_nonce")),
        original_digest: digest("original_args_digest"),
        successor_nonce: nonces.number(pending.field("successor_nonce")),
        successor_digest: digest("successor_args_digest"),
        terminal: Terminal::from_name(&folded_field("terminal_status")),
        resume_attempt: pending.field("resume_attempt").is_some_and(is_truthy),
    }
}

/// Reads the approval mode. The reference implementation has no `on_deny` mode and accepts only
/// these exact spellings.
fn read_hitl(config: Option<&Value<'_>>) -> HitlRule {
    match text_field(config, "hitl_mode") {
        Some("always") => HitlRule::Always,
        Some("on_threshold") => match field(config, "hitl_budget_threshold") {
            Some(Value::Number(text)) => ratio(text).map_or(HitlRule::Never, HitlRule::OnThreshold),
            _ => HitlRule::Never,
        },
        _ => HitlRule::Never,
    }
}

/// Parses a decimal fraction and clamps it to the range from 0 to 1. `billionths` returns a money
/// type, but only its count of billionths is used here.
fn ratio(text: &str) -> Option<PerBillion> {
    let parts = billionths(text)?
        .nanos()
        .clamp(0, i64::from(PerBillion::ONE.parts()));
    PerBillion::new(u32::try_from(parts).ok()?)
}

/// Assigns a number to each distinct nonce, because a fixture can use any JSON value as a nonce.
#[derive(Default)]
struct Nonces(BTreeMap<String, u64>);

impl Nonces {
    fn number(&mut self, value: Option<&Value<'_>>) -> Option<u64> {
        let value = value.filter(|value| **value != Value::Null)?;
        let next = u64::try_from(self.0.len()).ok()?;
        Some(*self.0.entry(canonical_json(value)?).or_insert(next))
    }
}

/// Reads a dollar amount, rounded to the nearest nano-dollar. A missing or non-numeric value is
/// zero.
fn money(object: Option<&Value<'_>>, key: &str) -> NanoUsd {
    match field(object, key) {
        Some(Value::Number(text)) => billionths(text).unwrap_or_default(),
        _ => NanoUsd::ZERO,
    }
}

/// Reads a counter or a limit, rounded down to an integer. A negative value is zero.
fn count(value: &Value<'_>) -> Option<u32> {
    match value {
        Value::Number(text) => {
            let integer = billionths(text)?.nanos().max(0) / i64::from(PerBillion::ONE.parts());
            Some(u32::try_from(integer).unwrap_or(u32::MAX))
        }
        _ => None,
    }
}

/// Returns whether Python would treat the value as true.
fn is_truthy(value: &Value<'_>) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(boolean) => *boolean,
        Value::Number(text) => text
            .split(['e', 'E'])
            .next()
            .is_some_and(|mantissa| mantissa.contains(|c| ('1'..='9').contains(&c))),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

fn text_field<'v>(object: Option<&'v Value<'_>>, key: &str) -> Option<&'v str> {
    field(object, key).and_then(Value::as_str)
}

fn field<'v, 'a>(object: Option<&'v Value<'a>>, key: &str) -> Option<&'v Value<'a>> {
    object.and_then(|object| object.field(key))
}
