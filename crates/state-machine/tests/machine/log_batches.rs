//! Builds log batches and applies them to in-memory rows.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_decision::Timestamp;
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{
    Applied, ApplyInput, Batch, Change, Command, Overlay, Position, VERSION, apply,
};

/// Builds the batch for a zero-based log position.
pub fn batch(index: usize, now: u64, commands: Vec<Command>) -> Batch {
    Batch {
        proposed: Timestamp::from_nanos(now),
        seed: u128::try_from(index).unwrap().to_be_bytes(),
        version: VERSION,
        authenticated_by_node: Vec::new(),
        commands,
    }
}

/// Applies one batch to `rows`. `chain` contains the audit entries of all earlier batches.
pub fn run(rows: &mut BTreeMap<Key, Row>, chain: &[Entry], index: usize, batch: &Batch) -> Applied {
    let context = ApplyInput {
        at: Position {
            term: 1,
            index: u64::try_from(index).unwrap() + 1,
        },
        members: &[],
        entries: &chain,
    };
    let mut overlay = Overlay::over(rows);
    let applied = apply(&mut overlay, context, batch).unwrap();
    for change in overlay.into_changes() {
        match change {
            Change::Put(key, row) => rows.insert(key, row),
            Change::Delete(key) => rows.remove(&key),
        };
    }
    applied
}
