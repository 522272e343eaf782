//! Simulates power loss on the in-memory backend, which keeps all synced writes and any prefix of
//! the unsynced ones.

use haltgate_store::{CrashSurvival, MemoryNode, Options, Raft, Store, Vote};
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::TypeConfigExt;

use crate::fixture::{Rng, append, apply, entries, log_id, read, recover, reference_hash};

/// Opens the store with small caches, so that most reads go to the simulated disk.
fn open(node: &MemoryNode) -> Store {
    Store::in_memory(
        node,
        Options {
            log_memory_bytes: 4_000,
            rows_max: 16,
            ..Options::default()
        },
    )
    .unwrap()
}

#[tokio::test]
async fn power_loss_discards_only_unsynced_writes() {
    let node = MemoryNode::new(1);
    let mut store = open(&node);
    append(&mut store, 0..5).await;
    store.log.save_vote(&Vote::new(3, 1)).await.unwrap();
    apply(&mut store, entries(0..5)).await;
    node.log().stall();
    let (done, _flushed) = Raft::oneshot();
    store
        .log
        .append(entries(5..9), IOFlushed::signal(done))
        .await
        .unwrap();

    node.crash(CrashSurvival::Nothing);
    let mut store = open(&node);
    assert_eq!(read(&mut store, 0..99).await, entries(0..5));
    assert_eq!(
        store.log.get_log_reader().await.read_vote().await.unwrap(),
        Some(Vote::new(3, 1))
    );
    assert_eq!(store.log.read_committed().await.unwrap(), None);
    assert_eq!(store.state.applied_state().await.unwrap().0, None);
}

/// The state on disk is behind the log, so only the watermark shows that entries are missing.
#[tokio::test]
async fn lost_log_entries_are_detected_although_the_state_was_not_written() {
    let node = MemoryNode::new(1);
    let mut store = open(&node);
    store.identity.set_cluster_id("cluster-a").unwrap();
    store.log.save_vote(&Vote::new(1, 1)).await.unwrap();
    append(&mut store, 0..20).await;
    apply(&mut store, entries(0..20)).await;
    store.log.truncate_after(Some(log_id(18))).await.unwrap();
    node.crash(CrashSurvival::Everything);
    let error = Store::in_memory(&node, Options::default()).unwrap_err();
    assert!(
        error.to_string().contains("synced entries are missing"),
        "{error}"
    );
}

#[tokio::test]
async fn crash_during_replay_does_not_lower_the_watermark() {
    let node = MemoryNode::new(1);
    let mut store = open(&node);
    append(&mut store, 0..20).await;
    apply(&mut store, entries(0..20)).await;
    node.crash(CrashSurvival::Everything);
    let mut store = open(&node);
    apply(&mut store, entries(0..5)).await;
    node.crash(CrashSurvival::Everything);
    let mut store = open(&node);
    assert_eq!(store.log.read_committed().await.unwrap(), Some(log_id(19)));
}

#[tokio::test]
async fn store_is_unusable_after_a_simulated_crash() {
    let node = MemoryNode::new(1);
    let mut before = open(&node);
    append(&mut before, 0..2).await;
    node.crash(CrashSurvival::Nothing);
    let mut after = open(&node);
    append(&mut after, 2..3).await;
    assert!(before.log.save_vote(&Vote::new(9, 9)).await.is_err());
    assert!(before.reader.state_hash().await.is_err());
    assert_eq!(read(&mut after, 0..9).await, entries(0..3));
}

/// After each crash, all acknowledged entries and the vote are present, and the rows match the
/// applied index.
#[tokio::test]
async fn acknowledged_writes_survive_random_power_loss() {
    let mut expected = Vec::new();
    for applied in 0..160 {
        expected.push(reference_hash(applied).await);
    }
    for seed in 0..150 {
        run_with_power_losses(seed, &expected).await;
    }
}

/// Performs random operations with six power losses in between. `expected` contains the state hash
/// for each applied index.
async fn run_with_power_losses(seed: u64, expected: &[haltgate_store::StateHash]) {
    let mut rng = Rng(seed);
    let node = MemoryNode::new(1);
    let mut store = open(&node);
    // Except for `term`, these are counts of entries. For example, `applied` is the index of the
    // next entry to apply.
    let (mut appended, mut applied, mut purged, mut term, mut in_snapshot) = (0, 0, 0, 0, 0);
    let mut crashes = 0;
    while crashes < 6 {
        // Append, apply, vote, truncate, purge, build a snapshot or lose power.
        match rng.below(12) {
            0..=3 => {
                let until = (appended + 1 + rng.below(6)).min(160);
                if until > appended {
                    append(&mut store, appended..until).await;
                    appended = until;
                }
            }
            4..=6 => {
                let until = (applied + 1 + rng.below(9)).min(appended);
                if until > applied {
                    let group = read(&mut store, applied..until).await;
                    assert_eq!(group, entries(applied..until), "seed {seed}");
                    apply(&mut store, group).await;
                    applied = until;
                }
            }
            7 => {
                term += 1;
                store.log.save_vote(&Vote::new(term, 1)).await.unwrap();
            }
            8 => {
                // Uncommitted entries can be truncated and appended again.
                let keep = applied + rng.below(appended - applied + 1);
                if keep > 0 {
                    store.log.truncate_after(Some(log_id(keep - 1))).await.unwrap();
                    appended = keep;
                }
            }
            9 => {
                if applied > purged {
                    purged += 1 + rng.below(applied - purged);
                    store.log.purge(log_id(purged - 1)).await.unwrap();
                }
            }
            10 => {
                if applied > in_snapshot && rng.below(3) == 0 {
                    store.snapshots.build().await.unwrap();
                    in_snapshot = applied;
                }
            }
            _ => {
                crashes += 1;
                node.crash(CrashSurvival::Prefix(rng.below(u64::MAX)));
                store = open(&node);
                // The rows, the audit log and the applied index must all be from the same point in
                // time.
                let found = store.reader.state_hash().await.unwrap();
                let index = usize::try_from(found.applied_index).unwrap();
                if store.state.applied_state().await.unwrap().0.is_some() {
                    assert_eq!(found, expected[index], "seed {seed}");
                    assert_eq!(
                        store.reader.entries(1, 10_000).unwrap().len(),
                        usize::try_from(found.head_sequence).unwrap(),
                        "seed {seed}"
                    );
                }
                assert!(found.applied_index < applied.max(1), "seed {seed}");
                assert_eq!(
                    read(&mut store, 0..999).await,
                    entries(purged..appended),
                    "seed {seed}"
                );
                let vote = store.log.get_log_reader().await.read_vote().await.unwrap();
                assert_eq!(vote.map_or(0, |vote| vote.leader_id.term), term, "seed {seed}");
                recover(&mut store).await;
                let recovered = store
                    .state
                    .applied_state()
                    .await
                    .unwrap()
                    .0
                    .map_or(0, |id| id.index + 1);
                // The recovered state must include every purged entry.
                assert!(
                    recovered >= purged && recovered <= applied,
                    "seed {seed}: {recovered}"
                );
                applied = recovered;
            }
        }
    }
    // Applying the rest of the log must give the reference state.
    if appended > applied {
        let group = entries(applied..appended);
        apply(&mut store, group).await;
        let last = usize::try_from(appended - 1).unwrap();
        assert_eq!(
            store.reader.state_hash().await.unwrap(),
            expected[last],
            "seed {seed}"
        );
    }
}

/// A quorum can commit an entry, and this node can apply it, before its own log write has finished.
#[tokio::test]
async fn state_may_be_ahead_of_the_log_only_by_unsynced_entries() {
    let node = MemoryNode::new(1);
    let mut store = open(&node);
    store.identity.set_cluster_id("cluster-a").unwrap();
    store.log.save_vote(&Vote::new(1, 1)).await.unwrap();
    append(&mut store, 0..20).await;
    apply(&mut store, entries(0..10)).await;
    store.snapshots.build().await.unwrap();
    node.log().stall();
    // The stalled disk never stores these entries.
    let submitted = store.log.append(entries(20..25), IOFlushed::noop());
    submitted.await.unwrap();
    apply(&mut store, entries(10..25)).await;
    let expected = store.reader.state_hash().await.unwrap();
    drop(store);
    node.crash(CrashSurvival::Everything);

    let mut store = open(&node);
    recover(&mut store).await;
    assert_eq!(store.reader.state_hash().await.unwrap(), expected);
    // openraft stops if no snapshot covers the purged log, so a placeholder must be reported.
    let snapshot = store.state.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(24)));
    append(&mut store, 25..40).await;
    apply(&mut store, entries(25..40)).await;
    // These entries were durable when they were applied, so a log without them has lost data.
    store.log.truncate_after(Some(log_id(30))).await.unwrap();
    drop(store);
    let error = Store::in_memory(&node, Options::default()).unwrap_err();
    assert!(
        error.to_string().contains("synced entries are missing"),
        "{error}"
    );
}
