//! What the store costs on this machine: `cargo nextest run -p store --run-ignored only --no-capture measure`.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use audit::Kind;
use decision::{SessionId, Verdict};
use openraft::EntryPayload;
use openraft::storage::RaftLogStorageExt;
use store::{Entry, Store};

use crate::archive::seal_all;
use crate::fixture::{Dice, Disks, TempDir, apply, calls, crowd, entries};
use crate::snapshots::build;

const ENTRIES: u32 = 20_000;

#[tokio::test]
#[ignore = "prints times; it asserts nothing"]
async fn measure() {
    for disks in Disks::both() {
        let name = if matches!(disks, Disks::Rocks(_)) {
            "rocksdb"
        } else {
            "memory"
        };
        let mut store = disks.open();
        let all = entries(0..u64::from(ENTRIES));
        let start = Instant::now();
        for sixteen in all.chunks(16) {
            store.log.blocking_append(sixteen.to_vec()).await.unwrap();
        }
        println!(
            "{name}: append, 16 entries a sync: {:?} an entry",
            start.elapsed() / ENTRIES
        );
        let start = Instant::now();
        for eight in all.chunks(8) {
            apply(&mut store, eight.to_vec()).await;
        }
        println!(
            "{name}: apply, 8 entries of 4 commands a run: {:?} an entry",
            start.elapsed() / ENTRIES
        );
        let start = Instant::now();
        store.reader.state_hash().await.unwrap();
        println!("{name}: state hash: {:?}", start.elapsed());
    }
}

/// Appends of each kind that are timed.
const APPENDS: usize = 2_000;

/// The log as it is, and by turns the least that any log of files takes: the same bytes into a file that has its blocks
/// already, by a thread of its own as well. Alone, and beside somebody who writes all that the disk bears. `TMPDIR` names the disk.
#[tokio::test]
#[ignore = "prints times; it asserts nothing"]
async fn measure_the_log_beside_a_busy_disk() {
    let (disks, beside) = (Disks::Rocks(TempDir::new()), TempDir::new());
    let mut store = disks.open();
    let file = Arc::new(File::create(beside.path().join("log")).unwrap());
    file.write_all_at(&vec![0; 64 << 20], 0).unwrap();
    file.sync_all().unwrap();
    // As many as an entry has with 64 connections. Nobody applies them.
    let sessions = (0..12).map(|number| SessionId::parse(&format!("ses_{number:032x}")).unwrap());
    let sessions: BTreeSet<SessionId> = sessions.collect();
    let (mut index, mut end) = (0, 0);
    for name in ["alone", "beside a busy writer"] {
        let stop = Arc::new(AtomicBool::new(name == "alone"));
        let busy = write_until(Arc::clone(&stop), beside.path().join("busy"));
        let (mut by_log, mut by_file) = (Vec::new(), Vec::new());
        for _ in 0..APPENDS {
            let entry = calls(index, &sessions);
            let EntryPayload::Normal(payload) = &entry.payload else {
                unreachable!()
            };
            let bytes = payload.bytes().to_vec();
            let start = Instant::now();
            store.log.blocking_append([entry]).await.unwrap();
            by_log.push(start.elapsed());
            let (file, at) = (Arc::clone(&file), end);
            end += u64::try_from(bytes.len()).unwrap();
            let start = Instant::now();
            let append = move || file.write_all_at(&bytes, at).and_then(|()| file.sync_data());
            tokio::task::spawn_blocking(append).await.unwrap().unwrap();
            by_file.push(start.elapsed());
            index += 1;
        }
        stop.store(true, Ordering::Relaxed);
        busy.join().unwrap();
        for (what, mut took) in [("the log", by_log), ("a file with its blocks", by_file)] {
            took.sort_unstable();
            let (p50, p99) = (took[APPENDS / 2], took[APPENDS * 99 / 100]);
            println!("{name}, {what}: p50 {p50:?}, p99 {p99:?}");
        }
    }
}

/// Writes a MiB and syncs it, over and over.
fn write_until(stop: Arc<AtomicBool>, path: PathBuf) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let (file, mebibyte) = (File::create(path).unwrap(), vec![1; 1 << 20]);
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            file.write_all_at(&mebibyte, (number % 256) << 20).unwrap();
            file.sync_data().unwrap();
            number += 1;
        }
    })
}

/// How many sessions are opened; `SESSIONS` says another number.
const SESSIONS: u64 = 1_000_000;
const TENTH: u64 = 10;
const AT_ONCE: u64 = 500;
/// Calls of each session that is picked.
const ROUNDS: u64 = 20;

/// Registrations and calls with more and more sessions open, what they take in memory, and the time of a snapshot and
/// of a start. A refusal would be quicker than what is measured here: there must be none.
#[tokio::test]
#[ignore = "prints times; of them it asserts nothing"]
async fn measure_many_sessions() {
    let sessions = std::env::var("SESSIONS").map_or(SESSIONS, |sessions| sessions.parse().unwrap());
    let disks = Disks::Rocks(TempDir::new());
    let mut store = disks.open();
    // The last of them funds the organization: every call changes its account.
    apply(&mut store, entries(0..4)).await;
    let (mut index, mut dice) = (4, Dice(1));
    let mut first_resident = None;
    for part in 1..=TENTH {
        let opened = sessions / TENTH * (part - 1)..sessions / TENTH * part;
        let (before, mut opening) = (head(&store), Duration::ZERO);
        for first in opened.clone().step_by(500) {
            opening += time_to_apply(&mut store, crowd(index, first..first + AT_ONCE)).await;
            index += 1;
        }
        assert!(
            head(&store) >= before + sessions / TENTH,
            "a registration was refused"
        );

        let picked = somewhere(&store, &mut dice);
        let (before, mut calling) = (head(&store), Duration::ZERO);
        for _ in 0..ROUNDS {
            calling += time_to_apply(&mut store, calls(index, &picked)).await;
            index += 1;
        }
        let called = picked.len() * usize::try_from(ROUNDS).unwrap();
        let answers = store.reader.entries(before + 1, called + 1).unwrap();
        let allowed = answers
            .iter()
            .filter(|entry| entry.verdict == Some(Verdict::Allow));
        assert_eq!(allowed.count(), called, "the last is {:?}", answers.last());

        index = seal_all(&mut store, index, 4_096).await;
        store.archive.settle().await.unwrap();
        let start = Instant::now();
        let snapshot = build(&mut store).await.info().bytes >> 20;
        let took = start.elapsed();
        // What is there with any number of sessions is there after the first tenth.
        let resident = resident_kib();
        let grown = resident.saturating_sub(*first_resident.get_or_insert(resident)) << 10;
        println!(
            "{} sessions: {:?} a registration, {:?} a call, {} MiB in memory, of which since the first tenth \
             {} bytes a session; a snapshot of {snapshot} MiB in {took:?}",
            opened.end,
            opening / u32::try_from(sessions / TENTH).unwrap(),
            calling / u32::try_from(called).unwrap(),
            resident >> 10,
            grown / (opened.end - sessions / TENTH).max(1),
        );
    }
    drop(store);
    let start = Instant::now();
    let store = disks.open();
    println!("opened again in {:?}", start.elapsed());
    drop(store);
}

async fn time_to_apply(store: &mut Store, entry: Entry) -> Duration {
    let start = Instant::now();
    apply(store, vec![entry]).await;
    start.elapsed()
}

fn head(store: &Store) -> u64 {
    store.reader.chain().unwrap().unwrap().head.sequence
}

/// Sessions that chance picks among all that were ever opened: most of them are in no cache.
fn somewhere(store: &Store, dice: &mut Dice) -> BTreeSet<SessionId> {
    let head = head(store);
    let entries = std::iter::repeat_with(|| store.reader.entry(1 + dice.roll(head)).unwrap().unwrap());
    let opened = entries.filter(|entry| entry.kind == Kind::SessionRegistered);
    let picked = opened.take(usize::try_from(AT_ONCE).unwrap());
    picked
        .map(|entry| SessionId::parse(&entry.session_id).unwrap())
        .collect()
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let resident = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    resident.trim().trim_end_matches(" kB").parse().unwrap()
}
