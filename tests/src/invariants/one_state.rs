//! I8: one log position, one state, however a node came to it.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use store::StateReader;

/// What nodes had at each log index: the digest of all changes, and at some the hash of all rows.
#[derive(Debug, Default)]
pub struct OneState {
    changes: BTreeMap<u64, [u8; 32]>,
    rows: BTreeMap<u64, [u8; 32]>,
}

impl OneState {
    pub fn observe(&mut self, node: &str, reader: &StateReader) -> Result<(), String> {
        let progress = *reader.progress().borrow();
        agree(
            &mut self.changes,
            node,
            progress.applied_index,
            progress.fingerprint,
        )
    }

    pub fn observe_all_rows(&mut self, node: &str, reader: &StateReader) -> Result<(), String> {
        let state = reader
            .state_hash()
            .now_or_never()
            .ok_or("not a simulated disk")?
            .map_err(|error| error.to_string())?;
        agree(&mut self.rows, node, state.applied_index, *state.hash.as_bytes())
    }
}

fn agree(seen: &mut BTreeMap<u64, [u8; 32]>, node: &str, index: u64, digest: [u8; 32]) -> Result<(), String> {
    if *seen.entry(index).or_insert(digest) == digest {
        return Ok(());
    }
    Err(format!("{node}: another state at {index} than a node had before"))
}
