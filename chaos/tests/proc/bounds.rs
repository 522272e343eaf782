//! What does not grow, however much an agent sends; and readers that stop hold up nobody.

#![expect(
    clippy::expect_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::RangeInclusive;

use chaos::cluster::{Cluster, WAIT_TIMEOUT, memory_mib};
use chaos::grpc_ops::register;
use chaos::rig::call;
use client::request_id;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

/// One node without rates and with the least of caches, and a session there.
async fn begin() -> (Cluster, String) {
    let limits = "[limits]\ncalls_per_second_per_session = 0\ncalls_per_second_per_identity = 0\n\
                  registers_per_second_per_address = 0\ndeadline_ms = 30000\ncache_mib = 16\n";
    let cluster = Cluster::form(1, limits);
    cluster.fund("org/acme", "1000.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    (cluster, session)
}

/// Calls of these numbers, each with a tool's name and a nonce of its own. All are allowed.
async fn flood(cluster: &Cluster, session: &str, numbers: RangeInclusive<u64>) {
    let session = session.to_owned();
    let questions = futures::stream::iter(numbers.clone().map(move |number| call(&session, number)));
    let mut agent = ShackleDaemonClient::new(cluster.pool_on(0, "agent").channel());
    let mut responses = agent
        .pre_exec_stream(questions)
        .await
        .expect("a stream")
        .into_inner();
    for _ in numbers {
        let response = responses.message().await.expect("an answer").expect("not the end");
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    }
}

fn get(cluster: &Cluster, path: &str) -> String {
    let mut stream = TcpStream::connect(cluster.http(0)).expect("a connection");
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("an answer");
    text
}

/// A process shows gross growth only. That their rows leave memory is `what_is_kept_is_bounded_in_bytes`.
#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_thousand_fresh_nonces_push_out_no_old_one() {
    let (cluster, session) = begin().await;
    let (agent, first) = (cluster.client("agent").within(WAIT_TIMEOUT), call(&session, 1));
    let response = agent.pre_exec(first.clone()).await.expect("a verdict");
    assert_eq!(response.verdict(), sp::Verdict::Allow);
    let mut mib = Vec::new();
    for part in 0..4 {
        flood(&cluster, &session, part * 25_000 + 2..=part * 25_000 + 25_001).await;
        mib.push(memory_mib(cluster.pid(0)));
    }
    println!("MiB after each 25,000: {mib:?}");
    assert!(matches!(mib[..], [first, .., last] if last <= first + 64));
    let again = sp::PreExecRequest {
        nonce: first.nonce,
        ..call(&session, 100_002)
    };
    let response = agent.pre_exec(again).await.expect("a verdict");
    assert_eq!(response.reason, "policy_violation:duplicate_nonce");
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_hostile_names_add_no_series() {
    let (cluster, session) = begin().await;
    let agent = cluster.client("agent").within(WAIT_TIMEOUT);
    let series_after = async |numbers: RangeInclusive<u64>| {
        flood(&cluster, &session, numbers.clone()).await;
        // Errors have a rate.
        for number in numbers.step_by(100) {
            let made_up = agent.pre_exec(call(&format!("ses_{number}"), 1)).await;
            made_up.expect_err("no such session");
            assert!(get(&cluster, &format!("/path-{number}")).starts_with("HTTP/1.1 404"));
        }
        cluster.wait_idle();
        let text = get(&cluster, "/metrics");
        let series = text.lines().filter(|line| line.starts_with("haltgate_"));
        let series = series.filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned()));
        series.collect::<std::collections::BTreeSet<_>>()
    };
    let before = series_after(1..=300).await;
    let after = series_after(301..=10_300).await;
    assert!(before.len() > 50, "{before:?}");
    assert_eq!(after.difference(&before).next(), None);
}

/// Both are sent more than any buffer on their way holds. Were anybody to wait for them, the calls would never end.
#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_reader_of_the_chain_or_of_metrics_holds_up_nobody() {
    let (cluster, session) = begin().await;
    let everything = audit::AuditStreamRequest {
        follow: true,
        ..audit::AuditStreamRequest::default()
    };
    let auditor = cluster.pool_on(0, "cluster_auditor");
    let _unread = auditor.follow(&everything, WAIT_TIMEOUT).await.expect("a stream");
    let mut scraper = TcpStream::connect(cluster.http(0)).expect("a connection");
    let requests = b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n".repeat(1_000);
    scraper.write_all(&requests).expect("requests");
    let calls = flood(&cluster, &session, 1..=15_000);
    tokio::time::timeout(WAIT_TIMEOUT * 3, calls)
        .await
        .expect("all calls are answered");
    assert!(cluster.metric(0, "haltgate_verdicts_total") >= Some(15_000.0));
}

/// Each halt is 100 kB for both, and all are more than any buffer on their way holds.
#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_watcher_keeps_no_halt_from_another() {
    let (cluster, session) = begin().await;
    let mut session_ids = vec![session];
    for _ in 1..100 {
        session_ids.push(register(&cluster, 0, "agent", "bot-1", None).await);
    }
    let watch = sp::WatchControlRequest { session_ids };
    let watcher = async || cluster.pool_on(0, "agent").follow(&watch, WAIT_TIMEOUT).await;
    let _unread = watcher().await.expect("a stream");
    let mut told = watcher().await.expect("a stream");
    let admin = cluster.pool_on(0, "admin");
    for round in 0..100 {
        let halt = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: "org/acme".to_owned(),
            mode: admin::HaltMode::Halt.into(),
            reason: format!("{round:01000}"),
            ..admin::HaltsEngageRequest::default()
        };
        admin.call(&halt, WAIT_TIMEOUT).await.expect("engaged");
        let heard =
            async { while told.message().await.expect("news").expect("no end").note != halt.reason {} };
        tokio::time::timeout(WAIT_TIMEOUT, heard).await.expect("it is told");
        let release = admin::HaltsReleaseRequest {
            request_id: request_id(),
            scope: halt.scope,
            justification: "next".to_owned(),
            ..admin::HaltsReleaseRequest::default()
        };
        admin.call(&release, WAIT_TIMEOUT).await.expect("released");
    }
}
