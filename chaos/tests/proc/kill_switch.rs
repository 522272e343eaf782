//! After the answer of `kill engage` nothing of its scope is allowed: not during failover, not after restart,
//! not in a new session, not on a node that came back from nothing.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chaos::checks;
use chaos::cluster::{Cluster, signal};
use chaos::grpc_ops::{register, search};
use chaos::load::{CallRecord, Load, LoadConfig};
use client::{Client, Registration};
use wire::proto::shackle::v1 as sp;

/// Some 200 calls a second.
fn pace() -> LoadConfig {
    LoadConfig {
        agents: 8,
        pause: Duration::from_millis(40),
        cost_nanos: 1_000,
        repeat: true,
        settle: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_allowed_after_the_kill_switch_answered() {
    let mut cluster = Cluster::form(3, "[raft]\nsnapshot_every = 500\nretained_entries = 200\n");
    cluster.fund("org/acme", "1000.00");
    let load = Load::start(&cluster, pace());
    cluster.wait_for("some verdicts", || {
        (cluster.status(0, false)?["head_sequence"].as_u64()? > 300).then_some(())
    });

    let engaged = cluster.json("operator", &["kill", "engage", "org/acme", "--reason", "test"]);
    let from = Instant::now();
    assert_eq!(engaged["confirmed_by_all"], true, "{engaged}");

    // The leader dies in between, and every node starts again once.
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.leader();
    cluster.start(leader);
    still_refused(&cluster).await;
    for node in 0..3 {
        cluster.kill(node);
        cluster.start(node);
        cluster.leader();
    }
    still_refused(&cluster).await;

    // A node that lost everything comes back by snapshot.
    let wiped = (cluster.leader() + 1) % 3;
    cluster.wipe(wiped);
    cluster.start(wiped);
    cluster.wait_for("the wiped node votes again", || votes(&cluster, wiped));
    still_refused(&cluster).await;

    // It was asked all the while, and is still: a hundred refusals more.
    let head = || cluster.status(wiped, false)?["head_sequence"].as_u64();
    let before = cluster.wait_for("a head", head);
    cluster.wait_for("more refusals", || (head()? > before + 150).then_some(()));

    let asked = load.stop().await;
    let late = allowed_after(&asked, from);
    assert!(
        late.is_empty(),
        "{} calls were allowed after the answer, such as {:?}",
        late.len(),
        late.first()
    );
    let refused = asked
        .iter()
        .flat_map(|call| &call.responses)
        .filter(|answered| answered.invoked > from && answered.response.reason == "run_halted:organization");
    assert!(refused.count() > 100, "the load went on");

    cluster.wait_converged();
    let chain = cluster.chain(wiped);
    checks::assert_responses_audited(&asked, &chain);
    let engaged_at = chain
        .iter()
        .position(|entry| entry["kind"] == "halt_engaged")
        .expect("the engagement");
    assert_eq!(checks::verdicts(&chain[engaged_at..], "ALLOW").count(), 0);

    // Released, it runs again.
    cluster.json(
        "admin",
        &["kill", "release", "org/acme", "--justification", "test over"],
    );
    let response = one_call(&cluster, wiped).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
}

/// A node that hangs still takes connections.
#[tokio::test(flavor = "multi_thread")]
async fn an_order_to_stop_passes_a_node_that_says_nothing() {
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1.00");
    let leader = cluster.leader();
    let (silent, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let endpoints = [silent, other, leader]
        .map(|node| cluster.endpoint(node))
        .join(",");
    signal(cluster.pid(silent), "STOP");
    let began = Instant::now();
    let order = ["kill", "engage", "org/acme", "--reason", "stray"];
    let output = cluster.cli_with_endpoints("operator", &endpoints, &order);
    let took = began.elapsed();
    let response = one_call(&cluster, other).await;
    signal(cluster.pid(silent), "CONT");
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert_eq!(response.reason, "run_halted:organization", "{said}");
    assert!(took < Duration::from_secs(1), "{took:?}: {said}");
    assert!(
        said.contains(&format!("node {}: unreachable", silent + 1)),
        "{said}"
    );
}

/// What it was allowed before it hung, it may still have in its hands when it wakes. Whoever asks with the library's deadline
/// does not take it any more.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_hung_gives_out_no_allow_of_before() {
    const ROUNDS: u64 = 12;
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let hung = (cluster.leader() + 1) % 3;
    let others = [(hung + 1) % 3, (hung + 2) % 3]
        .map(|node| cluster.endpoint(node))
        .join(",");
    let order = |caller: &str, args: &[&str]| {
        let output = cluster.cli_with_endpoints(caller, &others, args);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let mut sessions = Vec::new();
    for _ in 0..6 {
        sessions.push(register(&cluster, hung, "agent", "bot-1", None).await);
    }
    let mut interrupted = 0;
    for round in 0..ROUNDS {
        let stop = Arc::new(AtomicBool::new(false));
        let ask = |session: &String| {
            let client = cluster.client_on(hung, "agent");
            tokio::spawn(ask_on(client, session.clone(), round * 10_000, Arc::clone(&stop)))
        };
        let asking: Vec<_> = sessions.iter().map(ask).collect();
        // At another moment of their calls each time.
        tokio::time::sleep(Duration::from_millis(150 + 7 * round)).await;
        signal(cluster.pid(hung), "STOP");
        order("operator", &["kill", "engage", "org/acme", "--reason", "stray"]);
        let engaged = Instant::now();
        stop.store(true, Ordering::Relaxed);
        signal(cluster.pid(hung), "CONT");
        for responses in asking {
            for (at, allowed) in responses.await.expect("it asks") {
                assert!(
                    !allowed || at < engaged,
                    "round {round}: an ALLOW {:?} after the halt",
                    at - engaged
                );
                interrupted += u64::from(!allowed);
            }
        }
        order(
            "admin",
            &["kill", "release", "org/acme", "--justification", "next round"],
        );
    }
    assert!(interrupted >= ROUNDS, "calls were under way: {interrupted}");
}

/// Asks until told to stop; when each answer came, and whether it was ALLOW.
async fn ask_on(client: Client, session: String, after: u64, stop: Arc<AtomicBool>) -> Vec<(Instant, bool)> {
    let mut responses = Vec::new();
    for number in after + 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let request = search(&session, number);
        let response = client.pre_exec(request).await;
        let allowed = response.is_ok_and(|response| response.verdict() == sp::Verdict::Allow);
        responses.push((Instant::now(), allowed));
    }
    responses
}

/// A new session on every node is told the same.
async fn still_refused(cluster: &Cluster) {
    for node in 0..3 {
        let response = one_call(cluster, node).await;
        assert_eq!(response.reason, "run_halted:organization", "node {}", node + 1);
        assert_eq!(response.blocked_by_scope, "org/acme");
    }
}

async fn one_call(cluster: &Cluster, node: usize) -> sp::PreExecResponse {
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
    let request = search(&session, 1);
    client.pre_exec(request).await.expect("a verdict")
}

fn votes(cluster: &Cluster, node: usize) -> Option<()> {
    let status = cluster.status(node, false)?;
    let own = &status["raft_id"];
    let members = status["members"].as_array()?;
    let voter = members
        .iter()
        .any(|member| &member["raft_id"] == own && member["voter"] == true);
    (voter && members.len() == 3).then_some(())
}

fn allowed_after(asked: &[CallRecord], from: Instant) -> Vec<&sp::PreExecResponse> {
    asked
        .iter()
        .flat_map(|call| &call.responses)
        .filter(|answered| answered.invoked > from && answered.response.verdict() == sp::Verdict::Allow)
        .map(|answered| &answered.response)
        .collect()
}
