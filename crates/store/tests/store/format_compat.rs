//! Checks that data directories written by earlier binaries can still be opened.
//!
//! `scripts/generate/data-fixture` creates each archive in `tests/data_fixtures` by running a node and
//! stopping it. The file `expected` in the archive contains the status that the node last reported.
//! `tests/e2e/cli/test_data_fixtures.py` reads the backup and the audit export in the same archives.

use std::fs;
use std::path::Path;
use std::process::Command;

use haltgate_state_machine::invariants;
use haltgate_store::{MemoryNode, Options, Store};
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;
use tempfile::TempDir;

use crate::fixture::{apply, read};
use crate::snapshots::{install, transfer};

/// Formats the store's status in the same way as the `expected` file.
async fn status(store: &Store) -> String {
    let (state, progress) = (
        store.reader.state_hash().await.unwrap(),
        *store.reader.progress().borrow(),
    );
    let head = haltgate_decision::hex(&progress.head_hash);
    format!(
        "{} {} {} {head}\n",
        state.applied_index, state.hash, state.head_sequence
    )
}

#[tokio::test]
async fn data_directories_of_earlier_binaries_open_and_replay() {
    let archives = fs::read_dir(Path::new("tests/data_fixtures")).unwrap();
    let archives = Vec::from_iter(archives.map(|file| file.unwrap().path()));
    assert!(!archives.is_empty());
    for archive in archives {
        let dir = TempDir::new().unwrap();
        let unpacked = Command::new("tar")
            .arg("-xzf")
            .arg(&archive)
            .arg("-C")
            .arg(dir.path())
            .status();
        assert!(unpacked.unwrap().success());
        let expected = fs::read_to_string(dir.path().join("expected")).unwrap();
        let mut store = Store::open(&dir.path().join("data-1"), Options::default()).unwrap();
        assert_eq!(status(&store).await, expected, "the state of {archive:?}");
        let violations = store.reader.at(|view| invariants::check(view)).unwrap().unwrap();
        assert_eq!(violations, [""; 0]);
        let chain = store.reader.entries(1, usize::MAX).unwrap();
        let (last, before) = chain.split_last().unwrap();
        assert!(haltgate_audit::chain::is_chain_leading_to(before, last));
        let vote = store.log.get_log_reader().await.read_vote().await.unwrap();
        assert_eq!(vote.unwrap().leader_id.node_id, store.identity.identity().raft_id);
        let mut pending = 0;
        store.pending_params.retain(|_, _| {
            pending += 1;
            true
        });
        assert_eq!(pending, 1, "the fixture has the parameters of one pending call");

        // Replaying the log gives the same state, both from an empty state and from the snapshot.
        let snapshot = store.snapshots.current().unwrap();
        for from_snapshot in [false, true] {
            let mut other = Store::in_memory(&MemoryNode::new(1), Options::default()).unwrap();
            let mut from = 0;
            if from_snapshot {
                let received = transfer(&snapshot, &other).await.unwrap();
                install(&mut other, received).await.unwrap();
                from = snapshot.info().applied.unwrap().index + 1;
            }
            let log = read(&mut store, from..u64::MAX).await;
            assert!(!log.is_empty());
            apply(&mut other, log).await;
            assert_eq!(
                status(&other).await,
                expected,
                "the log of {archive:?} from {from}"
            );
        }
    }
}
