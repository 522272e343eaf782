//! What one agent, or one operator, sends at its largest and all at once: the cluster goes on deciding, and
//! the kill switch answers within a second.

#![expect(
    clippy::expect_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, signal};
use chaos::grpc_ops::{engage, large_guard, register, search};
use client::{Client, nonce, request_id};
use tokio::task::JoinSet;
use wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use wire::proto::shackle::v1 as sp;

/// Held calls of one agent, each with parameters as large as a call may bring.
const HELD: usize = 400;
const PAD: usize = 60_000;
/// Guards of one organization, each nearly as large as a message.
const GUARDS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_calls_and_guards_at_once_stop_nobody() {
    // The guards are sent once each, by a generated client.
    let cluster = Cluster::form(
        3,
        "[cluster]\nrequire_signed_commands = false\n\
         [limits]\nregisters_per_second_per_address = 0\ncalls_per_second_per_session = 0\ncalls_per_second_per_identity = 0\n",
    );
    cluster.fund("org/acme", "1000000.00");
    let client = cluster.client("agent").deadline(Duration::from_secs(20));
    let mut sessions = Vec::new();
    for _ in 0..HELD {
        sessions.push(register(&cluster, 0, "agent", "bot-1", None).await);
    }
    let usual = register(&cluster, 1, "agent", "bot-1", None).await;

    let mut flood = JoinSet::new();
    for session in sessions {
        let client = cluster.client("agent").deadline(Duration::from_secs(20));
        flood.spawn(async move { drop(client.pre_exec(opaque(&session)).await) });
    }
    let operator = GuardsClient::new(cluster.pool_on(0, "cluster_operator").channel());
    for number in 0..GUARDS {
        let mut operator = operator.clone();
        flood.spawn(async move { drop(operator.put(large_guard(number)).await) });
    }
    // Its followers stand still for a moment meanwhile: what waits piles up behind them.
    let leader = cluster.leader();
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    followers
        .iter()
        .for_each(|node| signal(cluster.pid(*node), "STOP"));
    tokio::time::sleep(Duration::from_millis(800)).await;
    followers
        .iter()
        .for_each(|node| signal(cluster.pid(*node), "CONT"));

    let mut slowest = Duration::ZERO;
    let mut round = 0;
    while !flood.is_empty() || round < 3 {
        slowest = slowest.max(engage(&cluster, round).await);
        round += 1;
        while flood.try_join_next().is_some() {}
    }
    println!("{round} engagements, the slowest {slowest:?}");
    assert!(slowest < Duration::from_secs(1), "kill engage took {slowest:?}");

    // Calls go on, and every node applies.
    let asked = Instant::now();
    let response = plain(&client, &usual, 1).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
    cluster.wait_converged();
    for node in 0..3 {
        let status = cluster.status(node, false).expect("a status");
        assert_eq!(status["ready"], true, "{status}");
    }
    // It travelled, and is refused where it would be read with every call.
    let put = async |_| {
        let mut tenant = GuardsClient::new(cluster.pool_on(0, "operator").channel());
        tenant
            .put(large_guard(GUARDS))
            .await
            .expect_err("a guard of 0.85 MB")
            .code()
    };
    let mut codes = futures::future::join_all([1, 2].map(put)).await;
    // Of a tenant one such is heard, and the next some seconds later; its halts are at once.
    codes.sort_by_key(|code| i32::from(*code));
    assert_eq!(codes, [tonic::Code::InvalidArgument, tonic::Code::Unavailable]);
    assert!(engage(&cluster, 0).await < Duration::from_secs(1));
}

fn opaque(session: &str) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: 1,
        tool_name: "pay".to_owned(),
        params_json: format!("{{\"context\":\"opaque\",\"pad\":\"{}\"}}", "x".repeat(PAD)).into_bytes(),
        estimated_cost_nanos: Some(1),
        nonce: nonce(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    }
}

async fn plain(client: &Client, session: &str, number: u64) -> sp::PreExecResponse {
    let request = sp::PreExecRequest {
        request_id: request_id(),
        ..search(session, number)
    };
    client.pre_exec(request).await.expect("a verdict")
}
