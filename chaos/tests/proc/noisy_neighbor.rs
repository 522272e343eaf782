//! One hostile identity at each door, beside ten honest agents and an operator. Each attack is run twice: against their
//! cluster, and against another one on the same processors, which tells what the attacker's own work costs everybody.
//!
//! `make room` prints the table. Nobody may be refused, nor an operator wait for a second, nor others twice as long as beside
//! the other cluster, nor may memory go on growing.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

mod attacks;
mod floods;

use std::sync::Arc;
use std::time::{Duration, Instant};

use attacks::{WINDOW, of};
use chaos::cluster::{Cluster, memory_mib};
use chaos::grpc_ops::search;
use client::request_id;
use futures::future::join_all;
use tokio::runtime::Runtime;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

const HONEST: usize = 10;
/// How often each side is measured; the middle one counts. One round's p99 is one stall, which the system's scheduler may make.
const ROUNDS: usize = 5;
/// What is no slowness that anybody would notice.
const QUICK: Duration = Duration::from_millis(50);
/// Of all three nodes, from the first timed round to the last: what their caches may hold, and as much again, by which
/// memory swings from one round to the next while RocksDB is written to.
const GROWTH_MIB: u64 = 2 * 3 * 16;
/// How nice the attacker is to the clusters: in life it is another machine.
const NICE: i32 = 10;

/// What the attacker does at one node, over and over until it is dropped.
type Attack = fn(Arc<Cluster>, usize) -> futures::future::BoxFuture<'static, ()>;

/// A test for each function of `attacks`.
macro_rules! rows {
    ($($attack:ident)*) => {$(
        #[test]
        #[ignore = "a minute each, and the figures need a quiet machine: `make room`"]
        fn $attack() {
            others_go_on_beside(stringify!($attack), |cluster, node| Box::pin(attacks::$attack(cluster, node)));
        }
    )*};
}

rows! {
    connections reconnects headers handshakes greetings hangups half_messages unread watches made_up refusals registrations
    big_guards halts http console channels
}

fn others_go_on_beside(name: &str, attack: Attack) {
    let be_nice = || rustix::process::setpriority_process(None, NICE).expect("a nicer thread");
    let attacker = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(be_nice)
        .enable_all()
        .build()
        .expect("a runtime");
    let honest = Runtime::new().expect("a runtime");
    let (theirs, other) = (form(), form());
    // Not timed, but nobody may be refused in it either.
    let warming = measure(&honest, &attacker, &theirs, &theirs, attack);
    let (mut beside, mut apart, mut taken) = (Vec::new(), Vec::new(), vec![memory(&theirs)]);
    for _ in 0..ROUNDS {
        beside.push(measure(&honest, &attacker, &theirs, &theirs, attack));
        taken.push(memory(&theirs));
        apart.push(measure(&honest, &attacker, &theirs, &other, attack));
    }
    let (beside, apart) = (middle(&beside), middle(&apart));
    println!(
        "| {name} | p99 {:.0?} / {:.0?} | engage {:.0?} / {:.0?} | {} refused | MiB {taken:?} |",
        beside.p99, apart.p99, beside.engage, apart.engage, beside.refused,
    );
    assert_eq!((warming.refused, beside.refused), (0, 0));
    assert!(beside.p99 <= QUICK.max(apart.p99 * 2) && beside.engage <= Duration::from_secs(1));
    assert!(taken[ROUNDS] <= taken[1] + GROWTH_MIB);
}

/// Caches so small that two rounds fill them, and a channel that hangs.
fn form() -> Arc<Cluster> {
    let settings =
        "[limits]\ncache_mib = 16\n[[channel]]\nname = \"on-call\"\nto.command = [\"/bin/sleep\", \"3\"]\n";
    let mut cluster = Cluster::form(3, settings);
    cluster.fund("org/acme", "1000.00");
    cluster.fund("org/globex", "1000.00");
    cluster.issue("hostile", "org/acme/admin/eve");
    Arc::new(cluster)
}

/// What others had to bear.
struct Felt {
    p99: Duration,
    /// The longest wait for a halt.
    engage: Duration,
    refused: usize,
}

/// The middle of each figure, and all that were refused.
fn middle(felt: &[Felt]) -> Felt {
    let of = |figure: fn(&Felt) -> Duration| {
        let mut figures: Vec<Duration> = felt.iter().map(figure).collect();
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    Felt {
        p99: of(|felt| felt.p99),
        engage: of(|felt| felt.engage),
        refused: felt.iter().map(|felt| felt.refused).sum(),
    }
}

fn measure(
    honest: &Runtime,
    attacker: &Runtime,
    theirs: &Arc<Cluster>,
    target: &Arc<Cluster>,
    attack: Attack,
) -> Felt {
    let attacking: Vec<_> = (0..3)
        .map(|node| attacker.spawn(attack(Arc::clone(target), node)))
        .collect();
    std::thread::sleep(Duration::from_secs(1));
    let felt = honest.block_on(async {
        let agents = join_all((0..HONEST).map(|agent| call(theirs, agent)));
        let (agents, engage) = tokio::join!(agents, operate(theirs));
        let refused = agents.iter().map(|(_, refused)| refused).sum();
        let mut waits: Vec<Duration> = agents.into_iter().flat_map(|(waits, _)| waits).collect();
        waits.sort_unstable();
        let p99 = waits[(waits.len() - 1) * 99 / 100];
        Felt { p99, engage, refused }
    });
    let has_exited = attacking.iter().any(tokio::task::JoinHandle::is_finished);
    assert!(!has_exited, "the attacker gave up: nothing was measured");
    attacking.iter().for_each(tokio::task::JoinHandle::abort);
    felt
}

/// An honest agent of another organization: how long it waited for each answer, and how many calls were refused.
async fn call(cluster: &Cluster, agent: usize) -> (Vec<Duration>, usize) {
    let client = cluster
        .client_on(agent % 3, "other")
        .deadline(Duration::from_secs(5));
    let session = client
        .register(&of("globex"))
        .await
        .expect("the session should be registered")
        .session_id;
    let (mut waits, mut refused, began) = (Vec::new(), 0, Instant::now());
    for number in 1.. {
        if began.elapsed() >= WINDOW {
            break;
        }
        let asked = Instant::now();
        let response = client.pre_exec(search(&session, number)).await;
        waits.push(asked.elapsed());
        refused += usize::from(!response.is_ok_and(|response| response.verdict() == sp::Verdict::Allow));
        let report = sp::PostExecNotification {
            session_id: session.clone(),
            call_number: number,
            actual_cost_nanos: Some(1),
            success: true,
            request_id: request_id(),
            ..sp::PostExecNotification::default()
        };
        refused += usize::from(client.post_exec(&report).await.is_err());
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    (waits, refused)
}

/// An operator who stops somebody now and then, each time over a connection of its own.
async fn operate(cluster: &Cluster) -> Duration {
    let (mut longest, began) = (Duration::ZERO, Instant::now());
    for round in 0.. {
        if began.elapsed() >= WINDOW {
            break;
        }
        let request = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: "org/acme/agent/nobody".to_owned(),
            mode: admin::HaltMode::Halt.into(),
            reason: "test".to_owned(),
            ..admin::HaltsEngageRequest::default()
        };
        let asked = Instant::now();
        let order = cluster.pool_on(round % cluster.len(), "operator");
        let engaged = order.call(&request, Duration::from_secs(5)).await;
        engaged.expect("engaged");
        longest = longest.max(asked.elapsed());
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    longest
}

/// MiB that the nodes have in memory.
pub fn memory(cluster: &Cluster) -> u64 {
    (0..3).map(|node| memory_mib(cluster.pid(node))).sum()
}
