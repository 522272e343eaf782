//! Tests of the audit archive, to which audit entries move from the replicated state once they are
//! sealed (signed). The tests cover reads that span the archive and the state, and backfilling the
//! gap that installing a snapshot leaves in the archive.
//!
//! A seal contains the signatures for a range of audit entries. To backfill is to fetch missing
//! entries from another node. The workload is the fixed sequence of Raft log entries in `fixture`.

use audit::{Signer, seal};
use machine::Command;
use machine::command::RegisterKey;
use store::{CrashSurvival, Gap, Options, Store, StoreError};

use crate::fixture::{Backend, apply, entries, entry_with_commands, reference_hash};
use crate::snapshots::{build, install, transfer};

fn options() -> Options {
    Options {
        recent_entries: 40,
        ..Options::default()
    }
}

fn signer() -> Signer {
    Signer::from_seed(&[7; 32])
}

/// Applies and seals a range of the workload. Returns the next log index.
async fn fill(store: &mut Store, range: std::ops::Range<u64>) -> u64 {
    let next = range.end;
    apply(store, entries(range)).await;
    seal_all(store, next, 30).await
}

/// Seals all unsealed audit entries, `per_seal` at a time. Returns the next log index.
pub async fn seal_all(store: &mut Store, mut next: u64, per_seal: usize) -> u64 {
    let key = RegisterKey {
        node: "a".to_owned(),
        public: signer().public(),
    };
    apply(
        store,
        vec![entry_with_commands(next, vec![Command::RegisterKey(key)])],
    )
    .await;
    loop {
        next += 1;
        let sealed_to = store.reader.chain().unwrap().unwrap().sealed_to;
        let unsealed = store.reader.entries(sealed_to + 1, per_seal).unwrap();
        if unsealed.is_empty() {
            return next;
        }
        let sealed = Command::Seal(seal(&signer(), &unsealed).unwrap());
        apply(store, vec![entry_with_commands(next, vec![sealed])]).await;
    }
}

#[tokio::test]
async fn archived_entries_leave_the_state_and_stay_readable() {
    for backend in Backend::both() {
        let mut store = backend.open_with(options());
        let next = fill(&mut store, 0..60).await;
        let entries_and_seals = |store: &Store| {
            let reader = &store.reader;
            (
                reader.entries(1, 10_000).unwrap(),
                reader.seals_from(1, 1_000).unwrap(),
            )
        };
        // `before` is the pair (entries, seals) before archiving.
        let (before, hash) = (
            entries_and_seals(&store),
            store.reader.state_hash().await.unwrap(),
        );
        // Archiving changes neither what readers see nor the state hash.
        let size = build(&mut store).await.info().bytes;
        store.archive.archive_sealed().await.unwrap();
        assert_eq!(store.archive.newest_gap().unwrap(), None);
        assert_eq!(entries_and_seals(&store), before);
        assert_eq!(store.reader.state_hash().await.unwrap(), hash);
        let count = before.0.len();
        for (from, max) in [
            (1, 1),
            (5, 1),
            (5, 1_000),
            (count - 50, 1_000),
            (count, 9),
            (count + 1, 9),
        ] {
            let read = store.reader.entries(u64::try_from(from).unwrap(), max).unwrap();
            let expected: Vec<_> = before.0.iter().skip(from - 1).take(max).cloned().collect();
            assert_eq!(read, expected, "{max} from {from}");
            assert_eq!(
                store.reader.entry(u64::try_from(from).unwrap()).unwrap(),
                expected.first().cloned()
            );
        }
        // The next snapshot no longer contains the archived entries.
        apply(&mut store, entries(next..next + 1)).await;
        let smaller = build(&mut store).await.info().bytes;
        let entries: usize = before
            .0
            .iter()
            .map(|entry| machine::row::bytes(entry).len())
            .sum();
        let saved = usize::try_from(size - smaller).unwrap();
        assert!(
            saved > entries / 4 * 3,
            "the snapshot shrank by {saved} bytes, but the entries have {entries}"
        );

        // On RocksDB, the archived entries survive a restart.
        drop(store);
        if let Backend::Memory(node) = &backend {
            node.crash(CrashSurvival::Nothing);
            continue;
        }
        let store = backend.open_with(options());
        assert_eq!(store.reader.entries(1, count).unwrap(), before.0);
    }
}

#[tokio::test]
async fn gap_after_snapshot_install_is_backfilled_with_verified_entries() {
    for backend in Backend::both() {
        let mut source = backend.open_with(options());
        let next = fill(&mut source, 0..60).await;
        source.archive.archive_sealed().await.unwrap();
        let data = build(&mut source).await;
        let other_backend = backend.another();
        let mut target = other_backend.open_with(options());
        let received = transfer(&data, &target).await.unwrap();
        install(&mut target, received).await.unwrap();

        // The snapshot lacks the entries that the source had archived, so they cannot be read.
        let Gap {
            from: first,
            to: last,
        } = target.archive.newest_gap().unwrap().unwrap();
        assert_eq!((first, target.archive.missing_count()), (1, last));
        assert!(matches!(
            target.reader.entries(1, 10),
            Err(StoreError::NotBackfilled(1))
        ));
        assert!(matches!(
            target.reader.entry(last),
            Err(StoreError::NotBackfilled(_))
        ));
        assert!(matches!(
            target.reader.seals_from(last, 1),
            Err(StoreError::NotBackfilled(_))
        ));
        assert_eq!(target.archive.sealed(last).await.unwrap(), None);
        let after = target.reader.entries(last + 1, 10_000).unwrap();
        assert_eq!(after, source.reader.entries(last + 1, 10_000).unwrap());

        // The node continues to archive new entries while it has a gap.
        for store in [&mut source, &mut target] {
            fill(store, next..next + 60).await;
            store.archive.archive_sealed().await.unwrap();
        }
        assert_eq!(
            target.archive.newest_gap().unwrap(),
            Some(Gap {
                from: first,
                to: last
            })
        );

        // Modified entries, incomplete ranges and forged signatures are rejected.
        let (sealed, mut changed) = source.archive.sealed(last).await.unwrap().unwrap();
        let intact = changed.clone();
        changed[0].reason = "another".to_owned();
        for wrong in [changed, intact[1..].to_vec(), Vec::new()] {
            let result = target.archive.backfill(sealed.clone(), wrong).await;
            assert!(matches!(result, Err(StoreError::Backfill(_))), "{result:?}");
        }
        let mut forged = sealed;
        forged.chain_signature[0] ^= 1;
        assert!(matches!(
            target.archive.backfill(forged, intact).await,
            Err(StoreError::Backfill(_))
        ));

        // The genuine entries close the gap.
        while let Some(gap) = target.archive.newest_gap().unwrap() {
            let (seal, entries) = source.archive.sealed(gap.to).await.unwrap().unwrap();
            target.archive.backfill(seal, entries).await.unwrap();
        }
        assert_eq!(
            target.reader.entries(1, 10_000).unwrap(),
            source.reader.entries(1, 10_000).unwrap()
        );
        assert_eq!(
            target.reader.seals_from(1, 1_000).unwrap(),
            source.reader.seals_from(1, 1_000).unwrap()
        );
        let expected = source.reader.state_hash().await.unwrap();
        assert_eq!(target.reader.state_hash().await.unwrap(), expected);
        assert_ne!(expected, reference_hash(59).await);
    }
}

#[tokio::test]
async fn snapshot_install_archives_the_entries_of_the_old_state() {
    for backend in Backend::both() {
        let other_backend = backend.another();
        let (mut source, mut target) = (backend.open_with(options()), other_backend.open_with(options()));
        let next = fill(&mut source, 0..60).await;
        fill(&mut target, 0..60).await;
        let stored_to = target.reader.chain().unwrap().unwrap().sealed_to;
        fill(&mut source, next..next + 60).await;
        source.archive.archive_sealed().await.unwrap();
        let data = build(&mut source).await;
        let received = transfer(&data, &target).await.unwrap();
        install(&mut target, received).await.unwrap();

        // The gap starts only after the entries that the target already had.
        let gap = target.archive.newest_gap().unwrap().unwrap();
        assert_eq!(gap.from, stored_to + 1);
        let stored_count = usize::try_from(stored_to).unwrap();
        assert_eq!(
            target.reader.entries(1, stored_count).unwrap(),
            source.reader.entries(1, stored_count).unwrap()
        );

        // A seal that overlaps stored entries is rejected, because they would then have two seals.
        let count = usize::try_from(gap.to - stored_to + 1).unwrap();
        let covered = source.reader.entries(stored_to, count).unwrap();
        let overlaps = audit::seal(&signer(), &covered).unwrap();
        let result = target.archive.backfill(overlaps, covered).await;
        assert!(matches!(result, Err(StoreError::Backfill(_))), "{result:?}");

        while let Some(gap) = target.archive.newest_gap().unwrap() {
            let (seal, entries) = source.archive.sealed(gap.to).await.unwrap().unwrap();
            target.archive.backfill(seal, entries).await.unwrap();
        }
        assert_eq!(target.archive.missing_count(), 0);
        assert_eq!(
            target.reader.entries(1, 10_000).unwrap(),
            source.reader.entries(1, 10_000).unwrap()
        );
        assert_eq!(
            target.reader.seals_from(1, 1_000).unwrap(),
            source.reader.seals_from(1, 1_000).unwrap()
        );
    }
}
