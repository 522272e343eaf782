//! Audit replay, which recomputes each verdict from the inputs (facts) that its entry records.
//!
//! Signatures show that the cluster wrote an entry. Replay also shows that the verdict follows from
//! the recorded inputs, and that the log contains every guard that the entry refers to.
//!
//! An entry refers to a guard by its digest, which is the hash of the guard's body (its encoded
//! definition).

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::{Decision, Digest, Verdict};

use crate::entry::Entry;
use crate::facts::DecisionInputs;
use crate::kind::Kind;

/// An entry that is inconsistent with its recorded facts or guards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("entry {sequence}: {cause}")]
pub struct ReplayMismatch {
    /// The sequence number of the entry.
    pub sequence: u64,
    /// The check that failed.
    pub cause: ReplayError,
}

/// The reason why an entry could not be replayed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The facts cannot be decoded.
    #[error(
        "the recorded inputs of the verdict are missing, corrupt, or written by a newer version of Haltgate"
    )]
    UnreadableFacts,
    /// The recorded outcome (first) differs from the recomputed outcome (second).
    #[error("the recorded verdict is {0}, but evaluating the recorded inputs again gives {1}")]
    VerdictMismatch(String, String),
    /// The entry's `policy_digest` is missing or is not the digest of its guards.
    #[error(
        "the entry's policy_digest is missing or does not match the hash of the guards that the entry lists"
    )]
    PolicyDigest,
    /// No entry contains the body of the guard with this digest.
    #[error(
        "the verdict refers to a guard with the digest {0}, but the audit log does not contain that guard's definition"
    )]
    MissingGuard(Digest),
}

/// The result of a successful replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Replayed {
    /// The number of verdicts that were recomputed.
    pub verdicts: u64,
}

/// Replays a chain from its first entry. It does not check hashes or signatures; use a
/// [`Verifier`](crate::Verifier) for that.
#[derive(Debug, Clone, Default)]
pub struct Replayer {
    counts: Replayed,
    /// The digests of the guards whose bodies have been seen.
    guards: BTreeSet<Digest>,
    /// Guards that were referenced before their bodies appeared, each with the first entry that
    /// referenced it. After a restore, the bodies are recorded later.
    unresolved_guards: BTreeMap<Digest, u64>,
}

impl Replayer {
    /// Replays the next entry.
    ///
    /// # Errors
    /// Fails if a verdict does not follow from its facts, or if a guard does not match its digest.
    pub fn push(&mut self, entry: &Entry) -> Result<(), ReplayMismatch> {
        let checked = match entry.kind {
            Kind::Genesis | Kind::GuardPut | Kind::GuardDeleted | Kind::GuardRecorded | Kind::LimitsSet => {
                self.record_guard(entry)
            }
            Kind::Verdict => self.replay_verdict(entry),
            _ => Ok(()),
        };
        let sequence = entry.sequence;
        checked.map_err(|cause| ReplayMismatch { sequence, cause })
    }

    /// Completes the replay.
    ///
    /// # Errors
    /// Fails if a verdict refers to a guard whose body is not in the log.
    pub fn finish(self) -> Result<Replayed, ReplayMismatch> {
        let unresolved = self.unresolved_guards.into_iter();
        match unresolved.min_by_key(|(_, sequence)| *sequence) {
            None => Ok(self.counts),
            Some((digest, sequence)) => Err(ReplayMismatch {
                sequence,
                cause: ReplayError::MissingGuard(digest),
            }),
        }
    }

    /// Checks the guard body in an entry against the entry's digest, and remembers the digest.
    fn record_guard(&mut self, entry: &Entry) -> Result<(), ReplayError> {
        let digest = Digest::sha256(entry.facts());
        if entry.policy_digest != digest.as_bytes() {
            return Err(ReplayError::PolicyDigest);
        }
        // Only the entry that follows a restore may supply a body after a verdict has referred to
        // it. An ordinary guard update must come before the verdicts that use it.
        if entry.kind == Kind::GuardRecorded {
            self.unresolved_guards.remove(&digest);
        }
        self.guards.insert(digest);
        Ok(())
    }

    fn replay_verdict(&mut self, entry: &Entry) -> Result<(), ReplayError> {
        let (_, referenced) = recompute_verdict(entry)?;
        for digest in referenced {
            if !self.guards.contains(&digest) {
                self.unresolved_guards.entry(digest).or_insert(entry.sequence);
            }
        }
        self.counts.verdicts = self.counts.verdicts.saturating_add(1);
        Ok(())
    }
}

/// Recomputes the verdict of one entry. Returns the decision and the digests of the guards that the
/// entry refers to.
///
/// # Errors
/// Fails if the facts are unreadable or do not match the entry.
pub fn recompute_verdict(entry: &Entry) -> Result<(Decision, Vec<Digest>), ReplayError> {
    let inputs = DecisionInputs::from_entry(entry).ok_or(ReplayError::UnreadableFacts)?;
    let decision = inputs.decide();
    let replayed = entry.clone().decided(&decision);
    if replayed != *entry {
        return Err(ReplayError::VerdictMismatch(describe(entry), describe(&replayed)));
    }
    let policy_digest = Digest::from_slice(&entry.policy_digest).ok_or(ReplayError::PolicyDigest)?;
    // With one guard, the list is empty and `policy_digest` is that guard's digest. With several,
    // `policy_digest` is the hash of the list.
    match inputs.metadata.guards {
        guards if guards.is_empty() => Ok((decision, vec![policy_digest])),
        guards if Digest::sha256_all(guards.iter().copied()) == policy_digest => Ok((decision, guards)),
        _ => Err(ReplayError::PolicyDigest),
    }
}

fn describe(entry: &Entry) -> String {
    let verdict = entry.verdict.map_or("none", Verdict::as_str);
    let all_reasons = entry.all_reasons.join(", ");
    let (reason, code) = (&entry.reason, entry.deny_reason.number());
    format!("{verdict} {reason} (all reasons: {all_reasons}; deny_reason {code})")
}
