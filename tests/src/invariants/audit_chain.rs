//! Checks that all nodes have the same audit chain and that an auditor can verify it (invariants I7
//! and I16 in `docs/internals/specification.md`).
//!
//! The head of the chain is its latest entry.

use std::collections::BTreeMap;

use haltgate_audit::verdict_replay::Replayer;
use haltgate_audit::{Entry, KeyRing, Start, Unsealed, Verifier};
use haltgate_store::StateReader;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Returns all entries of a node's audit chain.
pub fn chain(reader: &StateReader) -> SimResult<Vec<Entry>> {
    Ok(reader.entries(1, usize::MAX)?)
}

/// Verifies the chain's hash links and signatures. Returns the number of entries.
pub fn chain_verifies(reader: &StateReader) -> SimResult<u64> {
    let mut keys = KeyRing::default();
    for key in reader.keys()?.iter() {
        keys.trust(key.public, &key.node)?;
    }
    let mut verifier = Verifier::new(Start::Genesis, keys);
    for entry in chain(reader)? {
        verifier.push_entry(&entry)?;
    }
    for seal in reader.seals_from(1, usize::MAX)? {
        verifier.push_seal(&seal)?;
    }
    Ok(verifier.finish(Unsealed::Allow)?.entries)
}

/// Checks over time that all nodes have the same hash at the same sequence number.
#[derive(Debug, Default)]
pub struct ChainAgreement(BTreeMap<u64, [u8; 32]>);

impl ChainAgreement {
    /// Compares a node's chain head with earlier observations and records it.
    pub fn observe(&mut self, node: &str, reader: &StateReader) -> SimResult {
        let progress = *reader.progress().borrow();
        match self.0.insert(progress.head_sequence, progress.head_hash) {
            Some(hash) if hash != progress.head_hash => violated(
                "I7",
                format!("{node} has a different hash for entry {}", progress.head_sequence),
            ),
            Some(_) | None => Ok(()),
        }
    }
}

/// Checks that every verdict can be recomputed from the decision inputs that its audit entry
/// records (I16).
pub fn verdicts_follow_from_facts(chain: &[Entry]) -> SimResult {
    let mut replayer = Replayer::default();
    let pushed = chain.iter().try_for_each(|entry| replayer.push(entry));
    pushed
        .and_then(|()| replayer.finish())
        .map(drop)
        .or_else(|mismatch| violated("I16", format!("{mismatch:?}")))
}
