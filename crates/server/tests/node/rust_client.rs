//! Tests of the Rust client's guarded sessions against a real node.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use haltgate_client::{ALREADY_ALLOWED, Call, Client, Credentials, GuardedSession, Registration, ToolOutput};
use haltgate_decision::{DurationNs, NanoUsd, Timestamp};
use haltgate_protocol::guard_config;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_server::{Clock, SystemClock};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use crate::fixture::TestNode;
use crate::http_api::{issue, start_with_api_key};
use crate::outcome_reports::{CENT, spent_and_held};

/// The time after which a test gives up. Nothing is expected to take this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a client with a new certificate.
fn client_with_certificate(node: &TestNode) -> Client {
    let certificate = node.authority.issue("org/acme/agent/bot-1").unwrap();
    let credentials = Credentials {
        ca: node.dir.join("ca.pem"),
        cert: node.dir.join(format!("{}.pem", certificate.serial)),
        key: node.dir.join(format!("{}.key", certificate.serial)),
    };
    std::fs::write(&credentials.cert, certificate.cert).unwrap();
    std::fs::write(&credentials.key, certificate.key).unwrap();
    let client = Client::open(&[format!("localhost:{}", node.port())], &credentials).unwrap();
    client.timeout(TIMEOUT)
}

/// Opens a session, or resumes one as a restarted process would.
async fn open(node: &TestNode, resume: Option<&str>) -> GuardedSession {
    let registration = Registration {
        resume: resume.map(str::to_owned),
        ..Registration::default()
    };
    client_with_certificate(node)
        .guarded(&registration)
        .await
        .unwrap()
}

pub fn https_port(node: &TestNode) -> u16 {
    node.server.as_ref().unwrap().addresses().https.unwrap().port()
}

/// Creates a client for the HTTPS port, which has no credential yet.
pub fn connect(node: &TestNode) -> Client {
    let urls = [format!("https://localhost:{}", https_port(node))];
    Client::connect(&urls, &node.dir.join("ca.pem"))
        .unwrap()
        .timeout(TIMEOUT)
}

fn call(number: i64) -> Call {
    Call::new("pay", json!({ "n": number })).estimated(NanoUsd::new(CENT))
}

async fn succeed(_: Value) -> io::Result<ToolOutput<()>> {
    Ok(ToolOutput::new(()))
}

/// Waits until no budget is held, and returns the amount that has been spent.
async fn spent_once_settled(root: &Channel) -> i64 {
    let settled = async {
        loop {
            if let (spent, 0) = spent_and_held(root).await {
                return spent;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, settled).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_session_makes_new_calls_but_does_not_repeat_a_running_one() {
    let (node, root, _) = start_with_api_key().await;
    let first = open(&node, None).await;
    first.run(call(1), succeed).await.unwrap();
    let second = open(&node, Some(first.session())).await;
    second.run(call(2), succeed).await.unwrap();
    // The second process sends the same call while the first one is running its tool.
    let tool = async |_| {
        let repeated = second.run(call(3).id("pay-3"), succeed).await.unwrap_err();
        assert_eq!(repeated.reason(), Some(ALREADY_ALLOWED));
        Ok::<_, io::Error>(ToolOutput::new(()).cost(NanoUsd::new(5 * CENT)))
    };
    first.run(call(3).id("pay-3"), tool).await.unwrap();
    assert_eq!(spent_and_held(&root).await, (7 * CENT, 0));
    drop((first, second));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_call_is_charged_only_if_its_tool_started() {
    const CALLS: i64 = 10;
    let (node, root, _) = start_with_api_key().await;
    let session = open(&node, None).await;
    let started = AtomicI64::new(0);
    for number in 0..CALLS {
        let tool = |_| {
            started.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<io::Result<ToolOutput<()>>>()
        };
        // Drop the call as soon as the cluster has allowed it. The client has usually not read the
        // verdict yet, except in the first round, which continues until the tool has started.
        let mut running = Box::pin(session.run(call(number), tool));
        while spent_and_held(&root).await.1 == 0 || started.load(Ordering::Relaxed) == 0 {
            assert!(futures::poll!(&mut running).is_pending());
        }
        drop(running);
        assert_eq!(
            spent_once_settled(&root).await,
            started.load(Ordering::Relaxed) * CENT
        );
    }
    assert!(
        started.into_inner() < CALLS,
        "no call was dropped before its tool started"
    );
    drop(session);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_keys_on_one_connection_are_authenticated_separately() {
    let (node, root, key) = start_with_api_key().await;
    let anonymous = connect(&node);
    let client = anonymous.with_api_key(&key.key);
    assert!(!format!("{client:?}").contains(&key.key));
    let registration = Registration::default();
    let session = client.guarded(&registration).await.unwrap();
    session.run(call(1), succeed).await.unwrap();
    assert_eq!(spent_and_held(&root).await, (CENT, 0));

    let other = anonymous.with_api_key(&issue(&root, "org/acme/agent/bot-2").await.key);
    other.register(&registration).await.unwrap();
    let foreign = other.session_state(session.session()).await.unwrap_err();
    assert_eq!(foreign.code(), Code::PermissionDenied);

    let wrong_secret = format!("hg_{}_{}", key.key_id, "0".repeat(43));
    // The gRPC port would ignore the key and accept the certificate.
    let with_certificate = client_with_certificate(&node).with_api_key(&wrong_secret);
    let invalid = ["", "sk-1", "line\nbreak", &wrong_secret].map(|key| anonymous.with_api_key(key));
    for rejected in invalid.iter().chain([&anonymous, &with_certificate]) {
        let error = rejected.register(&registration).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    }

    let watch = sp::WatchControlRequest {
        session_ids: vec![session.session().to_owned()],
    };
    let mut events = client.watch_control(watch).await.unwrap();
    let revoke = admin::CredentialsRevokeRequest {
        request_id: "revoke".to_owned(),
        key_id: key.key_id.clone(),
        reason: "leaked".to_owned(),
    };
    CredentialsClient::new(root).revoke(revoke).await.unwrap();
    let error = client.register(&registration).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    let ended = async { while let Ok(Some(_)) = events.message().await {} };
    tokio::time::timeout(TIMEOUT, ended).await.unwrap();
    other.register(&registration).await.unwrap();
    drop(session);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_port_serves_no_admin_rpc() {
    let (node, _root, key) = start_with_api_key().await;
    let admin = node.authority.issue("cluster/admin/root").unwrap();
    for certificate in [None, Some(&admin)] {
        let channel = node.connect_to(https_port(&node), certificate).await.unwrap();
        let mut request = tonic::Request::new(admin::HaltsListRequest::default());
        if certificate.is_none() {
            let value = format!("Bearer {}", key.key).parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        let error = HaltsClient::new(channel).list(request).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
        let reason = certificate.map_or(
            "requires an organization role",
            |_| "serves only the gRPC service",
        );
        assert!(error.message().contains(reason), "{error}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tags_and_labels_reach_the_rules_of_a_run_with_a_session_key() {
    let (node, root, key) = start_with_api_key().await;
    let rules = r#"
        rules = [
            { id = "prod", effect = "deny", expr = "has(tags.env) && tags.env == 'prod'" },
            { id = "tainted", effect = "deny", given = { labels = [{ label = "untrusted" }] } },
        ]"#;
    let put = admin::GuardsPutRequest {
        request_id: "guard".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(guard_config::file::parse(rules).unwrap()),
        ..admin::GuardsPutRequest::default()
    };
    GuardsClient::new(root).put(put).await.unwrap();
    let registration = Registration {
        session_key: Some("task-1".to_owned()),
        ..Registration::default()
    };
    let client = connect(&node).with_api_key(&key.key);
    let first = client.guarded(&registration).await.unwrap();
    let denied = first.run(call(1).tag("env", "prod"), succeed).await.unwrap_err();
    assert_eq!(denied.reason(), Some("policy:prod"));
    let read = async |_| Ok::<_, io::Error>(ToolOutput::new(()).label("untrusted").hash_result("page"));
    first.run(call(2).tag("env", "test"), read).await.unwrap();
    let second = client.guarded(&registration).await.unwrap();
    let denied = second.run(call(3), succeed).await.unwrap_err();
    assert_eq!(denied.reason(), Some("policy:tainted"));
    drop((first, second));
    node.stop().await;
}

#[tokio::test]
async fn stale_session_is_resumed_by_its_next_call() {
    #[derive(Default)]
    struct FastClock {
        system: SystemClock,
        seconds_ahead: AtomicU64,
    }

    impl Clock for FastClock {
        fn now(&self) -> Timestamp {
            let ahead = DurationNs::from_secs(self.seconds_ahead.load(Ordering::Relaxed));
            self.system.now().plus(ahead)
        }
    }

    let clock = Arc::new(FastClock::default());
    let node = Box::pin(TestNode::start_with_clock("", clock.clone()))
        .await
        .unwrap();
    let mut agent = node.agent().await.unwrap();
    node.fund_and_register(&mut agent).await.unwrap();
    let session = open(&node, None).await;
    let free_call = |number: i64| Call::new("search", json!({ "n": number }));
    session.run(free_call(1), succeed).await.unwrap();
    clock.seconds_ahead.store(200, Ordering::Relaxed);
    let is_stale = async { while session.state().await.unwrap().status().as_str_name() != "STALE" {} };
    tokio::time::timeout(TIMEOUT, is_stale).await.unwrap();
    session.run(free_call(2), succeed).await.unwrap();
    assert_eq!(session.state().await.unwrap().total_calls, 2);
}
