//! Sends many maximum-size calls and guards (policy configurations) at once. The cluster must keep
//! returning verdicts, and the kill switch must respond within a second.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{engage, large_guard, register, search_call};
use haltgate_client::{Client, nonce, request_id};
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::shackle::v1 as sp;
use tokio::task::JoinSet;

/// The number of pending calls, each with parameters close to the size limit.
const PENDING_CALLS: usize = 400;
const PADDING_BYTES: usize = 60_000;
/// The number of guards, each close to the message size limit.
const GUARDS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn large_calls_and_guards_do_not_block_cluster() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000000.00");
    let client = cluster.client("agent").deadline(Duration::from_secs(20));
    let mut sessions = Vec::new();
    for _ in 0..PENDING_CALLS {
        sessions.push(register(&cluster, 0, "agent", "bot-1", None).await);
    }
    let normal_session = register(&cluster, 1, "agent", "bot-1", None).await;

    let mut flood = JoinSet::new();
    for session in sessions {
        let client = cluster.client("agent").deadline(Duration::from_secs(20));
        flood.spawn(async move { drop(client.pre_exec(large_opaque_call(&session)).await) });
    }
    let operator = GuardsClient::new(cluster.pool_on(0, "cluster_operator").channel());
    for number in 0..GUARDS {
        let mut operator = operator.clone();
        flood.spawn(async move { drop(operator.put(large_guard(number)).await) });
    }
    // Suspend the followers briefly, so that commands queue up at the leader.
    let leader = cluster.wait_for_leader();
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
    println!("engaged {round} halts; the slowest took {slowest:?}");
    assert!(slowest < Duration::from_secs(1), "kill engage took {slowest:?}");

    // Normal calls still succeed, and every node keeps applying entries.
    let started = Instant::now();
    let response = normal_call(&client, &normal_session, 1).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    println!("a normal call took {:?}", started.elapsed());
    cluster.wait_converged();
    for node in 0..3 {
        let status = cluster
            .status(node, false)
            .expect("the node should return its status");
        assert_eq!(status["ready"], true, "{status}");
    }
    // Send two more large guards at the same time, as the operator of one organization (a tenant).
    // An oversized guard is replicated but then rejected, because reading it would slow down every
    // call.
    let put = async |_| {
        let mut tenant = GuardsClient::new(cluster.pool_on(0, "operator").channel());
        tenant
            .put(large_guard(GUARDS))
            .await
            .expect_err("a guard of 0.85 MB should be rejected")
            .code()
    };
    let mut codes = futures::future::join_all([1, 2].map(put)).await;
    // A tenant may send only one such request every few seconds. Its halts are not delayed by that
    // limit.
    codes.sort_by_key(|code| i32::from(*code));
    assert_eq!(codes, [tonic::Code::InvalidArgument, tonic::Code::Unavailable]);
    assert!(engage(&cluster, 0).await < Duration::from_secs(1));
}

/// Returns a large call that requires approval, so that the nodes have to store its parameters. The
/// parameter `"context":"opaque"` is what makes the call require approval.
fn large_opaque_call(session: &str) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: 1,
        tool_name: "pay".to_owned(),
        params_json: format!(
            "{{\"context\":\"opaque\",\"pad\":\"{}\"}}",
            "x".repeat(PADDING_BYTES)
        )
        .into_bytes(),
        estimated_cost_nanos: Some(1),
        nonce: nonce(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    }
}

async fn normal_call(client: &Client, session: &str, number: u64) -> sp::PreExecResponse {
    let request = sp::PreExecRequest {
        request_id: request_id(),
        ..search_call(session, number)
    };
    client
        .pre_exec(request)
        .await
        .expect("the call should receive a verdict")
}
