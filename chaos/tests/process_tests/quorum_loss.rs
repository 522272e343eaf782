//! Tests that a node without a quorum allows nothing and rejects requests quickly.

use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use chaos::grpc_requests::search_call;
use haltgate_client::{Call, Registration, RunError, ToolOutput, UNAVAILABLE};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use tonic::Code;

/// Each node in turn is the only survivor. The failed calls must not open the session's circuit
/// breaker, which would keep blocking the session after the cluster has recovered.
#[tokio::test(flavor = "multi_thread")]
async fn node_without_quorum_fails_fast_and_trips_no_breaker() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let guarded = cluster
        .client("agent")
        .guarded(&registration)
        .await
        .expect("the session should be registered");
    let session = guarded.session().to_owned();

    for survivor in 0..3 {
        for node in (0..3).filter(|node| *node != survivor) {
            cluster.kill(node);
        }
        let pool = cluster.pool_on(survivor, "agent");
        let request = |number: u64| search_call(&session, number);
        // The first calls may wait for an election. Later calls are rejected immediately.
        let mut client = ShackleDaemonClient::new(pool.channel());
        let mut consecutive_fast = 0;
        for number in 0..20 {
            let started = Instant::now();
            let status = client
                .pre_exec(request(1_000 + number))
                .await
                .expect_err("a call without a quorum should fail");
            assert_eq!(status.code(), Code::Unavailable, "{status:?}");
            let detail =
                haltgate_client::error_detail(&status).expect("the status should have an error detail");
            assert_eq!(detail.code, "DAEMON_UNAVAILABLE");
            assert!(
                started.elapsed() < Duration::from_secs(5),
                "too slow: took {:?}",
                started.elapsed()
            );
            consecutive_fast = if started.elapsed() < Duration::from_millis(500) {
                consecutive_fast + 1
            } else {
                0
            };
        }
        assert!(
            consecutive_fast >= 10,
            "only the last {consecutive_fast} of 20 rejections were fast"
        );

        // The client library turns the error into a denial, and does not run the tool.
        let result = guarded
            .run(Call::new("search", serde_json::json!({})), |_| async {
                Ok::<_, std::fmt::Error>(ToolOutput::new(()))
            })
            .await;
        match result {
            Err(RunError::Denied { reason, .. }) => assert_eq!(reason, UNAVAILABLE),
            other => panic!("{other:?}"),
        }
        for node in (0..3).filter(|node| *node != survivor) {
            cluster.start(node);
        }
        cluster.wait_converged();
    }

    let state = cluster.cli_json("admin", &["session", "show", &session]);
    assert_eq!(state["circuit"], "closed", "{state}");
    assert_eq!(state["status"], "active", "{state}");
    let result = guarded
        .run(Call::new("search", serde_json::json!({})), |_| async {
            Ok::<_, std::fmt::Error>(ToolOutput::new(()))
        })
        .await;
    assert!(result.is_ok(), "{result:?}");
}

/// Reads a stream to its end, and returns its final status and the time at which it ended.
async fn wait_for_end<T>(mut stream: tonic::Streaming<T>) -> (tonic::Status, Instant) {
    loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            Ok(None) => {
                return (
                    tonic::Status::ok("the stream ended without an error"),
                    Instant::now(),
                );
            }
            Err(status) => return (status, Instant::now()),
        }
    }
}

/// Sends one request on a new `Multiplex` stream, and returns the code of its result.
async fn multiplexed_code(
    mut agent: ShackleDaemonClient<tonic::transport::Channel>,
    request: sp::MultiplexRequest,
) -> Result<Code, tonic::Status> {
    let mut responses = agent.multiplex(tokio_stream::once(request)).await?.into_inner();
    match responses.message().await?.and_then(|response| response.result) {
        Some(sp::multiplex_response::Result::Error(error)) => Ok(error.grpc_code.into()),
        _ => Ok(Code::Ok),
    }
}

/// When the leader detects that it has lost its quorum, it must immediately fail all in-flight
/// calls, halts and streams, regardless of their deadlines.
#[tokio::test(flavor = "multi_thread")]
async fn quorum_loss_fails_in_flight_requests_and_streams() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    let session = chaos::grpc_requests::register(&cluster, 0, "agent", "bot-1", None).await;
    // Open one stream of each kind on the leader.
    let leader = cluster.wait_for_leader();
    let agent = cluster.pool_on(leader, "agent");
    let session_ids = vec![session.clone()];
    let control = ShackleDaemonClient::new(agent.channel())
        .watch_control(sp::WatchControlRequest { session_ids })
        .await;
    let approver = cluster.pool_on(leader, "approver");
    let approvals = ApprovalsClient::new(approver.channel())
        .watch(admin::ApprovalsWatchRequest::default())
        .await;
    let auditor = cluster.pool_on(leader, "cluster_auditor");
    let entries = AuditClient::new(auditor.channel())
        .stream(audit::AuditStreamRequest {
            follow: true,
            ..Default::default()
        })
        .await;
    let streams = [
        (
            "Audit.Stream",
            tokio::spawn(wait_for_end(
                entries.expect("the stream should open").into_inner(),
            )),
        ),
        (
            "WatchControl",
            tokio::spawn(wait_for_end(
                control.expect("the stream should open").into_inner(),
            )),
        ),
        (
            "Approvals.Watch",
            tokio::spawn(wait_for_end(
                approvals.expect("the stream should open").into_inner(),
            )),
        ),
    ];
    for node in (0..3).filter(|node| *node != leader) {
        cluster.kill(node);
    }
    let killed = Instant::now();
    // Send a call and a halt (a kill switch request) every 50 ms, so that some arrive before the
    // leader detects the loss and some after.
    let mut requests = tokio::task::JoinSet::new();
    for number in 0..30_u64 {
        let mut agent = ShackleDaemonClient::new(cluster.pool_on(leader, "agent").channel());
        let mut operator = HaltsClient::new(cluster.pool_on(leader, "operator").channel());
        let session = session.clone();
        requests.spawn(async move {
            tokio::time::sleep(Duration::from_millis(number * 50)).await;
            let started = Instant::now();
            let mut call = tonic::Request::new(search_call(&session, number + 1));
            call.set_timeout(Duration::from_secs(12));
            let mut halt = tonic::Request::new(admin::HaltsEngageRequest {
                request_id: haltgate_client::request_id(),
                scope: "org/acme".to_owned(),
                mode: admin::HaltMode::Halt.into(),
                reason: "test".to_owned(),
                ..admin::HaltsEngageRequest::default()
            });
            halt.set_timeout(Duration::from_secs(12));
            let streamed = sp::MultiplexRequest {
                timeout_ms: 12_000,
                ..chaos::grpc_requests::multiplexed(search_call(&session, number + 100))
            };
            let streamed = multiplexed_code(agent.clone(), streamed);
            let (call, streamed, halt) = tokio::join!(agent.pre_exec(call), streamed, operator.engage(halt));
            let codes = [
                streamed.unwrap_or_else(|status| status.code()),
                call.expect_err("the call should fail").code(),
                halt.expect_err("the halt should fail").code(),
            ];
            (started.elapsed(), codes)
        });
    }
    let responses = requests.join_all().await;
    let slowest = responses.iter().map(|(took, _)| *took).max().unwrap_or_default();
    println!(
        "slowest response: {slowest:?}; all responses arrived {:?} after the kill",
        killed.elapsed()
    );
    assert!(
        responses
            .iter()
            .all(|(_, codes)| *codes == [Code::Unavailable; 3]),
        "{responses:?}"
    );
    assert!(
        slowest < Duration::from_secs(3),
        "a request took {slowest:?} to fail"
    );

    // Streams must end with an error, so that subscribers know that they no longer receive events.
    for (name, stream) in streams {
        let ended = tokio::time::timeout(Duration::from_secs(10), stream).await;
        let (status, ended_at) = ended
            .unwrap_or_else(|_| panic!("{name} did not end"))
            .expect("the stream task should not panic");
        assert_eq!(status.code(), Code::Unavailable, "{name}: {status:?}");
        assert!(
            ended_at - killed < Duration::from_secs(5),
            "{name} ended {:?} after the quorum was lost",
            ended_at - killed
        );
    }

    cluster.wait_for("the node to report no leader", || {
        (cluster.status(leader, false)?["leader_id"] == 0).then_some(())
    });
    assert_eq!(cluster.metric(leader, "haltgate_raft_has_leader"), Some(0.0));
}
