//! Tests leader failure and leadership transfer under load. No acknowledged verdict is lost, and no
//! budget is spent twice.
//!
//! An outage is a period in which no agent receives a verdict.

#![expect(
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::{Duration, Instant};

use chaos::audit_checks;
use chaos::background_load::{CallRecord, Load, LoadConfig};
use chaos::cluster::Cluster;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;

use crate::fsync::Strace;

/// The cost of each call, and the organization's budget, in nanodollars.
const COST_NANOS: i64 = 1_000_000;
const BUDGET_NANOS: i64 = 1_000_000_000_000;

fn load_config() -> LoadConfig {
    LoadConfig {
        agents: 12,
        pause: Duration::from_millis(10),
        cost_nanos: COST_NANOS,
        repeat: true,
        settle: true,
    }
}

/// The default minimum election timeout.
const MIN_ELECTION_TIMEOUT: Duration = Duration::from_millis(1_000);

#[tokio::test(flavor = "multi_thread")]
async fn repeated_leader_kills_lose_no_verdicts() {
    // A restarted node replays the log since its last snapshot. Without snapshots, each restart
    // would take longer than the previous one.
    let mut cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 500\n");
    cluster.set_budget("org/acme", "1000.00");
    let load = Load::start(&cluster, load_config());
    let mut kills = Vec::new();
    for _ in 0..20 {
        wait_for_verdicts(&cluster);
        let leader = cluster.wait_for_leader();
        kills.push(Instant::now());
        cluster.kill(leader);
        cluster.wait_for_leader();
        cluster.start(leader);
        // Wait for the node to serve again before the next kill, so that there is always a quorum.
        cluster.wait_for("the restarted node to become ready", || {
            (cluster.status(leader, false)?["ready"] == true).then_some(())
        });
    }
    wait_for_verdicts(&cluster);
    let ended = Instant::now();
    let calls = load.stop().await;
    let mut outages: Vec<Duration> = kills.iter().map(|kill| outage(&calls, *kill, ended)).collect();
    outages.sort();
    println!(
        "outage after a leader kill: median {:?}, maximum {:?}, all {outages:?}",
        outages[outages.len() / 2],
        outages[outages.len() - 1]
    );
    assert_invariants(&cluster, &calls);
    // Followers normally detect the leader's exit immediately. Otherwise, the election timeout
    // applies.
    let median = outages[outages.len() / 2];
    assert!(
        median <= MIN_ELECTION_TIMEOUT / 2,
        "the median outage is too long: {outages:?}"
    );
    assert!(
        outages[outages.len() - 1] <= 2 * MIN_ELECTION_TIMEOUT,
        "an outage is too long: {outages:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_fails_no_calls() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let load = Load::start(&cluster, load_config());
    let mut transfers = Vec::new();
    for _ in 0..5 {
        wait_for_verdicts(&cluster);
        let leader = cluster.wait_for_leader();
        transfers.push(Instant::now());
        let request = admin::ClusterTransferLeaderRequest {
            request_id: request_id(),
            ..admin::ClusterTransferLeaderRequest::default()
        };
        let transfer = cluster
            .pool_on(leader, "admin")
            .call(&request, MIN_ELECTION_TIMEOUT * 5)
            .await;
        let (transfer, next) = (
            transfer.expect("the leadership transfer should succeed"),
            cluster.wait_for_leader(),
        );
        assert_ne!(next, leader);
        // Request a transfer to the node that has just become the leader, which must change
        // nothing.
        let transfer_to_leader = admin::ClusterTransferLeaderRequest {
            to_raft_id: transfer.leader_id,
            ..request
        };
        let repeated_transfer = cluster
            .pool_on(next, "admin")
            .call(&transfer_to_leader, MIN_ELECTION_TIMEOUT * 5)
            .await;
        assert_eq!(
            repeated_transfer.expect("a transfer to the current leader should succeed"),
            transfer,
            "the leader should not change"
        );
    }
    wait_for_verdicts(&cluster);
    let ended = Instant::now();
    let calls = load.stop().await;
    let mut outages: Vec<Duration> = transfers
        .iter()
        .map(|transfer| outage(&calls, *transfer, ended))
        .collect();
    outages.sort();
    println!(
        "outage during a leadership transfer: median {:?}, all {outages:?}",
        outages[2]
    );
    assert_invariants(&cluster, &calls);
    assert_eq!(calls.iter().map(|call| call.failed.len()).sum::<usize>(), 0);
    // On an idle machine, the outage is a tenth of this limit.
    assert!(
        outages[2] < MIN_ELECTION_TIMEOUT / 2,
        "the median outage is too long: {outages:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn newly_elected_leader_can_transfer_leadership() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    // Build a long log first. With a short log, every follower counts as caught up.
    let load = Load::start(&cluster, load_config());
    // Each step has its own timeout, so that a slow machine only has to make progress.
    for index in (100..=1_100).step_by(100) {
        cluster.wait_for("the log to grow", || {
            (cluster.status(0, false)?["applied_index"].as_u64()? > index).then_some(())
        });
    }
    load.stop().await;
    // Slow down the disks, and then ask each new leader to transfer its leadership immediately.
    // With `to_raft_id` set to 0, the leader chooses the target.
    let _slow = [0, 1, 2].map(|node| Strace::delay_syncs(&cluster, node, Duration::from_millis(60)));
    let ids = [0, 1, 2].map(|node| cluster.status(node, false).unwrap()["raft_id"].as_u64());
    let admins = [0, 1, 2].map(|node| cluster.pool_on(node, "admin"));
    let mut leader = cluster.wait_for_leader();
    for _ in 0..6 {
        let request = admin::ClusterTransferLeaderRequest {
            request_id: request_id(),
            to_raft_id: 0,
        };
        let transfer = admins[leader]
            .call(&request, MIN_ELECTION_TIMEOUT * 5)
            .await
            .expect("the leadership transfer should succeed");
        leader = ids.iter().position(|id| *id == Some(transfer.leader_id)).unwrap();
    }
}

#[test]
fn leadership_moves_to_only_node_with_signing_key() {
    let cluster = Cluster::launch(3, "");
    cluster.wait_idle();
    // Only a node with a signing key can sign the audit log, so such a node should lead. The test
    // leaves a key only on the node with the lowest Raft ID. A leadership transfer otherwise
    // prefers higher IDs, so only the key can explain why this node becomes the leader.
    let signer = (0..3)
        .min_by_key(|node| cluster.status(*node, false).unwrap()["raft_id"].as_u64())
        .unwrap();
    if cluster.wait_for_leader() == signer {
        assert!(
            cluster
                .cli_on(signer, "admin", &["cluster", "transfer-leader"])
                .status
                .success()
        );
    }
    for key in cluster
        .cli_json("admin", &["audit", "key", "list"])
        .as_array()
        .unwrap()
    {
        let [node, id] = ["node", "key_id"].map(|field| key[field].as_str().unwrap());
        if node.parse() != Ok(signer + 1) {
            // A directory at this path prevents the node from generating a replacement key.
            std::fs::create_dir(cluster.dir().join(format!("data-{node}/audit.retired"))).unwrap();
            cluster.cli_json("admin", &["audit", "key", "retire", id, "--reason", "lost"]);
        }
    }
    cluster.wait_for("the node with a signing key to become leader", || {
        (cluster.wait_for_leader() == signer).then_some(())
    });
}

/// The transfer must select the live follower, regardless of which follower is dead, and must not
/// wait for an election timeout.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_skips_dead_voter() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let load = Load::start(&cluster, load_config());
    let mut transfers = Vec::new();
    for dead_offset in [1, 2] {
        wait_for_verdicts(&cluster);
        let leader = cluster.wait_for_leader();
        let (dead, alive) = ((leader + dead_offset) % 3, (leader + 3 - dead_offset) % 3);
        cluster.kill(dead);
        wait_for_verdicts(&cluster);
        transfers.push(Instant::now());
        // Trigger the first transfer with the CLI, and the second with a graceful shutdown.
        if dead_offset == 1 {
            let output = cluster.cli_on(leader, "cluster_operator", &["cluster", "transfer-leader"]);
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(output.status.success(), "{stderr}");
        } else {
            cluster.terminate(leader);
            cluster.start(leader);
        }
        cluster.wait_for("the live follower to become leader", || {
            cluster.find_leader(&[alive])
        });
        wait_for_verdicts(&cluster);
        cluster.start(dead);
        cluster.wait_for("the restarted node to become ready", || {
            (cluster.status(dead, false)?["ready"] == true).then_some(())
        });
    }
    let ended = Instant::now();
    let calls = load.stop().await;
    let outages: Vec<Duration> = transfers
        .iter()
        .map(|transfer| outage(&calls, *transfer, ended))
        .collect();
    println!("outage during a transfer with a dead voter: {outages:?}");
    assert_invariants(&cluster, &calls);
    assert!(
        outages.iter().all(|outage| *outage < MIN_ELECTION_TIMEOUT),
        "an outage lasted as long as an election timeout: {outages:?}"
    );
}

/// Returns the longest gap between responses in the five seconds after `start`, or until the load
/// ended if that was sooner.
fn outage(calls: &[CallRecord], start: Instant, ended: Instant) -> Duration {
    let until = ended.min(start + Duration::from_secs(5));
    let mut returned: Vec<Instant> = calls
        .iter()
        .flat_map(|call| &call.responses)
        .map(|record| record.returned)
        .filter(|returned| (start..until).contains(returned))
        .collect();
    returned.extend([start, until]);
    returned.sort();
    // In-flight calls can still complete after the outage starts, so consider every gap in the
    // window.
    let gaps = returned.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

/// Waits until the load has added 300 audit entries.
fn wait_for_verdicts(cluster: &Cluster) {
    let head = || cluster.status(0, false)?["head_sequence"].as_u64();
    let before = cluster.wait_for("the head sequence number", head);
    cluster.wait_for("the load to produce verdicts", || {
        (head()? > before + 300).then_some(())
    });
}

fn assert_invariants(cluster: &Cluster, calls: &[CallRecord]) {
    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    let checked = audit_checks::assert_responses_audited(calls, &chains[0]);
    let retries = audit_checks::assert_retries_consistent(calls);
    audit_checks::assert_nonces_unique(&chains[0]);
    audit_checks::assert_within_budget(&chains[0], BUDGET_NANOS, COST_NANOS);
    audit_checks::assert_no_breaker_tripped(&chains[0]);
    println!(
        "checked {checked} responses, including {retries} retries, against {} audit entries",
        chains[0].len()
    );
    assert!(
        checked > 500 && retries > 100,
        "the load was too light: {checked} responses, {retries} retries"
    );
}
