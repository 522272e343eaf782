//! One hostile identity at each door, beside ten honest agents and an operator. Each attack is run twice: against their
//! cluster, and against another one on the same processors, which tells what the attacker's own work costs everybody.
//!
//! `make room` prints the table. Nobody may be refused, nor an operator wait for a second, nor others twice as long as beside
//! the other cluster, nor may memory grow beyond what the nodes' caches and tables in memory have.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, memory_mib};
use chaos::people::search;
use client::{Registration, request_id};
use futures::future::join_all;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::Request;
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

const HONEST: usize = 10;
const WINDOW: Duration = Duration::from_secs(4);
/// How often each side is measured; the middle one counts.
const ROUNDS: usize = 3;
/// What is no slowness that anybody would notice.
const QUICK: Duration = Duration::from_millis(50);
/// Of all three nodes, after all attacks.
const MEMORY_MIB: u64 = 1_536;
/// How nice the attacker is to the clusters: in life it is another machine.
const NICE: i32 = 10;

/// What the attacker does at one node, over and over until it is dropped.
type Attack = fn(Arc<Cluster>, usize) -> futures::future::BoxFuture<'static, ()>;

const ATTACKS: [(&str, Attack); 7] = [
    ("256 connections", |cluster, node| {
        Box::pin(connections(cluster, node))
    }),
    ("2,700 headers a request", |cluster, node| {
        Box::pin(headers(cluster, node))
    }),
    ("2,000 silent handshakes", |cluster, node| {
        Box::pin(handshakes(cluster, node))
    }),
    ("1,000 unread streams", |cluster, node| {
        Box::pin(unread(cluster, node))
    }),
    ("50,000 made-up sessions", |cluster, node| {
        Box::pin(made_up(cluster, node))
    }),
    ("2,000 watches of 100 ids", |cluster, node| {
        Box::pin(watches(cluster, node))
    }),
    ("refusals by the thousand", |cluster, node| {
        Box::pin(refusals(cluster, node))
    }),
];

#[test]
#[ignore = "minutes, and its figures need a quiet machine: `make room`"]
fn others_go_on_beside_each_attack() {
    let be_nice = || rustix::process::setpriority_process(None, NICE).expect("a nicer thread");
    let attacker = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(be_nice)
        .enable_all()
        .build()
        .expect("a runtime");
    let honest = Runtime::new().expect("a runtime");
    let (theirs, other) = (Arc::new(form()), Arc::new(form()));
    println!(
        "{:26} {:>22} {:>22} {:>10} {:>12} {:>12}",
        "", "p99 beside / apart", "engage beside / apart", "refused", "memory", "of"
    );
    let mut failed = Vec::new();
    let wanted = std::env::var("ATTACK").unwrap_or_default();
    for (name, attack) in ATTACKS.into_iter().filter(|(name, _)| name.contains(&wanted)) {
        let before = memory(&theirs);
        let (mut beside, mut apart) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            beside.push(measure(&honest, &attacker, &theirs, &theirs, attack));
            apart.push(measure(&honest, &attacker, &theirs, &other, attack));
        }
        let (beside, apart) = (middle(&beside), middle(&apart));
        let taken = memory(&theirs);
        println!(
            "{name:26} {:>8.1?} / {:>8.1?} {:>8.1?} / {:>8.1?} {:>10} {:>+8} MiB {:>8} MiB",
            beside.p99,
            apart.p99,
            beside.engage,
            apart.engage,
            beside.refused,
            taken.cast_signed() - before.cast_signed(),
            taken,
        );
        let is_slow = beside.p99 > QUICK.max(apart.p99 * 2) || beside.engage > Duration::from_secs(1);
        if beside.refused > 0 || is_slow || taken > MEMORY_MIB {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "others felt these: {failed:?}");
}

fn form() -> Cluster {
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    cluster.fund("org/globex", "1000.00");
    cluster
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
    attacking.iter().for_each(tokio::task::JoinHandle::abort);
    felt
}

/// An honest agent of another organization: how long it waited for each answer, and how many calls were refused.
async fn call(cluster: &Cluster, agent: usize) -> (Vec<Duration>, usize) {
    let client = cluster
        .client_of(agent % 3, "other")
        .deadline(Duration::from_secs(5));
    let session = client
        .register(&of("globex"))
        .await
        .expect("a session")
        .session_id;
    let (mut waits, mut refused, began) = (Vec::new(), 0, Instant::now());
    for number in 1.. {
        if began.elapsed() >= WINDOW {
            break;
        }
        let asked = Instant::now();
        let answer = client.pre_exec(search(&session, number)).await;
        waits.push(asked.elapsed());
        refused += usize::from(!answer.is_ok_and(|answer| answer.verdict() == sp::Verdict::Allow));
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
        let order = cluster.pool_of(round % 3, "operator");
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

fn of(organization: &str) -> Registration {
    Registration {
        organization: organization.to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    }
}

fn hostile(cluster: &Cluster, node: usize) -> ShackleDaemonClient<tonic::transport::Channel> {
    ShackleDaemonClient::new(cluster.pool_of(node, "agent").channel())
}

fn look(session: &str) -> sp::GetSessionStateRequest {
    sp::GetSessionStateRequest {
        session_id: session.to_owned(),
        allow_stale: true,
    }
}

/// Each is used without a pause, and opened again when it is closed.
async fn connections(cluster: Arc<Cluster>, node: usize) {
    let mut held = JoinSet::new();
    for _ in 0..256 / 3 {
        let cluster = Arc::clone(&cluster);
        held.spawn(async move {
            loop {
                let mut client = hostile(&cluster, node);
                while client
                    .get_session_state(look("ses_none"))
                    .await
                    .is_err_and(|status| status.code() == tonic::Code::NotFound)
                {}
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    held.join_all().await;
}

async fn headers(cluster: Arc<Cluster>, node: usize) {
    let mut sending = JoinSet::new();
    for _ in 0..8 {
        let mut client = hostile(&cluster, node);
        sending.spawn(async move {
            loop {
                let mut request = Request::new(look("ses_none"));
                for number in 0..2_700 {
                    let key = AsciiMetadataKey::from_bytes(format!("x-{number}").as_bytes()).expect("a key");
                    request
                        .metadata_mut()
                        .insert(key, AsciiMetadataValue::from_static("v"));
                }
                let _refused = client.get_session_state(request).await;
            }
        });
    }
    sending.join_all().await;
}

async fn handshakes(cluster: Arc<Cluster>, node: usize) {
    let addresses = [cluster.endpoint(node), cluster.peer(node), cluster.http(node)];
    let mut held: Vec<TcpStream> = Vec::new();
    loop {
        held.extend(
            addresses
                .iter()
                .filter_map(|address| TcpStream::connect(address).ok()),
        );
        let over = held.len().saturating_sub(2_000 / 3);
        held.drain(..over);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A session of whoever attacks: beside other attackers it may take a while.
async fn opened(cluster: &Cluster, node: usize, who: &str, organization: &str) -> String {
    let client = cluster.client_of(node, who);
    loop {
        if let Ok(opened) = client.register(&of(organization)).await {
            return opened.session_id;
        }
    }
}

/// Questions are sent as long as there is room for them, and no answer is taken.
async fn unread(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    let mut streams = JoinSet::new();
    for _ in 0..1_000 / 3 {
        let (mut client, session) = (hostile(&cluster, node), session.clone());
        streams.spawn(async move {
            loop {
                let session = session.clone();
                let questions = futures::stream::iter((1..).map(move |number| search(&session, number)));
                let opened = client.pre_exec_stream(questions).await;
                if let Ok(answers) = opened {
                    tokio::time::sleep(WINDOW * 2).await;
                    drop(answers);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    streams.join_all().await;
}

async fn made_up(cluster: Arc<Cluster>, node: usize) {
    ask_for(cluster, node, |number| format!("ses_{:032x}", number % 50_000)).await;
}

/// A session of another organization, that of its own that is not there, and its own in turn.
async fn refusals(cluster: Arc<Cluster>, node: usize) {
    let foreign = opened(&cluster, node, "other", "globex").await;
    ask_for(cluster, node, move |_| foreign.clone()).await;
}

async fn ask_for(cluster: Arc<Cluster>, node: usize, session: impl Fn(u64) -> String) {
    let client = hostile(&cluster, node);
    let asking = (0..64).map(async |first: u64| {
        let mut client = client.clone();
        for number in (first..).step_by(64) {
            let _refused = client.pre_exec(search(&session(number), 1)).await;
        }
    });
    join_all(asking).await;
}

async fn watches(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    let mut held = JoinSet::new();
    for _ in 0..2_000 / 3 {
        let (mut client, session) = (hostile(&cluster, node), session.clone());
        held.spawn(async move {
            loop {
                let request = sp::WatchControlRequest {
                    session_ids: vec![session.clone(); 100],
                };
                if let Ok(told) = client.watch_control(request).await {
                    let mut told = told.into_inner();
                    while told.message().await.is_ok_and(|told| told.is_some()) {}
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    held.join_all().await;
}
