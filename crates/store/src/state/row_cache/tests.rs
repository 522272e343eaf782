//! Tests that the row cache returns the same rows as the database, and that its size is bounded.
//!
//! The cache does not check that a row's type matches its key, so these tests store `Row::Nonces`
//! or `Row::Empty` under any key.

use std::collections::BTreeMap;
use std::sync::Arc;

use haltgate_decision::{SessionId, Timestamp};
use haltgate_state_machine::row::{Key, Nonces, Row, Rows, Timer};
use haltgate_state_machine::{GuardScope, Overlay, RowsMut as _, Scope};
use proptest::prelude::*;

use super::{CachedReader, StateDb};
use crate::kv::memory::MemoryDisk;
use crate::kv::write_buffer::Batch;
use crate::kv::{Durability, Keyspace, KvStore, Op};
use crate::state::rows::DbRows;

fn session(number: u8) -> SessionId {
    SessionId::parse(&format!("s{number}")).unwrap()
}

/// Returns the time of step `at`. The steps are 4 seconds apart, so that the timer cache has to
/// load more timers from the database many times.
fn time_of_step(at: u64) -> Timestamp {
    Timestamp::from_nanos(at * 4_000_000_000)
}

fn key() -> impl Strategy<Value = Key> {
    prop_oneof![
        (0..3_u8).prop_map(|id| Key::Halt(Scope::Session(session(id)))),
        Just(Key::Guard(GuardScope::Ceiling)),
        (0..9_u8).prop_map(|id| Key::Session(session(id))),
        (0..4_u8, 0..6_u64).prop_map(|(id, block)| Key::Nonces(session(id), block)),
        (0..20_u64, 0..3_u8)
            .prop_map(|(at, id)| Key::Timer(time_of_step(at), Timer::SessionIdle(session(id)))),
    ]
}

#[derive(Debug, Clone)]
enum Step {
    /// Stores a row that contains the number under each key, or deletes the key for `None`.
    Write(Vec<(Key, Option<u64>)>),
    Read(Key),
    ScanTimers {
        from: u64,
        until: u64,
        limit: usize,
    },
    ScanNonces {
        from: u64,
        until: u64,
        limit: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        proptest::collection::vec((key(), proptest::option::of(0..9_u64)), 1..6).prop_map(Step::Write),
        key().prop_map(Step::Read),
        (0..5_u64, 0..22_u64, 0..6_usize).prop_map(|(from, until, limit)| Step::ScanTimers {
            from,
            until,
            limit
        }),
        (0..6_u64, 0..8_u64, 0..6_usize).prop_map(|(from, until, limit)| Step::ScanNonces {
            from,
            until,
            limit
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    /// With any capacity, reads through the cache return the same rows as a map.
    #[test]
    fn cache_behaves_like_a_map(steps in proptest::collection::vec(step(), 1..60), rows_max in 0..64_usize) {
        let cache = StateDb::new(Arc::new(MemoryDisk::default().attach()), rows_max);
        let mut model: BTreeMap<Key, Row> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Write(writes) => {
                    let row = |bits| Row::Nonces(Nonces { bits: [bits, 0, 0, 0] });
                    let changes = Vec::from_iter(writes.into_iter().map(|(key, bits)| (key, bits.map(row))));
                    for (key, row) in changes.clone() {
                        match row {
                            Some(row) => model.insert(key, row),
                            None => model.remove(&key),
                        };
                    }
                    write(&cache, changes);
                }
                Step::Read(key) => {
                    let expected = Ok(model.get(&key).cloned());
                    prop_assert_eq!(&CachedReader(Arc::clone(&cache)).read(&key), &expected);
                    prop_assert_eq!(cache.read(&key), expected);
                }
                Step::ScanTimers { from, until, limit } => {
                    let key_for = |time| Key::Timer(time_of_step(time), Timer::HoldExpiry(session(0), 0));
                    assert_scans_match(&cache, &model, [key_for(from), key_for(until)], limit)?;
                }
                Step::ScanNonces { from, until, limit } => {
                    let key_for = |block| Key::Nonces(session(1), block);
                    assert_scans_match(&cache, &model, [key_for(from), key_for(until)], limit)?;
                }
            }
        }
    }
}

/// Stores each row, or deletes its key for `None`.
fn write(cache: &StateDb, changes: impl IntoIterator<Item = (Key, Option<Row>)>) {
    let mut overlay = Overlay::over(cache);
    for (key, row) in changes {
        match row {
            Some(row) => overlay.put(key, row),
            None => overlay.delete(key),
        }
    }
    cache.write(overlay, Batch::default());
}

fn assert_scans_match(
    cache: &StateDb,
    model: &BTreeMap<Key, Row>,
    [from, until]: [Key; 2],
    limit: usize,
) -> Result<(), TestCaseError> {
    let expected = if from < until {
        model.scan(&from, &until, limit)
    } else {
        Ok(Vec::new())
    };
    let view = cache.db.view();
    prop_assert_eq!(DbRows(view.as_ref()).scan(&from, &until, limit), expected.clone());
    prop_assert_eq!(cache.scan(&from, &until, limit), expected);
    Ok(())
}

/// The timer cache reads at most 4,096 rows from the database at a time.
#[test]
fn timer_scan_spans_multiple_reads() {
    let db: Arc<dyn KvStore> = Arc::new(MemoryDisk::default().attach());
    let key_for = |number: u64| Key::Timer(Timestamp::from_nanos(5), Timer::HoldExpiry(session(0), number));
    let row = Row::Nonces(Nonces::default());
    let rows = (0..10_000).map(|number| (key_for(number), Some(row.clone())));
    write(&StateDb::new(Arc::clone(&db), 16), rows);
    let cache = StateDb::new(Arc::clone(&db), 16);
    for (limit, expected) in [(1, 1), (4_096, 4_096), (5_000, 5_000), (20_000, 10_000)] {
        let found = cache.scan(&key_for(0), &key_for(u64::MAX), limit).unwrap();
        let keys: Vec<Key> = found.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, (0..expected).map(key_for).collect::<Vec<_>>());
    }
    write(&cache, (0..9_999).map(|number| (key_for(number), None)));
    assert_eq!(
        cache.scan(&key_for(0), &key_for(u64::MAX), 9),
        Ok(vec![(key_for(9_999), row)])
    );
}

/// The filter of existing halt (kill switch) keys disables itself above 16,384 keys.
#[test]
fn halts_are_found_after_the_key_filter_overflows() {
    let db: Arc<dyn KvStore> = Arc::new(MemoryDisk::default().attach());
    let open = || StateDb::new(Arc::clone(&db), 16);
    let halt = |number| Key::Halt(Scope::Session(SessionId::parse(&format!("s{number}")).unwrap()));
    let running = open();
    assert_eq!(running.read(&halt(0)), Ok(None));
    write(
        &running,
        (0..20_000).map(|number| (halt(number), Some(Row::Empty))),
    );
    running.db.flush().unwrap();
    for cache in [running, open()] {
        assert!((0..20_000).all(|number| cache.read(&halt(number)) == Ok(Some(Row::Empty))));
    }
}

#[test]
fn transient_rows_and_cached_reads_do_not_evict_sessions() {
    let db: Arc<dyn KvStore> = Arc::new(MemoryDisk::default().attach());
    let cache = StateDb::new(Arc::clone(&db), 64);
    let holds = (0..1_000).map(|number| Key::Hold(session(0), number));
    let keys = [Key::Session(session(0))].into_iter().chain(holds);
    write(&cache, keys.map(|key| (key, Some(Row::Empty))));
    // Empty the database, so that a successful read must come from the cache.
    let delete_all = Op::DeleteRange(Keyspace::Rows, vec![0], vec![u8::MAX]);
    cache.db.write(&[delete_all], Durability::Unsynced).unwrap();
    let reader = CachedReader(Arc::clone(&cache));
    assert!((1..200).all(|unknown| reader.read(&Key::Session(session(unknown))) == Ok(None)));
    assert_eq!(reader.read(&Key::Session(session(0))), Ok(Some(Row::Empty)));
    assert_eq!(cache.read(&Key::Session(session(0))), Ok(Some(Row::Empty)));
    assert_eq!(cache.read(&Key::Hold(session(0), 0)), Ok(None));
}

/// Agents control the size of their rows, and all tenants share the cache.
#[test]
fn cache_size_is_bounded_in_bytes() {
    let mut rows = super::Generations {
        rows_max: 64,
        ..Default::default()
    };
    let row = || Some(Row::Nonces(Nonces { bits: [1, 0, 0, 0] }));
    // Each case is a row size in bytes and the maximum number of such rows in the cache.
    for (bytes, max) in [(100, 64), (10 << 10, 8)] {
        for number in 0..1_000 {
            let key = crate::db_keys::encode_inline(&Key::Seal(number));
            rows.insert(key, super::CachedRow::new(row(), bytes));
        }
        let cached = rows.young.len() + rows.old.len();
        assert!(cached <= max && cached > 0, "{cached} rows of {bytes} bytes");
    }
}
