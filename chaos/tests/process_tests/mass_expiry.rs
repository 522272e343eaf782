//! Tests clusters with very many sessions.
//!
//! When all of their timers expire at once, a follower that was suspended must catch up while
//! they are still expiring, the leader must not change, and the kill switch must respond. A
//! separate measurement shows the cost of idle sessions.
//!
//! Registering so many sessions would take too long. The tests register one, stop the nodes, and
//! copy its rows directly in the RocksDB state database.
//!
//! A timer is stored work that becomes due at a given time, such as deleting an ended session.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chaos::background_load::{Load, LoadConfig, ResponseRecord, percentiles};
use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{register, search_call};
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use rocksdb::{BlockBasedOptions, DB, DBCompressionType, IteratorMode, Options, WriteBatch, WriteOptions};

use crate::noisy_neighbor::memory;

/// The key prefix of timers, which is followed by the expiry time in nanoseconds (see
/// `crates/store/src/db_keys.rs`).
const TIMERS: u8 = 12;
/// The key prefix of the rows that store a session's used nonces in numbered blocks. The key ends
/// with the block number.
const NONCES: u8 = 10;

#[tokio::test(flavor = "multi_thread")]
async fn follower_catches_up_during_mass_expiry() {
    run_mass_expiry(60_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes; run `make test SUITE=load`"]
async fn follower_catches_up_during_expiry_of_400_000_sessions() {
    run_mass_expiry(400_000).await;
}

/// Starts a cluster with `sessions` ended sessions whose timers are already due, and suspends a
/// follower for six seconds while the timers expire.
async fn run_mass_expiry(sessions: u64) {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let ended = session_with_one_call(&cluster).await;
    let agent = cluster.client_on(0, "agent").timeout(Duration::from_secs(10));
    agent.end_session(&ended).await.expect("the session should end");
    let copies = SessionCopies {
        count: sessions,
        due_in: Duration::ZERO,
        nonces: 1,
    };
    insert_sessions(&mut cluster, &ended, copies);

    for node in 0..3 {
        cluster.start(node);
    }
    let leader = cluster.wait_for_leader();
    let term = cluster
        .status(leader, false)
        .expect("the node should return its status")["term"]
        .clone();
    let suspended = (leader + 1) % 3;
    cluster.wait_for("the follower to become ready", || is_ready(&cluster, suspended));
    signal(cluster.pid(suspended), "STOP");
    let started = Instant::now();
    cluster.cli_json(
        "cluster_operator",
        &["kill", "engage", "org/other", "--reason", "a storm"],
    );
    println!("kill engage took {:?}", started.elapsed());
    std::thread::sleep(Duration::from_secs(6).saturating_sub(started.elapsed()));
    signal(cluster.pid(suspended), "CONT");
    let resumed = Instant::now();
    let applied = |node| cluster.status(node, false)?["applied_index"].as_u64();
    let leader_index = cluster.wait_for("the leader's index", || applied(leader));
    cluster.wait_for("the follower to catch up and serve", || {
        (applied(suspended)? >= leader_index).then_some(())?;
        is_ready(&cluster, suspended)
    });
    let catch_up_time = resumed.elapsed();
    let suspension = resumed - started;
    println!("the follower was ready {catch_up_time:?} after a suspension of {suspension:?}");

    // Timers must still be expiring. Otherwise, the test did not exercise anything.
    let entries = entries_in_a_second(&cluster, leader);
    println!("{entries} timer entries per second");
    assert!(
        entries > 0,
        "all timers had expired before the follower caught up"
    );
    // The follower must apply entries faster than the leader creates them, or its lag would grow.
    assert!(
        catch_up_time < suspension,
        "the follower took {catch_up_time:?} to apply what the leader created in {suspension:?}"
    );
    for node in 0..3 {
        let status = cluster.wait_for("the node's status", || cluster.status(node, false));
        assert_eq!(status["term"], term, "the leader changed: {status}");
    }
}

/// Measures a cluster with one million open sessions: its startup time, its memory use, the effect
/// of snapshots on latency, and the time for a wiped node to rejoin.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement that takes several minutes and about 15 GB"]
async fn measure_one_million_idle_sessions() {
    const SESSIONS: u64 = 1_000_000;
    let mut cluster = Cluster::launch(3, MANUAL_SNAPSHOTS);
    cluster.set_budget("org/acme", "1000.00");
    let session = session_with_one_call(&cluster).await;
    cluster.wait_idle();
    for node in 0..3 {
        cluster.kill(node);
    }
    println!("no sessions: all nodes serve after {:?}", start_all(&mut cluster));
    let before = memory(&cluster);
    let copies = SessionCopies {
        count: SESSIONS,
        due_in: Duration::from_secs(3_600),
        nonces: 10,
    };
    insert_sessions(&mut cluster, &session, copies);
    println!(
        "{SESSIONS} sessions: all nodes serve after {:?}",
        start_all(&mut cluster)
    );
    let growth_bytes = memory(&cluster).saturating_sub(before) << 20;
    println!(
        "{} bytes of memory per session per node",
        growth_bytes / SESSIONS / 3
    );
    measure_snapshots_and_rejoin(&mut cluster).await;
}

/// Settings that disable automatic snapshots and purge the log after a manual one, so that a
/// joining node needs a snapshot.
pub const MANUAL_SNAPSHOTS: &str = "[raft]\nsnapshot_every = 1000000000\nretained_entries = 100\n";

/// Prints the latency of calls while each node builds a snapshot, and the time for a wiped node to
/// rejoin.
pub async fn measure_snapshots_and_rejoin(cluster: &mut Cluster) {
    let load_config = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(5),
        cost_nanos: 1_000,
        repeat: false,
        settle: true,
    };
    let load = Load::start(cluster, load_config);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let started = Instant::now();
    for node in 0..3 {
        let request = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let (started, admin) = (Instant::now(), cluster.pool_on(node, "admin"));
        admin
            .call(&request, MEASUREMENT_TIMEOUT)
            .await
            .expect("the snapshot should be built");
        println!("node {}: a snapshot in {:?}", node + 1, started.elapsed());
    }
    let calls = load.stop().await;
    let responses = calls.iter().flat_map(|call| &call.responses);
    let (before, during): (Vec<&ResponseRecord>, Vec<&ResponseRecord>) =
        responses.partition(|response| response.invoked < started);
    for (when, responses) in [("before the snapshots", before), ("during the snapshots", during)] {
        let waits = responses
            .iter()
            .map(|response| response.returned - response.invoked);
        println!(
            "{} verdicts {when}: p50, p99, longest {:?}",
            responses.len(),
            percentiles(waits)
        );
    }

    let leader = cluster.wait_for_leader();
    cluster.wait_for("the log to be purged", || {
        (cluster.status(leader, false)?["purged_index"].as_u64()? > 0).then_some(())
    });
    let wiped = (leader + 1) % 3;
    cluster.wipe(wiped);
    let started = Instant::now();
    cluster.start(wiped);
    wait_until_ready(cluster, wiped);
    println!("a node without data serves after {:?}", started.elapsed());
}

/// A generous timeout, so that a slow result is reported and does not fail the measurement.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Starts the nodes one after another, and returns the time until all of them are ready.
pub fn start_all(cluster: &mut Cluster) -> Duration {
    let started = Instant::now();
    for node in 0..3 {
        cluster.start(node);
    }
    for node in 0..3 {
        wait_until_ready(cluster, node);
    }
    started.elapsed()
}

fn wait_until_ready(cluster: &Cluster, node: usize) {
    let started = Instant::now();
    while is_ready(cluster, node).is_none() {
        assert!(
            started.elapsed() < MEASUREMENT_TIMEOUT,
            "{}",
            cluster.log_tail(node)
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The column families of a node's state database.
const FAMILIES: [&str; 3] = ["state_meta", "rows", "audit"];

fn is_ready(cluster: &Cluster, node: usize) -> Option<()> {
    (cluster.status(node, false)?["ready"] == true).then_some(())
}

/// Returns the number of log entries that a node appends in one second.
fn entries_in_a_second(cluster: &Cluster, node: usize) -> u64 {
    let last = || {
        cluster.wait_for("the node's status", || {
            cluster.status(node, false)?["last_log_index"].as_u64()
        })
    };
    let before = last();
    std::thread::sleep(Duration::from_secs(1));
    last() - before
}

/// Registers a session, makes one call and returns the session ID.
pub async fn session_with_one_call(cluster: &Cluster) -> String {
    let session = register(cluster, 0, "agent", "bot-1", None).await;
    let agent = cluster.client_on(0, "agent").timeout(Duration::from_secs(10));
    let call = sp::PreExecRequest {
        request_id: request_id(),
        ..search_call(&session, 1)
    };
    agent
        .pre_exec(call)
        .await
        .expect("the call should receive a verdict");
    session
}

/// Describes the copies of a session to insert.
struct SessionCopies {
    /// The number of copies.
    count: u64,
    /// The time until the copies' timers expire.
    due_in: Duration,
    /// The number of rows of used nonces in each copy.
    nonces: u64,
}

/// Stops all nodes and inserts copies of a session into their state databases.
fn insert_sessions(cluster: &mut Cluster, session: &str, copies: SessionCopies) {
    cluster.wait_idle();
    cluster.terminate_all();
    let started = Instant::now();
    copy_session(&database(cluster, "state-1"), session, &copies);
    copy_database_to_others(cluster, "state-1");
    println!("created {} sessions in {:?}", copies.count, started.elapsed());
}

/// Opens a database of the first node, which must be stopped. It uses the node's Bloom filter and
/// compression settings.
pub fn database(cluster: &Cluster, name: &str) -> DB {
    let (mut options, mut blocks) = (Options::default(), BlockBasedOptions::default());
    blocks.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    let families = FAMILIES.map(|family| (family, options.clone()));
    DB::open_cf_with_opts(&options, cluster.dir().join("data-1").join(name), families)
        .expect("the database should open")
}

/// Copies a database from the first node to the other two.
pub fn copy_database_to_others(cluster: &Cluster, name: &str) {
    let path_on = |node: usize| cluster.dir().join(format!("data-{node}/{name}"));
    for node in [2, 3] {
        std::fs::remove_dir_all(path_on(node)).expect("the old database should be removed");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .args([path_on(1), path_on(node)])
            .status();
        assert!(copied.expect("cp should run").success());
    }
    // Flush now, so that writeback does not affect a later measurement.
    rustix::fs::sync();
}

/// Writes copies of a session's rows under new session IDs. It also sets the expiry time in each
/// timer's key, and repeats the row of used nonces `copies.nonces` times.
fn copy_session(db: &DB, session: &str, copies: &SessionCopies) {
    let rows = db.cf_handle("rows").expect("the column family should exist");
    let find = |key: &[u8]| {
        key.windows(session.len())
            .position(|part| part == session.as_bytes())
    };
    // Collect the rows whose key contains the session ID, as (key, offset of the ID, value).
    let template: Vec<(Vec<u8>, usize, Box<[u8]>)> = db
        .iterator_cf(rows, IteratorMode::Start)
        .map(|row| row.expect("the row should be readable"))
        .filter_map(|(key, value)| Some((key.to_vec(), find(&key)?, value)))
        .collect();
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the system time should be after the Unix epoch");
    let due = u64::try_from((now + copies.due_in).as_nanos())
        .expect("the expiry time should fit in u64")
        .to_be_bytes();
    for table in [TIMERS, NONCES] {
        assert!(
            template.iter().any(|(key, ..)| key[0] == table),
            "table {table} has no row for the session"
        );
    }
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    let mut batch = WriteBatch::default();
    for number in 0..copies.count {
        // Replace the last twelve digits of the session ID.
        let id = format!("{}{number:012x}", &session[..session.len() - 12]);
        for (key, offset, value) in &template {
            let mut key = key.clone();
            key[*offset..offset + id.len()].copy_from_slice(id.as_bytes());
            match key[0] {
                TIMERS => key[1..9].copy_from_slice(&due),
                NONCES => {
                    // Write the nonce blocks 1 and higher here, and block 0 after the `match`.
                    let block = key.len() - 8;
                    for block_number in 1..copies.nonces {
                        key[block..].copy_from_slice(&block_number.to_be_bytes());
                        batch.put_cf(rows, &key, value);
                    }
                    key[block..].fill(0);
                }
                _ => {}
            }
            batch.put_cf(rows, key, value);
        }
        if number % 1_000 == 999 || number + 1 == copies.count {
            db.write_opt(std::mem::take(&mut batch), &options)
                .expect("the write should succeed");
        }
    }
    db.flush_cf(rows).expect("the rows should be flushed");
}
