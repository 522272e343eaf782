//! Tests nodes and clients that are suspended and then resume with stale state.
//!
//! The issue numbers in this file refer to known bugs of the openraft library, whose conditions
//! these tests reproduce.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::Duration;

use chaos::audit_checks;
use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{self, search_call};
use haltgate_client::{Client, Registration};
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

/// Purges the log aggressively under full load while nodes lag. Entries that are waiting to be
/// applied must not be purged (issue 2116), and a former leader must not crash because of its
/// pending writes (issue 1761).
#[tokio::test(flavor = "multi_thread")]
async fn nodes_survive_suspension_during_frequent_purges() {
    let cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 200\nretained_entries = 100\n");
    cluster.set_budget("org/acme", "1000.00");
    let load_config = LoadConfig {
        agents: 48,
        pause: Duration::ZERO,
        cost_nanos: 1,
        repeat: true,
        settle: true,
    };
    let load = Load::start(&cluster, load_config);
    for round in 0..8 {
        let leader = cluster.wait_for_leader();
        let suspended = if round % 2 == 0 { leader } else { (leader + 1) % 3 };
        let observer = (suspended + 1) % 3;
        let head = || cluster.status(observer, false)?["head_sequence"].as_u64();
        signal(cluster.pid(suspended), "STOP");
        let before = cluster.wait_for("the head sequence number", head);
        cluster.wait_for("1,000 entries while the node is suspended", || {
            (head()? > before + 1_000).then_some(())
        });
        signal(cluster.pid(suspended), "CONT");
        cluster.wait_for("the node to catch up", || {
            (cluster.status(suspended, false)?["head_sequence"].as_u64()? > before + 1_000).then_some(())
        });
    }
    let calls = load.stop().await;
    for node in 0..3 {
        assert!(!cluster.has_exited(node), "{}", cluster.log_tail(node));
    }
    let status = cluster.wait_converged();
    assert!(
        status["purged_index"].as_u64() > Some(200),
        "the log should have been purged: {status}"
    );
    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    assert!(audit_checks::assert_responses_audited(&calls, &chains[0]) > 2_000);
    audit_checks::assert_retries_consistent(&calls);
    audit_checks::assert_nonces_unique(&chains[0]);
}

/// While the leader is suspended, the other nodes elect a new leader and engage a halt. When the
/// former leader resumes, it must not allow calls based on its stale state.
#[tokio::test(flavor = "multi_thread")]
async fn resumed_former_leader_respects_new_halt() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    for round in 0..3 {
        let former_leader = cluster.wait_for_leader();
        let client = cluster
            .client_on(former_leader, "agent")
            .deadline(Duration::from_secs(10));
        let session = register(&client).await;
        assert_eq!(pre_exec(&client, &session, 1).await.verdict(), sp::Verdict::Allow);
        // These futures send nothing until they are polled, which happens when the node resumes.
        let requests: Vec<_> = (2..20)
            .map(|number| (client.pre_exec(search_call(&session, number)), number))
            .collect();

        signal(cluster.pid(former_leader), "STOP");
        let others: Vec<usize> = (0..3).filter(|node| *node != former_leader).collect();
        cluster.wait_for("another leader", || {
            others.iter().find(|node| {
                cluster
                    .status(**node, false)
                    .is_some_and(|status| status["role"] == "leader")
            })
        });
        let engaged = cluster.cli_on(
            others[0],
            "admin",
            &[
                "kill",
                "engage",
                "org/acme",
                "--reason",
                "test",
                "--output",
                "json",
                "--timeout",
                "10s",
            ],
        );
        assert!(
            engaged.status.success(),
            "{}",
            String::from_utf8_lossy(&engaged.stderr)
        );
        // None of the calls that are sent as the node resumes may be allowed.
        let in_flight = futures::future::join_all(requests.into_iter().map(|(request, _)| request));
        let (responses, ()) = tokio::join!(in_flight, async { signal(cluster.pid(former_leader), "CONT") });
        for response in responses.into_iter().flatten() {
            assert_ne!(
                response.verdict(),
                sp::Verdict::Allow,
                "round {round}: {response:?}"
            );
        }
        assert_eq!(
            pre_exec(&client, &session, 30).await.reason,
            "run_halted:organization"
        );
        cluster.cli_json("admin", &["kill", "release", "org/acme", "--reason", "test over"]);
    }
    cluster.wait_converged();
}

/// Administrative reads use the Raft read index, so they are never stale during a leadership
/// transfer (issue 1749).
#[tokio::test(flavor = "multi_thread")]
async fn no_read_is_stale_while_leadership_moves() {
    let cluster = Cluster::launch(3, "");
    for round in 1..=12_u32 {
        let leader = cluster.wait_for_leader();
        let limit = format!("{round}.00");
        cluster.set_budget("org/acme", &limit);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                cluster.cli_on(
                    leader,
                    "admin",
                    &["cluster", "transfer-leader", "--timeout", "5s"],
                )
            });
            for node in 0..3 {
                let shown = cluster.cli_on(
                    node,
                    "admin",
                    &[
                        "budget",
                        "show",
                        "org/acme/budget/total",
                        "--output",
                        "json",
                        "--timeout",
                        "15s",
                    ],
                );
                assert!(
                    shown.status.success(),
                    "{}",
                    String::from_utf8_lossy(&shown.stderr)
                );
                let shown: serde_json::Value =
                    serde_json::from_slice(&shown.stdout).expect("the output should be JSON");
                assert_eq!(
                    shown["amount"],
                    limit.as_str(),
                    "node {} in round {round}",
                    node + 1
                );
            }
        });
    }
}

/// Every request gets exactly one response, even if that stays unread beyond the request's deadline.
/// A call that waited too long or can no longer be revalidated gets an error that the client can retry.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_stream_reader_receives_every_response() {
    const CALLS: u64 = 2_000;
    let cluster = Cluster::launch(3, "[limits]\ndeadline_ms = 1000\n");
    cluster.set_budget("org/acme", "1000.00");
    let follower = (cluster.wait_for_leader() + 1) % 3;
    let session = grpc_requests::register(&cluster, follower, "agent", "bot-1", None).await;
    let requests = (1..=CALLS).map(move |number| sp::PreExecRequest {
        tool_name: format!("read_{number}"),
        ..search_call(&session, number)
    });
    let channel = cluster.pool_on(follower, "agent").channel();
    let stream = ShackleDaemonClient::new(channel)
        .multiplex(futures::stream::iter(requests.map(grpc_requests::multiplexed)))
        .await;
    let mut responses = stream.expect("the stream should open").into_inner();
    cluster.wait_converged();
    // Stop reading for twice the request deadline.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut answered = Vec::new();
    for _ in 0..CALLS {
        let response = responses
            .message()
            .await
            .expect("the stream should not fail")
            .expect("the stream should not end");
        match &response.result {
            Some(sp::multiplex_response::Result::Error(error)) => {
                assert_eq!(
                    tonic::Code::from(error.grpc_code),
                    tonic::Code::Unavailable,
                    "{error:?}"
                );
            }
            _ => assert!(grpc_requests::is_allow(&response), "{response:?}"),
        }
        answered.push(response.correlation_id);
    }
    answered.sort_unstable();
    assert_eq!(answered, Vec::from_iter(1..=CALLS));
}

async fn register(client: &Client) -> String {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    client
        .register(&registration)
        .await
        .expect("the session should be registered")
        .session_id
}

async fn pre_exec(client: &Client, session: &str, number: u64) -> sp::PreExecResponse {
    client
        .pre_exec(search_call(session, number))
        .await
        .expect("the call should receive a verdict")
}
