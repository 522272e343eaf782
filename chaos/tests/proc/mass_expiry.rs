//! A great many sessions whose time is over at the same moment: a follower that was stopped meanwhile serves again soon,
//! no leader is lost, and the kill switch answers. And what as many cost that only rest.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chaos::cluster::{Cluster, signal};
use chaos::grpc_ops::{register, search};
use chaos::load::{ResponseRecord, Load, LoadConfig, percentiles};
use client::request_id;
use rocksdb::{BlockBasedOptions, DB, DBCompressionType, IteratorMode, Options, WriteBatch, WriteOptions};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

use crate::noisy_neighbor::memory;

/// The first byte of a key of due work; its time follows, in nanoseconds (`store/src/keys.rs`).
const DUE: u8 = 12;
/// That of a block of seen nonces; the key ends with the block's number.
const NONCES: u8 = 10;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_soon_after_it_missed_much_due_work() {
    much_is_due(60_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `make storm`"]
async fn storm_of_400_000_sessions() {
    much_is_due(400_000).await;
}

async fn much_is_due(sessions: u64) {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let ended = called_session(&cluster).await;
    let agent = cluster.client_on(0, "agent").within(Duration::from_secs(10));
    agent.end_session(&ended).await.expect("it ends");
    let copies = Copies {
        count: sessions,
        due_in: Duration::ZERO,
        nonces: 1,
    };
    plant(&mut cluster, &ended, copies);

    for node in 0..3 {
        cluster.start(node);
    }
    let leader = cluster.leader();
    let term = cluster.status(leader, false).expect("a status")["term"].clone();
    let stopped = (leader + 1) % 3;
    cluster.wait_for("the stopped node to serve", || is_ready(&cluster, stopped));
    signal(cluster.pid(stopped), "STOP");
    let asked = Instant::now();
    cluster.json(
        "cluster_operator",
        &["kill", "engage", "org/other", "--reason", "a storm"],
    );
    println!("kill engage answered in {:?}", asked.elapsed());
    std::thread::sleep(Duration::from_secs(6).saturating_sub(asked.elapsed()));
    signal(cluster.pid(stopped), "CONT");
    let awake = Instant::now();
    let applied = |node| cluster.status(node, false)?["applied_index"].as_u64();
    let missed = cluster.wait_for("the leader's index", || applied(leader));
    cluster.wait_for("the follower to catch up and serve", || {
        (applied(stopped)? >= missed).then_some(())?;
        is_ready(&cluster, stopped)
    });
    let back = awake.elapsed();
    println!("the follower serves {back:?} after it was stopped for 6 s");

    // The work was not over before: else nothing was shown.
    let made = entries_in_a_second(&cluster, leader);
    println!("{made} entries of due work a second");
    assert!(made > 0, "all was done before");
    assert!(back < Duration::from_secs(3), "{back:?}");
    for node in 0..3 {
        let status = cluster.wait_for("a status", || cluster.status(node, false));
        assert_eq!(status["term"], term, "a leader was lost: {status}");
    }
}

/// How fast a cluster with a million open sessions starts, what they take in memory, whether calls feel a snapshot, and
/// when a node that lost its disk serves again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints times; takes minutes and some 15 GB"]
async fn measure_a_million_sessions_at_rest() {
    const SESSIONS: u64 = 1_000_000;
    let mut cluster = Cluster::form(3, SNAPSHOTS_BY_HAND);
    cluster.fund("org/acme", "1000.00");
    let session = called_session(&cluster).await;
    cluster.wait_idle();
    for node in 0..3 {
        cluster.kill(node);
    }
    println!("no sessions: all nodes serve after {:?}", start_all(&mut cluster));
    let before = memory(&cluster);
    let copies = Copies {
        count: SESSIONS,
        due_in: Duration::from_secs(3_600),
        nonces: 10,
    };
    plant(&mut cluster, &session, copies);
    println!(
        "{SESSIONS} sessions: all nodes serve after {:?}",
        start_all(&mut cluster)
    );
    let grown = memory(&cluster).saturating_sub(before) << 20;
    println!("{} bytes in memory for each, on each node", grown / SESSIONS / 3);
    snapshots_and_a_join(&mut cluster).await;
}

/// No snapshot comes by itself, and the log behind one goes: who joins needs one.
pub const SNAPSHOTS_BY_HAND: &str = "[raft]\nsnapshot_every = 1000000000\nretained_entries = 100\n";

/// Prints what calls feel of a snapshot on each node, and when a node that lost its disk serves again.
pub async fn snapshots_and_a_join(cluster: &mut Cluster) {
    let pace = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(5),
        cost_nanos: 1_000,
        repeat: false,
        settle: true,
    };
    let load = Load::start(cluster, pace);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let began = Instant::now();
    for node in 0..3 {
        let order = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let (asked, admin) = (Instant::now(), cluster.pool_on(node, "admin"));
        admin.call(&order, LONG).await.expect("a snapshot");
        println!("node {}: a snapshot in {:?}", node + 1, asked.elapsed());
    }
    let asked = load.stop().await;
    let responses = asked.iter().flat_map(|asked| &asked.responses);
    let (calm, beside): (Vec<&ResponseRecord>, Vec<&ResponseRecord>) = responses.partition(|response| response.invoked < began);
    for (when, responses) in [("before the snapshots", calm), ("beside them", beside)] {
        let waits = responses.iter().map(|response| response.returned - response.invoked);
        println!(
            "{} verdicts {when}: p50, p99, longest {:?}",
            responses.len(),
            percentiles(waits)
        );
    }

    let leader = cluster.leader();
    cluster.wait_for("a purged log", || {
        (cluster.status(leader, false)?["purged_index"].as_u64()? > 0).then_some(())
    });
    let wiped = (leader + 1) % 3;
    cluster.wipe(wiped);
    let began = Instant::now();
    cluster.start(wiped);
    wait_until_ready(cluster, wiped);
    println!("a node without data serves after {:?}", began.elapsed());
}

/// Longer than anything here may take: what is measured is no failure yet.
const LONG: Duration = Duration::from_secs(600);

/// Starts all nodes, one after the other; gives the time until the last one serves.
pub fn start_all(cluster: &mut Cluster) -> Duration {
    let began = Instant::now();
    for node in 0..3 {
        cluster.start(node);
    }
    for node in 0..3 {
        wait_until_ready(cluster, node);
    }
    began.elapsed()
}

fn wait_until_ready(cluster: &Cluster, node: usize) {
    let began = Instant::now();
    while is_ready(cluster, node).is_none() {
        assert!(began.elapsed() < LONG, "{}", cluster.log_tail(node));
        std::thread::sleep(Duration::from_millis(20));
    }
}

const FAMILIES: [&str; 3] = ["state_meta", "rows", "audit"];

fn is_ready(cluster: &Cluster, node: usize) -> Option<()> {
    (cluster.status(node, false)?["ready"] == true).then_some(())
}

/// Entries that are made though nobody calls.
fn entries_in_a_second(cluster: &Cluster, node: usize) -> u64 {
    let last = || {
        cluster.wait_for("a status", || {
            cluster.status(node, false)?["last_log_index"].as_u64()
        })
    };
    let before = last();
    std::thread::sleep(Duration::from_secs(1));
    last() - before
}

/// A session that made a call.
pub async fn called_session(cluster: &Cluster) -> String {
    let session = register(cluster, 0, "agent", "bot-1", None).await;
    let agent = cluster.client_on(0, "agent").within(Duration::from_secs(10));
    let call = sp::PreExecRequest {
        request_id: request_id(),
        ..search(&session, 1)
    };
    agent.pre_exec(call).await.expect("a verdict");
    session
}

/// Copies of a session: how many, when their work is due, and how many blocks of nonces each has seen.
struct Copies {
    count: u64,
    due_in: Duration,
    nonces: u64,
}

/// Stops all nodes, and gives each of them the copies.
fn plant(cluster: &mut Cluster, session: &str, copies: Copies) {
    cluster.wait_idle();
    for node in 0..3 {
        cluster.kill(node);
    }
    let began = Instant::now();
    multiply(&database(cluster, "state-1"), session, &copies);
    hand_on(cluster, "state-1");
    println!("{} sessions were made in {:?}", copies.count, began.elapsed());
}

/// Of the first node, which does not run. What is written there has filters and is compressed, as a node's own tables.
pub fn database(cluster: &Cluster, name: &str) -> DB {
    let (mut options, mut blocks) = (Options::default(), BlockBasedOptions::default());
    blocks.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    let families = FAMILIES.map(|family| (family, options.clone()));
    DB::open_cf_with_opts(&options, cluster.dir().join("data-1").join(name), families).expect("its database")
}

/// Gives the other nodes a database of the first.
pub fn hand_on(cluster: &Cluster, name: &str) {
    let of = |node: usize| cluster.dir().join(format!("data-{node}/{name}"));
    for node in [2, 3] {
        std::fs::remove_dir_all(of(node)).expect("its database");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .args([of(1), of(node)])
            .status();
        assert!(copied.expect("cp runs").success());
    }
    // Not while something is measured.
    rustix::fs::sync();
}

/// Writes the rows of a session again and again under other ids.
fn multiply(db: &DB, session: &str, copies: &Copies) {
    let rows = db.cf_handle("rows").expect("the rows");
    let find = |key: &[u8]| {
        key.windows(session.len())
            .position(|part| part == session.as_bytes())
    };
    let pattern: Vec<(Vec<u8>, usize, Box<[u8]>)> = db
        .iterator_cf(rows, IteratorMode::Start)
        .map(|row| row.expect("a row"))
        .filter_map(|(key, value)| Some((key.to_vec(), find(&key)?, value)))
        .collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock");
    let due = u64::try_from((now + copies.due_in).as_nanos())
        .expect("the system time should be after the Unix epoch")
        .to_be_bytes();
    for table in [DUE, NONCES] {
        assert!(
            pattern.iter().any(|(key, ..)| key[0] == table),
            "table {table} has nothing of a session that made a call"
        );
    }
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    let mut batch = WriteBatch::default();
    for number in 0..copies.count {
        // The last twelve digits.
        let id = format!("{}{number:012x}", &session[..session.len() - 12]);
        for (key, at, value) in &pattern {
            let mut key = key.clone();
            key[*at..at + id.len()].copy_from_slice(id.as_bytes());
            match key[0] {
                DUE => key[1..9].copy_from_slice(&due),
                NONCES => {
                    let block = key.len() - 8;
                    for more in 1..copies.nonces {
                        key[block..].copy_from_slice(&more.to_be_bytes());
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
                .expect("it is written");
        }
    }
    db.flush_cf(rows).expect("they are kept");
}
