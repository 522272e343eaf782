//! Tests that operators and other organizations are still served while one organization overloads
//! every node.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chaos::background_load::percentiles;
use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{engage, register, search_call};
use haltgate_client::{Client, Registration, RpcError, request_id};
use haltgate_protocol::agent::VERDICT_AGE_MAX;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use crate::fsync::Strace;

/// The number of concurrent callers. Most of them wait at the entrances.
const CALLERS: usize = 3_000;

/// A node's queue counts as full once this many requests have waited in it on average.
const FULL_QUEUE_REQUESTS: f64 = 100.0;

/// The nice value of the nodes. In production, the callers would run on other machines. If they had
/// to compete with the nodes, their calls would wait for a CPU instead of at the entrances.
const NICE: i32 = 10;

#[test]
fn kill_engage_responds_within_a_second_while_queues_are_full() {
    // The runtime is created first, so its threads keep the normal priority. The nodes inherit the
    // lower one.
    let callers = tokio::runtime::Runtime::new().expect("the Tokio runtime should start");
    rustix::process::setpriority_process(None, NICE).expect("the thread's priority should be lowered");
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
        assert!(
            overloaded.rejected.is_empty(),
            "calls should wait instead of being rejected"
        );
        slowest
    });
    assert!(
        slowest < Duration::from_secs(1),
        "engaging a halt took {slowest:?}"
    );
}

/// The followers' disks are the bottleneck, because one machine cannot overload the nodes' CPUs
/// without also overloading the clients.
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_wait_too_long_are_refused_without_a_proposal() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    cluster.set_budget("org/globex", "1000.00");
    let leader = cluster.wait_for_leader();
    let session = register(&cluster, leader, "agent", "bot-1", None).await;
    let fsync = Duration::from_millis(400);
    let slow = [1, 2].map(|next| Strace::delay_syncs(&cluster, (leader + next) % 3, fsync));
    // An entry takes at most 256 calls, so 7.5 s are too short for all of them.
    let channels = [(); 6].map(|()| cluster.pool_on(leader, "agent").channel());
    let calls = (1..=6_000).zip(channels.iter().cycle()).map(|(number, channel)| {
        let mut client = ShackleDaemonClient::new(channel.clone());
        // Let the cluster assign the numbers, because more calls are in flight than a session's window holds.
        let call = sp::PreExecRequest {
            request_id: request_id(),
            call_number: 0,
            ..search_call(&session, number)
        };
        tokio::spawn(async move { client.pre_exec(call).await })
    });
    let flood = futures::future::try_join_all(calls);
    let (results, _, _) = tokio::join!(
        flood,
        call_as_other_organization(&cluster, leader),
        engage(&cluster, leader)
    );
    drop(slow);
    let (decided, refused): (Vec<_>, Vec<_>) = results.unwrap().into_iter().partition(Result::is_ok);
    assert!(
        decided.len() > 300 && !refused.is_empty(),
        "{} calls were decided",
        decided.len()
    );
    for error in refused.iter().filter_map(|result| result.as_ref().err()) {
        let error = RpcError::from_status(error);
        assert!(error.is_limit_reached() && error.retry_after_ms > 0, "{error}");
    }
    let chain = cluster.export_audit_chain(leader);
    let audited = chain
        .iter()
        .filter(|entry| entry["session_id"] == session && entry["kind"] == "verdict");
    assert_eq!(audited.count(), decided.len());
}

/// Every halt check needs a follower's response, and these are delayed. A node that reported a later
/// time than the start of its check would therefore make an ALLOW look impossibly recent.
#[tokio::test(flavor = "multi_thread")]
async fn node_does_not_overstate_when_it_checked_the_kill_switch() {
    const SEND_DELAY: Duration = Duration::from_millis(40);
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let leader = cluster.wait_for_leader();
    let session = register(&cluster, leader, "agent", "bot-1", None).await;
    let fsync = Duration::from_millis(550);
    let _slow =
        [1, 2].map(|next| Strace::delay_syncs_and_sends(&cluster, (leader + next) % 3, fsync, SEND_DELAY));
    let unary = cluster
        .client_on(leader, "agent")
        .timeout(Duration::from_secs(20));
    for (client, first) in [(unary.clone(), 1), (unary.multiplexed(), 5)] {
        for number in first..first + 4 {
            let started = Instant::now();
            let verdict = client.pre_exec(search_call(&session, number)).await.unwrap();
            let (elapsed, checked_after) =
                (started.elapsed(), Duration::from_millis(verdict.checked_after_ms));
            assert_eq!(verdict.verdict(), sp::Verdict::Allow);
            assert!(
                checked_after >= fsync && checked_after + SEND_DELAY <= elapsed,
                "{checked_after:?} of {elapsed:?}"
            );
        }
    }
}

/// A node that refuses its peers' connections may still be sending an ALLOW.
#[tokio::test(flavor = "multi_thread")]
async fn engage_outlasts_the_allows_of_a_node_that_refuses_connections() {
    let mut cluster = Cluster::launch(3, "");
    let leader = cluster.wait_for_leader();
    cluster.kill((leader + 1) % 3);
    assert!(engage(&cluster, leader).await > VERDICT_AGE_MAX);
    // A short deadline must not shorten the wait of a successful request.
    let request = admin::HaltsEngageRequest {
        request_id: request_id(),
        scope: "global".to_owned(),
        mode: admin::HaltMode::Halt.into(),
        reason: "test".to_owned(),
        ..admin::HaltsEngageRequest::default()
    };
    let mut request = tonic::Request::new(request);
    request.set_timeout(VERDICT_AGE_MAX);
    let mut halts = admin::halts_client::HaltsClient::new(cluster.pool_on(leader, "operator").channel());
    assert!(halts.engage(request).await.is_err());
}

/// The call needs longer than a node may be silent, so the client must see that its node responds.
#[tokio::test(flavor = "multi_thread")]
async fn client_stays_with_a_slow_node_and_leaves_a_frozen_one() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let client = Client::open(&cluster.endpoints(), &cluster.credentials("agent")).unwrap();
    let leader = cluster.wait_for_leader();
    let fsync = Duration::from_millis(550);
    let slow = [1, 2].map(|next| Strace::delay_syncs(&cluster, (leader + next) % 3, fsync));
    let calls = (1..=260).map(|number| client.pre_exec(search_call(&session, number)));
    futures::future::try_join_all(calls).await.unwrap();
    drop(slow);
    let verdicts = |node| cluster.metric(node, "haltgate_verdicts_total").unwrap_or(0.0);
    let used = Vec::from_iter((0..3).filter(|node| verdicts(*node) > 0.0));
    assert_eq!(used.len(), 1, "the client should use one node");
    for (node, number) in (0..3).zip(261..) {
        signal(cluster.pid(node), "STOP");
        client.pre_exec(search_call(&session, number)).await.unwrap();
        signal(cluster.pid(node), "CONT");
        cluster.wait_converged();
    }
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
    let started = Instant::now();
    cluster.wait_for("the queues to fill up", || {
        // Each waiting request adds one second to this sum per second.
        let waited = |node| cluster.metric(node, "haltgate_queue_wait_seconds_sum");
        let needed = FULL_QUEUE_REQUESTS * started.elapsed().as_secs_f64().max(1.0);
        (0..3).all(|node| waited(node) > Some(needed)).then_some(())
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
