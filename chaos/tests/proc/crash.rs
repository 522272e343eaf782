//! A node dies at each named place between two writes (`store/src/crash.rs`), and starts again: nothing that it has
//! acknowledged is lost. Where it can, the node is alone: no other could make up for it.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use chaos::checks;
use chaos::cluster::{Cluster, WAIT_TIMEOUT, next_binary};
use chaos::load::{Load, LoadConfig};
use client::request_id;
use wire::proto::haltgate::admin::v1 as admin;

/// Each start is the restart after the death before it. A number lets calls be answered first.
const OF_A_NODE_ALONE: [&str; 11] = [
    "EntriesReadable:60",
    "VoteComes",
    "EntriesSynced:60",
    "VoteSynced",
    "BatchComes:150",
    "BatchWritten:150",
    "SnapshotHalfBuilt",
    "SnapshotBuilt",
    "SnapshotNamed",
    "PurgeComes",
    "PurgeSynced",
];
const OF_A_NODE_THAT_JOINS: [&str; 10] = [
    "DirectoryHalfMade",
    "ClusterIdTaken",
    "ChunkReceived",
    "SnapshotReceived",
    "StateHalfLoaded",
    "StateLoaded",
    "SnapshotKept",
    "StateSwitched",
    "MembershipComes",
    "MembershipWritten",
];
const OF_A_FORMER_LEADER: [&str; 2] = ["TruncationComes", "TruncationSynced"];
const OF_THE_ARCHIVE: [&str; 3] = ["EntriesHalfArchived", "EntriesArchived", "EntriesLeftState"];
const OF_A_RESTORE: [&str; 3] = ["BackupLoaded", "RestoreHalfDone", "RestoreDone"];

const SNAPSHOTS_OFTEN: &str = "[raft]\nsnapshot_every = 100\nretained_entries = 100\n";
const PACE: LoadConfig = LoadConfig {
    agents: 4,
    pause: Duration::from_millis(2),
    cost_nanos: 1_000,
    repeat: true,
    settle: true,
};

/// Ends with the test.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = (self.0.kill(), self.0.wait());
    }
}

/// Runs a command with a node's configuration until it has died there.
fn dies_at(cluster: &Cluster, node: usize, command: &[&str], point: &str) {
    let log = cluster.dir().join(format!("{point}.log"));
    let mut process = Command::new(next_binary());
    process.args(command).arg("--config").arg(cluster.config(node));
    process.env("HALTGATE_CRASH", point).stdout(Stdio::null());
    let mut process = Process(process.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let ended = cluster.wait_for(&log.display().to_string(), || process.0.try_wait().unwrap());
    let (said, name) = (fs::read_to_string(log).unwrap(), point.split(':').next().unwrap());
    let was_there = ended.signal() == Some(9) && said.contains(&format!("crash at {name}\n"));
    assert!(was_there, "{point}: {ended}\n{said}");
}

fn funded(nodes: usize, settings: &str) -> Cluster {
    let cluster = Cluster::form(nodes, settings);
    cluster.fund("org/acme", "1000.00");
    cluster
}

fn figure(cluster: &Cluster, node: usize, name: &str) -> u64 {
    cluster.wait_for(name, || cluster.status(node, false)?[name].as_u64())
}

/// All nodes have one chain and one state, and the chain has every answer.
fn nothing_is_lost(cluster: &Cluster, asked: &[chaos::load::CallRecord]) -> usize {
    cluster.leader();
    let chains = cluster.converged_chains();
    checks::assert_chains_equal(&chains);
    checks::assert_nonces_unique(&chains[0]);
    checks::assert_retries_consistent(asked);
    checks::assert_responses_audited(asked, &chains[0])
}

#[test]
fn every_point_is_died_at() {
    let source = include_str!("../../../crates/store/src/testing/failpoint.rs");
    let names = source
        .lines()
        .filter_map(|line| line.strip_prefix("    ")?.strip_suffix(','));
    let mut named = Vec::from_iter(names.filter(|name| name.chars().all(char::is_alphabetic)));
    let all: [&[&str]; 5] = [
        &OF_A_NODE_ALONE,
        &OF_A_NODE_THAT_JOINS,
        &OF_A_FORMER_LEADER,
        &OF_THE_ARCHIVE,
        &OF_A_RESTORE,
    ];
    let mut met = Vec::from_iter(
        all.concat()
            .into_iter()
            .filter_map(|point| point.split(':').next()),
    );
    named.sort_unstable();
    met.sort_unstable();
    assert_eq!(met, named);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_alone_keeps_every_answer_wherever_it_dies() {
    let mut cluster = funded(1, SNAPSHOTS_OFTEN);
    let load = Load::start(&cluster, PACE);
    cluster.kill(0);
    for point in OF_A_NODE_ALONE {
        dies_at(&cluster, 0, &["server"], point);
    }
    cluster.start(0);
    let stood = nothing_is_lost(&cluster, &load.stop().await);
    assert!(stood > 50, "{stood} answers");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_gets_there_wherever_it_dies() {
    let mut cluster = funded(3, SNAPSHOTS_OFTEN);
    let load = Load::start(&cluster, PACE);
    for node in 0..2 {
        cluster.wait_for("a purged log", || {
            (figure(&cluster, node, "purged_index") > 0).then_some(())
        });
    }
    // From here on the log hardly grows: one snapshot brings the node up, and the change of members comes as entries.
    let asked = load.stop().await;
    cluster.wipe(2);
    for point in OF_A_NODE_THAT_JOINS {
        dies_at(&cluster, 2, &["server"], point);
    }
    cluster.start(2);
    let raft_id = figure(&cluster, 2, "raft_id");
    cluster.wait_for("it votes", || {
        let members = cluster.status(2, false)?["members"].as_array()?.clone();
        let votes = members
            .iter()
            .any(|it| it["raft_id"] == raft_id && it["voter"] == true);
        (votes && members.len() == 3).then_some(())
    });
    assert!(nothing_is_lost(&cluster, &asked) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_loses_only_what_nobody_was_told_wherever_it_dies() {
    let mut cluster = funded(3, "");
    // It takes orders until it notices that it is alone: on a busy machine that may be before one has come.
    let mut found = None;
    for _ in 0..10 {
        let leader = cluster.leader();
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let before = cluster.wait_idle()["applied_index"].as_u64().unwrap();
        let pool = cluster.pool_on(leader, "admin");
        let connected = pool.call(&admin::HaltsListRequest::default(), WAIT_TIMEOUT).await;
        connected.unwrap();
        others.into_iter().for_each(|node| cluster.kill(node));
        // What is signed would not get that far: it asks a quorum for the cluster's id first.
        let order = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: "org/acme".to_owned(),
            reason: "lost".to_owned(),
            ..Default::default()
        };
        pool.call(&order, Duration::from_secs(1)).await.unwrap_err();
        let has_more = figure(&cluster, leader, "last_log_index") > before;
        cluster.kill(leader);
        others.into_iter().for_each(|node| cluster.start(node));
        if has_more {
            found = Some((leader, others));
            break;
        }
        cluster.wait_for("another leader", || cluster.find_leader(&others));
        cluster.start(leader);
    }
    let (former, others) = found.unwrap();
    cluster.wait_for("another leader", || cluster.find_leader(&others));
    cluster.fund("org/acme", "2000.00");
    for point in OF_A_FORMER_LEADER {
        dies_at(&cluster, former, &["server"], point);
    }
    cluster.start(former);
    nothing_is_lost(&cluster, &[]);
    let chain = cluster.chain(former);
    let set = chain.iter().filter(|entry| entry["kind"] == "budget_set");
    let set = Vec::from_iter(set.map(|entry| entry["detail"].as_str().unwrap()));
    assert_eq!(set, ["org/acme 1000.00", "org/acme 2000.00"]);
    assert!(chain.iter().all(|entry| entry["kind"] != "halt_engaged"));
}

#[tokio::test(flavor = "multi_thread")]
async fn old_entries_are_in_the_state_or_the_archive_wherever_a_node_dies() {
    let mut cluster = funded(1, "");
    crate::mass_expiry::called_session(&cluster).await;
    cluster.wait_idle();
    cluster.kill(0);
    // As many stay with the state as make the next start archive half of them.
    let entries = crate::large_audit_log::lengthen(&cluster, 66, 66);
    for point in OF_THE_ARCHIVE {
        dies_at(&cluster, 0, &["server"], point);
    }
    cluster.start(0);
    cluster.leader();
    assert!(u64::try_from(cluster.chain(0).len()).unwrap() >= entries);
}

#[test]
fn half_a_restore_starts_no_node_and_is_done_again() {
    let mut cluster = funded(1, "");
    let folder = cluster.dir().join("backup").display().to_string();
    cluster.json("admin", &["backup", &folder, "--state-only"]);
    cluster.wipe(0);
    let restore = ["restore", &folder, "--justification", "fire"];
    for point in OF_A_RESTORE {
        dies_at(&cluster, 0, &restore, point);
        let said = cluster.start_expecting_failure(0);
        assert!(said.contains("did not finish"), "{said}");
        fs::remove_file(cluster.dir().join("node-1.log")).unwrap();
    }
    let config = cluster.config(0);
    cluster.json(
        "admin",
        &[&restore[..], &["--config", config.to_str().unwrap()]].concat(),
    );
    cluster.start(0);
    cluster.leader();
    let chain = cluster.chain(0);
    let kinds = Vec::from_iter(chain.iter().map(|entry| entry["kind"].as_str().unwrap()));
    assert_eq!(kinds, ["genesis", "key_registered", "halt_engaged", "guard_recorded"]);
}
