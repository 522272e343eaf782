//! A generated audit log for tests and benchmarks.
//!
//! Each entry is computed from its sequence number, so a log of any length needs no memory. The
//! entries are not linked by hashes. At any time, 50 sessions of 200 agents in 10 organizations are
//! open, and each makes 24 calls. The agents, tools, models and denial reasons have a skewed
//! distribution, so some values are frequent and others are rare.

use haltgate_audit::facts::{DecisionInputs, Map as _, Usage};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{NanoUsd, Timestamp, ToolName, Verdict};
use haltgate_store::StoreError;

use crate::Log;

const OPEN_SESSIONS: u64 = 50;
/// A session has a registration, two entries for each call, and an entry for its end.
const SESSION_ENTRIES: u64 = 50;
const START_NS: u64 = 1_790_000_000_000_000_000;
/// The time between two entries, at which 5 million entries take one week.
const INTERVAL_NS: u64 = 120_000_000;

/// A generated audit log.
#[derive(Debug, Clone)]
pub struct SampleLog {
    /// The ID of the chain.
    pub chain_id: &'static str,
    /// Selects one of many different logs.
    pub seed: u64,
    /// The number of entries.
    pub length: u64,
}

impl Log for SampleLog {
    fn head(&self) -> Result<Option<(String, u64)>, StoreError> {
        Ok(Some((self.chain_id.to_owned(), self.length)))
    }

    fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        Ok((1..=self.length)
            .contains(&sequence)
            .then(|| self.generate(sequence)))
    }

    fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        Ok((from..=self.length)
            .take(max)
            .map(|sequence| self.generate(sequence))
            .collect())
    }
}

impl SampleLog {
    /// Returns the time of an entry.
    pub const fn time(sequence: u64) -> Timestamp {
        Timestamp::from_nanos(START_NS + sequence * INTERVAL_NS)
    }

    /// Returns an entry. The session with the number N is named `ticket-N`.
    pub fn generate(&self, sequence: u64) -> Entry {
        let round = (sequence - 1) / OPEN_SESSIONS;
        let session = round / SESSION_ENTRIES * OPEN_SESSIONS + (sequence - 1) % OPEN_SESSIONS;
        let random = mix(session ^ mix(self.seed));
        let agent = skewed(random, 200);
        let mut entry = Entry {
            sequence,
            chain_id: self.chain_id.to_owned(),
            session_id: format!("ses_{random:016x}{:010x}", mix(random) >> 24),
            agent_id: format!("agent-{agent}"),
            organization_id: format!("org-{}", agent % 10),
            ..Entry::blank(Kind::SessionRegistered, Self::time(sequence))
        };
        match round % SESSION_ENTRIES {
            0 => {
                let opened = Detail::SessionOpened {
                    guard: String::new(),
                    shared_session: false,
                    session_key: format!("ticket-{session}"),
                    previous_session: String::new(),
                    parent_session: String::new(),
                    expires_at: None,
                };
                entry.detail = opened;
            }
            step if step == SESSION_ENTRIES - 1 => entry.kind = Kind::SessionEnded,
            step => {
                entry.call_number = step.div_ceil(2);
                let call = mix(random ^ entry.call_number);
                describe_call(&mut entry, call, step % 2 == 1);
            }
        }
        entry
    }
}

/// Turns `entry` into the first or the second entry of a call. A denied call is denied twice.
fn describe_call(entry: &mut Entry, random: u64, is_first: bool) {
    let model = random
        .is_multiple_of(3)
        .then(|| format!("model-{}", skewed(mix(random ^ 1), 8)));
    entry.tool_name = match &model {
        Some(model) => ToolName::for_model_call(model).to_string(),
        None => format!("tool-{}", skewed(mix(random ^ 2), 60)),
    };
    let (verdict, reason) = match mix(random ^ 3) % 1000 {
        0..=4 => (Verdict::Hitl, "hitl_required".to_owned()),
        5..=24 => (Verdict::Deny, "budget_exhausted".to_owned()),
        25..=54 => (
            Verdict::Deny,
            format!("policy:rule-{}", skewed(mix(random ^ 4), 30)),
        ),
        _ => (Verdict::Allow, "within_thresholds".to_owned()),
    };
    if verdict == Verdict::Hitl {
        entry.approval_id = format!("apr_{random:016x}");
    }
    if is_first || verdict == Verdict::Deny {
        let mut inputs = DecisionInputs::default();
        inputs.metadata.model = model.as_deref();
        (entry.kind, entry.verdict, entry.reason) = (Kind::Verdict, Some(verdict), reason);
        entry.facts = Some(inputs.bytes(None, None));
    } else if verdict == Verdict::Hitl {
        (entry.kind, entry.reason) = (Kind::ApprovalDecided, "reject".to_owned());
        entry.operator_id = format!("org/{}/approver/ada", entry.organization_id);
    } else {
        let charged = NanoUsd::new((random % 50_000_000).cast_signed());
        let settled = Detail::Settled {
            held: charged,
            charged,
            success: true,
            uncharged: NanoUsd::ZERO,
            overdraft: NanoUsd::ZERO,
        };
        let usage = Usage {
            success: Some(true),
            model: model.as_deref().unwrap_or_default(),
            tokens_in: model.as_ref().map_or(0, |_| random % 20_000),
            tokens_out: model.as_ref().map_or(0, |_| random % 900),
            duration_ms: random % 5_000,
            ..Usage::default()
        };
        (entry.kind, entry.reason) = (Kind::Settlement, "settled".to_owned());
        (entry.detail, entry.facts) = (settled, Some(usage.bytes()));
    }
}

/// Returns a number below `count`. Small numbers are much more likely than large ones.
const fn skewed(random: u64, count: u64) -> u64 {
    random % (1 + (random >> 32) % count)
}

/// Returns a pseudorandom number that depends only on `value`.
const fn mix(value: u64) -> u64 {
    // The odd number that is closest to 2^64 divided by the golden ratio.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let first = value.wrapping_add(1).wrapping_mul(MULTIPLIER);
    let second = (first ^ (first >> 32)).wrapping_mul(MULTIPLIER);
    second ^ (second >> 29)
}
