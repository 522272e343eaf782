//! Operators, and other organizations, come through while one organization sends all it can to every node.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use chaos::grpc_ops::{engage, register, search};
use chaos::load::percentiles;
use client::{Client, Registration, request_id};
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use crate::fsync::Strace;

/// More calls at once than all queues hold.
const CALLERS: usize = 3_000;

/// How nice the callers are to the cluster: in life they are other machines.
const NICE: i32 = 10;

#[test]
fn kill_engage_is_answered_within_a_second_while_every_queue_is_full() {
    let be_nice = || {
        rustix::process::setpriority_process(None, NICE)
            .map(drop)
            .expect("a nicer thread")
    };
    let callers = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(be_nice)
        .enable_all()
        .build();
    let callers = callers.expect("a runtime");
    // The cluster's processes are started by this thread, which is not nice.
    let cluster = Arc::new(Cluster::form(
        3,
        "[limits]\nregisters_per_second_per_address = 0\ncalls_per_second_per_session = 0\ncalls_per_second_per_identity = 0\n",
    ));
    cluster.fund("org/acme", "1000.00");
    cluster.fund("org/globex", "1000.00");
    let is_full = Arc::new(AtomicBool::new(false));
    let one_more = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let slowest = one_more.block_on(async {
        let session = register(&cluster, 0, "agent", "bot-1", None).await;
        let began = Instant::now();
        let calm = feel(&cluster, &session, 1, || began.elapsed() > Duration::from_secs(3)).await;
        let (flooded, full) = (Arc::clone(&cluster), Arc::clone(&is_full));
        let load = callers.spawn(async move { under_load(&flooded, &full).await });
        while !is_full.load(Ordering::Relaxed) && !load.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let is_over = || !is_full.load(Ordering::Relaxed) || load.is_finished();
        let beside = feel(&cluster, &session, 10_000, is_over).await;
        let slowest = load.await.expect("the load ends");
        println!("one more caller, who sends nothing again: p50, p99, longest");
        for (what, waits) in [
            ("decided before", &calm.decided),
            ("decided beside the others", &beside.decided),
            ("refused beside the others", &beside.refused),
        ] {
            println!("  {} {what}: {:?}", waits.len(), percentiles(waits.iter().copied()));
        }
        // Whoever is refused asks elsewhere, or stops: there is no point in waiting for it.
        let [half, ..] = percentiles(beside.refused);
        assert!(half < Duration::from_secs(1), "{half:?}");
        slowest
    });
    assert!(slowest < Duration::from_secs(1), "{slowest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn under_lasting_overload_few_calls_wait_and_the_others_are_refused() {
    // The leader's queue alone lets 512 of one identity wait.
    let waiting = on_slow_disks(800, "").await;
    assert!(
        (32.0..256.0).contains(&waiting),
        "{waiting} calls waited on average"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints times"]
async fn measure_ten_times_what_is_borne() {
    for limits in ["", "overload_wait_ms = 0"] {
        println!("[limits] {limits}");
        println!(
            "{:.0} calls waited on average",
            on_slow_disks(3_600, limits).await
        );
    }
}

/// The end of an open loop, which is what counts; and all of it.
const COUNTED: Duration = Duration::from_secs(4);
const OPEN_LOOP: Duration = Duration::from_secs(10);

/// So many calls a second at a leader that decides some 360, beside another organization. Its followers' disks are what is short:
/// ten times what the processors bear could not even be sent from here. Gives how many waited on average, by Little's law.
async fn on_slow_disks(rate: u32, limits: &str) -> f64 {
    let cluster = Cluster::form(
        3,
        &format!("[limits]\ncalls_per_second_per_session = 0\n{limits}\n"),
    );
    cluster.fund("org/acme", "1000.00");
    cluster.fund("org/globex", "1000.00");
    let leader = cluster.leader();
    let _slow = [1, 2].map(|next| Strace::slowing(&cluster, (leader + next) % 3, Duration::from_millis(120)));
    let others = async {
        loop {
            call_seldom(&cluster, leader).await;
        }
    };
    let halt = async {
        tokio::time::sleep(OPEN_LOOP - COUNTED).await;
        println!("kill engage: {:?}", engage(&cluster, leader).await);
    };
    let calm_then_flood = async {
        let calm = open_loop(&cluster, leader, 150).await;
        assert!(calm.refused.is_empty(), "{:?}", calm.refused);
        tokio::join!(open_loop(&cluster, leader, rate), halt).0
    };
    tokio::select! {
        felt = calm_then_flood => felt.decided.iter().sum::<Duration>().div_duration_f64(COUNTED),
        never = others => never,
    }
}

/// Calls at their times, answered or not; waits count from then.
async fn open_loop(cluster: &Cluster, node: usize, rate: u32) -> Felt {
    let session = register(cluster, node, "agent", "bot-1", None).await;
    let client = ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
    let (began, mut calls) = (Instant::now(), Vec::new());
    let times = (1..).map(|number| (number, Duration::from_secs(number) / rate));
    for (number, after) in times.take_while(|(_, after)| *after < OPEN_LOOP) {
        let (mut client, call, due) = (client.clone(), search(&session, number), began + after);
        tokio::time::sleep_until(due.into()).await;
        let asking = tokio::spawn(async move { (client.pre_exec(call).await, due.elapsed()) });
        calls.extend((after >= OPEN_LOOP - COUNTED).then_some(asking));
    }
    let mut felt = Felt::default();
    for call in calls {
        match call.await.expect("a call ends") {
            (Ok(_), waited) => felt.decided.push(waited),
            (Err(status), waited) => {
                assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
                felt.refused.push(waited);
            }
        }
    }
    for (what, waits) in [("decided", &felt.decided), ("refused", &felt.refused)] {
        let percentiles = percentiles(waits.iter().copied());
        println!(
            "{rate}/s for {COUNTED:?}: {} {what}; p50, p99, longest {percentiles:?}",
            waits.len()
        );
    }
    felt
}

/// How long the answers of one caller took.
#[derive(Default)]
struct Felt {
    decided: Vec<Duration>,
    refused: Vec<Duration>,
}

/// Calls each node in turn, with these numbers, and sends nothing again: a client would hide what was refused.
async fn feel(cluster: &Cluster, session: &str, first: u64, is_over: impl Fn() -> bool) -> Felt {
    let nodes = [0, 1, 2].map(|node| ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel()));
    let mut felt = Felt::default();
    for (number, client) in (first..).zip(nodes.iter().cycle()) {
        if is_over() {
            break;
        }
        // Many calls of one tool that nobody reports on are a loop.
        let call = sp::PreExecRequest {
            tool_name: format!("tool-{}", number % 8),
            ..search(session, number)
        };
        let asked = Instant::now();
        let response = client.clone().pre_exec(call).await;
        let of_its_kind = match response {
            // A connection was opened for it.
            _ if number < first + 3 => continue,
            Ok(_) => &mut felt.decided,
            Err(_) => &mut felt.refused,
        };
        of_its_kind.push(asked.elapsed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    felt
}

/// Fills every queue, lets an operator engage halts meanwhile, and gives the longest wait for an answer.
async fn under_load(cluster: &Cluster, is_full: &AtomicBool) -> Duration {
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
                    ..search(&session, number)
                };
                if client.pre_exec(request).await.is_ok() {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            }
        }));
    }
    cluster.wait_for("a full house", || {
        (answered.load(Ordering::Relaxed) > 3_000).then_some(())
    });

    is_full.store(true, Ordering::Relaxed);
    // An operator on a thread of its own: what is measured is the cluster, not this test's three thousand tasks.
    let slowest = std::thread::scope(|scope| scope.spawn(|| operate(cluster)).join().expect("the operator"));
    is_full.store(false, Ordering::Relaxed);
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.expect("a caller ends");
    }
    println!(
        "slowest engagement {slowest:?}; {} calls answered",
        answered.load(Ordering::Relaxed)
    );
    slowest
}

/// Engages one halt after the other, at every node, and has another organization's agent call there; gives the longest wait
/// for an answer to an engagement.
fn operate(cluster: &Cluster) -> Duration {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let mut slowest = Duration::ZERO;
        let mut seldom = Duration::ZERO;
        for round in 0..6 {
            seldom = seldom.max(call_seldom(cluster, round % 3).await);
            slowest = slowest.max(engage(cluster, round).await);
        }
        println!("slowest call of another organization {seldom:?}");
        slowest
    })
}

/// Another organization's agent opens a session and makes a few calls, one after the other: none is refused. Gives the
/// longest wait.
async fn call_seldom(cluster: &Cluster, node: usize) -> Duration {
    let agent = cluster.client_on(node, "other").deadline(Duration::from_secs(5));
    let registration = Registration {
        organization: "globex".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = agent.register(&registration).await.expect("the session should be registered").session_id;
    let mut slowest = Duration::ZERO;
    for number in 1..=5 {
        let request = search(&session, number);
        let asked = Instant::now();
        let verdict = agent
            .pre_exec(request)
            .await
            .expect("no room was left for others");
        assert_eq!(verdict.verdict(), sp::Verdict::Allow, "{verdict:?}");
        slowest = slowest.max(asked.elapsed());
    }
    slowest
}
