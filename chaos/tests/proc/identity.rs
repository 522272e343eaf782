//! A certificate of another agent, organization or role, or none: refused on every RPC, the victim unchanged.

#![expect(
    clippy::expect_used,
    clippy::panic,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, WAIT_TIMEOUT, haltgate};
use chaos::grpc_ops::{register, search};
use client::{Registration, request_id};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Status};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use wire::proto::haltgate::admin::v1::cluster_client::ClusterClient;
use wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::haltgate::admin::v1::sessions_client::SessionsClient;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_client::AuditClient;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

/// Who else may not: certificates that have no business with bot-1's session, by RPC.
struct Row {
    rpc: &'static str,
    refused: &'static [&'static str],
}

const NOT_AN_AGENT_OF_IT: &[&str] = &[
    "agent2",
    "other",
    "sidecar",
    "operator",
    "approver",
    "auditor",
    "cluster_operator",
    "cluster_auditor",
    "admin",
];
const NO_OPERATOR_OF_IT: &[&str] = &[
    "agent",
    "agent2",
    "other",
    "sidecar",
    "approver",
    "auditor",
    "cluster_auditor",
];
const NO_ADMIN: &[&str] = &[
    "agent",
    "agent2",
    "other",
    "sidecar",
    "operator",
    "approver",
    "auditor",
    "cluster_operator",
    "cluster_auditor",
];
const NO_AUDITOR: &[&str] = &["agent", "agent2", "other", "sidecar", "operator", "approver"];

const ROWS: &[Row] = &[
    Row {
        rpc: "Register",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "Resume",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "PreExec",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "PostExec",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "Heartbeat",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "GetSessionState",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "EndSession",
        refused: NOT_AN_AGENT_OF_IT,
    },
    Row {
        rpc: "Halts.Engage",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Halts.Release",
        refused: NO_ADMIN,
    },
    Row {
        rpc: "Budgets.Set",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Budgets.Grant",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Guards.Put",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Sessions.ResetCircuit",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Sessions.Pause",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Sessions.Resume",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Sessions.Terminate",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Cluster.Remove",
        refused: NO_OPERATOR_OF_IT,
    },
    Row {
        rpc: "Audit.GetEntry",
        refused: NO_AUDITOR,
    },
    Row {
        rpc: "Audit.Stream",
        refused: NO_AUDITOR,
    },
];

#[tokio::test(flavor = "multi_thread")]
async fn who_may_not_is_refused_on_every_rpc_and_the_victim_is_unchanged() {
    let cluster = Cluster::form(3, "[limits]\nregisters_per_second_per_address = 0\n");
    cluster.fund("org/acme", "5.00");
    cluster.fund("org/globex", "5.00");
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let agent = cluster.client("agent").deadline(Duration::from_secs(5));
    let session = agent.register(&registration).await.expect("the session should be registered").session_id;
    let call = sp::PreExecRequest {
        session_id: session.clone(),
        call_number: 1,
        tool_name: "search".to_owned(),
        params_json: b"{}".to_vec(),
        nonce: 1,
        ..sp::PreExecRequest::default()
    };
    agent.pre_exec(call).await.expect("a verdict");
    let victim = || {
        (
            cluster.json("admin", &["session", "show", &session]),
            cluster.json("admin", &["budget", "show", "org/acme"]),
            cluster.json("admin", &["guard", "show", "org/acme"]),
            cluster.json("admin", &["kill", "list"]),
        )
    };
    let before = victim();

    for row in ROWS {
        for caller in row.refused {
            let channel = cluster
                .pool_on(usize::from(row.rpc.len() % 3 == 0), caller)
                .channel();
            let status = attempt(row.rpc, channel, &session)
                .await
                .err()
                .unwrap_or_else(|| panic!("{caller} was let through on {}", row.rpc));
            let detail = client::error_detail(&status).expect("a detail");
            // Another organization's session is answered like one that is not there.
            let told = match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => "AUTHENTICATION_FAILED",
                _ => "SESSION_NOT_FOUND",
            };
            assert_eq!(detail.code, told, "{caller} on {}: {status:?}", row.rpc);
        }
        // No certificate at all: there is no connection.
        let status = attempt(row.rpc, without_certificate(&cluster), &session)
            .await
            .expect_err("no certificate");
        assert!(client::error_detail(&status).is_none(), "{}: {status:?}", row.rpc);
    }
    assert_eq!(victim(), before);
}

/// Somebody's command is answered; who is revoked is not even let in.
fn may(cluster: &Cluster, node: usize, caller: &str) -> bool {
    let listed = cluster.cli_on(node, caller, &["kill", "list", "--timeout", "1s"]);
    listed.status.success()
}

/// Whether a new call of bot-1 is decided through a node.
async fn decides(cluster: &Cluster, node: usize, session: &str) -> Result<(), Status> {
    static NEXT: AtomicU64 = AtomicU64::new(10);
    let call = search(session, NEXT.fetch_add(1, Ordering::Relaxed));
    let mut agent = ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
    agent.pre_exec(call).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_revoked_is_out_on_every_node_through_failover_and_restart() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    // Somebody who could undo it, beside those who could not.
    cluster.issue("admin2", "cluster/admin/ann");
    let people = [
        ("approver", "org/acme/approver/ada"),
        ("cluster_operator", "cluster/operator/omar"),
        ("admin2", "cluster/admin/ann"),
    ];
    let mut streams = Vec::new();
    for node in 0..3 {
        assert!(
            people.iter().all(|(caller, _)| may(&cluster, node, caller)),
            "node {node}"
        );
        let session_ids = vec![session.clone()];
        let pool = cluster.pool_on(node, "agent");
        let mut agent = ShackleDaemonClient::new(pool.channel());
        let watch = agent.watch_control(sp::WatchControlRequest { session_ids }).await;
        streams.push((pool, watch.expect("a stream").into_inner()));
    }
    for (_, identity) in people.into_iter().chain([("agent", "org/acme/agent/bot-1")]) {
        let revoked = cluster.json("admin", &["identity", "revoke", identity, "--reason", "stolen"]);
        assert_eq!(revoked["confirmed_by_all"], true, "{revoked}");
    }
    let answered = Instant::now();
    for (_pool, mut stream) in streams {
        while let Ok(message) = stream.message().await {
            assert!(message.is_some(), "it ended without a word");
        }
    }
    println!(
        "streams on all nodes ended {:?} after the answer",
        answered.elapsed()
    );
    assert!(answered.elapsed() < Duration::from_millis(1_500));

    let out = async |cluster: &Cluster| {
        for node in (0..3).filter(|node| cluster.is_running(*node)) {
            assert!(may(cluster, node, "admin"), "node {node} answers");
            let (caller, _) = people[node % people.len()];
            assert!(!may(cluster, node, caller), "{caller} on node {node}");
            assert!(decides(cluster, node, &session).await.is_err(), "node {node}");
        }
    };
    out(&cluster).await;
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.leader();
    out(&cluster).await;
    // Who is revoked while a node is away is told which one did not hear it.
    let revoked = cluster.json(
        "admin",
        &["identity", "revoke", "org/acme/auditor/aki", "--reason", "stolen"],
    );
    assert_eq!(revoked["confirmed_by_all"], false, "{revoked}");
    let missing = revoked["not_confirmed_by"].as_array().expect("its nodes");
    assert_eq!(missing.len(), 1, "{revoked}");
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start(node));
    cluster.leader();
    out(&cluster).await;
}

/// A leader whose certificate was stolen: the others elect another, and nothing is decided through it.
#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_node_neither_leads_nor_forwards() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let lost = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|node| *node != lost).collect();
    let identity = format!("node/{}", lost + 1);
    let order = |cluster: &Cluster, act: &str, reason: &str| {
        cluster.json_on(
            others[0],
            "admin",
            &["identity", act, &identity, reason, "stolen", "--timeout", "10s"],
        )
    };
    order(&cluster, "revoke", "--reason");
    cluster.wait_for("another leader", || cluster.find_leader(&others));
    decides_soon(&cluster, others[0], &session).await;
    let refused = decides(&cluster, lost, &session).await;
    let status = refused.expect_err("nothing is decided through it");
    assert!(
        matches!(status.code(), Code::Unavailable | Code::Unauthenticated),
        "{status:?}"
    );
    // Nor does it after a restart of those who shut it out.
    for node in &others {
        cluster.kill(*node);
        cluster.start(*node);
    }
    decides_soon(&cluster, others[0], &session).await;
    assert!(decides(&cluster, lost, &session).await.is_err());
    order(&cluster, "reinstate", "--justification");
    decides_soon(&cluster, lost, &session).await;
    cluster.wait_converged();
}

/// Leadership may move once more while it is asked.
async fn decides_soon(cluster: &Cluster, node: usize, session: &str) {
    let begun = Instant::now();
    while let Err(status) = decides(cluster, node, session).await {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{status:?}");
    }
}

fn without_certificate(cluster: &Cluster) -> Channel {
    let ca = std::fs::read(cluster.credentials("agent").ca).expect("the authority");
    Endpoint::from_shared(format!("https://{}", cluster.endpoint(0)))
        .expect("the address should be valid")
        .tls_config(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))
        .expect("TLS")
        .connect_lazy()
}

async fn attempt(rpc: &str, channel: Channel, session: &str) -> Result<(), Status> {
    let session_id = session.to_owned();
    let (request_id, justification) = (request_id(), "test".to_owned());
    let mut shackle = ShackleDaemonClient::new(channel.clone());
    let mut halts = HaltsClient::new(channel.clone());
    let mut budgets = BudgetsClient::new(channel.clone());
    let mut sessions = SessionsClient::new(channel.clone());
    let mut audits = AuditClient::new(channel.clone());
    let register = sp::RegisterRequest {
        agent_id: "bot-1".to_owned(),
        organization_id: "acme".to_owned(),
        protocol_version: "1.0.0".to_owned(),
        ..sp::RegisterRequest::default()
    };
    match rpc {
        "Register" => shackle.register(register).await.map(drop),
        "Resume" => shackle
            .register(sp::RegisterRequest {
                session_id,
                ..register
            })
            .await
            .map(drop),
        "PreExec" => {
            let call = search(&session_id, 2);
            shackle.pre_exec(call).await.map(drop)
        }
        "PostExec" => {
            let report = sp::PostExecNotification {
                session_id,
                call_number: 1,
                ..sp::PostExecNotification::default()
            };
            shackle.post_exec(report).await.map(drop)
        }
        "Heartbeat" => shackle
            .heartbeat(sp::Heartbeat {
                session_id,
                ..sp::Heartbeat::default()
            })
            .await
            .map(drop),
        "GetSessionState" => shackle
            .get_session_state(sp::GetSessionStateRequest {
                session_id,
                allow_stale: false,
            })
            .await
            .map(drop),
        "EndSession" => shackle
            .end_session(sp::EndSessionRequest {
                session_id,
                request_id,
            })
            .await
            .map(drop),
        "Halts.Engage" => {
            let engage = admin::HaltsEngageRequest {
                request_id,
                scope: "org/acme".to_owned(),
                mode: admin::HaltMode::Halt.into(),
                reason: justification,
                incident_id: String::new(),
                ..Default::default()
            };
            halts.engage(engage).await.map(drop)
        }
        "Halts.Release" => {
            let scope = "org/acme".to_owned();
            let release = admin::HaltsReleaseRequest {
                request_id,
                scope,
                justification,
                incident_id: String::new(),
            };
            halts.release(release).await.map(drop)
        }
        "Budgets.Set" => {
            let limit = Some(admin::budgets_set_request::Limit::AmountNanos(1));
            let scope = "org/acme".to_owned();
            budgets
                .set(admin::BudgetsSetRequest {
                    request_id,
                    scope,
                    limit,
                    justification,
                })
                .await
                .map(drop)
        }
        "Budgets.Grant" => {
            let scope = "org/acme".to_owned();
            let grant = admin::BudgetsGrantRequest {
                request_id,
                scope,
                amount_nanos: 1,
                justification,
            };
            budgets.grant(grant).await.map(drop)
        }
        "Guards.Put" => {
            let config = Some(sp::GuardConfig::default());
            let scope = "org/acme".to_owned();
            let put = admin::GuardsPutRequest {
                request_id,
                scope,
                config,
                justification,
                signature: Vec::new(),
            };
            GuardsClient::new(channel).put(put).await.map(drop)
        }
        "Sessions.ResetCircuit" => {
            let reset = admin::SessionsResetCircuitRequest {
                request_id,
                session_id,
                justification,
                scope: String::new(),
            };
            sessions.reset_circuit(reset).await.map(drop)
        }
        "Sessions.Pause" => sessions
            .pause(admin::SessionsPauseRequest {
                request_id,
                session_id,
                justification,
            })
            .await
            .map(drop),
        "Sessions.Resume" => sessions
            .resume(admin::SessionsResumeRequest {
                request_id,
                session_id,
                justification,
            })
            .await
            .map(drop),
        "Sessions.Terminate" => {
            let terminate = admin::SessionsTerminateRequest {
                request_id,
                session_id,
                justification,
            };
            sessions.terminate(terminate).await.map(drop)
        }
        "Cluster.Remove" => {
            let remove = admin::ClusterRemoveRequest {
                request_id,
                raft_id: 1,
                justification,
                force: false,
            };
            ClusterClient::new(channel).remove(remove).await.map(drop)
        }
        "Audit.GetEntry" => audits
            .get_entry(audit::AuditGetEntryRequest { sequence: 1 })
            .await
            .map(drop),
        "Audit.Stream" => {
            let request = audit::AuditStreamRequest {
                from_sequence: 1,
                follow: false,
                to_sequence: 1,
            };
            audits
                .stream(request)
                .await?
                .into_inner()
                .message()
                .await
                .map(drop)
        }
        other => panic!("no such RPC in this table: {other}"),
    }
}

/// A follower keeps a stream open to the leader for all calls that come to it.
#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_follower_forwards_nothing_on_a_stream_that_is_open() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    let leader = cluster.leader();
    let lost = (leader + 1) % 3;
    let session = register(&cluster, lost, "agent", "bot-1", None).await;
    decides(&cluster, lost, &session).await.expect("it forwards");
    let identity = format!("node/{}", lost + 1);
    let revoke = [
        "identity",
        "revoke",
        &identity,
        "--reason",
        "stolen",
        "--timeout",
        "10s",
    ];
    cluster.json_on(leader, "admin", &revoke);
    for _ in 0..5 {
        let refused = decides(&cluster, lost, &session).await;
        refused.expect_err("nothing is decided through it");
    }
    decides(&cluster, leader, &session)
        .await
        .expect("the others decide");

    // Nor does it get anything more of the log, and whoever would leave no quorum is not revoked.
    let applied = |node| cluster.status(node, false)?["applied_index"].as_u64();
    let before = cluster.wait_for("its state", || applied(lost));
    let spare = (leader + 2) % 3;
    cluster.fund("org/acme", "6.00");
    cluster.wait_for("the other two go on", || {
        (applied(leader)? > before + 3 && applied(spare)? > before + 3).then_some(())
    });
    assert!(applied(lost).expect("it still says so") <= before + 1);
    let second = format!("node/{}", spare + 1);
    let refused = cluster.cli_on(
        leader,
        "admin",
        &["identity", "revoke", &second, "--reason", "stolen"],
    );
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && reason.contains("no quorum"), "{reason}");
    // By whatever it is revoked, and whoever else does not answer.
    cluster.json_on(
        leader,
        "admin",
        &["identity", "reinstate", &identity, "--justification", "found"],
    );
    let certificate = cluster.dir().join(format!("node-{}.crt", spare + 1));
    let shown = haltgate()
        .args(["pki", "inspect"])
        .arg(certificate)
        .output()
        .expect("it runs");
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    let serial = shown.split_whitespace().find(|word| word.starts_with("serial/"));
    let serial = serial
        .expect("its serial number")
        .trim_end_matches(',')
        .to_owned();
    cluster.kill(lost);
    for mark in [second, serial] {
        let revoke = [
            "identity",
            "revoke",
            &mark,
            "--reason",
            "stolen",
            "--timeout",
            "10s",
        ];
        let refused = cluster.cli_on(leader, "admin", &revoke);
        let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(
            !refused.status.success() && reason.contains("no quorum"),
            "{mark}: {reason}"
        );
    }
}
