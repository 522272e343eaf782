//! Nodes die by kill -9 under load; nothing that was acknowledged is lost, and nothing is spent twice.

#![expect(
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::time::{Duration, Instant};

use chaos::checks;
use chaos::cluster::Cluster;
use chaos::load::{CallRecord, Load, LoadConfig};
use client::request_id;
use wire::proto::haltgate::admin::v1 as admin;

use crate::fsync::Strace;

const COST: i64 = 1_000_000;
const LIMIT: i64 = 1_000_000_000_000;

fn pace() -> LoadConfig {
    LoadConfig {
        agents: 12,
        pause: Duration::from_millis(10),
        cost_nanos: COST,
        repeat: true,
        settle: true,
    }
}

/// Shortest silence before an election, as it is shipped.
const ELECTION_MIN: Duration = Duration::from_millis(1_000);

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_killed_twenty_times_under_load() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let load = Load::start(&cluster, pace());
    let mut kills = Vec::new();
    for _ in 0..20 {
        some_verdicts(&cluster);
        let leader = cluster.leader();
        kills.push(Instant::now());
        cluster.kill(leader);
        cluster.leader();
        cluster.start(leader);
        // It serves again before the next one dies, so that a majority is always there; and so do the agents.
        cluster.wait_for("the killed node is ready", || {
            (cluster.status(leader, false)?["ready"] == true).then_some(())
        });
    }
    some_verdicts(&cluster);
    let ended = Instant::now();
    let asked = load.stop().await;
    let mut silences: Vec<Duration> = kills.iter().map(|kill| silence(&asked, *kill, ended)).collect();
    silences.sort();
    println!(
        "silence after a leader's death: median {:?}, worst {:?}, all {silences:?}",
        silences[silences.len() / 2],
        silences[silences.len() - 1]
    );
    all_holds(&cluster, &asked);
    // A process that ends is missed at once. Where the others did not see it in time, silence decides.
    let median = silences[silences.len() / 2];
    assert!(median <= ELECTION_MIN / 2, "{silences:?}");
    assert!(silences[silences.len() - 1] <= 2 * ELECTION_MIN, "{silences:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_on_and_no_call_fails() {
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let load = Load::start(&cluster, pace());
    let mut moves = Vec::new();
    for _ in 0..5 {
        some_verdicts(&cluster);
        let leader = cluster.leader();
        moves.push(Instant::now());
        let order = admin::ClusterTransferLeaderRequest {
            request_id: request_id(),
            ..admin::ClusterTransferLeaderRequest::default()
        };
        let moved = cluster
            .pool_on(leader, "admin")
            .call(&order, ELECTION_MIN * 5)
            .await;
        let (moved, next) = (moved.expect("leadership is handed on"), cluster.leader());
        assert_ne!(next, leader);
        let again = admin::ClusterTransferLeaderRequest {
            to_raft_id: moved.leader_id,
            ..order
        };
        let stayed = cluster
            .pool_on(next, "admin")
            .call(&again, ELECTION_MIN * 5)
            .await;
        assert_eq!(stayed.expect("it leads"), moved, "it has no election for that");
    }
    some_verdicts(&cluster);
    let ended = Instant::now();
    let asked = load.stop().await;
    let mut silences: Vec<Duration> = moves.iter().map(|moved| silence(&asked, *moved, ended)).collect();
    silences.sort();
    println!(
        "silence while leadership moves: median {:?}, all {silences:?}",
        silences[2]
    );
    all_holds(&cluster, &asked);
    assert_eq!(asked.iter().map(|call| call.failed.len()).sum::<usize>(), 0);
    // In a quiet hour it is a tenth of that.
    assert!(silences[2] < ELECTION_MIN / 2, "{silences:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_just_elected_hands_on_too() {
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    // At the log's beginning everybody is near.
    let load = Load::start(&cluster, pace());
    cluster.wait_for("a long log", || {
        (cluster.status(0, false)?["applied_index"].as_u64()? > 1_100).then_some(())
    });
    load.stop().await;
    let _slow = [0, 1, 2].map(|node| Strace::slowing(&cluster, node, Duration::from_millis(60)));
    let ids = [0, 1, 2].map(|node| cluster.status(node, false).unwrap()["raft_id"].as_u64());
    let admins = [0, 1, 2].map(|node| cluster.pool_on(node, "admin"));
    let mut leader = cluster.leader();
    for _ in 0..6 {
        let order = admin::ClusterTransferLeaderRequest {
            request_id: request_id(),
            to_raft_id: 0,
        };
        let moved = admins[leader]
            .call(&order, ELECTION_MIN * 5)
            .await
            .expect("it is handed on");
        leader = ids.iter().position(|id| *id == Some(moved.leader_id)).unwrap();
    }
}

#[test]
fn leadership_finds_the_one_node_that_can_sign() {
    let cluster = Cluster::form(3, "");
    cluster.wait_idle();
    // The last choice among equals.
    let able = (0..3)
        .min_by_key(|node| cluster.status(*node, false).unwrap()["raft_id"].as_u64())
        .unwrap();
    if cluster.leader() == able {
        assert!(cluster.cli_on(able, "admin", &["transfer-leader"]).status.success());
    }
    for key in cluster
        .json("admin", &["audit", "key", "list"])
        .as_array()
        .unwrap()
    {
        let [node, id] = ["node", "key_id"].map(|field| key[field].as_str().unwrap());
        if node.parse() != Ok(able + 1) {
            // So that no new key takes its place.
            std::fs::create_dir(cluster.dir().join(format!("data-{node}/audit.retired"))).unwrap();
            cluster.json(
                "admin",
                &["audit", "key", "retire", id, "--justification", "lost"],
            );
        }
    }
    cluster.wait_for("a leader that signs", || (cluster.leader() == able).then_some(()));
}

/// Whichever of the others is dead: the one that lives leads next, and nobody waits for an election.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_past_a_dead_voter() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let load = Load::start(&cluster, pace());
    let mut moves = Vec::new();
    for other in [1, 2] {
        some_verdicts(&cluster);
        let leader = cluster.leader();
        let (dead, living) = ((leader + other) % 3, (leader + 3 - other) % 3);
        cluster.kill(dead);
        some_verdicts(&cluster);
        moves.push(Instant::now());
        // Once because somebody says so, once because the leader is told to end.
        if other == 1 {
            let drained = cluster.cli_on(leader, "cluster_operator", &["transfer-leader"]);
            let said = String::from_utf8_lossy(&drained.stderr).into_owned();
            assert!(drained.status.success(), "{said}");
        } else {
            cluster.terminate(leader);
            cluster.start(leader);
        }
        cluster.wait_for("the living one leads", || cluster.find_leader(&[living]));
        some_verdicts(&cluster);
        cluster.start(dead);
        cluster.wait_for("the killed node is ready", || {
            (cluster.status(dead, false)?["ready"] == true).then_some(())
        });
    }
    let ended = Instant::now();
    let asked = load.stop().await;
    let silences: Vec<Duration> = moves.iter().map(|moved| silence(&asked, *moved, ended)).collect();
    println!("silence while leadership passes a dead voter: {silences:?}");
    all_holds(&cluster, &asked);
    assert!(
        silences.iter().all(|silence| *silence < ELECTION_MIN),
        "{silences:?}"
    );
}

/// The longest time without an answer to any agent, in the five seconds after a kill or until the load ends.
fn silence(asked: &[CallRecord], kill: Instant, ended: Instant) -> Duration {
    let until = ended.min(kill + Duration::from_secs(5));
    let mut returned: Vec<Instant> = asked
        .iter()
        .flat_map(|call| &call.responses)
        .map(|answered| answered.returned)
        .filter(|returned| (kill..until).contains(returned))
        .collect();
    returned.extend([kill, until]);
    returned.sort();
    // What was under way may be answered yet; the last gap is the end of the window.
    let gaps = returned.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

/// Waits until the load is one: three hundred more entries.
fn some_verdicts(cluster: &Cluster) {
    let head = || cluster.status(0, false)?["head_sequence"].as_u64();
    let before = cluster.wait_for("a head", head);
    cluster.wait_for("some verdicts", || (head()? > before + 300).then_some(()));
}

fn all_holds(cluster: &Cluster, asked: &[CallRecord]) {
    let chains = cluster.converged_chains();
    checks::assert_chains_equal(&chains);
    let stood = checks::assert_responses_audited(asked, &chains[0]);
    let repeated = checks::assert_retries_consistent(asked);
    checks::assert_nonces_unique(&chains[0]);
    checks::assert_within_budget(&chains[0], LIMIT, COST);
    checks::assert_no_breaker_tripped(&chains[0]);
    println!(
        "{stood} answers stand in {} entries, {repeated} of them were given again",
        chains[0].len()
    );
    assert!(
        stood > 500 && repeated > 100,
        "the load was one: {stood} answers, {repeated} repeated"
    );
}
