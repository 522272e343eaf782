//! Tests of a node whose connections one organization has used up. All clients share one address.

use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::admin_api;
use crate::fixture::{TestNode, call};
use crate::http_api::{CALLS, Caller, issue, send_json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_still_serves_halts_reports_and_other_tenants() {
    let limits = "[limits]\nconnections = 128\n";
    let node = TestNode::start(limits).await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    let acme = issue(&root, "org/acme/agent/bot-1").await.key;
    let globex = issue(&root, "org/globex/agent/bot-1").await.key;
    let token = json!({ "identity": "cluster/operator/pager", "ttl_seconds": 3_600, "halts_only": true });
    let (_, token) = admin_api::send(&node, "cluster/admin/root", "credentials/issue", token).await;
    let post = async |key: &str, path: &str, body: &str| {
        let caller = Caller {
            key,
            id: "call-1",
            certificate: None,
        };
        send_json(&node, caller, "POST", path, body).await
    };
    let body = r#"{"session_key": "run", "tool": "search", "params": {}}"#;
    assert_eq!(post(&acme, CALLS, body).await.1["verdict"], "ALLOW");

    let watch = format!("GET /v1/sessions/{session}/events HTTP/1.1\r\nHost: x\r\nX-API-Key: {acme}\r\n\r\n");
    let mut fleet = Vec::new();
    let refusal = loop {
        let mut stream = BufReader::new(node.open_https(None, watch.as_bytes()).await.unwrap());
        let mut response = String::new();
        stream.read_line(&mut response).await.unwrap();
        if !response.starts_with("HTTP/1.1 200") {
            stream.read_to_string(&mut response).await.unwrap();
            break response;
        }
        fleet.push(stream);
    };
    for part in [
        "HTTP/1.1 503",
        "retry-after: 1",
        "connection: close",
        "the limit `connections`",
    ] {
        assert!(refusal.contains(part), "{refusal}");
    }
    assert!(fleet.len() > 64, "{}", fleet.len());
    let status = node
        .agent()
        .await
        .unwrap()
        .pre_exec(call(&session, 1))
        .await
        .unwrap_err();
    assert!(RpcError::from_status(&status).is_limit_reached(), "{status}");

    let mut anonymous = Vec::new();
    for _ in 0..256 {
        // Wait for a response, so that the node has accepted each connection before the next one.
        let mut stream = node
            .open_https(None, b"GET /v1/budgets HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .unwrap();
        stream.read_u8().await.unwrap();
        anonymous.push(stream);
    }
    let outcome = r#"{"ok": true, "session_key": "run", "call": "call-1"}"#;
    assert_eq!(post(&acme, "/v1/calls/outcome", outcome).await.0, 200);
    assert!(post(&globex, CALLS, body).await.1["verdict"].is_string());
    let poll = json!({ "sessions": [session] }).to_string();
    assert_eq!(post(&acme, "/v1/events/poll", &poll).await.0, 200);
    let halt = json!({ "scope": "org/acme", "reason": "flood" });
    let engaged = admin_api::send(&node, token["key"].as_str().unwrap(), "halts/engage", halt).await;
    assert_eq!(engaged.0, 200, "{}", engaged.1);

    // Every limit that has a gauge is in the reference.
    let metrics = node.http_get("/metrics").unwrap();
    let page = std::fs::read_to_string("../../docs/reference/limits.md").unwrap();
    assert!(
        metrics.contains("haltgate_limit_used_ratio{limit=\"connections\"} 0.8"),
        "{metrics}"
    );
    for limit in ["probes", "channel_tests", "recording_memory"] {
        let series = format!("haltgate_limit_used_ratio{{limit=\"{limit}\"}}");
        assert!(metrics.contains(&series), "{limit}");
    }
    for series in metrics.split("haltgate_limit_used_ratio{limit=\"").skip(1) {
        let (limit, _) = series.split_once('"').unwrap();
        assert!(page.contains(&format!("| `{limit}` |")), "{limit}");
    }
    drop((fleet, anonymous));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_with_too_many_connections_can_still_engage_a_halt() {
    let node = TestNode::start("[limits]\nconnections = 32\n").await.unwrap();
    let connect = async || HaltsClient::new(node.connect("org/acme/operator/olga").await.unwrap());
    let mut open = Vec::new();
    let refusal = loop {
        let mut halts = connect().await;
        match halts.list(admin::HaltsListRequest::default()).await {
            Ok(_) => open.push(halts),
            Err(status) => break RpcError::from_status(&status),
        }
    };
    assert!(refusal.is_limit_reached(), "{refusal}");
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "flood".to_owned(),
        ..Default::default()
    };
    connect().await.engage(engage).await.unwrap();
    node.stop().await;
}
