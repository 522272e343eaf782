//! Tests of opening a store whose RocksDB files are corrupt.
//!
//! A corrupt record in a synced file must be rejected, unless it looks like an interrupted write.
//! From an unsynced file, a prefix of the writes must be recovered.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use haltgate_archive::EntryRange;
use haltgate_store::{Options, Store, StoreError, Vote};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use tempfile::TempDir;

use crate::fixture::{append, apply, entries, read};
use crate::history::seal_all;

/// RocksDB's manifests and write-ahead logs consist of blocks of this size.
const BLOCK_BYTES: usize = 32 << 10;
/// A record's header has a checksum (bytes 0 to 3), a length (4 and 5) and a type (6).
const HEADER_BYTES: usize = 7;
const ENTRIES: u64 = 12;

fn open(dir: &TempDir) -> Result<Store, StoreError> {
    Store::open(dir.path(), Options::default())
}

async fn read_vote(store: &mut Store) -> Option<Vote> {
    store.log.get_log_reader().await.read_vote().await.unwrap()
}

/// Creates a data directory with `count` applied entries, whose last write is a vote.
async fn populated_dir(count: u64) -> TempDir {
    let dir = TempDir::new().unwrap();
    let mut store = open(&dir).unwrap();
    for index in 0..count {
        append(&mut store, index..index + 1).await;
        apply(&mut store, entries(index..index + 1)).await;
    }
    store.log.save_vote(&Vote::new(9, 1)).await.unwrap();
    dir
}

/// Returns a copy of the directory in which one file has been modified.
fn modified_copy(dir: &TempDir, file: &Path, change: impl FnOnce(&mut Vec<u8>)) -> TempDir {
    let copy = TempDir::new().unwrap();
    let parts = ["log", "state-1", "history", "snapshot", "IDENTITY", "CURRENT"];
    let mut cp = Command::new("cp");
    cp.arg("-a").args(parts).arg(copy.path()).current_dir(dir.path());
    assert!(cp.status().unwrap().success());
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(copy.path().join(file.strip_prefix(dir.path()).unwrap()), bytes).unwrap();
    copy
}

/// Returns the largest file in a database whose name contains `name`.
fn file(dir: &TempDir, database: &str, name: &str) -> PathBuf {
    let files = fs::read_dir(dir.path().join(database)).unwrap();
    let named = files
        .map(Result::unwrap)
        .filter(|file| file.file_name().to_string_lossy().contains(name));
    let largest = named.max_by_key(|file| file.metadata().unwrap().len());
    largest.unwrap().path()
}

/// Returns the offsets of the records in a manifest or a write-ahead log.
fn records(file: &Path) -> Vec<usize> {
    let (bytes, mut starts, mut at) = (fs::read(file).unwrap(), Vec::new(), 0);
    while at < bytes.len() {
        starts.push(at);
        at += HEADER_BYTES + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
        if BLOCK_BYTES - at % BLOCK_BYTES < HEADER_BYTES {
            at = at.next_multiple_of(BLOCK_BYTES);
        }
    }
    starts
}

/// Corrupts a record. The slice extends from the start of the record to the end of the file.
type Damage = fn(&mut [u8]);

/// The ways to corrupt a record, each with a description for failure messages.
const DAMAGE: [(&str, Damage); 6] = [
    ("a record type for recycled files", |record| record[6] ^= 4),
    ("a length beyond the file", |record| record[5] ^= 0x40),
    ("a length beyond the block", |record| record[..6].fill(0xee)),
    ("noise", |record| record[..7].fill(0x3e)),
    ("zeros", |record| record[..7].fill(0)),
    ("a modified payload", |record| record[7] ^= 0x40),
];

#[tokio::test]
async fn corrupt_synced_record_is_rejected() {
    let dir = populated_dir(ENTRIES).await;
    for (database, name) in [("log", ".log"), ("log", "MANIFEST"), ("state-1", "MANIFEST")] {
        let file = file(&dir, database, name);
        let starts = records(&file);
        for start in [0, starts[starts.len() / 2], starts[starts.len() - 1]] {
            for (description, damage) in DAMAGE {
                let copy = modified_copy(&dir, &file, |bytes| damage(&mut bytes[start..]));
                let message = open(&copy)
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default();
                let expected = format!("corrupt: invalid record at byte {start} of");
                assert!(
                    message.contains(&expected),
                    "{description} at {start} of {}: {message}",
                    file.display()
                );
            }
        }
    }
}

/// RocksDB itself checks only 16 table files at startup.
#[tokio::test]
async fn truncated_table_file_is_rejected_at_startup() {
    let dir = TempDir::new().unwrap();
    // Each start writes the previous entry to a new table. The tables do not overlap, so compaction
    // does not merge them.
    for index in 0..24 {
        append(&mut open(&dir).unwrap(), index..index + 1).await;
    }
    let files = fs::read_dir(dir.path().join("log"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let tables = Vec::from_iter(files.filter(|path| path.extension().is_some_and(|suffix| suffix == "sst")));
    assert!(tables.len() > 16, "only {} tables", tables.len());
    for table in tables {
        let copy = modified_copy(&dir, &table, |bytes| bytes.truncate(bytes.len() - 1));
        assert!(open(&copy).is_err(), "{}", table.display());
    }
}

/// Creates a data directory whose history was written in five steps, each of which is one record in
/// its write-ahead log. Returns the directory and the range of the history after each step.
async fn dir_with_history() -> (TempDir, Vec<Option<EntryRange>>) {
    let dir = TempDir::new().unwrap();
    let options = Options {
        recent_entries: 1,
        ..Options::default()
    };
    let mut store = Store::open(dir.path(), options).unwrap();
    let (mut next, mut ranges) = (0, Vec::new());
    for _ in 0..5 {
        apply(&mut store, entries(next..next + 10)).await;
        next = seal_all(&mut store, next + 10, 2).await;
        store.history.move_sealed().await.unwrap();
        ranges.push(store.history.stored_range().unwrap());
    }
    (dir, ranges)
}

fn history_range_in(dir: &TempDir) -> Option<EntryRange> {
    open(dir).unwrap().history.stored_range().unwrap()
}

#[tokio::test]
async fn history_recovers_the_prefix_before_a_corrupt_record() {
    let (dir, ranges) = dir_with_history().await;
    let file = file(&dir, "history", ".log");
    // `damaged` is the offset of the second record, and `later` is that of an intact one after it.
    let &[_, damaged, _, later, _] = records(&file).as_slice() else {
        panic!()
    };
    for (description, damage) in DAMAGE {
        let copy = modified_copy(&dir, &file, |bytes| {
            // Move the records from `later` on to the start of the next block. If a block starts
            // with a complete write, RocksDB cannot detect that it skipped the records before it.
            let next_block = bytes.split_off(later);
            damage(&mut bytes[damaged..]);
            bytes.resize(later.next_multiple_of(BLOCK_BYTES), 0);
            bytes.extend(next_block);
        });
        assert_eq!(history_range_in(&copy), ranges[0], "{description}");
    }
}

/// Simulates power loss just after RocksDB has started a second write-ahead log (WAL), which
/// reaches the disk before the end of the first one does.
#[tokio::test]
async fn second_wal_is_replayed_only_after_a_complete_first_one() {
    let (dir, ranges) = dir_with_history().await;
    let file = file(&dir, "history", ".log");
    // The second WAL gets the last two records, which start at the offset `later`. The first WAL is
    // complete if it extends to `later`, and it has lost two records if it ends at `start`.
    let &[_, start, _, later, _] = records(&file).as_slice() else {
        panic!()
    };
    // Each case gives the remaining length of the first WAL, the number of zeros after it, and the
    // expected range of the history.
    let remaining = [
        (later, 0, ranges[4]),
        (later, 6, ranges[4]),
        (start, 0, ranges[0]),
        (start, 4_096, ranges[0]),
        (0, 0, None),
    ];
    for (remaining, zeros, expected) in remaining {
        let copy = modified_copy(&dir, &file, |bytes| {
            bytes.truncate(remaining);
            bytes.resize(remaining + zeros, 0);
        });
        // The high file number makes this the newer WAL.
        fs::write(
            copy.path().join("history/000099.log"),
            &fs::read(&file).unwrap()[later..],
        )
        .unwrap();
        for restart in 1..=2 {
            assert_eq!(
                history_range_in(&copy),
                expected,
                "{remaining}, {zeros}: start {restart}"
            );
        }
    }
}

#[tokio::test]
async fn truncated_last_record_is_discarded() {
    let dir = populated_dir(ENTRIES).await;
    let file = file(&dir, "log", ".log");
    let (vote_offset, end) = (*records(&file).last().unwrap(), fs::read(&file).unwrap().len());
    // Each case gives the remaining bytes of the vote and the number of zeros after them. A crash
    // can extend a file without writing its data.
    for (remaining, zeros) in [
        (0, 4_096),
        (3, 0),
        (6, 1),
        (7, 0),
        (8, 3),
        (end - vote_offset - 1, 0),
    ] {
        let copy = modified_copy(&dir, &file, |bytes| {
            bytes.truncate(vote_offset + remaining);
            bytes.resize(vote_offset + remaining + zeros, 0);
        });
        let mut store = open(&copy).unwrap();
        assert_eq!(
            read(&mut store, 0..99).await,
            entries(0..ENTRIES),
            "{remaining}, {zeros}"
        );
        assert_eq!(read_vote(&mut store).await, None);
    }
}

#[tokio::test]
#[ignore = "slow: opens a data directory several thousand times"]
async fn every_flipped_header_bit_is_rejected() {
    for count in [ENTRIES, 200] {
        let dir = populated_dir(count).await;
        for name in [".log", "MANIFEST"] {
            let file = file(&dir, "log", name);
            let mut starts = records(&file);
            // In a long file, test only the records near the end of a block or of the file.
            let end = fs::read(&file).unwrap().len();
            starts.retain(|at| count == ENTRIES || (at + 700) % BLOCK_BYTES < 1_400 || end - at < 700);
            println!("{}: {end} bytes, {} records", file.display(), starts.len());
            for (start, bit) in starts
                .iter()
                .flat_map(|start| (0..56).map(move |bit| (start, bit)))
            {
                let copy = modified_copy(&dir, &file, |bytes| bytes[start + bit / 8] ^= 1 << (bit % 8));
                let opened = open(&copy).map(drop);
                assert!(
                    matches!(opened, Err(StoreError::Corrupt(_))),
                    "{name}: bit {bit} at {start}: {opened:?}"
                );
            }
        }
    }
}
