//! Tests that operators and other organizations are still served while one organization overloads
//! every node.
//!
//! Load shedding means that a node rejects excess calls early, so that the remaining calls do not
//! wait long.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chaos::background_load::percentiles;
use chaos::cluster::Cluster;
use chaos::grpc_requests::{engage, register, search_call};
use haltgate_client::{Client, Registration, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use crate::fsync::Strace;

/// The number of concurrent callers. It exceeds the total capacity of the queues.
const CALLERS: usize = 3_000;

/// The nice value of the callers. In production, they would run on other machines.
const NICE: i32 = 10;

#[test]
fn kill_engage_responds_within_a_second_while_queues_are_full() {
    let lower_priority = || {
        rustix::process::setpriority_process(None, NICE)
            .map(drop)
            .expect("the thread's priority should be lowered")
    };
    let callers = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(lower_priority)
        .enable_all()
        .build();
    let callers = callers.expect("the Tokio runtime should start");
    // This thread starts the nodes, so they keep the normal priority.
    let cluster = Arc::new(Cluster::launch(3, ""));
    cluster.set_budget("org/acme", "1000.00");
    cluster.set_budget("org/globex", "1000.00");
    // The load task sets this flag while the queues are full. During that time, this thread
    // measures the latency of one more caller.
    let is_full = Arc::new(AtomicBool::new(false));
    let observer = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the Tokio runtime should start");
    let slowest = observer.block_on(async {
        let session = register(&cluster, 0, "agent", "bot-1", None).await;
        let started = Instant::now();
        let baseline = measure_latencies(&cluster, &session, 1, || {
            started.elapsed() > Duration::from_secs(3)
        })
        .await;
        let (load_cluster, full) = (Arc::clone(&cluster), Arc::clone(&is_full));
        let load = callers.spawn(async move { overload_and_engage_halts(&load_cluster, &full).await });
        while !is_full.load(Ordering::Relaxed) && !load.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let is_over = || !is_full.load(Ordering::Relaxed) || load.is_finished();
        let overloaded = measure_latencies(&cluster, &session, 10_000, is_over).await;
        let slowest = load.await.expect("the load task should not panic");
        println!("latency of one additional caller without retries: p50, p99, maximum");
        for (label, latencies) in [
            ("verdicts before the overload", &baseline.decided),
            ("verdicts during the overload", &overloaded.decided),
            ("rejections during the overload", &overloaded.rejected),
        ] {
            println!(
                "  {} {label}: {:?}",
                latencies.len(),
                percentiles(latencies.iter().copied())
            );
        }
        // A rejection must arrive within the SDKs' default timeout, so that the client can try
        // another node or give up.
        let [median, ..] = percentiles(overloaded.rejected);
        assert!(
            median < Duration::from_secs(1),
            "the median rejection took {median:?}"
        );
        slowest
    });
    assert!(
        slowest < Duration::from_secs(1),
        "engaging a halt took {slowest:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sustained_overload_sheds_calls_and_keeps_queue_short() {
    // The rate is low so that the disks are the bottleneck. If the CPUs were, calls would wait in
    // the connection, before the node can shed them.
    let fsync = Duration::from_millis(300);
    let waiting = Box::pin(overload_with_slow_disks(320, fsync, "deadline_ms = 5000")).await;
    // Without load shedding, the leader's queue would hold 896 calls of one identity.
    assert!(
        (32.0..256.0).contains(&waiting),
        "the average queue length was {waiting}, which is outside the expected range"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement that prints latencies"]
async fn measure_tenfold_overload() {
    // Measure with load shedding, and then with the setting that disables it.
    for limits in ["", "overload_wait_ms = 0"] {
        println!("[limits] {limits}");
        println!(
            "{:.0} calls waited on average",
            Box::pin(overload_with_slow_disks(
                3_600,
                Duration::from_millis(120),
                limits
            ))
            .await
        );
    }
}

/// Only the final `MEASURED_PERIOD` of an open-loop run is measured.
const MEASURED_PERIOD: Duration = Duration::from_secs(4);
const OPEN_LOOP_DURATION: Duration = Duration::from_secs(10);

/// Sends `rate` calls per second to a leader that decides about 45 in the time of one `fsync`,
/// while another organization also makes calls. Returns the average number of waiting calls. By
/// Little's law, that is the sum of the latencies divided by the length of the measured period.
///
/// The test lowers the cluster's capacity by slowing the followers' disks, because one machine
/// cannot generate enough load to overload the cluster tenfold otherwise.
async fn overload_with_slow_disks(rate: u32, fsync: Duration, limits: &str) -> f64 {
    let cluster = Cluster::launch(3, &format!("[limits]\n{limits}\n"));
    cluster.set_budget("org/acme", "1000.00");
    cluster.set_budget("org/globex", "1000.00");
    let leader = cluster.wait_for_leader();
    let _slow = [1, 2].map(|next| Strace::delay_syncs(&cluster, (leader + next) % 3, fsync));
    // Run three activities concurrently: another organization's calls, which never end; a light
    // load followed by the flood; and one halt during the flood.
    let others = async {
        loop {
            call_as_other_organization(&cluster, leader).await;
        }
    };
    let halt = async {
        tokio::time::sleep(OPEN_LOOP_DURATION - MEASURED_PERIOD).await;
        println!("kill engage: {:?}", engage(&cluster, leader).await);
    };
    let baseline_then_flood = async {
        let baseline = open_loop(&cluster, leader, 50).await;
        assert!(
            baseline.rejected.is_empty(),
            "calls were rejected before the overload: {:?}",
            baseline.rejected
        );
        tokio::join!(open_loop(&cluster, leader, rate), halt).0
    };
    tokio::select! {
        latencies = baseline_then_flood => latencies.decided.iter().sum::<Duration>().div_duration_f64(MEASURED_PERIOD),
        never = others => never,
    }
}

/// Sends `rate` calls per second on a fixed schedule without waiting for responses, which is called
/// an open loop. Returns the latencies of the calls in the final `MEASURED_PERIOD`, each measured
/// from its scheduled time.
async fn open_loop(cluster: &Cluster, node: usize, rate: u32) -> Latencies {
    let session = register(cluster, node, "agent", "bot-1", None).await;
    let client = ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
    let (started, mut calls) = (Instant::now(), Vec::new());
    let times = (1..).map(|number| (number, Duration::from_secs(number) / rate));
    for (number, offset) in times.take_while(|(_, offset)| *offset < OPEN_LOOP_DURATION) {
        let (mut client, call, due) = (client.clone(), search_call(&session, number), started + offset);
        tokio::time::sleep_until(due.into()).await;
        let task = tokio::spawn(async move { (client.pre_exec(call).await, due.elapsed()) });
        calls.extend((offset >= OPEN_LOOP_DURATION - MEASURED_PERIOD).then_some(task));
    }
    let mut latencies = Latencies::default();
    for call in calls {
        match call.await.expect("the call task should not panic") {
            (Ok(_), latency) => latencies.decided.push(latency),
            (Err(status), latency) => {
                assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
                latencies.rejected.push(latency);
            }
        }
    }
    for (label, latencies) in [("decided", &latencies.decided), ("rejected", &latencies.rejected)] {
        let percentiles = percentiles(latencies.iter().copied());
        println!(
            "{rate}/s for {MEASURED_PERIOD:?}: {} {label}; p50, p99, longest {percentiles:?}",
            latencies.len()
        );
    }
    latencies
}

/// The latencies of one caller's verdicts and rejections.
#[derive(Default)]
struct Latencies {
    decided: Vec<Duration>,
    rejected: Vec<Duration>,
}

/// Calls each node in turn, with call numbers from `first`. It does not retry, because retries
/// would hide the rejections.
async fn measure_latencies(
    cluster: &Cluster,
    session: &str,
    first: u64,
    is_over: impl Fn() -> bool,
) -> Latencies {
    let nodes = [0, 1, 2].map(|node| ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel()));
    let mut latencies = Latencies::default();
    for (number, client) in (first..).zip(nodes.iter().cycle()) {
        if is_over() {
            break;
        }
        let call = sp::PreExecRequest {
            tool_name: format!("tool-{}", number % 8),
            ..search_call(session, number)
        };
        let started = Instant::now();
        let response = client.clone().pre_exec(call).await;
        let samples = match response {
            // The first call to each node includes the handshake.
            _ if number < first + 3 => continue,
            Ok(_) => &mut latencies.decided,
            Err(_) => &mut latencies.rejected,
        };
        samples.push(started.elapsed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    latencies
}

/// Fills every queue while an operator engages halts, and returns the operator's highest latency.
/// `is_full` is set for as long as the operator is being measured.
async fn overload_and_engage_halts(cluster: &Cluster, is_full: &AtomicBool) -> Duration {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let mut clients: Vec<(Arc<Client>, String)> = Vec::new();
    for number in 0..24 {
        let client = cluster
            .client_on(number % 3, "agent")
            .deadline(Duration::from_secs(5));
        let session = client
            .register(&registration)
            .await
            .expect("the session should be registered")
            .session_id;
        clients.push((Arc::new(client), session));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicU64::new(0));
    let numbers = Arc::new(AtomicU64::new(0));
    let mut callers = Vec::new();
    for caller in 0..CALLERS {
        let (client, session) = clients[caller % clients.len()].clone();
        let (stop, answered, numbers) = (stop.clone(), answered.clone(), numbers.clone());
        callers.push(tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                let request = sp::PreExecRequest {
                    request_id: request_id(),
                    ..search_call(&session, number)
                };
                if client.pre_exec(request).await.is_ok() {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            }
        }));
    }
    cluster.wait_for("the queues to fill up", || {
        (answered.load(Ordering::Relaxed) > 3_000).then_some(())
    });

    is_full.store(true, Ordering::Relaxed);
    // Run the operator on a separate thread, so that this test's 3,000 tasks do not affect its
    // latency.
    let slowest = std::thread::scope(|scope| {
        scope
            .spawn(|| engage_halts(cluster))
            .join()
            .expect("the operator thread should not panic")
    });
    is_full.store(false, Ordering::Relaxed);
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.expect("the caller task should not panic");
    }
    println!(
        "slowest halt: {slowest:?}; {} calls received a verdict",
        answered.load(Ordering::Relaxed)
    );
    slowest
}

/// Engages halts and makes another organization's calls on every node, and returns the highest
/// latency of a halt.
fn engage_halts(cluster: &Cluster) -> Duration {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the Tokio runtime should start");
    runtime.block_on(async {
        let mut slowest = Duration::ZERO;
        let mut slowest_other = Duration::ZERO;
        for round in 0..6 {
            slowest_other = slowest_other.max(call_as_other_organization(cluster, round % 3).await);
            slowest = slowest.max(engage(cluster, round).await);
        }
        println!("slowest call of another organization {slowest_other:?}");
        slowest
    })
}

/// Registers a session of another organization and makes a few sequential calls, all of which must
/// be allowed. Returns the highest latency.
async fn call_as_other_organization(cluster: &Cluster, node: usize) -> Duration {
    let agent = cluster.client_on(node, "other").deadline(Duration::from_secs(5));
    let registration = Registration {
        organization: "globex".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = agent
        .register(&registration)
        .await
        .expect("the session should be registered")
        .session_id;
    let mut slowest = Duration::ZERO;
    for number in 1..=5 {
        let request = search_call(&session, number);
        let started = Instant::now();
        let verdict = agent
            .pre_exec(request)
            .await
            .expect("another organization's call should not be rejected");
        assert_eq!(verdict.verdict(), sp::Verdict::Allow, "{verdict:?}");
        slowest = slowest.max(started.elapsed());
    }
    slowest
}
