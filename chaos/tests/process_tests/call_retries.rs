//! Tests retries of the `PreExec` RPC, with which an agent requests permission for a tool call,
//! across failovers.
//!
//! An allowed call reserves budget (a hold) until its outcome is reported (settlement). A retry
//! receives the original ALLOW while the hold is open. It is denied after settlement, while the
//! kill switch is engaged and while the circuit breaker is open.
//!
//! A session's circuit breaker opens (trips) when the agent appears to be in a loop, and blocks the
//! session until an operator resets it.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::Duration;

use chaos::cluster::Cluster;
use haltgate_client::{Client, Registration, nonce, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;

struct Agent {
    client: Client,
    session: String,
    calls: u64,
}

impl Agent {
    async fn open(cluster: &Cluster) -> Self {
        let client = cluster.client("agent").deadline(Duration::from_secs(10));
        let registration = Registration {
            organization: "acme".to_owned(),
            agent: "bot-1".to_owned(),
            ..Registration::default()
        };
        let session = client
            .register(&registration)
            .await
            .expect("the session should be registered")
            .session_id;
        Self {
            client,
            session,
            calls: 0,
        }
    }

    fn request(&mut self, params: &str) -> sp::PreExecRequest {
        self.calls += 1;
        sp::PreExecRequest {
            session_id: self.session.clone(),
            call_number: self.calls,
            tool_name: "transfer".to_owned(),
            params_json: params.as_bytes().to_vec(),
            estimated_cost_nanos: Some(1_000),
            nonce: nonce(),
            request_id: request_id(),
            ..sp::PreExecRequest::default()
        }
    }

    async fn send(&self, request: &sp::PreExecRequest) -> sp::PreExecResponse {
        self.client
            .pre_exec(request.clone())
            .await
            .expect("the call should receive a verdict")
    }

    async fn allowed(&mut self, params: &str) -> (sp::PreExecRequest, sp::PreExecResponse) {
        let request = self.request(params);
        let response = self.send(&request).await;
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
        (request, response)
    }
}

/// Kills the leader, and restarts it after another node has been elected.
fn fail_over(cluster: &mut Cluster) {
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.wait_for_leader();
    cluster.start(leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_failover_returns_allow_only_while_valid() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    let mut agent = Agent::open(&cluster).await;

    // While the hold is open, the retry returns the same response and writes nothing.
    let (request, first) = agent.allowed("{\"to\":1}").await;
    fail_over(&mut cluster);
    let retry = agent.send(&request).await;
    assert!(retry.replayed);
    assert_eq!(
        (retry.verdict(), retry.audit_sequence),
        (sp::Verdict::Allow, first.audit_sequence)
    );

    // A different payload with the same request ID is a conflict.
    let other = sp::PreExecRequest {
        params_json: b"{\"to\":2}".to_vec(),
        ..request.clone()
    };
    let conflict = agent
        .client
        .pre_exec(other)
        .await
        .expect_err("the request should conflict");
    assert_eq!(
        haltgate_client::error_detail(&conflict)
            .expect("the status should have an error detail")
            .code,
        "REQUEST_CONFLICT"
    );

    // After settlement, the retry is denied.
    let report = sp::PostExecNotification {
        session_id: agent.session.clone(),
        call_number: request.call_number,
        actual_cost_nanos: Some(500),
        success: true,
        ..sp::PostExecNotification::default()
    };
    agent
        .client
        .post_exec(&report)
        .await
        .expect("the report should be accepted");
    fail_over(&mut cluster);
    let settled = agent.send(&request).await;
    assert_eq!(settled.reason, "policy_violation:duplicate_nonce");
    agent
        .client
        .post_exec(&report)
        .await
        .expect("a repeated report should be accepted");

    // During a halt, the retry is denied. After the release, the hold is still open.
    let (request, first) = agent.allowed("{\"to\":3}").await;
    let scope = format!("session/{}", agent.session);
    cluster.cli_json("operator", &["kill", "engage", &scope, "--reason", "test"]);
    fail_over(&mut cluster);
    assert_eq!(agent.send(&request).await.reason, "run_halted:session");
    cluster.cli_json("admin", &["kill", "release", &scope, "--reason", "test over"]);
    assert_eq!(agent.send(&request).await.audit_sequence, first.audit_sequence);

    // After a loop trips the circuit breaker, the retry is denied.
    let (earlier, _) = agent.allowed("{\"to\":4}").await;
    for attempt in 0..5 {
        // The fifth identical call trips the breaker. Use a new tool name, because the earlier
        // `transfer` calls would otherwise trip the detector for repeated calls of one tool first.
        let request = sp::PreExecRequest {
            tool_name: "poll".to_owned(),
            ..agent.request("{\"loop\":true}")
        };
        let response = agent.send(&request).await;
        assert_eq!(
            response.verdict() == sp::Verdict::Allow,
            attempt < 4,
            "attempt {attempt}: {response:?}"
        );
    }
    fail_over(&mut cluster);
    assert_eq!(agent.send(&earlier).await.reason, "circuit_open");
    cluster.cli_json("operator", &["resume", &agent.session, "--reason", "test"]);
    assert_eq!(agent.send(&earlier).await.verdict(), sp::Verdict::Allow);

    // After the session has ended, the retry is denied.
    agent
        .client
        .end_session(&agent.session)
        .await
        .expect("the session should end");
    let ended = agent.send(&earlier).await;
    assert_eq!(ended.reason, "session_terminated");
    cluster.wait_converged();
}
