//! Tests rolling upgrades with two binaries, one of which supports an additional state machine
//! version.
//!
//! The state machine version determines how log entries are applied. Nodes keep using the old
//! version until an admin activates the new one, so that all nodes compute the same state during an
//! upgrade. `binary()` is the current binary, and `next_binary()` supports the additional version.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos::audit_checks;
use chaos::audit_export::AuditEntry;
use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::{Cluster, binary, next_binary};
use chaos::grpc_requests::register;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Transfers leadership to a node.
async fn make_leader(cluster: &Cluster, node: usize) {
    let raft_id = cluster.wait_for("the node's status", || {
        cluster.status(node, false)?["raft_id"].as_u64()
    });
    let request = admin::ClusterTransferLeaderRequest {
        request_id: request_id(),
        to_raft_id: raft_id,
    };
    let leader = cluster.wait_for_leader();
    if leader != node {
        let pool = cluster.pool_on(leader, "admin");
        pool.call(&request, WAIT_TIMEOUT)
            .await
            .expect("the leadership transfer should succeed");
    }
    cluster.wait_for("the node to become leader", || cluster.find_leader(&[node]));
}

/// Ends a session through every node. The two state machine versions write different reasons to the
/// audit log for this, which shows which version was active.
async fn end_sessions(cluster: &Cluster) {
    for node in 0..cluster.len() {
        let session = register(cluster, node, "agent", "bot-1", None).await;
        let agent = cluster.client_on(node, "agent").timeout(WAIT_TIMEOUT);
        agent.end_session(&session).await.expect("the session should end");
    }
}

fn upgrade(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.set_binary(node, &next_binary());
    cluster.start(node);
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-r").args([from, to]).status();
    assert!(copied.expect("cp should run").success());
}

/// Starts a cluster under load in which one node runs `other_binary`.
///
/// The function then repeatedly makes a node the leader and kills it, alternating between the two
/// binaries. It returns after `min_duration`, and after at least one round with each binary.
async fn start_mixed_cluster(other_binary: &Path, min_duration: Duration) -> (Cluster, Load) {
    let mut cluster = Cluster::configure(3, "");
    cluster.set_binary(2, other_binary);
    cluster.start_and_init();
    // Wait until the registration of every signing key is in the signed part of the audit log.
    // Until then, a node that becomes the leader steps down again.
    cluster.wait_idle();
    cluster.set_budget("org/acme", "1000.00");
    let load_config = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(10),
        cost_nanos: 1_000,
        repeat: true,
        settle: true,
    };
    let load = Load::start(&cluster, load_config);
    let started = Instant::now();
    loop {
        for leader in [2, 0] {
            make_leader(&cluster, leader).await;
            end_sessions(&cluster).await;
            cluster.kill(leader);
            cluster.wait_for_leader();
            cluster.start(leader);
            end_sessions(&cluster).await;
        }
        if started.elapsed() >= min_duration {
            return (cluster, load);
        }
    }
}

/// Checks compatibility with the previous release. Run it before publishing a new one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release; set HALTGATE_BEFORE to its binary"]
async fn previous_release_produces_same_chain_and_state() {
    let before =
        std::env::var_os("HALTGATE_BEFORE").expect("HALTGATE_BEFORE should be set to the path of a binary");
    let (cluster, load) = start_mixed_cluster(Path::new(&before), Duration::ZERO).await;
    let calls = load.stop().await;
    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    println!(
        "checked {} responses",
        audit_checks::assert_responses_audited(&calls, &chains[0])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_keeps_nodes_consistent() {
    upgrade_all(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute"]
async fn mixed_versions_stay_consistent_for_a_minute() {
    upgrade_all(Duration::from_secs(60)).await;
}

async fn upgrade_all(mixed_duration: Duration) {
    let (mut cluster, load) = start_mixed_cluster(&next_binary(), mixed_duration).await;
    let status = cluster.wait_for("the node's status", || cluster.status(2, false));
    let (active, newest) = (&status["active_version"], &status["newest_version"]);
    assert_eq!(
        newest.as_u64(),
        active.as_u64().map(|active| active + 1),
        "{status}"
    );
    let newest = newest.to_string();

    // Activation is rejected until every node supports the new version.
    let activate = ["cluster", "activate-version", newest.as_str()];
    let rejected = cluster.cli_on(2, "admin", &activate);
    let reason = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        !rejected.status.success() && reason.contains("upgrade that node first"),
        "{reason}"
    );
    // Save the state of node 1 (directory `data-2`) for later. Then upgrade the remaining nodes and
    // activate the new version.
    let state = cluster.dir().join("data-2/state-1");
    let earlier_state = cluster.dir().join("earlier-state");
    cluster.kill(1);
    copy(&state, &earlier_state);
    cluster.start(1);
    for node in [0, 1] {
        upgrade(&mut cluster, node);
        cluster.wait_for_leader();
    }
    end_sessions(&cluster).await;
    cluster.cli_json("admin", &activate);
    end_sessions(&cluster).await;

    // The old binary now refuses to start and explains why. Its data is not damaged.
    cluster.kill(0);
    cluster.set_binary(0, &binary());
    let log = cluster.start_expecting_failure(0);
    assert!(
        log.contains(&format!("uses state machine version {newest}")),
        "{log}"
    );
    cluster.set_binary(0, &next_binary());
    // Start another node from an older state, so that it replays entries from both versions.
    cluster.kill(1);
    std::fs::remove_dir_all(&state).expect("the state directory should be removed");
    copy(&earlier_state, &state);
    for node in [0, 1] {
        cluster.start(node);
    }
    let calls = load.stop().await;

    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    let checked = audit_checks::assert_responses_audited(&calls, &chains[0]);
    let count_ended = |reason: &str| {
        let matches = |entry: &&AuditEntry| entry["kind"] == "session_ended" && entry["reason"] == reason;
        chains[0].iter().filter(matches).count()
    };
    let (before, after) = (
        count_ended("ended by its agent"),
        count_ended("ended by its agent (test version)"),
    );
    println!(
        "checked {checked} responses; {before} sessions ended under the old version and {after} under the new one"
    );
    // Each call of `end_sessions` ends three sessions. It ran at least five times before the
    // activation, and once after it.
    assert!(
        before >= 15 && before % 3 == 0 && after == 3,
        "unexpected numbers of ended sessions: {before} under the old version and {after} under the new one"
    );
    for node in 0..3 {
        let log = std::fs::read_to_string(cluster.dir().join(format!("node-{}.log", node + 1)));
        let log = log.expect("the node's log should be readable");
        assert!(
            !log.contains("empty"),
            "the log should not advise wiping the data directory: {log}"
        );
    }
}
