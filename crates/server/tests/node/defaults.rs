//! Tests that ordinary work passes under the default settings, and that the preset `sp1` restores
//! the stricter behavior of the SP/1.0 protocol.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a helper fails the test"
)]

use haltgate_protocol::guard_config;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::console::{Browser, get, get_indexed};
use crate::fixture::TestNode;
use crate::http_api::{CALLS, Caller, approve, send_json, start_with_api_key};

const SP1: &str = "extends = [\"sp1\"]\n";
const ASK_FOR_PAY: &str = r#"rules = [{ id = "pay", effect = "ask", tools = ["pay"] }]"#;

/// A node with default settings and a budget of 5 USD, and an agent that calls it over HTTP.
pub struct Agent {
    pub node: TestNode,
    pub root: Channel,
    key: String,
    requests: u32,
}

impl Agent {
    pub async fn start() -> Self {
        let (node, root, key) = start_with_api_key().await;
        Self {
            node,
            root,
            key: key.key,
            requests: 0,
        }
    }

    pub async fn put_guard(&mut self, scope: &str, text: &str) -> Result<(), tonic::Status> {
        self.requests += 1;
        let put = admin::GuardsPutRequest {
            request_id: format!("put-{}", self.requests),
            scope: scope.to_owned(),
            config: Some(guard_config::file::parse(text).unwrap()),
            ..Default::default()
        };
        GuardsClient::new(self.root.clone()).put(put).await.map(drop)
    }

    pub async fn post(&mut self, path: &str, body: &Value) -> Value {
        self.requests += 1;
        let id = format!("call-{}", self.requests);
        let caller = Caller {
            key: &self.key,
            id: &id,
            ..Caller::default()
        };
        let (status, response) = send_json(&self.node, caller, "POST", path, &body.to_string()).await;
        assert_eq!(status, 200, "{response}");
        response
    }

    pub async fn call(&mut self, run: &str, tool: &str, params: Value) -> Value {
        self.post(
            CALLS,
            &json!({ "session_key": run, "tool": tool, "params": params }),
        )
        .await
    }

    /// Asks to read a file. Returns the reason if the call is denied.
    async fn read_file(&mut self, subagent: Option<&str>, file: &str) -> Option<String> {
        let body = json!({
            "session_key": "run", "subagent": subagent.unwrap_or_default(), "tool": "Read", "params": { "file_path": file },
        });
        let response = self.post(CALLS, &body).await;
        (response["verdict"] != "ALLOW").then(|| response["reason"].to_string())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_reads_501_files_without_using_the_budget() {
    let mut agent = Agent::start().await;
    for number in 0..501 {
        assert_eq!(
            agent.read_file(None, &format!("/src/{number}.rs")).await,
            None,
            "{number}"
        );
    }
    let body = json!({ "session_key": "run", "tool": "pay", "params": {}, "estimate": "5.00" });
    assert_eq!(agent.post(CALLS, &body).await["verdict"], "ALLOW");
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subagents_have_separate_repeat_counts() {
    let mut agent = Agent::start().await;
    for round in 0..4 {
        for subagent in [None, Some("a0"), Some("a1"), Some("a2"), Some("a3")] {
            assert_eq!(
                agent.read_file(subagent, "/README.md").await,
                None,
                "{round} {subagent:?}"
            );
        }
    }
    // The calls of the other subagents did not interrupt this one's series of identical calls.
    let denial = agent.read_file(Some("a0"), "/README.md").await.unwrap();
    assert!(denial.contains("max_repeat_exceeded"), "{denial}");
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_subagent_names_do_not_evade_limits() {
    let mut agent = Agent::start().await;
    let cases = [
        ("max_total_calls = 3", 3, "global_limit"),
        (
            "usage.window_max_calls = 3\nusage.window_duration_s = 3600",
            3,
            "window_exceeded",
        ),
        (
            "usage.rate_max_calls = 3\nusage.rate_window_seconds = 3600",
            3,
            "rate_exceeded",
        ),
        ("max_repeat_calls = 2", 2, "max_repeat_exceeded"),
        (
            "max_repeat_calls = 2\nbreakers.ignore_subagents = false",
            2 * haltgate_state_machine::row::SUBAGENTS_MAX,
            "max_repeat_exceeded",
        ),
    ];
    for (run, (guard, allowed, reason)) in cases.into_iter().enumerate() {
        agent.put_guard("org/acme", guard).await.unwrap();
        for number in 0..=allowed {
            let body = json!({
                "session_key": format!("run-{run}"), "tool": "ls", "params": {}, "subagent": format!("s{number}"),
            });
            let expected = if number < allowed {
                "within_thresholds"
            } else {
                reason
            };
            assert_eq!(
                agent.post(CALLS, &body).await["reason"],
                expected,
                "{guard}: {number}"
            );
        }
    }
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_continues_after_a_pending_or_denied_call() {
    let mut agent = Agent::start().await;
    let guard = format!("allowed_tools = ['pay', 'ls']\n{ASK_FOR_PAY}");
    agent.put_guard("org/acme", &guard).await.unwrap();
    for (tool, verdict) in [("pay", "HITL"), ("ls", "ALLOW"), ("rm", "DENY"), ("ls", "ALLOW")] {
        assert_eq!(
            agent.call("run", tool, json!({})).await["verdict"],
            verdict,
            "{tool}"
        );
    }
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sp1_preset_pauses_the_session_trips_on_every_denial_and_allows_three_repeats() {
    let mut agent = Agent::start().await;
    agent
        .put_guard("org/acme", &format!("{SP1}{ASK_FOR_PAY}"))
        .await
        .unwrap();

    // HITL pauses the session until the call has been decided.
    let pending = agent.call("pause", "pay", json!({})).await;
    assert_eq!(
        agent.call("pause", "ls", json!({})).await["reason"],
        "session_paused"
    );
    let mut approver = ApprovalsClient::new(agent.node.connect("org/acme/approver/ada").await.unwrap());
    approve(&mut approver, pending["approval"]["id"].as_str().unwrap()).await;
    let body = json!({ "session_key": "pause", "tool": "pay", "params": {}, "follow_approval": true });
    assert_eq!(agent.post(CALLS, &body).await["verdict"], "ALLOW");
    assert_eq!(agent.call("pause", "ls", json!({})).await["verdict"], "ALLOW");

    // Any denial trips the circuit breaker, even one for a call that is merely too expensive.
    let body = json!({ "session_key": "trip", "tool": "ls", "params": {}, "estimate": "6.00" });
    assert_eq!(agent.post(CALLS, &body).await["verdict"], "DENY");
    assert_eq!(
        agent.call("trip", "ls", json!({})).await["reason"],
        "circuit_open"
    );

    // The fourth identical call is denied, regardless of the results and the subagents.
    for number in 0..3 {
        let body =
            json!({ "session_key": "repeat", "tool": "ls", "params": {}, "subagent": format!("s{number}") });
        let allowed = agent.post(CALLS, &body).await;
        assert_eq!(allowed["verdict"], "ALLOW");
        let outcome = json!({
            "session_key": "repeat", "call": allowed["request_id"], "ok": true, "result_hash": format!("{number:064}"),
        });
        agent.post("/v1/calls/outcome", &outcome).await;
    }
    assert_eq!(
        agent.call("repeat", "ls", json!({})).await["reason"],
        "max_repeat_exceeded"
    );

    // An error marker in the parameters lowers the limit by one, but a reported failure does not.
    for (key, text, allowed) in [("marker", "Got 401 Unauthorized", 2), ("failure", "fine", 3)] {
        for _ in 0..allowed {
            let response = agent.call(key, "ls", json!({ "text": text })).await;
            assert_eq!(response["verdict"], "ALLOW");
            let outcome = json!({ "session_key": key, "call": response["request_id"], "ok": false });
            agent.post("/v1/calls/outcome", &outcome).await;
        }
        let response = agent.call(key, "ls", json!({ "text": text })).await;
        assert_eq!(response["reason"], "max_repeat_exceeded");
    }

    // SP/1.0 does not detect cycles.
    for tool in ["a", "b"].repeat(12) {
        assert_eq!(agent.call("cycle", tool, json!({})).await["verdict"], "ALLOW");
    }
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_the_verdict_of_an_audit_entry_first() {
    let mut agent = Agent::start().await;
    let guard = format!("allowed_tools = ['pay', 'ls']\n{ASK_FOR_PAY}");
    agent.put_guard("org/acme", &guard).await.unwrap();
    let auditor = agent.node.authority.issue("cluster/auditor/ayo").unwrap();
    let browser = Browser {
        certificate: Some(&auditor),
        ..Browser::default()
    };
    for (tool, badge) in [
        ("ls", r#"<span class="badge good">Allowed</span>"#),
        ("rm", r#"<span class="badge bad">Denied</span>"#),
        ("pay", r#"<span class="badge warn">Needs approval</span>"#),
    ] {
        let response = agent.call("run", tool, json!({})).await;
        let sequence = response["audit_sequence"].as_str().unwrap();
        let list = get_indexed(&agent.node, browser, &format!("/console/audit?tool={tool}")).await;
        assert!(list.contains(badge), "{list}");
        let entry = get(&agent.node, browser, &format!("/console/audit/{sequence}"))
            .await
            .text;
        assert!(
            entry.contains(&format!("Audit entry {sequence} {badge}")),
            "{entry}"
        );
    }
    agent.node.stop().await;
}
