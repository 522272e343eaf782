//! Checks that all nodes have the same state at the same log index, whether they reached it from
//! the log or from a snapshot (invariant I8 in `docs/internals/specification.md`).

use std::collections::BTreeMap;

use futures::FutureExt as _;
use haltgate_store::StateReader;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// The digests that the nodes have had, by log index.
#[derive(Debug, Default)]
pub struct StateAgreement {
    /// The running digest of all changes.
    changes: BTreeMap<u64, [u8; 32]>,
    /// The hash of all rows, which is computed only occasionally.
    rows: BTreeMap<u64, [u8; 32]>,
}

impl StateAgreement {
    /// Compares a node's running digest with earlier observations and records it.
    pub fn observe(&mut self, node: &str, reader: &StateReader) -> SimResult {
        let progress = *reader.progress().borrow();
        compare_and_record(
            &mut self.changes,
            node,
            progress.applied_index,
            progress.fingerprint,
        )
    }

    /// Hashes all of a node's rows and compares the result with earlier observations.
    pub fn observe_all_rows(&mut self, node: &str, reader: &StateReader) -> SimResult {
        let state = reader
            .state_hash()
            .now_or_never()
            .ok_or("hashing did not complete immediately, so the disk is not simulated")??;
        compare_and_record(&mut self.rows, node, state.applied_index, *state.hash.as_bytes())
    }
}

/// Records the digest for a log index, or fails if a different one was recorded earlier.
fn compare_and_record(
    seen: &mut BTreeMap<u64, [u8; 32]>,
    node: &str,
    index: u64,
    digest: [u8; 32],
) -> SimResult {
    if *seen.entry(index).or_insert(digest) == digest {
        return Ok(());
    }
    violated("I8", format!("{node} has a different state at log index {index}"))
}
