//! Tests that one hostile identity cannot degrade the service for ten legitimate agents and an
//! operator.
//!
//! The legitimate clients are measured twice: while the attack targets their cluster, and while it
//! targets a second cluster on the same CPUs. The second measurement is the baseline, which
//! accounts for the CPU time of the attack itself.
//!
//! An attack is tolerated if no legitimate request is rejected, a halt takes at most one second,
//! the agents' p99 latency is at most twice the baseline, and memory use stops growing. Run these
//! tests with `make test SUITE=load`.
//!
//! The operator engages halts throughout each measurement.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

mod attack_helpers;
mod handshake_floods;

use std::sync::Arc;
use std::time::{Duration, Instant};

use attack_helpers::{WINDOW, registration};
use chaos::cluster::{Cluster, memory_mib};
use chaos::grpc_requests::search_call;
use futures::future::join_all;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use tokio::runtime::Runtime;

const LEGITIMATE_AGENTS: usize = 10;
/// The number of measurements of each case, of which the median is used. A single p99 can be caused
/// by one scheduler stall.
const ROUNDS: usize = 5;
/// A p99 latency up to this value is always accepted.
const NEGLIGIBLE_LATENCY: Duration = Duration::from_millis(50);
/// The allowed growth of the three nodes' total memory from the first measured round to the last.
/// It is twice their cache capacity, because memory use fluctuates while RocksDB is writing.
const GROWTH_MIB: u64 = 2 * 3 * 16;
/// The nice value of the attacker. In production, it would run on another machine.
const NICE: i32 = 10;

/// An attack on one node, which continues until its future is dropped.
type Attack = fn(Arc<Cluster>, usize) -> futures::future::BoxFuture<'static, ()>;

/// Defines one test for each of the listed functions in `attack_helpers`.
macro_rules! attack_tests {
    ($($attack:ident)*) => {$(
        #[test]
        #[ignore = "takes a minute and needs an idle machine; run `make test SUITE=load`"]
        fn $attack() {
            assert_attack_is_tolerated(stringify!($attack), |cluster, node| Box::pin(attack_helpers::$attack(cluster, node)));
        }
    )*};
}

attack_tests! {
    busy_connections
    connection_per_request
    many_headers
    silent_connections
    client_hellos
    abandoned_handshakes
    abandoned_https_handshakes
    requests_without_body
    unread_streams
    many_watch_streams
    unknown_sessions
    foreign_sessions
    large_registrations
    large_guards
    expensive_calls
    expensive_checks
    large_stop_commands
    halt_flood
    http_api_flood
    console_flood
    notification_flood
}

/// Measures the legitimate clients for `ROUNDS` rounds with and without the attack on their
/// cluster, and checks the limits in the module comment.
fn assert_attack_is_tolerated(name: &str, attack: Attack) {
    let lower_priority =
        || rustix::process::setpriority_process(None, NICE).expect("the thread's priority should be lowered");
    let attacker = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(lower_priority)
        .enable_all()
        .build()
        .expect("the Tokio runtime should start");
    let legitimate = Runtime::new().expect("the Tokio runtime should start");
    let (victim, baseline_cluster) = (start_cluster(), start_cluster());
    // The warm-up round is not timed, but it must not have rejections either.
    let warm_up = measure(&legitimate, &attacker, &victim, &victim, attack);
    let (mut attacked, mut baseline, mut memory_mib_by_round) =
        (Vec::new(), Vec::new(), vec![memory(&victim)]);
    for _ in 0..ROUNDS {
        attacked.push(measure(&legitimate, &attacker, &victim, &victim, attack));
        memory_mib_by_round.push(memory(&victim));
        baseline.push(measure(
            &legitimate,
            &attacker,
            &victim,
            &baseline_cluster,
            attack,
        ));
    }
    let (attacked, baseline) = (median(&attacked), median(&baseline));
    println!(
        "| {name} | p99 {:.0?} / {:.0?} | engage {:.0?} / {:.0?} | {} rejected | MiB {memory_mib_by_round:?} |",
        attacked.p99, baseline.p99, attacked.halt_latency, baseline.halt_latency, attacked.rejections,
    );
    assert_eq!(
        (warm_up.rejections, attacked.rejections),
        (0, 0),
        "legitimate requests were rejected"
    );
    assert!(
        attacked.p99 <= NEGLIGIBLE_LATENCY.max(baseline.p99 * 2)
            && attacked.halt_latency <= Duration::from_secs(1),
        "the attack delayed legitimate calls or halts too much"
    );
    assert!(
        memory_mib_by_round[ROUNDS] <= memory_mib_by_round[1] + GROWTH_MIB,
        "memory use kept growing"
    );
}

/// Starts a cluster with a slow notification channel, and with caches that fill up within two
/// rounds.
fn start_cluster() -> Arc<Cluster> {
    let settings =
        "[limits]\ncache_mib = 16\n[[channel]]\nname = \"on-call\"\nto.command = [\"/bin/sleep\", \"3\"]\n";
    let mut cluster = Cluster::launch(3, settings);
    cluster.set_budget("org/acme", "1000.00");
    cluster.set_budget("org/globex", "1000.00");
    cluster.issue("hostile", "org/acme/admin/eve");
    Arc::new(cluster)
}

/// The service that the legitimate clients received in one round.
struct Measurement {
    p99: Duration,
    /// The highest latency of a halt.
    halt_latency: Duration,
    rejections: usize,
}

/// Returns the median of each latency and the total number of rejections.
fn median(measured: &[Measurement]) -> Measurement {
    let median_of = |field: fn(&Measurement) -> Duration| {
        let mut values: Vec<Duration> = measured.iter().map(field).collect();
        values.sort_unstable();
        values[values.len() / 2]
    };
    Measurement {
        p99: median_of(|measured| measured.p99),
        halt_latency: median_of(|measured| measured.halt_latency),
        rejections: measured.iter().map(|measured| measured.rejections).sum(),
    }
}

/// Runs the attack against the cluster `target`, and measures the service that legitimate clients
/// receive from the cluster `victim`.
fn measure(
    legitimate: &Runtime,
    attacker: &Runtime,
    victim: &Arc<Cluster>,
    target: &Arc<Cluster>,
    attack: Attack,
) -> Measurement {
    let attacking: Vec<_> = (0..3)
        .map(|node| attacker.spawn(attack(Arc::clone(target), node)))
        .collect();
    // Let the attack reach its full strength before measuring.
    std::thread::sleep(Duration::from_secs(1));
    let measured = legitimate.block_on(async {
        let agents = join_all((0..LEGITIMATE_AGENTS).map(|agent| run_agent(victim, agent)));
        let (agents, halt_latency) = tokio::join!(agents, engage_halts(victim));
        let rejections = agents.iter().map(|(_, rejections)| rejections).sum();
        let mut latencies: Vec<Duration> = agents.into_iter().flat_map(|(latencies, _)| latencies).collect();
        latencies.sort_unstable();
        let p99 = latencies[(latencies.len() - 1) * 99 / 100];
        Measurement {
            p99,
            halt_latency,
            rejections,
        }
    });
    let attacker_stopped = attacking.iter().any(tokio::task::JoinHandle::is_finished);
    assert!(
        !attacker_stopped,
        "the attack stopped early, so the measurement is invalid"
    );
    attacking.iter().for_each(tokio::task::JoinHandle::abort);
    measured
}

/// Runs a legitimate agent of another organization. Returns its latencies and its number of
/// rejections.
async fn run_agent(cluster: &Cluster, agent: usize) -> (Vec<Duration>, usize) {
    let client = cluster
        .client_on(agent % 3, "other")
        .deadline(Duration::from_secs(5));
    let session = client
        .register(&registration("globex"))
        .await
        .expect("the session should be registered")
        .session_id;
    let (mut latencies, mut rejections, started) = (Vec::new(), 0, Instant::now());
    for number in 1.. {
        if started.elapsed() >= WINDOW {
            break;
        }
        let sent = Instant::now();
        let response = client.pre_exec(search_call(&session, number)).await;
        latencies.push(sent.elapsed());
        rejections += usize::from(!response.is_ok_and(|response| response.verdict() == sp::Verdict::Allow));
        let report = sp::PostExecNotification {
            session_id: session.clone(),
            call_number: number,
            actual_cost_nanos: Some(1),
            success: true,
            request_id: request_id(),
            ..sp::PostExecNotification::default()
        };
        rejections += usize::from(client.post_exec(&report).await.is_err());
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    (latencies, rejections)
}

/// Periodically engages a halt over a new connection, and returns the highest latency.
async fn engage_halts(cluster: &Cluster) -> Duration {
    let (mut longest, started) = (Duration::ZERO, Instant::now());
    for round in 0.. {
        if started.elapsed() >= WINDOW {
            break;
        }
        let request = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: "org/acme/agent/nobody".to_owned(),
            mode: admin::HaltMode::Halt.into(),
            reason: "test".to_owned(),
            ..admin::HaltsEngageRequest::default()
        };
        let sent = Instant::now();
        let pool = cluster.pool_on(round % cluster.len(), "operator");
        let engaged = pool.call(&request, Duration::from_secs(5)).await;
        engaged.expect("the halt should be engaged");
        longest = longest.max(sent.elapsed());
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    longest
}

/// Returns the total resident memory of the nodes in MiB.
pub fn memory(cluster: &Cluster) -> u64 {
    (0..3).map(|node| memory_mib(cluster.pid(node))).sum()
}
