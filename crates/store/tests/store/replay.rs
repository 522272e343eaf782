//! Checks that replaying a fixed log gives the same state on every node (invariant I8 in
//! docs/internals/specification.md).

use haltgate_store::{CrashSurvival, MemoryNode, Options, Store};

use crate::fixture::{Backend, Rng, append, apply, entries, recover, reference_hash};

#[tokio::test]
async fn replay_is_independent_of_backend_and_group_size() {
    let expected = reference_hash(299).await;
    assert_eq!(expected.applied_index, 299);
    for (seed, backend) in Backend::both().into_iter().enumerate() {
        // Use a small cache, so that most rows are read from the database.
        let mut store = backend.open_with(Options {
            rows_max: 16,
            ..Options::default()
        });
        let mut rng = Rng(seed.try_into().unwrap());
        let mut next = 0;
        while next < 300 {
            let until = (next + 1 + rng.below(90)).min(300);
            apply(&mut store, entries(next..until)).await;
            next = until;
        }
        assert_eq!(store.reader.state_hash().await.unwrap(), expected);
    }
}

#[tokio::test]
async fn recovery_reproduces_the_rows_and_audit_entries_that_were_only_in_memory() {
    let node = MemoryNode::new(1);
    let open = || Store::in_memory(&node, Options::default()).unwrap();
    let mut store = open();
    append(&mut store, 0..100).await;
    apply(&mut store, entries(0..40)).await;
    store.reader.flush().await.unwrap();
    apply(&mut store, entries(40..80)).await;
    let audit_log = store.reader.entries(1, usize::MAX).unwrap();

    node.crash(CrashSurvival::Everything);
    let mut store = open();
    assert_eq!(store.reader.progress().borrow().applied_index, 39);
    // The entries from 80 on are in the log, but they are not known to be committed.
    recover(&mut store).await;
    assert_eq!(store.reader.state_hash().await.unwrap(), reference_hash(79).await);
    assert_eq!(store.reader.entries(1, usize::MAX).unwrap(), audit_log);
}
