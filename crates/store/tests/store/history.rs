//! Tests of the audit history, to which audit entries move from the replicated state once they are
//! sealed (signed). The tests cover reads that span the history and the state, and backfilling the
//! gap that installing a snapshot leaves in the history.
//!
//! A seal contains the signature of a range of audit entries. To backfill is to fetch missing
//! entries from another node. The workload is the fixed sequence of Raft log entries in `fixture`.

use haltgate_archive::{EntryRange, Location, ObjectStorage, Segment};
use haltgate_audit::{Signer, seal};
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{RecordRetention, RegisterKey, RetentionEvent};
use haltgate_store::{CrashSurvival, Options, Store, StoreError};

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

fn segment(seal: haltgate_audit::Seal, entries: Vec<haltgate_audit::Entry>) -> Segment {
    let mut segment = Segment::default();
    segment.push(seal, entries);
    segment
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
async fn old_entries_leave_the_state_and_stay_readable() {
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
        // `before` is the pair (entries, seals) before the move.
        let (before, hash) = (
            entries_and_seals(&store),
            store.reader.state_hash().await.unwrap(),
        );
        // The move changes neither what readers see nor the state hash.
        let size = build(&mut store).await.info().bytes;
        store.history.move_sealed().await.unwrap();
        assert_eq!(store.history.newest_gap().unwrap(), None);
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
        // The next snapshot no longer contains the older entries.
        apply(&mut store, entries(next..next + 1)).await;
        let smaller = build(&mut store).await.info().bytes;
        let moved = store.history.stored_range().unwrap().unwrap();
        assert!(moved.count() > u64::try_from(count / 2).unwrap());
        let entries: usize = before
            .0
            .iter()
            .filter(|entry| moved.contains(entry.sequence))
            .map(|entry| haltgate_state_machine::row::bytes(entry).len())
            .sum();
        let saved = usize::try_from(size - smaller).unwrap();
        assert!(
            saved > entries / 4 * 3,
            "the snapshot shrank by {saved} bytes, but the moved entries have {entries}"
        );

        // On RocksDB, the older entries survive a restart.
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
        source.history.move_sealed().await.unwrap();
        let data = build(&mut source).await;
        let other_backend = backend.another();
        let mut target = other_backend.open_with(options());
        let received = transfer(&data, &target).await.unwrap();
        install(&mut target, received).await.unwrap();

        // The snapshot lacks the entries that the source had moved to the history, so they cannot
        // be read.
        let EntryRange {
            from: first,
            to: last,
        } = target.history.newest_gap().unwrap().unwrap();
        assert_eq!((first, target.history.missing_count()), (1, last));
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
        assert!(target.reader.sealed_range(last).is_err());
        let after = target.reader.entries(last + 1, 10_000).unwrap();
        assert_eq!(after, source.reader.entries(last + 1, 10_000).unwrap());

        // The node continues to move new entries while it has a gap.
        for store in [&mut source, &mut target] {
            fill(store, next..next + 60).await;
            store.history.move_sealed().await.unwrap();
        }
        assert_eq!(
            target.history.newest_gap().unwrap(),
            Some(EntryRange {
                from: first,
                to: last
            })
        );

        // Modified entries, incomplete ranges and forged signatures are rejected.
        let (sealed, mut changed) = source.reader.sealed_range(last).unwrap().unwrap();
        let intact = changed.clone();
        changed[0].reason = "another".to_owned();
        for wrong in [changed, intact[1..].to_vec(), Vec::new()] {
            let result = target.history.backfill(segment(sealed.clone(), wrong)).await;
            assert!(matches!(result, Err(StoreError::Backfill(_))), "{result:?}");
        }
        let mut forged = sealed;
        forged.chain_signature[0] ^= 1;
        assert!(matches!(
            target.history.backfill(segment(forged, intact)).await,
            Err(StoreError::Backfill(_))
        ));

        // The genuine entries close the gap.
        while let Some(gap) = target.history.newest_gap().unwrap() {
            let (seal, entries) = source.reader.sealed_range(gap.to).unwrap().unwrap();
            target.history.backfill(segment(seal, entries)).await.unwrap();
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
async fn snapshot_install_keeps_the_entries_of_the_old_state() {
    for backend in Backend::both() {
        let other_backend = backend.another();
        let (mut source, mut target) = (backend.open_with(options()), other_backend.open_with(options()));
        let next = fill(&mut source, 0..60).await;
        fill(&mut target, 0..60).await;
        let stored_to = target.reader.chain().unwrap().unwrap().sealed_to;
        fill(&mut source, next..next + 60).await;
        source.history.move_sealed().await.unwrap();
        let data = build(&mut source).await;
        let received = transfer(&data, &target).await.unwrap();
        install(&mut target, received).await.unwrap();

        // The gap starts only after the entries that the target already had.
        let gap = target.history.newest_gap().unwrap().unwrap();
        assert_eq!(gap.from, stored_to + 1);
        let stored_count = usize::try_from(stored_to).unwrap();
        assert_eq!(
            target.reader.entries(1, stored_count).unwrap(),
            source.reader.entries(1, stored_count).unwrap()
        );

        // A seal that overlaps stored entries is rejected, because they would then have two seals.
        let count = usize::try_from(gap.to - stored_to + 1).unwrap();
        let covered = source.reader.entries(stored_to, count).unwrap();
        let overlaps = haltgate_audit::seal(&signer(), &covered).unwrap();
        let result = target.history.backfill(segment(overlaps, covered)).await;
        assert!(matches!(result, Err(StoreError::Backfill(_))), "{result:?}");

        while let Some(gap) = target.history.newest_gap().unwrap() {
            let (seal, entries) = source.reader.sealed_range(gap.to).unwrap().unwrap();
            target.history.backfill(segment(seal, entries)).await.unwrap();
        }
        assert_eq!(target.history.missing_count(), 0);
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

#[tokio::test]
async fn pruned_entries_are_recorded_once_and_are_not_a_gap() {
    for backend in Backend::both() {
        let mut store = backend.open_with(options());
        let next = fill(&mut store, 0..60).await;
        store.history.move_sealed().await.unwrap();
        let to = store.history.stored_range().unwrap().unwrap().to;
        let remaining = store.reader.entries(to + 1, 10_000).unwrap();
        let commands = [to, to, u64::MAX].map(|to| {
            let (node, event) = ("a".to_owned(), RetentionEvent::Pruned { to, discarded: false });
            Command::RecordRetention(RecordRetention { node, event })
        });
        apply(&mut store, vec![entry_with_commands(next, commands.into())]).await;
        assert!(store.history.bytes() > 0);
        store.history.prune(to).await.unwrap();

        assert_eq!(store.history.bytes(), 0);
        assert!(matches!(store.reader.entry(to), Err(StoreError::Pruned(_))));
        assert!(matches!(
            store.reader.seals_from(1, 1),
            Err(StoreError::Pruned(1))
        ));
        assert_eq!(store.history.newest_gap().unwrap(), None);
        let mut entries = store.reader.entries(to + 1, 10_000).unwrap();
        assert_eq!(
            entries.pop().unwrap().detail.to_string(),
            format!("entries 1 to {to}")
        );
        assert_eq!(entries, remaining);
    }
}

#[tokio::test]
async fn discarding_does_not_report_entries_that_were_archived() {
    let backend = Backend::both().into_iter().next().unwrap();
    let mut store = backend.open_with(options());
    let next = fill(&mut store, 0..60).await;
    let commands = [(30, false), (60, true)].map(|(to, discarded)| {
        let (node, event) = ("a".to_owned(), RetentionEvent::Pruned { to, discarded });
        Command::RecordRetention(RecordRetention { node, event })
    });
    apply(&mut store, vec![entry_with_commands(next, commands.into())]).await;
    let last = store.reader.entries(1, 10_000).unwrap().pop().unwrap();
    assert_eq!(
        [last.reason, last.detail.to_string()],
        ["discarded", "entries 31 to 60"]
    );
}

#[tokio::test]
async fn segment_round_trips_and_rejects_every_changed_byte() {
    let backend = Backend::both().into_iter().next().unwrap();
    let mut store = backend.open_with(options());
    fill(&mut store, 0..60).await;
    let range = EntryRange { from: 31, to: 90 };
    let segment = store.history.next_segment(range).await.unwrap();
    assert_eq!(segment.entries(), store.reader.entries(31, 60).unwrap());

    let dir = tempfile::tempdir().unwrap();
    let storage = ObjectStorage::create(&Location::Directory(dir.path().join("new"))).unwrap();
    let stored = storage.put_segment(segment.clone()).await.unwrap();
    let chain_id = &segment.entries()[0].chain_id;
    // A file whose name claims the whole log must not count as a segment.
    let name = format!("new/audit/{chain_id}/{:020}-{}.segment", 1, u64::MAX);
    std::fs::write(dir.path().join(name), "").unwrap();
    assert_eq!(storage.segments(chain_id).await.unwrap(), [stored]);
    assert_eq!(storage.get_segment(chain_id, range).await.unwrap(), segment);

    let bytes = segment.encode().unwrap();
    for position in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[position] ^= 1;
        assert!(Segment::decode(&changed).is_err(), "byte {position}");
        assert!(Segment::decode(&bytes[..position]).is_err(), "length {position}");
    }
}

#[test]
fn location_is_a_directory_or_a_bucket() {
    for text in ["archive", "/var/archive", "s3://bucket", "s3://bucket/a/b"] {
        assert_eq!(text.parse::<Location>().unwrap().to_string(), text);
    }
    for text in [
        "",
        "s3://",
        "s3:/bucket",
        "gs://bucket",
        "s3://key@bucket",
        "s3://bucket/../a",
    ] {
        assert!(text.parse::<Location>().is_err(), "{text}");
    }
}
