//! Every verdict of a chain, decided again from its own entry (I16).

use std::collections::{BTreeMap, BTreeSet};

use decision::{Decision, Digest};

use crate::entry::{Entry, Kind};
use crate::facts::DecisionInputs;

/// An entry that does not follow from what is on record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("entry {sequence}: {how}")]
pub struct ReplayMismatch {
    pub sequence: u64,
    pub how: String,
}

/// What a replay went through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Replayed {
    pub verdicts: u64,
}

/// Takes the entries of a chain from its first on. That they are whole is the [`Verifier`](crate::Verifier)'s to say.
#[derive(Debug, Clone, Default)]
pub struct Replayer {
    counts: Replayed,
    /// The guards whose bodies came.
    guards: BTreeSet<Digest>,
    /// Guards that were cited before their bodies came, and by which entry first: after a restore,
    /// bodies follow.
    awaited: BTreeMap<Digest, u64>,
}

impl Replayer {
    /// # Errors
    /// The entry says something else than its facts.
    pub fn push(&mut self, entry: &Entry) -> Result<(), ReplayMismatch> {
        let checked = match entry.kind {
            Kind::Genesis | Kind::GuardPut | Kind::GuardRecorded => self.guard(entry),
            Kind::Verdict => self.verdict(entry),
            _ => Ok(()),
        };
        let sequence = entry.sequence;
        checked.map_err(|how| ReplayMismatch { sequence, how })
    }

    /// # Errors
    /// A verdict cites a guard whose body never came.
    pub fn finish(self) -> Result<Replayed, ReplayMismatch> {
        match self.awaited.into_iter().min_by_key(|(_, sequence)| *sequence) {
            None => Ok(self.counts),
            Some((digest, sequence)) => Err(ReplayMismatch {
                sequence,
                how: format!("it cites guard {digest}, whose body no entry has"),
            }),
        }
    }

    fn guard(&mut self, entry: &Entry) -> Result<(), String> {
        let digest = Digest::sha256(entry.facts());
        if entry.policy_digest != digest.as_bytes() {
            return Err("the guard's body is not the one that its digest names".to_owned());
        }
        if entry.kind == Kind::GuardRecorded {
            self.awaited.remove(&digest);
        }
        self.guards.insert(digest);
        Ok(())
    }

    fn verdict(&mut self, entry: &Entry) -> Result<(), String> {
        let (_, cited) = decide_again(entry)?;
        for digest in cited.into_iter().filter(|digest| !self.guards.contains(digest)) {
            self.awaited.entry(digest).or_insert(entry.sequence);
        }
        self.counts.verdicts = self.counts.verdicts.saturating_add(1);
        Ok(())
    }
}

/// Decides one verdict again; gives the decision, and the guards that the entry cites.
///
/// # Errors
/// How the entry differs from what its facts give.
pub fn decide_again(entry: &Entry) -> Result<(Decision, Vec<Digest>), String> {
    let grounds = DecisionInputs::of(entry).ok_or("its facts are missing, damaged, or of a newer release")?;
    let decision = grounds.decide();
    let again = entry.clone().decided(&decision);
    if again != *entry {
        let said = |it: &Entry| {
            let verdict = it.verdict.map_or("nothing", decision::Verdict::as_str);
            let all = it.all_reasons.join(", ");
            format!(
                "{verdict} {} (all reasons: {all}; deny_reason {})",
                it.reason,
                it.deny_reason.number()
            )
        };
        return Err(format!(
            "it says {}, and its facts give {}",
            said(entry),
            said(&again)
        ));
    }
    let of_path = Digest::from_slice(&entry.policy_digest).ok_or("it cites no guard")?;
    match grounds.about.guards {
        cited if cited.is_empty() => Ok((decision, vec![of_path])),
        cited if Digest::sha256_all(cited.iter().copied()) == of_path => Ok((decision, cited)),
        _ => Err("the guards that it cites are not those of its policy_digest".to_owned()),
    }
}
