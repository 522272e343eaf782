//! Tests of denial-of-service protection. A client that floods the node, stays idle or sends
//! incomplete requests must neither starve other clients nor fill the log.
//!
//! An agent calls the PreExec RPC to get a verdict before a tool call, and PostExec to report the
//! outcome. Operators must be able to engage a halt under any load. Identities that start with
//! `org/` belong to a tenant, and those that start with `cluster/` belong to the operators of the
//! cluster.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::{Duration, Instant};

use haltgate_protocol::admin::budget::set_request;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::peer_client::PeerClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_protocol::{Code, RpcError};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code as GrpcCode, Request, Status};
use tonic_prost::ProstCodec;

use crate::fixture::{BoxError, TestNode, call};
use crate::multiplex::multiplexed;

/// Returns the error code of a failed call. Panics if the call succeeded.
fn code<T: std::fmt::Debug>(response: Result<T, Status>) -> Code {
    RpcError::from_status(&response.unwrap_err()).code
}

async fn get_state(agent: &mut ShackleDaemonClient<Channel>, session: &str) -> Result<(), Status> {
    let request = shackle::GetSessionStateRequest {
        session_id: session.to_owned(),
        ..Default::default()
    };
    agent.get_session_state(request).await.map(drop)
}

fn report(session: &str, call_number: u64) -> shackle::PostExecNotification {
    shackle::PostExecNotification {
        session_id: session.to_owned(),
        call_number,
        ..Default::default()
    }
}

fn end_session_request(session: &str) -> shackle::EndSessionRequest {
    shackle::EndSessionRequest {
        session_id: session.to_owned(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_session_writes_no_log_entry() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    node.fund_and_register(&mut agent).await.unwrap();
    let before = node.state_hash().await.unwrap();
    for number in 1..=50 {
        let unknown = format!("ses_{number}");
        let wait_request = shackle::WaitApprovalRequest {
            session_id: unknown.clone(),
            approval_id: "apr_1".to_owned(),
        };
        let heartbeat = shackle::Heartbeat {
            session_id: unknown.clone(),
            ..Default::default()
        };
        let watch = shackle::WatchControlRequest {
            session_ids: vec![unknown.clone()],
        };
        let codes = [
            code(agent.pre_exec(call(&unknown, number)).await),
            code(agent.post_exec(report(&unknown, number)).await),
            code(agent.end_session(end_session_request(&unknown)).await),
            code(agent.wait_approval(wait_request).await.map(drop)),
            code(agent.heartbeat(heartbeat).await),
            code(agent.watch_control(watch).await.map(drop)),
            code(get_state(&mut agent, &unknown).await),
        ];
        assert_eq!(codes, [Code::SessionNotFound; 7]);
    }
    assert_eq!(node.state_hash().await.unwrap(), before);
    node.stop().await;
}

/// Failing requests consume CPU time that other clients need, so the node delays its responses to
/// them. All requests in this test share one connection, as they might if a proxy served several
/// agents.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_mostly_causes_errors_is_throttled() {
    const REQUESTS: usize = 1_000;
    let node = TestNode::start("").await.unwrap();
    let agent = node.agent().await.unwrap();
    let calls = (0..REQUESTS).map(async |_| {
        let (mut agent, start) = (agent.clone(), Instant::now());
        let rejected = get_state(&mut agent, "none").await.unwrap_err();
        assert_eq!(
            RpcError::from_status(&rejected).code,
            Code::SessionNotFound,
            "{rejected:?}"
        );
        start.elapsed()
    });
    let latencies = futures::future::join_all(calls).await;
    // The first 100 errors are returned immediately, as are another 100 for each elapsed second.
    let delayed = latencies
        .iter()
        .filter(|latency| **latency >= Duration::from_millis(100));
    assert!(
        delayed.count() >= REQUESTS / 2,
        "too few responses were delayed: {latencies:?}"
    );
    node.stop().await;
}

/// The limit applies neither to cluster operators nor to commands that engage a halt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_admin_commands_are_rate_limited() {
    let node = TestNode::start("").await.unwrap();
    // Sends 300 budget commands at once, and returns how many of them were rate limited.
    let fund = async |identity: &str| {
        let channel = node.connect(identity).await.unwrap();
        let calls = (0..300).map(async |number| {
            let set = set_request(format!("{number}"), "org/acme/own/budget/total", "1");
            BudgetsClient::new(channel.clone()).set(set).await.map(drop)
        });
        let responses = futures::future::join_all(calls).await;
        let limited = responses.into_iter().filter_map(Result::err);
        limited
            .filter(|status| RpcError::from_status(status).code == Code::RateLimited)
            .count()
    };
    let limited = fund("org/acme/operator/olga").await;
    assert!(limited > 50, "only {limited} of 300 commands were rate limited");
    assert_eq!(fund("cluster/admin/root").await, 0);
    let mut halts = HaltsClient::new(node.connect("org/acme/operator/olga").await.unwrap());
    for number in 0..150 {
        let engage = admin::HaltsEngageRequest {
            request_id: format!("stop-{number}"),
            scope: "org/acme".to_owned(),
            reason: "stray".to_owned(),
            ..Default::default()
        };
        halts.engage(engage).await.unwrap();
    }
    node.stop().await;
}

/// A tenant's user may engage a burst of 20 halts, and 20 per second after that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_halt_commands_are_paced() {
    let node = TestNode::start("").await.unwrap();
    let channel = node.connect("org/acme/operator/olga").await.unwrap();
    let start = Instant::now();
    let calls = (0..400).map(async |number| {
        let engage = admin::HaltsEngageRequest {
            request_id: format!("stop-{number}"),
            scope: "org/acme".to_owned(),
            reason: "stray".to_owned(),
            ..Default::default()
        };
        HaltsClient::new(channel.clone()).engage(engage).await
    });
    let responses = futures::future::join_all(calls).await;
    let (accepted, rejected): (Vec<_>, Vec<_>) = responses.into_iter().partition(Result::is_ok);
    // Allow the burst of 20, one more for every 50 ms, and a margin of two.
    let max = 22 + usize::try_from(start.elapsed().as_millis() / 50).unwrap();
    assert!(
        (20..=max).contains(&accepted.len()),
        "{} halts were accepted, but expected 20 to {max}",
        accepted.len()
    );
    assert!(
        rejected
            .into_iter()
            .all(|result| code(result) == Code::DaemonUnavailable)
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_new_sessions_is_not_limited() {
    let node = TestNode::start("").await.unwrap();
    let agent = node.agent().await.unwrap();
    let register = async |_| agent.clone().register(shackle::RegisterRequest::default()).await;
    futures::future::try_join_all((0..800).map(register))
        .await
        .unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_stream_does_not_block_other_calls() {
    const REQUESTS: u64 = 5_000;
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    // Let the cluster assign the numbers, because more calls are in flight than a session's window holds.
    let requests = Vec::from_iter((1..=REQUESTS).map(|number| {
        multiplexed(shackle::PreExecRequest {
            request_id: format!("call-{number}"),
            call_number: 0,
            ..call(&session, number)
        })
    }));
    let mut responses = agent
        .multiplex(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    // Unary calls on the same connection succeed both before and while the responses are read.
    for number in 1..=REQUESTS {
        if number % 100 == 1 {
            get_state(&mut agent, &session).await.unwrap();
        }
        let result = responses.message().await.unwrap().unwrap().result;
        assert!(
            matches!(result, Some(shackle::multiplex_response::Result::PreExec(_))),
            "{result:?}"
        );
    }
    node.stop().await;
}

/// Starts calls that send their headers but never send a message.
async fn start_incomplete_calls(
    node: &TestNode,
    identity: &str,
    calls: usize,
) -> Result<JoinSet<Result<(), Status>>, BoxError> {
    let channel = node.connect(identity).await?;
    let mut tasks = JoinSet::new();
    for _ in 0..calls {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        tasks.spawn(async move {
            grpc.ready().await.unwrap();
            let codec: ProstCodec<shackle::PreExecRequest, shackle::PreExecResponse> = ProstCodec::default();
            let path = PathAndQuery::from_static("/shackle.v1.ShackleDaemon/PreExec");
            let no_message = Request::new(tokio_stream::pending());
            grpc.client_streaming(no_message, path, codec).await.map(drop)
        });
    }
    Ok(tasks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_calls_use_no_quota_and_time_out() {
    let node = TestNode::start("[limits]\nin_flight = 8\n").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let start = Instant::now();
    let mut incomplete = start_incomplete_calls(&node, "org/globex/agent/bot-1", 50)
        .await
        .unwrap();
    let mut number = 0;
    while !incomplete.is_empty() {
        number += 1;
        agent.pre_exec(call(&session, number)).await.unwrap();
        while let Some(ended) = incomplete.try_join_next() {
            assert_eq!(ended.unwrap().unwrap_err().code(), GrpcCode::Unavailable);
        }
        assert!(
            start.elapsed() < Duration::from_secs(15),
            "{} incomplete calls are still open",
            incomplete.len()
        );
    }
    println!("the incomplete calls timed out after {:?}", start.elapsed());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_streams_leave_capacity_for_other_tenants() {
    let node = TestNode::start("[limits]\nconnections = 32\n").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let watch = || shackle::WatchControlRequest {
        session_ids: vec![session.clone()],
    };
    let (mut streams, mut rejected) = (Vec::new(), None);
    for _ in 0..32 {
        match agent.watch_control(watch()).await {
            Ok(stream) => streams.push(stream),
            Err(status) => rejected = Some(status),
        }
    }
    let rejected = rejected.unwrap();
    assert_eq!(RpcError::from_status(&rejected).code, Code::DaemonUnavailable);
    assert!(streams.len() > 1, "only {} streams were accepted", streams.len());
    let mut other = ShackleDaemonClient::new(node.connect("org/acme/agent/bot-1").await.unwrap());
    assert!(
        other.watch_control(watch()).await.is_err(),
        "the quota must apply to the identity across connections"
    );
    let approver = node.connect("org/globex/approver/ada").await.unwrap();
    let mut approver = admin::approvals_client::ApprovalsClient::new(approver);
    approver
        .watch(admin::ApprovalsWatchRequest::default())
        .await
        .unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_session_ids_are_watched_once() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let watch = shackle::WatchControlRequest {
        session_ids: vec![session; 100],
    };
    let mut responses = agent.watch_control(watch).await.unwrap().into_inner();
    let mut next = async || responses.message().await.unwrap().unwrap().kind();
    assert_eq!(next().await, shackle::ControlKind::Ready);
    let mut halts = HaltsClient::new(node.connect("org/acme/admin/ann").await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "runaway".to_owned(),
        ..Default::default()
    };
    halts.engage(engage).await.unwrap();
    assert_eq!(next().await, shackle::ControlKind::Halt);
    let release = admin::HaltsReleaseRequest {
        request_id: "go".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "over".to_owned(),
        ..Default::default()
    };
    halts.release(release).await.unwrap();
    // If the session were watched more than once, this event would be another `Halt`.
    assert_eq!(next().await, shackle::ControlKind::Resume);
    node.stop().await;
}

/// Opens `count` connections from the address `from` and sends nothing on them.
async fn idle_connections(from: &str, to: std::net::SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut idle_connections = Vec::new();
    for _ in 0..count {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
        idle_connections.push(socket.connect(to).await.unwrap());
    }
    idle_connections
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_block_probes_operators_or_peers() {
    let node = TestNode::start("").await.unwrap();
    let addresses = node.server.as_ref().unwrap().addresses();
    let mut idle = idle_connections("127.0.0.2", addresses.http, 200).await;
    for path in ["/livez", "/readyz", "/metrics"] {
        assert!(node.http_get(path).unwrap().starts_with("HTTP/1.1 200"), "{path}");
    }
    // Start more handshakes than the listener allows, from two addresses.
    for from in ["127.0.0.2", "127.0.0.3"] {
        idle.extend(idle_connections(from, addresses.grpc, 400).await);
    }
    // Then connect from more addresses than the listener has handshake slots.
    for host in 0..600 {
        let from = format!("127.1.{}.{}", host / 250, host % 250 + 1);
        idle.extend(idle_connections(&from, addresses.grpc, 1).await);
    }
    let start = Instant::now();
    let mut halts = HaltsClient::new(node.connect("cluster/operator/omar").await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "global".to_owned(),
        reason: "flood".to_owned(),
        ..Default::default()
    };
    halts.engage(engage).await.unwrap();
    let took = start.elapsed();
    println!("engaged {took:?} after the first byte");
    assert!(took < Duration::from_secs(2), "engaging a halt took {took:?}");
    // A peer that restarts during such a flood can also connect.
    for from in ["127.0.0.2", "127.0.0.3"] {
        idle.extend(idle_connections(from, addresses.peer, 400).await);
    }
    let start = Instant::now();
    let peer_cert = node.authority.issue("node/2").unwrap();
    let channel = node
        .connect_to(addresses.peer.port(), Some(&peer_cert))
        .await
        .unwrap();
    let sender = peer::Sender {
        node: "2".to_owned(),
        ..Default::default()
    };
    let hello = peer::HelloRequest {
        sender: Some(sender),
        ..Default::default()
    };
    PeerClient::new(channel).hello(hello).await.unwrap();
    assert!(
        start.elapsed() < Duration::from_secs(2),
        "the peer needed {:?} to connect",
        start.elapsed()
    );
    // The first connections have been idle for a second, so the node has closed them.
    let mut probe = idle.remove(0);
    let mut received = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(1), probe.read_to_end(&mut received));
    assert!(
        ended.await.is_ok(),
        "the node must close an idle connection to the probe port"
    );
    drop(idle);
    node.stop().await;
}
