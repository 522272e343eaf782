//! Tests crash recovery by killing a process at random times while it writes to the store.
//!
//! The child process prints each acknowledged operation. The parent sends it SIGKILL, opens the
//! store and checks that none of those operations was lost.
//!
//! A line such as `append 7.` means that all entries below index 7 have been appended. The lines
//! for `apply`, `purge` and `snapshot` work in the same way, and `vote` gives the term. The final
//! period shows that the line is complete.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use haltgate_store::{Options, Store, Vote};
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use tempfile::TempDir;

use crate::fixture::{Rng, append, apply, entries, log_id, read, recover, reference_hash};

const DATA_DIR_VARIABLE: &str = "HALTGATE_STORE_KILL_DIR";
const KILLS: u64 = 40;

#[test]
fn acknowledged_writes_survive_sigkill() {
    let dir = TempDir::new().unwrap();
    let mut rng = Rng(0x6b11);
    let mut acknowledged: BTreeMap<String, u64> = BTreeMap::new();
    for kill in 0..KILLS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["sigkill::child", "--exact", "--ignored", "--nocapture"])
            .env(DATA_DIR_VARIABLE, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut remaining = 1 + rng.below(60);
        while remaining > 0 {
            let line = lines
                .next()
                .expect("the child exited before it was killed")
                .unwrap();
            remaining -= u64::from(record(&mut acknowledged, &line));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        // Read the remaining output too. Its last line may be truncated.
        for line in lines.map_while(Result::ok) {
            record(&mut acknowledged, &line);
        }
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(verify(&dir, &acknowledged, kill));
    }
    assert!(
        acknowledged["append"] > 100 && acknowledged["purge"] > 0 && acknowledged["snapshot"] > 0,
        "the test performed too few operations: {acknowledged:?}"
    );
}

/// Records a line such as `append 7.`, and returns whether it was such a line.
fn record(acknowledged: &mut BTreeMap<String, u64>, line: &str) -> bool {
    let Some((operation, number)) = line.strip_suffix('.').and_then(|line| line.split_once(' ')) else {
        return false;
    };
    let Ok(number) = number.parse() else { return false };
    acknowledged.insert(operation.to_owned(), number);
    true
}

/// Checks that the store contains at least what the child acknowledged. `kill` is the number of the
/// iteration, for failure messages.
async fn verify(dir: &TempDir, acknowledged: &BTreeMap<String, u64>, kill: u64) {
    let acknowledged = |operation: &str| acknowledged.get(operation).copied().unwrap_or(0);
    let mut store = Store::open(dir.path(), Options::default()).unwrap();
    let log = store.log.get_log_state().await.unwrap();
    let first = log.last_purged_log_id.map_or(0, |id| id.index + 1);
    let next = log.last_log_id.map_or(0, |id| id.index + 1);
    assert!(
        next >= acknowledged("append"),
        "kill {kill}: {next} entries, {} were acknowledged",
        acknowledged("append")
    );
    assert!(first >= acknowledged("purge"), "kill {kill}");
    assert_eq!(
        read(&mut store, 0..u64::MAX).await,
        entries(first..next),
        "kill {kill}"
    );
    let vote = store.log.get_log_reader().await.read_vote().await.unwrap();
    assert!(
        vote.map_or(0, |vote| vote.leader_id.term) >= acknowledged("vote"),
        "kill {kill}"
    );
    // Only the process died, so the watermark survives and recovery reaches it.
    recover(&mut store).await;
    let applied = store
        .state
        .applied_state()
        .await
        .unwrap()
        .0
        .map_or(0, |id| id.index + 1);
    assert!(applied >= acknowledged("apply"), "kill {kill}");
    let snapshot = store
        .snapshots
        .current()
        .and_then(|data| data.info().applied)
        .map_or(0, |id| id.index + 1);
    assert!(snapshot >= acknowledged("snapshot"), "kill {kill}");
    if applied > 0 {
        assert_eq!(
            store.reader.state_hash().await.unwrap(),
            reference_hash(applied - 1).await,
            "kill {kill}"
        );
    }
}

/// The entry point of the child process.
#[test]
#[ignore = "started by acknowledged_writes_survive_sigkill"]
fn child() {
    let Some(dir) = std::env::var_os(DATA_DIR_VARIABLE) else {
        return;
    };
    let store = Store::open(
        dir.as_ref(),
        Options {
            log_memory_bytes: 20_000,
            ..Options::default()
        },
    )
    .unwrap();
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(write_forever(store));
}

/// Performs random operations, continuing from the store's current contents, and prints each one
/// when it is acknowledged.
async fn write_forever(mut store: Store) {
    let report = |operation: &str, number: u64| {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{operation} {number}.").unwrap();
        out.flush().unwrap();
    };
    let log = store.log.get_log_state().await.unwrap();
    let mut next = log.last_log_id.map_or(0, |id| id.index + 1);
    let mut purged = log.last_purged_log_id.map_or(0, |id| id.index + 1);
    let mut term = store
        .log
        .get_log_reader()
        .await
        .read_vote()
        .await
        .unwrap()
        .map_or(0, |vote| vote.leader_id.term);
    recover(&mut store).await;
    let mut applied = store
        .state
        .applied_state()
        .await
        .unwrap()
        .0
        .map_or(0, |id| id.index + 1);
    let mut rng = Rng(next);
    // The log is bounded, so that computing the reference hash stays cheap.
    while next < 2_000 {
        match rng.below(16) {
            0..=7 => {
                let until = next + 1 + rng.below(5);
                append(&mut store, next..until).await;
                next = until;
                report("append", next);
            }
            8..=11 if next > applied => {
                let until = applied + 1 + rng.below(next - applied);
                let group = read(&mut store, applied..until).await;
                apply(&mut store, group).await;
                applied = until;
                report("apply", applied);
            }
            12 | 13 => {
                term += 1;
                store.log.save_vote(&Vote::new(term, 1)).await.unwrap();
                report("vote", term);
            }
            14 if applied > purged => {
                purged += 1 + rng.below(applied - purged);
                store.log.purge(log_id(purged - 1)).await.unwrap();
                report("purge", purged);
            }
            15 if applied > 0 && rng.below(4) == 0 => {
                store.snapshots.build().await.unwrap();
                report("snapshot", applied);
            }
            _ => {}
        }
    }
}
