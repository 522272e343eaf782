//! The audit chain apart from the state: it reads as one, and what a snapshot leaves out comes from others.

use audit::{Signer, seal};
use machine::Command;
use machine::command::RegisterKey;
use store::{CrashSurvival, Gap, Options, Store, StoreError};

use crate::fixture::{Disks, apply, entries, reference, with};
use crate::snapshots::{build, carry, install};

fn options() -> Options {
    Options {
        recent_entries: 40,
        ..Options::default()
    }
}

fn signer() -> Signer {
    Signer::from_seed(&[7; 32])
}

/// Applies these entries, and has them sealed; gives the next index.
async fn fill(store: &mut Store, range: std::ops::Range<u64>) -> u64 {
    let next = range.end;
    apply(store, entries(range)).await;
    seal_all(store, next, 30).await
}

/// Has all that is not sealed yet sealed, so many at a time; gives the next index.
pub async fn seal_all(store: &mut Store, mut next: u64, at_once: usize) -> u64 {
    let key = RegisterKey {
        node: "a".to_owned(),
        public: signer().public(),
    };
    apply(store, vec![with(next, vec![Command::RegisterKey(key)])]).await;
    loop {
        next += 1;
        let sealed_to = store.reader.chain().unwrap().unwrap().sealed_to;
        let unsealed = store.reader.entries(sealed_to + 1, at_once).unwrap();
        if unsealed.is_empty() {
            return next;
        }
        let sealed = Command::Seal(seal(&signer(), &unsealed).unwrap());
        apply(store, vec![with(next, vec![sealed])]).await;
    }
}

#[tokio::test]
async fn old_entries_leave_the_state_and_read_as_before() {
    for disks in Disks::both() {
        let mut store = disks.open_with(options());
        let next = fill(&mut store, 0..60).await;
        let all = |store: &Store| {
            let reader = &store.reader;
            (
                reader.entries(1, 10_000).unwrap(),
                reader.seals_from(1, 1_000).unwrap(),
            )
        };
        let (before, hash) = (all(&store), store.reader.state_hash().await.unwrap());
        let size = build(&mut store).await.info().bytes;
        store.archive.settle().await.unwrap();
        assert_eq!(store.archive.missing().unwrap(), None);
        assert_eq!(all(&store), before);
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
        apply(&mut store, entries(next..next + 1)).await;
        let smaller = build(&mut store).await.info().bytes;
        let entries: usize = before
            .0
            .iter()
            .map(|entry| machine::row::bytes(entry).len())
            .sum();
        let gone = usize::try_from(size - smaller).unwrap();
        assert!(gone > entries / 4 * 3, "{gone} bytes of {entries} are gone");

        // What left the state is not lost with the power.
        drop(store);
        if let Disks::Memory(node) = &disks {
            node.crash(CrashSurvival::Nothing);
            continue;
        }
        let store = disks.open_with(options());
        assert_eq!(store.reader.entries(1, count).unwrap(), before.0);
    }
}

#[tokio::test]
async fn a_node_that_began_with_a_snapshot_fetches_what_was_before() {
    for disks in Disks::both() {
        let mut from = disks.open_with(options());
        let next = fill(&mut from, 0..60).await;
        from.archive.settle().await.unwrap();
        let data = build(&mut from).await;
        let others = disks.another();
        let mut to = others.open_with(options());
        let received = carry(&data, &to).await.unwrap();
        install(&mut to, received).await.unwrap();

        let Gap {
            from: first,
            to: last,
        } = to.archive.missing().unwrap().unwrap();
        assert_eq!((first, to.archive.lacks()), (1, last));
        assert!(matches!(to.reader.entries(1, 10), Err(StoreError::Elsewhere(1))));
        assert!(matches!(to.reader.entry(last), Err(StoreError::Elsewhere(_))));
        assert!(matches!(
            to.reader.seals_from(last, 1),
            Err(StoreError::Elsewhere(_))
        ));
        assert_eq!(to.archive.sealed(last).await.unwrap(), None);
        let after = to.reader.entries(last + 1, 10_000).unwrap();
        assert_eq!(after, from.reader.entries(last + 1, 10_000).unwrap());

        // It goes on meanwhile, and archives what is new.
        for store in [&mut from, &mut to] {
            fill(store, next..next + 60).await;
            store.archive.settle().await.unwrap();
        }
        assert_eq!(
            to.archive.missing().unwrap(),
            Some(Gap {
                from: first,
                to: last
            })
        );

        let (sealed, mut changed) = from.archive.sealed(last).await.unwrap().unwrap();
        let whole = changed.clone();
        changed[0].reason = "another".to_owned();
        for wrong in [changed, whole[1..].to_vec(), Vec::new()] {
            let refused = to.archive.fill(sealed.clone(), wrong).await;
            assert!(matches!(refused, Err(StoreError::Archive(_))), "{refused:?}");
        }
        let mut forged = sealed;
        forged.signatures[0][0] ^= 1;
        assert!(matches!(
            to.archive.fill(forged, whole).await,
            Err(StoreError::Archive(_))
        ));

        while let Some(gap) = to.archive.missing().unwrap() {
            let (seal, entries) = from.archive.sealed(gap.to).await.unwrap().unwrap();
            to.archive.fill(seal, entries).await.unwrap();
        }
        assert_eq!(
            to.reader.entries(1, 10_000).unwrap(),
            from.reader.entries(1, 10_000).unwrap()
        );
        assert_eq!(
            to.reader.seals_from(1, 1_000).unwrap(),
            from.reader.seals_from(1, 1_000).unwrap()
        );
        let expected = from.reader.state_hash().await.unwrap();
        assert_eq!(to.reader.state_hash().await.unwrap(), expected);
        assert_ne!(expected, reference(59).await);
    }
}

#[tokio::test]
async fn what_the_old_state_had_stays_when_a_snapshot_comes() {
    for disks in Disks::both() {
        let others = disks.another();
        let (mut from, mut to) = (disks.open_with(options()), others.open_with(options()));
        let next = fill(&mut from, 0..60).await;
        fill(&mut to, 0..60).await;
        let had = to.reader.chain().unwrap().unwrap().sealed_to;
        fill(&mut from, next..next + 60).await;
        from.archive.settle().await.unwrap();
        let data = build(&mut from).await;
        let received = carry(&data, &to).await.unwrap();
        install(&mut to, received).await.unwrap();

        let gap = to.archive.missing().unwrap().unwrap();
        assert_eq!(gap.from, had + 1);
        let have = usize::try_from(had).unwrap();
        assert_eq!(
            to.reader.entries(1, have).unwrap(),
            from.reader.entries(1, have).unwrap()
        );

        // A seal over what is here as well would stand beside the one that is here.
        let more = usize::try_from(gap.to - had + 1).unwrap();
        let covered = from.reader.entries(had, more).unwrap();
        let overlaps = audit::seal(&signer(), &covered).unwrap();
        let refused = to.archive.fill(overlaps, covered).await;
        assert!(matches!(refused, Err(StoreError::Archive(_))), "{refused:?}");

        while let Some(gap) = to.archive.missing().unwrap() {
            let (seal, entries) = from.archive.sealed(gap.to).await.unwrap().unwrap();
            to.archive.fill(seal, entries).await.unwrap();
        }
        assert_eq!(to.archive.lacks(), 0);
        assert_eq!(
            to.reader.entries(1, 10_000).unwrap(),
            from.reader.entries(1, 10_000).unwrap()
        );
        assert_eq!(
            to.reader.seals_from(1, 1_000).unwrap(),
            from.reader.seals_from(1, 1_000).unwrap()
        );
    }
}
