//! Tests that the cost in an outcome report is recorded, even if other fields are invalid.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a helper fails the test"
)]

use haltgate_protocol::guard_config;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use serde_json::json;
use tonic::transport::Channel;

use crate::at_most_once::post;
use crate::fixture::{TestNode, call};
use crate::http_api::{CALLS, Caller, send_json, start_with_api_key};

pub const CENT: i64 = 10_000_000;
const OUTCOME: &str = "/v1/calls/outcome";

/// Returns the spent and held amounts of the organization `acme`, in nano-USD.
pub async fn spent_and_held(root: &Channel) -> (i64, i64) {
    let balance = crate::fixture::balance(root, "org/acme/budget/total")
        .await
        .unwrap();
    [balance.spent, balance.held]
        .map(|text| text.parse::<haltgate_decision::NanoUsd>().unwrap().nanos())
        .into()
}

async fn put_guard(root: &Channel, config: &str) {
    let put = admin::GuardsPutRequest {
        request_id: "guard".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(guard_config::file::parse(config).unwrap()),
        ..Default::default()
    };
    GuardsClient::new(root.clone()).put(put).await.unwrap();
}

/// Makes a call with an estimate of one cent in the run `run`, and returns the session's ID.
async fn allow(node: &TestNode, key: &str, id: &str) -> String {
    let body = json!({ "session_key": "run", "tool": "t", "params": { "id": id }, "estimate": "0.01" });
    let (_, response) = post(node, key, id, CALLS, &body).await;
    assert_eq!(response["verdict"], "ALLOW", "{response}");
    response["session"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_report_with_an_odd_field_records_its_cost() {
    let (node, root, key) = start_with_api_key().await;
    let (long_model, long_error) = ("m".repeat(300), "e".repeat(100_000));
    // Each row has JSON members that are added to a report of 0.05 USD or replace its members, and
    // the field that the warning names.
    let rows = [
        (r#""tokens_in":3,"tokens_cached":12000"#, "tokens_cached"),
        (&format!(r#""model":"{long_model}""#), "model"),
        (r#""model":["a"]"#, "model"),
        (&format!(r#""error":"{long_error}""#), ""),
        (r#""error":"cut \ud83d""#, ""),
        (r#""error":{"code":1}"#, ""),
        (r#""tokens_in":-1"#, "tokens_in"),
        (r#""tokens_in":1e400"#, "tokens_in"),
        (r#""tokens_in":NaN"#, "tokens_in"),
        (r#""duration_ms":Infinity"#, "duration_ms"),
        (r#""usage":{"rates":[-Infinity, NaN]}"#, "usage"),
        (r#""error":"NaN \" NaN \\","tokens_out":NaN"#, "tokens_out"),
        (r#""tokens_out":7.5,"duration_ms":"1e30""#, ""),
        (r#""duration_ms":{}"#, "duration_ms"),
        (r#""result_hash":"xyz""#, "result_hash"),
        (r#""result_hash":"abcd""#, "result_hash"),
        (r#""labels":[1]"#, "labels"),
        (r#""labels":"undefined""#, "labels"),
        (r#""ok":"perhaps""#, "ok"),
        (r#""execution":"finished""#, "execution"),
        (r#""attempt":"not valid""#, "attempt"),
        (r#""model":null,"partial":null"#, ""),
        (r#""usage":{"total":1}"#, "usage"),
        (r#""cost":0.05"#, ""),
        (r#""cost":"5e-2""#, "cost"),
        (r#""cost":"0.05000000000000001""#, "cost"),
    ];
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    for ((members, field), count) in rows.into_iter().zip(1..) {
        let id = format!("call-{count}");
        allow(&node, &key.key, &id).await;
        // Duplicate keys are refused, so a row replaces the default value of its key.
        let defaults = match members.split(':').next() {
            Some(r#""ok""#) => r#""cost":"0.05""#,
            Some(r#""cost""#) => r#""ok":true"#,
            _ => r#""ok":true,"cost":"0.05""#,
        };
        let body = format!(r#"{{"session_key":"run","call":"{id}",{defaults},{members}}}"#);
        let (status, response) = send_json(&node, caller, "POST", OUTCOME, &body).await;
        assert_eq!(status, 200, "{members:.80}: {response}");
        let warning = response["warnings"][0].as_str().unwrap_or_default();
        assert_eq!(
            warning.split(':').next(),
            Some(field),
            "{members:.80}: {response}"
        );
        assert_eq!(
            spent_and_held(&root).await,
            (count * 5 * CENT, 0),
            "{members:.80}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_report_keeps_its_cost_and_valid_labels_and_returns_warnings() {
    let (node, root, _) = start_with_api_key().await;
    let rule = "[[rules]]\nid = 'web'\neffect = 'deny'\ntools = ['mail']\ngiven = { labels = [{ label = 'untrusted' }] }";
    put_guard(&root, rule).await;
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    agent.pre_exec(call(&session, 1)).await.unwrap();
    let mut labels = Vec::from_iter((0..40).map(|number| format!("invented{number}")));
    labels.extend(["Not a label".to_owned(), "untrusted".to_owned()]);
    let report = shackle::PostExecNotification {
        session_id: session.clone(),
        call_number: 1,
        actual_cost_usd: 2.0,
        duration_ms: -1,
        labels,
        ..Default::default()
    };
    let response = agent.post_exec(report).await.unwrap();
    let warnings = haltgate_protocol::agent::report::warnings(response.metadata());
    let fields = Vec::from_iter(warnings.iter().filter_map(|warning| warning.split(':').next()));
    assert_eq!(fields, ["duration_ms", "labels", "labels"]);
    assert_eq!(spent_and_held(&root).await, (200 * CENT, 0));
    let request = shackle::GetSessionStateRequest {
        session_id: session,
        allow_stale: false,
    };
    let state = agent.get_session_state(request).await.unwrap().into_inner();
    assert_eq!(Vec::from_iter(state.labels.into_keys()), ["untrusted"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_that_never_started_costs_nothing() {
    let (node, root, key) = start_with_api_key().await;
    allow(&node, &key.key, "one").await;
    let report = |call: &str| json!({ "session_key": "run", "call": call, "execution": "not_started" });
    assert_eq!(
        post(&node, &key.key, "", OUTCOME, &report("in-flight")).await.0,
        404
    );
    let (status, response) = post(&node, &key.key, "", OUTCOME, &report("one")).await;
    assert_eq!((status, &response["warnings"]), (200, &json!([])));
    assert_eq!(spent_and_held(&root).await, (0, 0));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_by_session_key_is_recorded_after_the_session_has_ended() {
    let (node, root, key) = start_with_api_key().await;
    allow(&node, &key.key, "one").await;
    let session = allow(&node, &key.key, "two").await;
    post(
        &node,
        &key.key,
        "",
        &format!("/v1/sessions/{session}/end"),
        &json!({}),
    )
    .await;
    let report = async |call: &str| {
        let body = json!({ "session_key": "run", "call": call, "ok": true, "cost": "1.00" });
        let (status, response) = post(&node, &key.key, "", OUTCOME, &body).await;
        assert_eq!(status, 200, "{response}");
        response["session"].clone()
    };
    assert_eq!(report("one").await, session, "a report must not open a session");
    assert_eq!(spent_and_held(&root).await, (101 * CENT, 0));
    // The run continues in a new session before the second report arrives.
    assert_ne!(allow(&node, &key.key, "three").await, session);
    report("two").await;
    assert_eq!(spent_and_held(&root).await, (200 * CENT, CENT));
    node.stop().await;
}
