//! Tests of the count of unanswered calls (docs/operations/monitoring.md#availability).

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::Duration;

use haltgate_client::Registration;
use haltgate_server::emergency_stop::{ControlCommand, send_command};

use crate::fixture::{TestNode, call};
use crate::http_api::start_with_api_key;
use crate::multiplex::metric;
use crate::rust_client::connect;

/// Returns the unanswered calls that were counted by clients and by the node.
fn unanswered(node: &TestNode) -> [u64; 2] {
    ["client", "node"].map(|by| {
        metric(
            node,
            &format!("haltgate_unanswered_calls_total{{counted_by=\"{by}\"}}"),
        )
    })
}

fn emergency_stop(node: &TestNode, command: ControlCommand) {
    send_command(&node.dir.join("data"), command).unwrap();
}

/// Opens a session over HTTP, and returns whether the response acknowledges a count.
async fn open_session(node: &TestNode, key: &str, count: Option<&str>) -> bool {
    let header = count.map_or(String::new(), |count| {
        format!("Haltgate-Unanswered-Calls: {count}\r\n")
    });
    let request = format!(
        "POST /v1/sessions HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: Bearer {key}\r\n\
         Idempotency-Key: open\r\n{header}Content-Length: 2\r\n\r\n{{}}"
    );
    let response = node.send_https(None, request.as_bytes()).await.unwrap();
    response.contains("haltgate-unanswered-calls")
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_of_one_call_count_as_one_unanswered_call() {
    let (node, _root, key) = start_with_api_key().await;
    let client = connect(&node).multiplexed().with_api_key(&key.key);
    let session = client
        .register(&Registration::default())
        .await
        .unwrap()
        .session_id;
    client.pre_exec(call(&session, 1)).await.unwrap();

    emergency_stop(&node, ControlCommand::Stop);
    let impatient = client.clone().deadline(Duration::from_millis(200));
    impatient.pre_exec(call(&session, 2)).await.unwrap_err();
    emergency_stop(&node, ControlCommand::Lift);
    client.pre_exec(call(&session, 3)).await.unwrap();
    // An invalid request is the caller's fault.
    client.pre_exec(call("", 4)).await.unwrap_err();
    client.pre_exec(call(&session, 5)).await.unwrap();
    assert_eq!(unanswered(&node), [1, 0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_verdict_counts_as_one_answered_call() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let mut request = call(&node.fund_and_register(&mut agent).await.unwrap(), 1);
    (request.request_id, request.attempt) = ("call-1".to_owned(), "attempt-1".to_owned());
    for _ in 0..3 {
        agent.pre_exec(request.clone()).await.unwrap();
        // This read waits until the node has applied the call.
        node.state_hash().await.unwrap();
    }
    assert_eq!(metric(&node, "haltgate_verdict_seconds_count"), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_counts_only_for_clients_that_do_not_count() {
    let (node, _root, key) = start_with_api_key().await;
    let mut agent = node.agent().await.unwrap();
    agent.pre_exec(call("", 1)).await.unwrap_err();
    emergency_stop(&node, ControlCommand::Stop);
    open_session(&node, &key.key, Some("0")).await;
    assert_eq!(unanswered(&node), [0, 0]);
    open_session(&node, &key.key, None).await;
    agent.pre_exec(call("", 1)).await.unwrap_err();
    assert_eq!(unanswered(&node), [0, 2]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn count_needs_a_credential_and_a_valid_value() {
    let (node, _root, key) = start_with_api_key().await;
    assert!(!open_session(&node, "hg_wrong", Some("7")).await);
    for invalid in ["101", "-1", "many"] {
        assert!(!open_session(&node, &key.key, Some(invalid)).await);
    }
    assert!(open_session(&node, &key.key, Some("7")).await);
    assert_eq!(unanswered(&node), [7, 0]);
    node.stop().await;
}
