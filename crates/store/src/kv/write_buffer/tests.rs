//! Tests that the write buffer behaves like a map, and that it saves writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::{BATCHES_MAX, BYTES_MAX, Batch, WriteBuffer};
use crate::error::DiskError;
use crate::kv::memory::{CrashSurvival, MemoryDisk};
use crate::kv::{Keyspace, KvStore, Read, read_range};

type Changes = BTreeMap<(Keyspace, u8), Option<u8>>;

fn batch(changes: &Changes) -> Batch {
    let mut batch = Batch::default();
    // The buffer must sort the changes itself.
    for ((keyspace, key), value) in changes.iter().rev() {
        batch.add((*keyspace, &[*key], value.as_ref().map(std::slice::from_ref)));
    }
    batch
}

fn row(key: u8, value: Option<u8>) -> Batch {
    batch(&Changes::from([((Keyspace::Rows, key), value)]))
}

fn scan(db: &dyn Read, keyspace: Keyspace, from: u8, until: u8, limit: usize) -> Vec<(u8, u8)> {
    let decode = |key: &[u8], value: &[u8]| Ok::<_, DiskError>((key[0], value[0]));
    read_range(db, keyspace, &[from], Some(&[until]), limit, decode).unwrap()
}

fn changes() -> impl Strategy<Value = Changes> {
    let key = (proptest::sample::select(Keyspace::STATE), 0..8_u8);
    proptest::collection::btree_map(key, proptest::option::of(any::<u8>()), 0..6)
}

proptest! {
    /// Each step buffers a batch, may write the buffer, and opens a view. At the end, every view
    /// must still show the contents at the time of its step.
    #[test]
    fn views_behave_like_copies_of_a_map(
        steps in proptest::collection::vec((changes(), proptest::bool::weighted(0.2)), 1..30),
        (from, until, limit) in (0..8_u8, 0..9_u8, 1..9_usize),
    ) {
        let buffer = WriteBuffer::new(Arc::new(MemoryDisk::default().attach()));
        let (mut model, mut views) = (Changes::new(), Vec::new());
        for (changes, is_written) in steps {
            buffer.push(batch(&changes));
            model.extend(changes);
            if is_written {
                buffer.write_buffered().unwrap();
            }
            views.push((buffer.view(), model.clone()));
        }
        let readers = views.iter().map(|(view, model)| (view.as_ref(), model));
        let latest: &dyn Read = &buffer;
        for (reader, model) in readers.chain([(latest, &model)]) {
            for keyspace in Keyspace::STATE {
                let stored = |key| Some((key, (*model.get(&(*keyspace, key))?)?));
                for key in 0..8 {
                    let expected = stored(key).map(|(_, value)| vec![value]);
                    prop_assert_eq!(reader.get(*keyspace, &[key]), Ok(expected));
                }
                let expected = Vec::from_iter((from..until).filter_map(stored).take(limit));
                prop_assert_eq!(scan(reader, *keyspace, from, until, limit), expected);
            }
        }
    }
}

#[test]
fn only_the_final_value_of_a_key_reaches_the_database() {
    let disk = MemoryDisk::default();
    let buffer = WriteBuffer::new(Arc::new(disk.attach()));
    buffer.push(row(1, Some(1)));
    buffer.flush().unwrap();
    // Key 1 is stored, so its deletion must be written. Key 2 exists only in the buffer.
    for (key, value) in [
        (1, Some(2)),
        (1, None),
        (2, Some(1)),
        (2, None),
        (3, Some(1)),
        (3, Some(2)),
    ] {
        buffer.push(row(key, value));
    }
    buffer.write_buffered().unwrap();
    assert_eq!(disk.unsynced_operations(), 2);
    assert_eq!(scan(&disk.attach(), Keyspace::Rows, 0, 9, 9), [(3, 2)]);
}

#[test]
fn buffer_is_full_when_it_reaches_either_limit() {
    for (value_bytes, expected) in [(1, BATCHES_MAX), (BYTES_MAX / 4, 4)] {
        let disk = MemoryDisk::default();
        let buffer = WriteBuffer::new(Arc::new(disk.attach()));
        for pushed in 1..=expected {
            let mut batch = Batch::default();
            batch.add((Keyspace::Rows, &pushed.to_be_bytes(), Some(&vec![0; value_bytes])));
            buffer.push(batch);
            assert_eq!(buffer.is_full(), pushed == expected);
        }
        buffer.write_buffered().unwrap();
        assert!(!buffer.is_full());
        assert_eq!(disk.unsynced_operations(), expected);
    }
}

#[test]
fn flush_makes_buffered_batches_durable() {
    let disk = MemoryDisk::default();
    let buffer = WriteBuffer::new(Arc::new(disk.attach()));
    buffer.push(row(1, Some(1)));
    buffer.flush().unwrap();
    buffer.push(row(2, Some(2)));
    disk.crash(CrashSurvival::Nothing);
    assert_eq!(scan(&disk.attach(), Keyspace::Rows, 0, 9, 9), [(1, 1)]);
}
