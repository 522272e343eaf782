//! Tests that one ALLOW results in one execution through the HTTP API.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use serde_json::{Value, json};

use crate::fixture::TestNode;
use crate::http_api::{CALLS, Caller, approve, send_json, start_with_api_key};
use crate::relayed_calls::put_guard;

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
async fn one_of_many_concurrent_copies_of_an_approved_call_may_run() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let body = json!({ "session_key": "run", "tool": "mail", "params": {}, "follow_approval": true });
    let may_run = async || {
        let (_, response) = post(&node, &key.key, "mail-1", CALLS, &body).await;
        response["verdict"] == "ALLOW" && response["replayed"] == false
    };
    assert!(!may_run().await);
    approve_the_open_request(&node).await;
    let copies = futures::future::join_all((0..10).map(|_| may_run())).await;
    assert_eq!(copies.iter().filter(|may_run| **may_run).count(), 1);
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
