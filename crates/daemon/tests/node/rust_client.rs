//! Tests of the Rust client's guarded sessions against a real node.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::io;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use client::{ALREADY_ALLOWED, Call, Client, Credentials, GuardedSession, Registration, ToolOutput};
use decision::NanoUsd;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::fixture::TestNode;
use crate::http_api::start_with_api_key;
use crate::outcome_reports::{CENT, spent_and_held};

/// The time after which a test gives up. Nothing is expected to take this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a session, or resumes one as a restarted process would.
async fn open(node: &TestNode, resume: Option<&str>) -> GuardedSession {
    let certificate = node.authority.issue("org/acme/agent/bot-1").unwrap();
    let credentials = Credentials {
        ca: node.dir.join("ca.pem"),
        cert: node.dir.join(format!("{}.pem", certificate.serial)),
        key: node.dir.join(format!("{}.key", certificate.serial)),
    };
    std::fs::write(&credentials.cert, certificate.cert).unwrap();
    std::fs::write(&credentials.key, certificate.key).unwrap();
    let client = Client::open(&[format!("localhost:{}", node.port())], &credentials).unwrap();
    let registration = Registration {
        resume: resume.map(str::to_owned),
        ..Registration::default()
    };
    client.timeout(TIMEOUT).guarded(&registration).await.unwrap()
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
