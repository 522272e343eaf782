//! `make bench SUITE=retention`: checks that disk use and memory level off under a small retention
//! limit, that the archive is compact, and that the whole chain verifies.
//!
//! The state keeps the nonces of a session until one hour after the session has ended. The benchmark
//! therefore has three phases, and restarts the nodes with their clocks two hours later for each.

use std::path::Path;

use chaos::cluster::{Cluster, WAIT_TIMEOUT, memory_mib};
use chaos::grpc_requests::{register, search_call};
use haltgate_audit::verdict_replay::Replayer;
use haltgate_audit::{KeyRing, Start, Unsealed, Verifier};
use haltgate_client::{Client, nonce, request_id};
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::shackle::v1 as sp;

use crate::clock_skew::{HOUR, start_ahead};

const SESSIONS: u64 = 256;
/// The number of rounds in each phase.
const ROUNDS: u64 = 10;
const ARCHIVE_BYTES_PER_CALL_MAX: u64 = 250;
/// The growth of disk use or memory that still counts as level.
const GROWTH_PERCENT_MAX: u64 = 20;
/// The caches and the Raft log are small, so that they reach their limits early.
const SETTINGS: &str = "
[audit]
archive = 'shared'
retention_mib = 4
[raft]
log_mib = 128
[limits]
cache_mib = 32
recorded_arguments_mib = 0
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement that takes up to an hour; set CALLS and NODES to change its size"]
async fn measure_retention() {
    let calls: u64 = std::env::var("CALLS").map_or(3_000_000, |calls| calls.parse().unwrap());
    let nodes = std::env::var("NODES").map_or(3, |nodes| nodes.parse().unwrap());
    let per_session = calls.div_ceil(SESSIONS * ROUNDS * 3);
    let mut cluster = Cluster::launch(nodes, SETTINGS);
    std::fs::create_dir(cluster.dir().join("shared")).unwrap();
    cluster.set_budget("org/acme", "1000000.00");
    let (mut disk, mut memory, mut calls) = (Vec::new(), Vec::new(), 0);
    for phase in 0..3 {
        (0..nodes).for_each(|node| cluster.kill(node));
        (0..nodes).for_each(|node| start_ahead(&mut cluster, node, phase * 2 * HOUR));
        let leader = cluster.wait_for_leader();
        let data = cluster.dir().join(format!("data-{}", leader + 1));
        for _ in 0..ROUNDS {
            run_round(&cluster, leader, per_session).await;
            calls += per_session * SESSIONS;
            let parts = ["history", "search", "state-1", "snapshot", "log"]
                .map(|name| (name, size(&data.join(name)) >> 20));
            let (disk_mib, resident_mib) = (size(&data) >> 20, memory_mib(cluster.pid(leader)));
            println!("{calls} calls: memory {resident_mib} MiB, disk {disk_mib} MiB, including {parts:?}");
            disk.push(disk_mib);
            memory.push(resident_mib);
        }
    }

    super::wait_for_metric(&cluster, 0, "pruned_sequence", |sequence| sequence > 0.0);
    let bytes = size(&cluster.dir().join("shared"));
    let pending = cluster
        .metric(0, "haltgate_audit_archive_pending_entries")
        .unwrap();
    // Each call has two entries: the verdict and the report of its outcome.
    let per_call = bytes / (calls - pending.to_string().parse::<u64>().unwrap() / 2);
    println!("the archive takes {per_call} bytes per call");
    assert_eq!(verify_and_replay(&cluster, 0).await, calls);
    println!("verified the whole chain and replayed {calls} verdicts");
    assert!(per_call <= ARCHIVE_BYTES_PER_CALL_MAX);
    let phase = usize::try_from(ROUNDS).unwrap();
    assert_level("disk use", &disk, phase);
    // A restart frees memory, so this compares the two halves of the last phase.
    assert_level("memory", &memory, phase / 2);
}

/// Compares the mean of the last `count` samples with that of the `count` samples before them.
/// Single samples vary too much, because of compactions and snapshots.
fn assert_level(name: &str, samples_mib: &[u64], count: usize) {
    let mean = |samples: &[u64]| samples.iter().sum::<u64>() / u64::try_from(count).unwrap();
    let mut means = samples_mib.rchunks(count).map(mean);
    let (after, before) = (means.next().unwrap(), means.next().unwrap());
    println!("the mean {name} changed from {before} to {after} MiB");
    assert!(after * 100 <= before * (100 + GROWTH_PERCENT_MAX));
}

/// Opens sessions, makes `calls` calls in each of them, and ends them.
async fn run_round(cluster: &Cluster, leader: usize, calls: u64) {
    let client = cluster
        .client_on(leader, "agent")
        .timeout(WAIT_TIMEOUT)
        .deadline(WAIT_TIMEOUT);
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push(register(cluster, leader, "agent", "bot-1", None).await);
    }
    let run_session = async |session: &String| {
        for number in 1..=calls {
            call(&client, session, number).await;
        }
        client.end_session(session).await.unwrap();
    };
    futures::future::join_all(sessions.iter().map(run_session)).await;
}

/// Makes one call with unique parameters and a random cost, and reports its outcome.
async fn call(client: &Client, session: &str, number: u64) {
    let request = sp::PreExecRequest {
        request_id: request_id(),
        params_json: format!("{{\"query\":\"{}\"}}", nonce()).into_bytes(),
        estimated_cost_nanos: Some(10_000),
        ..search_call(session, number)
    };
    let response = client.pre_exec(request).await.unwrap();
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    let report = sp::PostExecNotification {
        session_id: session.to_owned(),
        call_number: number,
        actual_cost_nanos: Some((nonce() % 10_000).try_into().unwrap()),
        success: true,
        ..sp::PostExecNotification::default()
    };
    client.post_exec(&report).await.unwrap();
}

/// Returns the number of verdicts. This reads a stream, because an export would take gigabytes.
async fn verify_and_replay(cluster: &Cluster, node: usize) -> u64 {
    let auditor = cluster.pool_on(node, "cluster_auditor");
    let request = proto::AuditStreamRequest {
        from_sequence: 1,
        ..Default::default()
    };
    let mut stream = auditor.subscribe(&request, WAIT_TIMEOUT).await.unwrap();
    let mut verifier = Verifier::new(Start::Genesis, KeyRing::default());
    let mut replayer = Replayer::default();
    while let Some(message) = stream.message().await.unwrap() {
        match message.item.unwrap() {
            Item::Entry(entry) => {
                let entry = haltgate_protocol::audit::entry(&entry).unwrap();
                verifier.push_entry(&entry).unwrap();
                replayer.push(&entry).unwrap();
            }
            Item::Seal(seal) => verifier
                .push_seal(&haltgate_protocol::audit::seal(&seal).unwrap())
                .unwrap(),
        }
    }
    verifier.finish(Unsealed::Refuse).unwrap();
    replayer.finish().unwrap().verdicts
}

/// Returns the size of a directory tree, without the file that reserves space for admin commands.
fn size(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(files) => files.flatten().map(|file| size(&file.path())).sum(),
        Err(_) if path.ends_with("reserve") => 0,
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
