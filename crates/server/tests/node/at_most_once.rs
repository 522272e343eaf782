//! Tests that one ALLOW results in one execution, through every entry point of the HTTP port.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_wire::admin::budget::set_request;
use haltgate_wire::guard_config;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_wire::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::fixture::TestNode;
use crate::http_api::{CALLS, Caller, approve, send_json, start_with_api_key};
use crate::protocol_adapters::put_guard;

/// Sends a POST request, and returns the status and body of the response.
pub async fn post(node: &TestNode, key: &str, id: &str, path: &str, body: &Value) -> (u16, Value) {
    let caller = Caller {
        key,
        id,
        ..Caller::default()
    };
    send_json(node, caller, "POST", path, &body.to_string()).await
}

async fn approve_the_open_request(node: &TestNode) {
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let open = approver.list(admin::ApprovalsListRequest::default()).await;
    let id = open.unwrap().into_inner().approvals.remove(0).approval_id;
    approve(&mut approver, &id).await;
}

async fn set_limit(root: &Channel, id: &str, limit: &str) {
    let set = set_request(id.to_owned(), "org/acme/budget/total", limit);
    BudgetsClient::new(root.clone()).set(set).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_attempt_that_received_an_allow_may_run_the_tool() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let send = async |attempt: &str| {
        let body = json!({ "session_key": "run", "tool": "mail", "params": {}, "attempt": attempt });
        let (_, response) = post(&node, &key.key, "mail-1", CALLS, &body).await;
        (response["verdict"].clone(), response["replayed"].clone())
    };
    assert_eq!(send("first").await.0, "HITL");
    approve_the_open_request(&node).await;
    for (attempt, replayed) in [
        ("first", false),
        ("first", false),
        ("second", true),
        ("second", true),
    ] {
        assert_eq!(
            send(attempt).await,
            (json!("ALLOW"), json!(replayed)),
            "{attempt}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authzen_permits_an_approved_call_once() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let body = r#"{"subject":{"type":"agent","id":"bot-1"},"action":{"name":"use"},"resource":{"type":"tool","id":"mail"}}"#;
    let request = format!(
        "POST /access/v1/evaluation HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Request-ID: one\r\n\
         Authorization: Bearer {}\r\nContent-Length: {}\r\n\r\n{body}",
        key.key,
        body.len()
    );
    let evaluate = async || {
        let response = node.send_https(None, request.as_bytes()).await.unwrap();
        let response: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        json!([response["decision"], response["context"]["reason"]])
    };
    assert_eq!(evaluate().await, json!([false, "policy:mail"]));
    approve_the_open_request(&node).await;
    assert_eq!(evaluate().await[0], true);
    assert_eq!(evaluate().await, json!([false, "already_allowed"]));

    set_limit(&root, "suspend", "0").await;
    assert_eq!(evaluate().await, json!([false, "budget_exceeded"]));
    set_limit(&root, "resume", "unlimited").await;
    assert_eq!(evaluate().await, json!([false, "already_allowed"]));

    let config = "[[rules]]\nid = 'no-mail'\neffect = 'deny'\ntools = ['mail']";
    let put = admin::GuardsPutRequest {
        request_id: "forbid".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(guard_config::file::parse(config).unwrap()),
        ..Default::default()
    };
    GuardsClient::new(root.clone()).put(put).await.unwrap();
    assert_eq!(evaluate().await, json!([false, "policy:no-mail"]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claude_code_runs_an_approved_tool_use_once() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let event = json!({
        "session_id": "run", "hook_event_name": "PreToolUse", "tool_name": "mail", "tool_input": {}, "tool_use_id": "toolu_1",
    });
    let runs = async |query: &str| {
        let path = format!("/v1/hooks/claude-code{query}");
        let (_, response) = post(&node, &key.key, "", &path, &event).await;
        response["hookSpecificOutput"]["permissionDecision"].is_null()
    };
    assert!(!runs("").await);
    approve_the_open_request(&node).await;
    // `haltgate hook` repeats its token if it has to try another node.
    assert!(runs("?attempt=first").await);
    assert!(runs("?attempt=first").await);
    assert!(!runs("?attempt=second").await);
    assert!(!runs("").await);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn litellm_forwards_one_of_many_concurrent_copies_of_an_approved_call() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let body = json!({
        "input_type": "response", "litellm_call_id": "c", "request_headers": { "x-litellm-trace-id": "t" },
        "tool_calls": [{ "id": "a", "function": { "name": "mail", "arguments": "{}" } }],
    });
    let is_forwarded = async || {
        let (_, response) = post(&node, &key.key, "", "/beta/litellm_basic_guardrail_api", &body).await;
        response["action"] == "NONE"
    };
    assert!(!is_forwarded().await);
    approve_the_open_request(&node).await;
    let copies = futures::future::join_all((0..10).map(|_| is_forwarded())).await;
    assert_eq!(copies.iter().filter(|forwarded| **forwarded).count(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn litellm_response_with_identical_calls_does_not_use_up_their_approval() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let send = async |tool: &str, arguments: &[&str]| {
        let call = |text: &&str| json!({ "function": { "name": tool, "arguments": text } });
        let body = json!({
            "input_type": "response", "request_headers": { "x-litellm-trace-id": "t" },
            "tool_calls": Vec::from_iter(arguments.iter().map(call)),
        });
        post(&node, &key.key, "", "/beta/litellm_basic_guardrail_api", &body)
            .await
            .1
    };
    let twice = [r#"{"to":1}"#, r#"{ "to": 1 }"#];
    let pending = send("mail", &twice).await;
    approve_the_open_request(&node).await;
    for response in [pending, send("mail", &twice).await] {
        let reason = response["blocked_reason"].as_str().unwrap();
        assert!(reason.contains("only once in each response"), "{reason}");
    }
    assert_eq!(send("mail", &twice[..1]).await["action"], "NONE");
    assert_eq!(send("read", &twice).await["action"], "NONE");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_is_not_allowed_again_after_its_session_has_ended() {
    let (node, _root, key) = start_with_api_key().await;
    let send = async |session_key: &str, amount: u32| {
        let body = json!({ "session_key": session_key, "tool": "pay", "params": { "amount": amount } });
        let (_, response) = post(&node, &key.key, "pay-1", CALLS, &body).await;
        let end = format!("/v1/sessions/{}/end", response["session"].as_str().unwrap());
        assert_eq!(post(&node, &key.key, "", &end, &json!({})).await.0, 200);
        response["reason"].clone()
    };
    assert_eq!(send("run", 5).await, "within_thresholds");
    for _ in 0..2 {
        assert_eq!(send("run", 5).await, "policy_violation:duplicate_nonce");
    }
    // The ID is free for another call, and in another run.
    assert_eq!(send("run", 6).await, "within_thresholds");
    assert_eq!(send("other-run", 5).await, "within_thresholds");
    node.stop().await;
}
