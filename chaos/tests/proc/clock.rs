//! After a run whose clocks were an hour ahead log time is, too: what was given for seconds ends within seconds all the same.

use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use chaos::grpc_ops::{put_guard, register};
use chaos::rig::preload;
use client::{nonce, request_id};
use wire::proto::shackle::v1 as sp;

pub const HOUR: i64 = 3_600;

/// Starts a node whose wall clock is so many seconds ahead.
pub fn start_ahead(cluster: &mut Cluster, node: usize, seconds: i64) {
    let under = preload::ahead(cluster.dir(), seconds);
    cluster.start_with(node, &under.each_ref().map(String::as_str));
}

fn restart(cluster: &mut Cluster, ahead: i64) {
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| start_ahead(cluster, node, ahead));
    cluster.leader();
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_go_on_ending_after_a_run_with_wrong_clocks() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    restart(&mut cluster, HOUR);
    // What stops needs no clock. The guard below is signed by one that is right, an hour behind log time.
    cluster.json("admin", &["kill", "engage", "org/globex", "--reason", "test"]);
    restart(&mut cluster, 0);
    let leader = cluster.leader();
    cluster.wait_for("log time an hour ahead", || {
        let ahead = cluster.metric(leader, "haltgate_log_time_ahead_seconds")?;
        (ahead > 3_000.0).then_some(())
    });
    let status = cluster.cli_on(leader, "admin", &["status"]);
    let said = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(said.contains("s ahead of the clocks"), "{said}");

    let guard = sp::GuardConfig {
        ticket_ttl_seconds: 2,
        approval_ttl_seconds: 2,
        pause_scope: sp::PauseScope::Call.into(),
        tool_overrides: vec![sp::ToolOverride {
            tool: "pay".to_owned(),
            ask: true,
            ..sp::ToolOverride::default()
        }],
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", guard).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let agent = cluster.client("agent").within(Duration::from_secs(10));
    let ask = async |number, tool: &str| {
        let call = sp::PreExecRequest {
            session_id: session.clone(),
            call_number: number,
            tool_name: tool.to_owned(),
            params_json: b"{}".to_vec(),
            nonce: nonce(),
            request_id: request_id(),
            ..sp::PreExecRequest::default()
        };
        agent.pre_exec(call).await.expect("a verdict")
    };
    let (allowed, held) = (ask(1, "search").await, ask(2, "pay").await);
    let given = Instant::now();
    loop {
        let verified = agent
            .verify_authorization(&allowed.authorization)
            .await
            .expect("an answer");
        let shown = cluster.json("approver", &["approvals", "show", &held.approval_id]);
        if verified.reason == "delegation:ticket_expired" && shown["status"] == "expired" {
            break;
        }
        assert!(given.elapsed() < Duration::from_secs(8), "{verified:?} {shown}");
    }
    println!("a lease of 2 s was over after {:?}", given.elapsed());
    assert!(given.elapsed() > Duration::from_secs(1), "nor does it end early");

    // One clock alone that is off: whoever asks any node is told.
    let off = (leader + 1) % 3;
    cluster.kill(off);
    start_ahead(&mut cluster, off, -3);
    let wanted = format!("node {}: its clock is 3.0 s behind the others'", off + 1);
    cluster.wait_for("a word about the clock", || {
        let status = cluster.cli_on(leader, "admin", &["status"]);
        String::from_utf8_lossy(&status.stdout)
            .contains(&wanted)
            .then_some(())
    });
}

/// A trip outlives its session, and whoever looks for what is stopped finds it.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_trip_stops_is_listed_when_its_session_is_gone() {
    let mut cluster = Cluster::form(1, "");
    cluster.fund("org/acme", "5.00");
    let guard = sp::GuardConfig {
        latch_scope: sp::LatchScope::Agent.into(),
        max_repeat_calls: 2,
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", guard).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let agent = cluster.client("agent").within(Duration::from_secs(10));
    let mut verdicts = Vec::new();
    for number in 1..=4 {
        let call = sp::PreExecRequest {
            session_id: session.clone(),
            call_number: number,
            tool_name: "search".to_owned(),
            params_json: b"{}".to_vec(),
            nonce: nonce(),
            ..sp::PreExecRequest::default()
        };
        verdicts.push(agent.pre_exec(call).await.expect("a verdict").verdict());
    }
    assert_eq!(verdicts.last(), Some(&sp::Verdict::Deny));
    agent.end_session(&session).await.expect("an end");
    cluster.kill(0);
    // Rows of sessions that ended go after an hour.
    start_ahead(&mut cluster, 0, 2 * HOUR);
    cluster.wait_for("the latch without its session", || {
        let sessions = cluster.json("admin", &["session", "list"]);
        let gone = !sessions.to_string().contains(&session);
        let status = cluster.cli("admin", &["status"]);
        let said = String::from_utf8_lossy(&status.stdout).into_owned();
        (gone && said.contains("a tripped circuit breaker still blocks org/acme/agent/bot-1")).then_some(())
    });
}
