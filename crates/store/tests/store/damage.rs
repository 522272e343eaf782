//! Records of RocksDB that are not as they were written. Synced ones are refused, unless they look cut off; of others a prefix is kept.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use store::{Options, StateHash, Store, StoreError, Vote};

use crate::fixture::{TempDir, append, apply, entries, read, reference};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const ENTRIES: u64 = 12;

fn open(dir: &TempDir) -> Result<Store, StoreError> {
    Store::open(dir.path(), Options::default())
}

async fn vote_of(store: &mut Store) -> Option<Vote> {
    store.log.get_log_reader().await.read_vote().await.unwrap()
}

/// A directory whose last write was a vote.
async fn written(so_many: u64) -> TempDir {
    let dir = TempDir::new();
    let mut store = open(&dir).unwrap();
    for index in 0..so_many {
        append(&mut store, index..index + 1).await;
        apply(&mut store, entries(index..index + 1)).await;
    }
    store.log.save_vote(&Vote::new(9, 1)).await.unwrap();
    dir
}

/// A copy in which one file is changed.
fn changed(dir: &TempDir, file: &Path, change: impl FnOnce(&mut Vec<u8>)) -> TempDir {
    let copy = TempDir::new();
    let parts = ["log", "state-1", "archive", "snapshot", "IDENTITY", "CURRENT"];
    let mut cp = Command::new("cp");
    cp.arg("-a").args(parts).arg(copy.path()).current_dir(dir.path());
    assert!(cp.status().unwrap().success());
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(copy.path().join(file.strip_prefix(dir.path()).unwrap()), bytes).unwrap();
    copy
}

/// The largest file of a database with this in its name.
fn file(dir: &TempDir, database: &str, name: &str) -> PathBuf {
    let files = fs::read_dir(dir.path().join(database)).unwrap();
    let named = files
        .map(Result::unwrap)
        .filter(|file| file.file_name().to_string_lossy().contains(name));
    let largest = named.max_by_key(|file| file.metadata().unwrap().len());
    largest.unwrap().path()
}

/// Where the records of a manifest or a write-ahead log begin.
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

/// What happens to a record, given from its beginning to the file's end.
type Damage = fn(&mut [u8]);

const DAMAGE: [(&str, Damage); 6] = [
    ("a type of recycled files", |record| record[6] ^= 4),
    ("a length beyond the file", |record| record[5] ^= 0x40),
    ("a length beyond the block", |record| record[..6].fill(0xee)),
    ("noise", |record| record[..7].fill(0x3e)),
    ("zeros", |record| record[..7].fill(0)),
    ("another payload", |record| record[7] ^= 0x40),
];

#[tokio::test]
async fn a_damaged_record_that_was_synced_is_refused() {
    let dir = written(ENTRIES).await;
    for (database, name) in [("log", ".log"), ("log", "MANIFEST"), ("state-1", "MANIFEST")] {
        let file = file(&dir, database, name);
        let starts = records(&file);
        for start in [0, starts[starts.len() / 2], starts[starts.len() - 1]] {
            for (what, damage) in DAMAGE {
                let copy = changed(&dir, &file, |bytes| damage(&mut bytes[start..]));
                let said = open(&copy)
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default();
                let words = format!("damaged: the record at byte {start} of");
                assert!(
                    said.contains(&words),
                    "{what} at {start} of {}: {said}",
                    file.display()
                );
            }
        }
    }
}

async fn hash_of(dir: &TempDir) -> StateHash {
    open(dir).unwrap().reader.state_hash().await.unwrap()
}

#[tokio::test]
async fn a_state_goes_back_to_before_a_damaged_record_and_has_no_hole() {
    let dir = written(ENTRIES).await;
    let file = file(&dir, "state-1", ".log");
    let &[.., start, _, later, _] = records(&file).as_slice() else {
        panic!()
    };
    for (what, damage) in DAMAGE {
        let copy = changed(&dir, &file, |bytes| {
            // Where a block begins with a write, nothing tells RocksDB that it has skipped some.
            let next_block = bytes.split_off(later);
            damage(&mut bytes[start..]);
            bytes.resize(later.next_multiple_of(BLOCK_BYTES), 0);
            bytes.extend(next_block);
        });
        assert_eq!(hash_of(&copy).await, reference(ENTRIES - 5).await, "{what}");
    }
}

/// The power is lost just after RocksDB has begun a second file, which reaches the disk before the end of the first.
#[tokio::test]
async fn a_state_takes_a_second_file_of_writes_only_behind_the_whole_first() {
    let dir = written(ENTRIES).await;
    let file = file(&dir, "state-1", ".log");
    let &[.., start, _, later, _] = records(&file).as_slice() else {
        panic!()
    };
    let (all, before, none) = (
        reference(ENTRIES - 1).await,
        reference(ENTRIES - 5).await,
        hash_of(&TempDir::new()).await,
    );
    // How much of the first file is left, and how many zeros behind it.
    let left = [
        (later, 0, &all),
        (later, 6, &all),
        (start, 0, &before),
        (start, 4_096, &before),
        (0, 0, &none),
    ];
    for (left, zeros, expected) in left {
        let copy = changed(&dir, &file, |bytes| {
            bytes.truncate(left);
            bytes.resize(left + zeros, 0);
        });
        fs::write(
            copy.path().join("state-1/000099.log"),
            &fs::read(&file).unwrap()[later..],
        )
        .unwrap();
        for start in 1..=2 {
            assert_eq!(&hash_of(&copy).await, expected, "{left}, {zeros}: start {start}");
        }
    }
}

#[tokio::test]
async fn a_record_cut_off_at_the_end_is_a_write_that_never_was() {
    let dir = written(ENTRIES).await;
    let file = file(&dir, "log", ".log");
    let (vote, end) = (*records(&file).last().unwrap(), fs::read(&file).unwrap().len());
    // How much of the vote is left, and how many zeros behind it: a file may have grown before it was written to.
    for (left, zeros) in [(0, 4_096), (3, 0), (6, 1), (7, 0), (8, 3), (end - vote - 1, 0)] {
        let copy = changed(&dir, &file, |bytes| {
            bytes.truncate(vote + left);
            bytes.resize(vote + left + zeros, 0);
        });
        let mut store = open(&copy).unwrap();
        assert_eq!(
            read(&mut store, 0..99).await,
            entries(0..ENTRIES),
            "{left}, {zeros}"
        );
        assert_eq!(vote_of(&mut store).await, None);
    }
}

#[tokio::test]
#[ignore = "by hand: opens a directory some thousand times"]
async fn every_flipped_bit_of_every_header_of_the_log_is_refused() {
    for so_many in [ENTRIES, 200] {
        let dir = written(so_many).await;
        for name in [".log", "MANIFEST"] {
            let file = file(&dir, "log", name);
            let mut starts = records(&file);
            // Of a long file, those around the ends of its blocks.
            let end = fs::read(&file).unwrap().len();
            starts.retain(|at| so_many == ENTRIES || (at + 700) % BLOCK_BYTES < 1_400 || end - at < 700);
            println!("{}: {end} bytes, {} records", file.display(), starts.len());
            for (start, bit) in starts
                .iter()
                .flat_map(|start| (0..56).map(move |bit| (start, bit)))
            {
                let copy = changed(&dir, &file, |bytes| bytes[start + bit / 8] ^= 1 << (bit % 8));
                let opened = open(&copy).map(drop);
                assert!(
                    matches!(opened, Err(StoreError::Damaged(_))),
                    "{name}: bit {bit} at {start}: {opened:?}"
                );
            }
        }
    }
}
