//! Tests the kill switch. After `haltgate kill engage` has returned, the affected agents are halted
//! and none of their calls may be allowed. This must remain true across failovers and restarts, in
//! new sessions and on nodes that were rebuilt from a snapshot.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chaos::audit_checks;
use chaos::background_load::{CallRecord, Load, LoadConfig};
use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{register, search_call};
use haltgate_client::{Client, Registration};
use haltgate_protocol::proto::shackle::v1 as sp;

/// Returns a load of about 200 calls per second.
fn load_config() -> LoadConfig {
    LoadConfig {
        agents: 8,
        pause: Duration::from_millis(40),
        cost_nanos: 1_000,
        repeat: true,
        settle: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn halt_survives_failover_restart_and_wipe() {
    let mut cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 500\nretained_entries = 200\n");
    cluster.set_budget("org/acme", "1000.00");
    let load = Load::start(&cluster, load_config());
    cluster.wait_for("the load to produce verdicts", || {
        (cluster.status(0, false)?["head_sequence"].as_u64()? > 300).then_some(())
    });

    let engaged = cluster.cli_json("operator", &["kill", "engage", "org/acme", "--reason", "test"]);
    let halted_at = Instant::now();
    assert_eq!(engaged["confirmed_by_all"], true, "{engaged}");

    // Kill the leader, and then restart every node once.
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.wait_for_leader();
    cluster.start(leader);
    assert_still_halted(&cluster).await;
    for node in 0..3 {
        cluster.kill(node);
        cluster.start(node);
        cluster.wait_for_leader();
    }
    assert_still_halted(&cluster).await;

    // A wiped node recovers the halt from a snapshot.
    let wiped = (cluster.wait_for_leader() + 1) % 3;
    cluster.wipe(wiped);
    cluster.start(wiped);
    cluster.wait_for("the wiped node to become a voter", || {
        check_voter(&cluster, wiped)
    });
    assert_still_halted(&cluster).await;

    // Wait for more denials, to confirm that the load is still running.
    let head = || cluster.status(wiped, false)?["head_sequence"].as_u64();
    let before = cluster.wait_for("the head sequence number", head);
    cluster.wait_for("more denials", || (head()? > before + 150).then_some(()));

    let calls = load.stop().await;
    let late_allows = allowed_after(&calls, halted_at);
    assert!(
        late_allows.is_empty(),
        "{} calls were allowed after the halt was engaged, such as {:?}",
        late_allows.len(),
        late_allows.first()
    );
    let denied = calls
        .iter()
        .flat_map(|call| &call.responses)
        .filter(|record| record.invoked > halted_at && record.response.reason == "run_halted:organization");
    assert!(denied.count() > 100, "too few calls were denied during the halt");

    cluster.wait_converged();
    let chain = cluster.export_audit_chain(wiped);
    audit_checks::assert_responses_audited(&calls, &chain);
    let engaged_at = chain
        .iter()
        .position(|entry| entry["kind"] == "halt_engaged")
        .expect("the chain should contain the halt");
    assert_eq!(audit_checks::verdicts(&chain[engaged_at..], "ALLOW").count(), 0);

    // Calls are allowed again after the release.
    cluster.cli_json("admin", &["kill", "release", "org/acme", "--reason", "test over"]);
    let response = call_in_new_session(&cluster, wiped).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
}

/// A suspended node still accepts TCP connections, so the CLI cannot rely on a connection error.
#[tokio::test(flavor = "multi_thread")]
async fn engage_bypasses_unresponsive_node() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1.00");
    let leader = cluster.wait_for_leader();
    let (suspended, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let endpoints = [suspended, other, leader]
        .map(|node| cluster.endpoint(node))
        .join(",");
    signal(cluster.pid(suspended), "STOP");
    let command = ["kill", "engage", "org/acme", "--reason", "stray"];
    let engage = |_| {
        let started = Instant::now();
        let output = cluster.cli_with_endpoints("operator", &endpoints, &command);
        assert!(output.status.success(), "{output:?}");
        (started.elapsed(), output)
    };
    // A busy machine delays some attempts, but waiting for the suspended node would delay all.
    let (took, output) = (0..5).map(engage).min_by_key(|(took, _)| *took).unwrap();
    let response = call_in_new_session(&cluster, other).await;
    signal(cluster.pid(suspended), "CONT");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert_eq!(response.reason, "run_halted:organization", "{text}");
    assert!(
        took < Duration::from_millis(1_250),
        "engaging the halt took {took:?}: {text}"
    );
    assert!(
        text.contains(&format!("node {}: unreachable", suspended + 1)),
        "{text}"
    );
}

/// A suspended node may resume and send an ALLOW that it decided before the halt. A client with the
/// default timeouts must not accept it.
#[tokio::test(flavor = "multi_thread")]
async fn resumed_node_delivers_no_stale_allow() {
    const ROUNDS: u64 = 12;
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let suspended = (cluster.wait_for_leader() + 1) % 3;
    let others = [(suspended + 1) % 3, (suspended + 2) % 3]
        .map(|node| cluster.endpoint(node))
        .join(",");
    let command = |caller: &str, args: &[&str]| {
        let output = cluster.cli_with_endpoints(caller, &others, args);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let mut sessions = Vec::new();
    for _ in 0..6 {
        sessions.push(register(&cluster, suspended, "agent", "bot-1", None).await);
    }
    let mut interrupted = 0;
    for round in 0..ROUNDS {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn_agent = |session: &String| {
            let client = Client::open(&[cluster.endpoint(suspended)], &cluster.credentials("agent")).unwrap();
            tokio::spawn(call_until_stopped(
                client,
                session.clone(),
                round * 10_000,
                Arc::clone(&stop),
            ))
        };
        let agents: Vec<_> = sessions.iter().map(spawn_agent).collect();
        // Suspend the node at a different stage of the calls in each round.
        tokio::time::sleep(Duration::from_millis(150 + 7 * round)).await;
        signal(cluster.pid(suspended), "STOP");
        command("operator", &["kill", "engage", "org/acme", "--reason", "stray"]);
        let engaged = Instant::now();
        stop.store(true, Ordering::Relaxed);
        signal(cluster.pid(suspended), "CONT");
        for responses in agents {
            for (returned_at, allowed) in responses.await.expect("the agent task should not panic") {
                assert!(
                    !allowed || returned_at < engaged,
                    "round {round}: an ALLOW {:?} after the halt",
                    returned_at - engaged
                );
                interrupted += u64::from(!allowed);
            }
        }
        command(
            "admin",
            &["kill", "release", "org/acme", "--reason", "next round"],
        );
    }
    assert!(
        interrupted >= ROUNDS,
        "too few calls were in flight: {interrupted}"
    );
}

/// Makes calls until `stop` is set. Returns the time at which each call returned, and whether it
/// was allowed.
async fn call_until_stopped(
    client: Client,
    session: String,
    previous_number: u64,
    stop: Arc<AtomicBool>,
) -> Vec<(Instant, bool)> {
    let mut responses = Vec::new();
    for number in previous_number + 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let request = search_call(&session, number);
        let response = client.pre_exec(request).await;
        let allowed = response.is_ok_and(|response| response.verdict() == sp::Verdict::Allow);
        responses.push((Instant::now(), allowed));
    }
    responses
}

/// Asserts that a call in a new session is denied on every node.
async fn assert_still_halted(cluster: &Cluster) {
    for node in 0..3 {
        let response = call_in_new_session(cluster, node).await;
        assert_eq!(response.reason, "run_halted:organization", "node {}", node + 1);
        assert_eq!(response.blocked_by_scope, "org/acme");
    }
}

async fn call_in_new_session(cluster: &Cluster, node: usize) -> sp::PreExecResponse {
    let client = cluster.client_on(node, "agent").deadline(Duration::from_secs(10));
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = client
        .register(&registration)
        .await
        .expect("the session should be registered")
        .session_id;
    let request = search_call(&session, 1);
    client
        .pre_exec(request)
        .await
        .expect("the call should receive a verdict")
}

/// Returns `Some` if the node is one of three members and is a voter.
fn check_voter(cluster: &Cluster, node: usize) -> Option<()> {
    let status = cluster.status(node, false)?;
    let raft_id = &status["raft_id"];
    let members = status["members"].as_array()?;
    let voter = members
        .iter()
        .any(|member| &member["raft_id"] == raft_id && member["voter"] == true);
    (voter && members.len() == 3).then_some(())
}

fn allowed_after(calls: &[CallRecord], halted_at: Instant) -> Vec<&sp::PreExecResponse> {
    calls
        .iter()
        .flat_map(|call| &call.responses)
        .filter(|record| record.invoked > halted_at && record.response.verdict() == sp::Verdict::Allow)
        .map(|record| &record.response)
        .collect()
}
