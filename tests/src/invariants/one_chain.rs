//! I7: one chain, which an auditor can check.

use std::collections::BTreeMap;

use audit::replay::Replayer;
use audit::{Entry, KeyRing, Start, Unsealed, Verifier};
use store::StateReader;

/// Everything one node's chain says.
pub fn chain(reader: &StateReader) -> Result<Vec<Entry>, String> {
    reader.entries(1, usize::MAX).map_err(|error| error.to_string())
}

/// I7: the chain links and its signatures hold.
pub fn chain_verifies(reader: &StateReader) -> Result<u64, String> {
    let mut known = KeyRing::default();
    for key in reader.keys().map_err(|error| error.to_string())?.iter() {
        known
            .trust(key.public, &key.node)
            .map_err(|broken| broken.to_string())?;
    }
    let mut verifier = Verifier::new(Start::Genesis, known);
    for entry in chain(reader)? {
        verifier.push_entry(&entry).map_err(|broken| broken.to_string())?;
    }
    for seal in reader
        .seals_from(1, usize::MAX)
        .map_err(|error| error.to_string())?
    {
        verifier.push_seal(&seal).map_err(|broken| broken.to_string())?;
    }
    verifier
        .finish(Unsealed::Allow)
        .map(|verified| verified.entries)
        .map_err(|broken| broken.to_string())
}

/// I7, at any time: equal sequence means equal hash on all nodes. Keeps what was seen.
#[derive(Debug, Default)]
pub struct OneChain(BTreeMap<u64, [u8; 32]>);

impl OneChain {
    pub fn observe(&mut self, node: &str, reader: &StateReader) -> Result<(), String> {
        let progress = *reader.progress().borrow();
        match self.0.insert(progress.head_sequence, progress.head_hash) {
            Some(hash) if hash != progress.head_hash => Err(format!(
                "{node}: another entry {} than a node had before",
                progress.head_sequence
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// I16: every verdict follows from the facts in its entry.
pub fn verdicts_follow(chain: &[Entry]) -> Result<(), String> {
    if chain.iter().all(|entry| entry.facts.is_none()) {
        // Of the release before.
        return Ok(());
    }
    let mut replayer = Replayer::default();
    let pushed = chain.iter().try_for_each(|entry| replayer.push(entry));
    pushed
        .and_then(|()| replayer.finish())
        .map(drop)
        .map_err(|differs| format!("{differs:?}"))
}
