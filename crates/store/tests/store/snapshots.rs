//! Tests of building, transferring and atomically installing snapshots.

use std::fs;
use std::os::unix::fs::FileExt;

use haltgate_store::{
    CHUNK_BYTES, CrashSurvival, InstallStage, Options, Snapshot, SnapshotData, SnapshotInfo, Store,
    StoreError, Vote,
};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{RaftLogReader, RaftSnapshotBuilder};
use tempfile::TempDir;

use crate::fixture::{
    Backend, append, apply, entries, entry, log_id, recover, reference_hash, register_sessions,
};

pub async fn build(store: &mut Store) -> SnapshotData {
    store.snapshots.build().await.unwrap()
}

/// Transfers a snapshot to another store, as the `cluster` crate does.
pub async fn transfer(source: &SnapshotData, target: &Store) -> Result<SnapshotData, StoreError> {
    let mut receiving = target
        .snapshots
        .receive(SnapshotInfo::decode(&source.info().encode())?)?;
    while receiving.next() < source.info().chunks {
        receiving.chunk(source.chunk(receiving.next())?)?;
    }
    receiving.finish().await
}

pub async fn install(store: &mut Store, data: SnapshotData) -> Result<(), std::io::Error> {
    let meta = data.info().meta();
    store.state.install_snapshot(&meta, data).await
}

/// Applies entries 0 to 57, which create a state whose snapshot has several chunks.
async fn fill(store: &mut Store) {
    apply(store, entries(0..50)).await;
    for step in 0..8 {
        apply(
            store,
            vec![register_sessions(
                50 + step,
                1_000 + step * 500..1_500 + step * 500,
            )],
        )
        .await;
    }
}

#[tokio::test]
async fn multi_chunk_snapshot_transfers_the_whole_state() {
    for backend in Backend::both() {
        let mut source = backend.open();
        source.identity.set_cluster_id("cluster-a").unwrap();
        fill(&mut source).await;
        let data = build(&mut source).await;
        assert!(data.info().chunks >= 5, "{} chunks", data.info().chunks);
        assert_eq!(data.info().applied, Some(log_id(57)));

        let other_backend = backend.another();
        let mut target = other_backend.open();
        apply(&mut target, entries(0..20)).await;
        let received = transfer(&data, &target).await.unwrap();
        // No other transfer can start while a received snapshot is waiting to be installed.
        assert!(matches!(
            target.snapshots.receive(data.info().clone()),
            Err(StoreError::Busy(_))
        ));
        install(&mut target, received).await.unwrap();

        let expected = source.reader.state_hash().await.unwrap();
        assert_eq!(target.reader.state_hash().await.unwrap(), expected);
        assert_eq!(
            *target.reader.progress().borrow(),
            *source.reader.progress().borrow()
        );
        assert_eq!(target.reader.durable_applied(), Some(log_id(57)));
        assert_eq!(
            target.state.applied_state().await.unwrap(),
            source.state.applied_state().await.unwrap()
        );
        assert_eq!(
            target.reader.entries(1, 10_000).unwrap(),
            source.reader.entries(1, 10_000).unwrap()
        );
        assert_eq!(target.snapshots.current().unwrap().info(), data.info());
        // Installing the snapshot made the node a member of the snapshot's cluster.
        assert_eq!(target.identity.identity().cluster_id, "cluster-a");
        drop(target);
        // After a restart, the receiver applies further entries exactly as the sender does.
        let mut target = other_backend.open();
        assert_eq!(target.reader.state_hash().await.unwrap(), expected);
        for store in [&mut source, &mut target] {
            apply(store, entries(58..90)).await;
        }
        assert_eq!(
            target.reader.state_hash().await.unwrap(),
            source.reader.state_hash().await.unwrap()
        );
        if let Backend::Rocks(dir) = &other_backend {
            let states = fs::read_dir(dir.path()).unwrap().filter(|entry| {
                entry
                    .as_ref()
                    .unwrap()
                    .file_name()
                    .to_str()
                    .unwrap()
                    .starts_with("state-")
            });
            assert_eq!(states.count(), 1, "the old state database must be deleted");
        }
    }
}

#[tokio::test]
async fn snapshot_of_empty_state_can_be_installed() {
    for backend in Backend::both() {
        let mut source = backend.open();
        apply(&mut source, entries(0..2)).await;
        let data = build(&mut source).await;
        assert_eq!((data.info().chunks, data.info().bytes), (0, 0));
        let other_backend = backend.another();
        let mut target = other_backend.open();
        let received = transfer(&data, &target).await.unwrap();
        install(&mut target, received).await.unwrap();
        assert_eq!(
            target.state.applied_state().await.unwrap(),
            source.state.applied_state().await.unwrap()
        );
    }
}

#[tokio::test]
async fn openraft_receives_each_built_snapshot_once() {
    for backend in Backend::both() {
        let mut store = backend.open();
        apply(&mut store, entries(0..30)).await;
        assert!(
            store.state.try_create_snapshot_builder(false).await.is_none(),
            "no snapshot has been built yet"
        );
        let built = build(&mut store).await;
        apply(&mut store, entries(30..60)).await;
        let mut builder = store.state.try_create_snapshot_builder(false).await.unwrap();
        let Snapshot { meta, snapshot } = builder.build_snapshot().await.unwrap();
        assert_eq!(meta.last_log_id, Some(log_id(29)));
        assert_eq!(snapshot.info(), built.info());
        assert!(
            store.state.try_create_snapshot_builder(false).await.is_none(),
            "openraft has already taken the snapshot"
        );
        let other_backend = backend.another();
        let mut target = other_backend.open();
        let received = transfer(&snapshot, &target).await.unwrap();
        install(&mut target, received).await.unwrap();
        assert_eq!(
            target.reader.state_hash().await.unwrap(),
            reference_hash(29).await
        );
    }
}

#[tokio::test]
async fn newest_snapshot_is_current_and_replaced_one_stays_readable() {
    for backend in Backend::both() {
        let mut store = backend.open();
        fill(&mut store).await;
        let first = build(&mut store).await;
        apply(&mut store, entries(58..70)).await;
        let second = build(&mut store).await;
        assert_eq!(store.snapshots.current().unwrap().info(), second.info());
        for number in 0..first.info().chunks {
            first.chunk(number).unwrap();
        }
        // Building at the same index returns the current snapshot and leaves no temporary file.
        assert_eq!(build(&mut store).await.info(), second.info());
        if let Backend::Rocks(dir) = &backend {
            assert_eq!(fs::read_dir(dir.path().join("snapshot")).unwrap().count(), 1);
        }
        drop((first, store));
        assert_eq!(backend.open().snapshots.current().unwrap().info(), second.info());
    }
}

#[tokio::test]
async fn invalid_chunks_are_rejected_and_can_be_resent() {
    for backend in Backend::both() {
        let mut source = backend.open();
        fill(&mut source).await;
        let data = build(&mut source).await;
        let other_backend = backend.another();
        let target = other_backend.open();
        let assert_rejected = |result: Result<(), StoreError>| {
            assert!(matches!(result, Err(StoreError::Snapshot(_))), "{result:?}");
        };
        let mut receiving = target.snapshots.receive(data.info().clone()).unwrap();
        assert_rejected(receiving.chunk(data.chunk(1).unwrap()));
        let mut corrupt = data.chunk(0).unwrap();
        corrupt.bytes[CHUNK_BYTES / 2] ^= 1;
        assert_rejected(receiving.chunk(corrupt));
        let mut short = data.chunk(0).unwrap();
        short.bytes.pop();
        assert_rejected(receiving.chunk(short));
        assert_eq!(receiving.next(), 0);
        receiving.chunk(data.chunk(0).unwrap()).unwrap();
        assert!(matches!(receiving.finish().await, Err(StoreError::Snapshot(_))));

        // Each chunk is valid, but the overall hash does not match.
        let info = SnapshotInfo {
            sha256: [7; 32],
            ..data.info().clone()
        };
        let mut receiving = target.snapshots.receive(info).unwrap();
        for number in 0..data.info().chunks {
            receiving.chunk(data.chunk(number).unwrap()).unwrap();
        }
        assert!(matches!(receiving.finish().await, Err(StoreError::Snapshot(_))));
        assert!(target.snapshots.current().is_none());
        // A failed transfer does not block the next one.
        transfer(&data, &target).await.unwrap();
    }
}

#[tokio::test]
async fn snapshot_of_another_cluster_is_rejected() {
    for backend in Backend::both() {
        let mut source = backend.open();
        source.identity.set_cluster_id("cluster-a").unwrap();
        fill(&mut source).await;
        let data = build(&mut source).await;
        let other_backend = backend.another();
        let mut target = other_backend.open();
        target.identity.set_cluster_id("cluster-b").unwrap();
        assert!(matches!(
            target.snapshots.receive(data.info().clone()),
            Err(StoreError::OtherCluster { .. })
        ));
        apply(&mut target, entries(0..20)).await;
        assert!(install(&mut target, data).await.is_err());
        assert_eq!(
            target.reader.state_hash().await.unwrap(),
            reference_hash(19).await
        );
    }
}

#[tokio::test]
async fn installing_a_corrupt_snapshot_keeps_the_old_state() {
    let backend = Backend::both().into_iter().next().unwrap();
    let mut source = backend.open();
    fill(&mut source).await;
    let data = build(&mut source).await;
    let other_backend = backend.another();
    let mut target = other_backend.open();
    apply(&mut target, entries(0..20)).await;
    let received = transfer(&data, &target).await.unwrap();
    let Backend::Rocks(dir) = &other_backend else {
        unreachable!()
    };
    let part = fs::read_dir(dir.path().join("snapshot"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let file = fs::File::options().read(true).write(true).open(part).unwrap();
    // Flip a bit in chunk 2. Each chunk is preceded by its hash, so this offset is near its end.
    let at = u64::try_from(3 * CHUNK_BYTES).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();

    assert!(matches!(received.chunk(2), Err(StoreError::Snapshot(_))));
    assert!(install(&mut target, received).await.is_err());
    assert_eq!(
        target.reader.state_hash().await.unwrap(),
        reference_hash(19).await
    );
    apply(&mut target, entries(20..40)).await;
    drop(target);
    let mut target = other_backend.open();
    assert_eq!(
        target.reader.state_hash().await.unwrap(),
        reference_hash(39).await
    );
    // The unfinished state database does not block the next installation.
    let received = transfer(&data, &target).await.unwrap();
    install(&mut target, received).await.unwrap();
    assert_eq!(
        target.reader.state_hash().await.unwrap(),
        source.reader.state_hash().await.unwrap()
    );
}

#[tokio::test]
async fn truncated_snapshot_is_removed_at_startup() {
    let dir = TempDir::new().unwrap();
    let backend = Backend::Rocks(dir);
    let mut store = backend.open();
    fill(&mut store).await;
    let hash = store.reader.state_hash().await.unwrap();
    build(&mut store).await;
    drop(store);
    let Backend::Rocks(dir) = &backend else {
        unreachable!()
    };
    let path = fs::read_dir(dir.path().join("snapshot"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let file = fs::File::options().write(true).open(&path).unwrap();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    let mut store = backend.open();
    assert!(store.snapshots.current().is_none());
    assert_eq!(store.reader.state_hash().await.unwrap(), hash);
    build(&mut store).await;
}

#[tokio::test]
async fn startup_needs_no_disk_space_for_a_snapshot() {
    // Each case gives whether an older snapshot exists, and how many of the 20 applied entries are
    // in the log. If all of them are, part of the log is purged.
    for (has_older, logged) in [(false, 15), (true, 15), (false, 20), (true, 20)] {
        let backend = Backend::Rocks(TempDir::new().unwrap());
        let mut store = backend.open();
        store.identity.set_cluster_id("cluster-a").unwrap();
        store.log.save_vote(&Vote::new(1, 1)).await.unwrap();
        append(&mut store, 0..logged).await;
        apply(&mut store, entries(0..10)).await;
        if has_older {
            build(&mut store).await;
        }
        apply(&mut store, entries(10..20)).await;
        if logged == 20 {
            store.log.purge(log_id(12)).await.unwrap();
        }
        drop(store);

        // No disk has this much free space, so the store treats the disk as full.
        let full_disk = Options {
            min_free_bytes: Some(u64::MAX),
            ..Options::default()
        };
        // The second start must also succeed after the changes that the first one made.
        for _ in 0..2 {
            let mut store = backend.open_with(full_disk);
            recover(&mut store).await;
            assert!(store.snapshots.build().await.is_err());
            assert_eq!(store.reader.state_hash().await.unwrap(), reference_hash(19).await);
        }

        // Until a snapshot can be built, openraft gets a placeholder that cannot be transferred.
        let (mut store, other_backend) = (backend.open(), backend.another());
        recover(&mut store).await;
        let mut peer = other_backend.open();
        let placeholder = store.state.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(placeholder.meta.last_log_id, Some(log_id(19)));
        assert!(placeholder.snapshot.is_corrupt());
        assert!(transfer(&placeholder.snapshot, &peer).await.is_err());
        build(&mut store).await;
        let built = store.state.get_current_snapshot().await.unwrap().unwrap();
        let received = transfer(&built.snapshot, &peer).await.unwrap();
        install(&mut peer, received).await.unwrap();
        assert_eq!(peer.reader.state_hash().await.unwrap(), reference_hash(19).await);
    }
}

#[tokio::test]
async fn install_is_atomic_at_every_stage() {
    for backend in Backend::both() {
        let mut source = backend.open();
        fill(&mut source).await;
        let data = build(&mut source).await;
        let new = source.reader.state_hash().await.unwrap();
        let old = reference_hash(19).await;
        // Each case gives the stage at which the installation is aborted, the expected state after
        // reopening the store, and the expected state after openraft's startup recovery.
        let stages = [
            (InstallStage::Loading, old, old),
            (InstallStage::Loaded, old, old),
            // The snapshot is committed, so openraft installs it at startup.
            (InstallStage::Committed, old, new),
            (InstallStage::Switched, new, new),
        ];
        for (stage, opened, recovered) in stages {
            let other_backend = backend.another();
            let options = Options {
                stop_install_at: Some(stage),
                ..Options::default()
            };
            let mut target = other_backend.open_with(options);
            append(&mut target, 0..20).await;
            apply(&mut target, entries(0..20)).await;
            target.reader.flush().await.unwrap();
            let received = transfer(&data, &target).await.unwrap();
            assert!(install(&mut target, received).await.is_err());
            // Until it restarts, the node continues to use the old state.
            assert_eq!(target.reader.state_hash().await.unwrap(), old, "{stage:?}");
            drop(target);
            if let Backend::Memory(node) = &other_backend {
                node.crash(CrashSurvival::Nothing);
            }
            let mut target = other_backend.open();
            assert_eq!(target.reader.state_hash().await.unwrap(), opened, "{stage:?}");
            recover(&mut target).await;
            assert_eq!(target.reader.state_hash().await.unwrap(), recovered, "{stage:?}");
            let next = recovered.applied_index + 1;
            apply(&mut target, vec![entry(next)]).await;
            if recovered == old {
                let received = transfer(&data, &target).await.unwrap();
                install(&mut target, received).await.unwrap();
                assert_eq!(target.reader.state_hash().await.unwrap(), new, "{stage:?}");
            }
        }
    }
}

#[tokio::test]
async fn one_snapshot_is_built_at_a_time() {
    let backend = Backend::both().into_iter().next().unwrap();
    let mut store = backend.open();
    fill(&mut store).await;
    let (first, second) = tokio::join!(store.snapshots.build(), store.snapshots.build());
    // The second build is refused if the first is still running, and a later one succeeds.
    first.unwrap();
    assert!(second.is_ok() || matches!(second, Err(StoreError::Busy(_))));
    assert_eq!(build(&mut store).await.info().applied, Some(log_id(57)));
}

#[tokio::test]
async fn interrupted_transfer_resumes_at_the_next_chunk() {
    for backend in Backend::both() {
        let mut source = backend.open();
        fill(&mut source).await;
        let first = build(&mut source).await;
        apply(&mut source, entries(58..70)).await;
        let second = build(&mut source).await;
        let other_backend = backend.another();
        let mut target = other_backend.open();
        apply(&mut target, entries(0..20)).await;
        let receive = |data: &SnapshotData| target.snapshots.receive(data.info().clone()).unwrap();
        let mut receiving = receive(&first);
        for number in 0..3 {
            receiving.chunk(first.chunk(number).unwrap()).unwrap();
        }
        drop(receiving);
        assert_eq!(target.snapshots.received(first.info()), 3);
        assert_eq!(target.snapshots.received(second.info()), 0);
        assert_eq!(receive(&first).next(), 3);

        // A different snapshot replaces the interrupted one, and is itself interrupted twice.
        assert_eq!(receive(&second).next(), 0);
        assert_eq!(target.snapshots.received(first.info()), 0);
        for _interruption in 0..2 {
            let mut receiving = receive(&second);
            receiving.chunk(second.chunk(receiving.next()).unwrap()).unwrap();
        }
        assert_eq!(target.snapshots.received(second.info()), 2);
        // A sender that restarts at chunk 0 is refused once, and its next attempt succeeds.
        assert!(receive(&second).chunk(second.chunk(0).unwrap()).is_err());
        assert_eq!(target.snapshots.received(second.info()), 0);
        let received = transfer(&second, &target).await.unwrap();
        assert_eq!(target.snapshots.received(second.info()), 0);
        install(&mut target, received).await.unwrap();
        let expected = source.reader.state_hash().await.unwrap();
        assert_eq!(target.reader.state_hash().await.unwrap(), expected);
    }
}

#[tokio::test]
async fn corrupt_snapshot_is_replaced_by_the_next_build() {
    let backend = Backend::Rocks(TempDir::new().unwrap());
    let mut store = backend.open();
    fill(&mut store).await;
    let corrupt = build(&mut store).await;
    let Backend::Rocks(dir) = &backend else {
        unreachable!()
    };
    let path = fs::read_dir(dir.path().join("snapshot"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0; 64], 1_000).unwrap();
    assert!(!store.snapshots.current().unwrap().is_corrupt());
    assert!(corrupt.chunk(0).is_err());
    assert!(store.snapshots.current().unwrap().is_corrupt());
    // Nothing has been applied since, so the new snapshot has the same log index.
    let built = build(&mut store).await;
    assert_eq!(built.info().applied, corrupt.info().applied);
    let current = store.snapshots.current().unwrap();
    assert!(!current.is_corrupt());
    current.chunk(0).unwrap();
}

#[tokio::test]
async fn compaction_reclaims_the_space_of_purged_entries() {
    let backend = Backend::Rocks(TempDir::new().unwrap());
    let mut store = backend.open();
    let Backend::Rocks(dir) = &backend else {
        unreachable!()
    };
    let on_disk = || {
        let files = fs::read_dir(dir.path().join("log")).unwrap();
        files
            .map(|file| file.unwrap().metadata().map_or(0, |metadata| metadata.len()))
            .sum::<u64>()
    };
    let before = store.snapshots.log_growth();
    for index in 0..40 {
        let entry = register_sessions(index, index * 1_000..index * 1_000 + 1_000);
        store.log.blocking_append([entry]).await.unwrap();
    }
    let grown = store.snapshots.log_growth() - before;
    assert!(grown > 4 << 20, "{grown} bytes");
    assert!(on_disk() >= grown);
    store.log.purge(log_id(38)).await.unwrap();
    store.snapshots.compact_log().await.unwrap();
    assert!(
        on_disk() < grown / 4,
        "{} of {grown} bytes are still there",
        on_disk()
    );
    build(&mut store).await;
    assert_eq!(store.snapshots.log_growth(), 0);
    drop(store);
    let mut store = backend.open();
    let remaining = store.log.get_log_reader().await.try_get_log_entries(0..100).await;
    assert_eq!(remaining.unwrap().len(), 1);
}
