//! Two builds in one cluster, one of them with a version of the rules more: what a rolling upgrade is.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos::audit_export::Line;
use chaos::checks;
use chaos::cluster::{Cluster, binary, next_binary};
use chaos::grpc_ops::register;
use chaos::load::{Load, LoadConfig};
use client::request_id;
use wire::proto::haltgate::admin::v1 as admin;

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves leadership to a node.
async fn lead(cluster: &Cluster, node: usize) {
    let raft_id = cluster.wait_for("its status", || cluster.status(node, false)?["raft_id"].as_u64());
    let request = admin::ClusterTransferLeaderRequest {
        request_id: request_id(),
        to_raft_id: raft_id,
    };
    let leader = cluster.leader();
    if leader != node {
        let pool = cluster.pool_on(leader, "admin");
        pool.call(&request, WAIT_TIMEOUT).await.expect("leadership moves");
    }
    cluster.wait_for("it leads", || cluster.find_leader(&[node]));
}

/// Ends a session through every node: the two versions record that in other words.
async fn end_sessions(cluster: &Cluster) {
    for node in 0..cluster.len() {
        let session = register(cluster, node, "agent", "bot-1", None).await;
        let agent = cluster.client_on(node, "agent").within(WAIT_TIMEOUT);
        agent.end_session(&session).await.expect("a session ends");
    }
}

fn upgrade(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.set_binary(node, &next_binary());
    cluster.start(node);
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-r").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

/// A cluster under load with one node of another build, for so long at least. Each build has led it, and died.
async fn mixed(other: &Path, at_least: Duration) -> (Cluster, Load) {
    let mut cluster = Cluster::configure(3, "");
    cluster.set_binary(2, other);
    cluster.start_and_init();
    // Until its key is under a seal, a node hands leadership back.
    cluster.wait_idle();
    cluster.fund("org/acme", "1000.00");
    let pace = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(10),
        cost_nanos: 1_000,
        repeat: true,
        settle: true,
    };
    let load = Load::start(&cluster, pace);
    let began = Instant::now();
    loop {
        for leader in [2, 0] {
            lead(&cluster, leader).await;
            end_sessions(&cluster).await;
            cluster.kill(leader);
            cluster.leader();
            cluster.start(leader);
            end_sessions(&cluster).await;
        }
        if began.elapsed() >= at_least {
            return (cluster, load);
        }
    }
}

/// For the day of a release: the binary of the one before beside this one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the binary of the release before, named by HALTGATE_BEFORE"]
async fn the_release_before_has_the_same_chain_and_state() {
    let before = std::env::var_os("HALTGATE_BEFORE").expect("HALTGATE_BEFORE names a binary");
    let (cluster, load) = mixed(Path::new(&before), Duration::ZERO).await;
    let asked = load.stop().await;
    let chains = cluster.converged_chains();
    checks::assert_chains_equal(&chains);
    println!("{} answers stand", checks::assert_responses_audited(&asked, &chains[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_keeps_one_chain_and_one_state() {
    upgrade_all(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "over a minute; make storm"]
async fn storm_of_two_builds_for_a_minute() {
    upgrade_all(Duration::from_secs(60)).await;
}

async fn upgrade_all(mixed_for: Duration) {
    let (mut cluster, load) = mixed(&next_binary(), mixed_for).await;
    let status = cluster.wait_for("a status", || cluster.status(2, false));
    let (active, newest) = (&status["active_version"], &status["newest_version"]);
    assert_eq!(
        newest.as_u64(),
        active.as_u64().map(|active| active + 1),
        "{status}"
    );
    let newest = newest.to_string();

    // Not before everyone can.
    let activate = ["activate-version", newest.as_str()];
    let refused = cluster.cli_on(2, "admin", &activate);
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        !refused.status.success() && reason.contains("upgrade that node first"),
        "{reason}"
    );
    let state = cluster.dir().join("data-2/state-1");
    let earlier = cluster.dir().join("earlier-state");
    cluster.kill(1);
    copy(&state, &earlier);
    cluster.start(1);
    for node in [0, 1] {
        upgrade(&mut cluster, node);
        cluster.leader();
    }
    end_sessions(&cluster).await;
    cluster.json("admin", &activate);
    end_sessions(&cluster).await;

    // The old build has no business here any more, and says why; nothing is wrong with its data.
    cluster.kill(0);
    cluster.set_binary(0, &binary());
    let said = cluster.start_expecting_failure(0);
    assert!(
        said.contains(&format!("runs version {newest} of the rules")),
        "{said}"
    );
    cluster.set_binary(0, &next_binary());
    // Another comes from a state of before: it replays what both versions decided.
    cluster.kill(1);
    std::fs::remove_dir_all(&state).expect("its state");
    copy(&earlier, &state);
    for node in [0, 1] {
        cluster.start(node);
    }
    let asked = load.stop().await;

    let chains = cluster.converged_chains();
    checks::assert_chains_equal(&chains);
    let stood = checks::assert_responses_audited(&asked, &chains[0]);
    let ended = |words: &str| {
        let said = |entry: &&Line| entry["kind"] == "session_ended" && entry["reason"] == words;
        chains[0].iter().filter(said).count()
    };
    let (before, after) = (
        ended("ended by its agent"),
        ended("ended by its agent, in a version that is made up"),
    );
    println!("{stood} answers stand; {before} sessions ended in one version's words, {after} in the other's");
    assert!(before >= 15 && before % 3 == 0 && after == 3, "{before}, {after}");
    for node in 0..3 {
        let log = std::fs::read_to_string(cluster.dir().join(format!("node-{}.log", node + 1)));
        let log = log.expect("its log");
        assert!(
            !log.contains("empty"),
            "somebody is told to wipe something: {log}"
        );
    }
}
