//! Checks that replaying a fixed log gives the same state on every node (invariant I8 in
//! docs/internals/specification.md).

use openraft::storage::RaftLogStorage;
use store::Options;

use crate::fixture::{Backend, Rng, append, apply, entries, log_id, recover, reference_hash};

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
async fn recovery_replays_from_the_applied_index() {
    for backend in Backend::both() {
        let mut store = backend.open();
        append(&mut store, 0..100).await;
        apply(&mut store, entries(0..40)).await;
        store.log.save_committed(Some(log_id(79))).await.unwrap();
        drop(store);
        let mut store = backend.open();
        assert_eq!(store.reader.progress().borrow().applied_index, 39);
        recover(&mut store).await;
        assert_eq!(store.reader.state_hash().await.unwrap(), reference_hash(79).await);
    }
}
