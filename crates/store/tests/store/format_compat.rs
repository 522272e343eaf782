//! Data directories that earlier binaries wrote and were killed over: `directories/`, each made by `scripts/make-data-fixture`.

use std::fs;
use std::path::Path;
use std::process::Command;

use machine::invariants;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;
use store::{MemoryNode, Options, Store};

use crate::fixture::{TempDir, apply, read};
use crate::snapshots::{carry, install};

/// As `scripts/make-data-fixture` has written down what the node said of itself.
async fn said(store: &Store) -> String {
    let (state, progress) = (
        store.reader.state_hash().await.unwrap(),
        *store.reader.progress().borrow(),
    );
    let head = decision::hex(&progress.head_hash);
    format!(
        "{} {} {} {head}\n",
        state.applied_index, state.hash, state.head_sequence
    )
}

#[tokio::test]
async fn what_earlier_binaries_wrote_opens_and_is_what_they_said() {
    let kept = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/directories")).unwrap();
    let kept = Vec::from_iter(kept.map(|file| file.unwrap().path()));
    assert!(!kept.is_empty());
    for archive in kept {
        let dir = TempDir::new();
        let unpacked = Command::new("tar")
            .arg("-xzf")
            .arg(&archive)
            .current_dir(dir.path())
            .status();
        assert!(unpacked.unwrap().success());
        let expected = fs::read_to_string(dir.path().join("said")).unwrap();
        let mut store = Store::open(&dir.path().join("data-1"), Options::default()).unwrap();
        assert_eq!(said(&store).await, expected, "the state of {archive:?}");
        let broken = store
            .reader
            .at(|view| invariants::broken_in(view))
            .unwrap()
            .unwrap();
        assert_eq!(broken, [""; 0]);
        let chain = store.reader.entries(1, usize::MAX).unwrap();
        let (last, before) = chain.split_last().unwrap();
        assert!(audit::chain::lead_to(before, last));
        let vote = store.log.get_log_reader().await.read_vote().await.unwrap();
        assert_eq!(vote.unwrap().leader_id.node_id, store.owner.identity().raft_id);
        let mut held = 0;
        store.held.retain(|_, _| {
            held += 1;
            true
        });
        assert_eq!(held, 1, "the arguments of the call that waits");

        // Its log leads there too, by the rules of then: from nothing, and from its snapshot.
        let snapshot = store.snapshots.current().unwrap();
        for from_snapshot in [false, true] {
            let mut other = Store::in_memory(&MemoryNode::new(1), Options::default()).unwrap();
            let mut from = 0;
            if from_snapshot {
                let received = carry(&snapshot, &other).await.unwrap();
                install(&mut other, received).await.unwrap();
                from = snapshot.info().applied.unwrap().index + 1;
            }
            let log = read(&mut store, from..u64::MAX).await;
            assert!(!log.is_empty());
            apply(&mut other, log).await;
            assert_eq!(said(&other).await, expected, "the log of {archive:?} from {from}");
        }
    }
}
