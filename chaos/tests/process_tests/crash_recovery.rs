//! Crashes a node at every failpoint and checks that it loses no acknowledged write.
//!
//! A failpoint is a named place in the storage code at which a test binary can be made to crash.
//! They are defined in `crates/store/src/fault_injection/failpoint.rs`. The tests use a single node
//! when possible, so that no replica can hide a loss.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use chaos::audit_checks;
use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::{Cluster, WAIT_TIMEOUT, next_binary};
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;

/// The failpoints to trigger in order on a single node. Each start also tests recovery from the
/// previous crash. A suffix such as `:60` delays the crash, so that some calls complete first.
const SINGLE_NODE_FAILPOINTS: [&str; 13] = [
    "EntriesReadable:60",
    "BeforeVote",
    "EntriesSynced:60",
    "VoteSynced",
    "BeforeBatch:150",
    "BatchWritten:150",
    "BeforeBufferWrite:2",
    "BufferWritten:2",
    "SnapshotHalfBuilt",
    "SnapshotBuilt",
    "SnapshotRenamed",
    "BeforePurge",
    "PurgeSynced",
];
/// The failpoints that a node with an empty data directory reaches while it joins the cluster.
const JOIN_FAILPOINTS: [&str; 10] = [
    "DirectoryHalfMade",
    "ClusterIdStored",
    "ChunkReceived",
    "SnapshotReceived",
    "StateHalfLoaded",
    "StateLoaded",
    "SnapshotCommitted",
    "StateSwitched",
    "BeforeMembership",
    "MembershipWritten",
];
/// The failpoints that a node reaches while it removes uncommitted entries from its Raft log.
const TRUNCATION_FAILPOINTS: [&str; 2] = ["BeforeTruncation", "TruncationSynced"];
const HISTORY_FAILPOINTS: [&str; 3] = ["EntriesHalfCopied", "EntriesCopied", "EntriesLeftState"];
const RESTORE_FAILPOINTS: [&str; 3] = ["BackupLoaded", "RestoreHalfDone", "RestoreDone"];

const FREQUENT_SNAPSHOTS: &str = "[raft]\nsnapshot_every = 100\nretained_entries = 100\n";
const LOAD_CONFIG: LoadConfig = LoadConfig {
    agents: 4,
    pause: Duration::from_millis(2),
    cost_nanos: 1_000,
    repeat: true,
    settle: true,
};

/// A child process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = (self.0.kill(), self.0.wait());
    }
}

/// Runs a command with a node's configuration, and asserts that it crashes at the given failpoint.
pub fn run_until_crash(cluster: &Cluster, node: usize, command: &[&str], failpoint: &str) {
    let log = cluster.dir().join(format!("{failpoint}.log"));
    // Only this second test binary has failpoints.
    let mut process = Command::new(next_binary());
    process.args(command).arg("--config").arg(cluster.config(node));
    process.env("HALTGATE_CRASH", failpoint).stdout(Stdio::null());
    let mut process = Process(process.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let status = cluster.wait_for(&log.display().to_string(), || process.0.try_wait().unwrap());
    let (output, name) = (
        fs::read_to_string(log).unwrap(),
        failpoint.split(':').next().unwrap(),
    );
    let crashed_at_failpoint = status.signal() == Some(9) && output.contains(&format!("crash at {name}\n"));
    assert!(crashed_at_failpoint, "{failpoint}: {status}\n{output}");
}

fn funded_cluster(nodes: usize, settings: &str) -> Cluster {
    let cluster = Cluster::launch(nodes, settings);
    cluster.set_budget("org/acme", "1000.00");
    cluster
}

fn status_number(cluster: &Cluster, node: usize, name: &str) -> u64 {
    cluster.wait_for(name, || cluster.status(node, false)?[name].as_u64())
}

/// Asserts that all nodes have the same state and audit chain, and that the chain contains every
/// response. Returns the number of responses.
fn assert_nothing_lost(cluster: &Cluster, calls: &[chaos::background_load::CallRecord]) -> usize {
    cluster.wait_for_leader();
    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    audit_checks::assert_nonces_unique(&chains[0]);
    audit_checks::assert_retries_consistent(calls);
    audit_checks::assert_responses_audited(calls, &chains[0])
}

#[test]
fn every_failpoint_is_tested() {
    let source = include_str!("../../../crates/store/src/fault_injection/failpoint.rs");
    // Find the enum's variants, which are the indented lines that consist of a name and a comma.
    let names = source
        .lines()
        .filter_map(|line| line.strip_circumfix("    ", ','));
    let mut defined = Vec::from_iter(names.filter(|name| name.chars().all(char::is_alphabetic)));
    let all: [&[&str]; 6] = [
        &crate::audit_retention::RETENTION_FAILPOINTS,
        &SINGLE_NODE_FAILPOINTS,
        &JOIN_FAILPOINTS,
        &TRUNCATION_FAILPOINTS,
        &HISTORY_FAILPOINTS,
        &RESTORE_FAILPOINTS,
    ];
    let mut tested = Vec::from_iter(
        all.concat()
            .into_iter()
            .filter_map(|failpoint| failpoint.split(':').next()),
    );
    defined.sort_unstable();
    tested.sort_unstable();
    assert_eq!(tested, defined);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_keeps_acknowledged_verdicts_after_any_crash() {
    let mut cluster = funded_cluster(1, FREQUENT_SNAPSHOTS);
    let load = Load::start(&cluster, LOAD_CONFIG);
    cluster.kill(0);
    for failpoint in SINGLE_NODE_FAILPOINTS {
        run_until_crash(&cluster, 0, &["server"], failpoint);
    }
    cluster.start(0);
    let checked = assert_nothing_lost(&cluster, &load.stop().await);
    assert!(checked > 50, "only {checked} responses were checked");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_completes_after_any_crash() {
    let mut cluster = funded_cluster(3, FREQUENT_SNAPSHOTS);
    let load = Load::start(&cluster, LOAD_CONFIG);
    for node in 0..2 {
        cluster.wait_for("the log to be purged", || {
            (status_number(&cluster, node, "purged_index") > 0).then_some(())
        });
    }
    // With the load stopped, the node catches up from one snapshot and receives the membership
    // change as log entries.
    let calls = load.stop().await;
    cluster.wipe(2);
    for failpoint in JOIN_FAILPOINTS {
        run_until_crash(&cluster, 2, &["server"], failpoint);
    }
    cluster.start(2);
    let raft_id = status_number(&cluster, 2, "raft_id");
    cluster.wait_for("the node to become a voter", || {
        let members = cluster.status(2, false)?["members"].as_array()?.clone();
        let is_voter = members
            .iter()
            .any(|member| member["raft_id"] == raft_id && member["voter"] == true);
        (is_voter && members.len() == 3).then_some(())
    });
    assert!(assert_nothing_lost(&cluster, &calls) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn former_leader_loses_only_uncommitted_entries_after_any_crash() {
    let mut cluster = funded_cluster(3, "");
    // The leader accepts commands until it notices that it has lost its quorum. On a busy machine,
    // that can happen before the command arrives, so try several times.
    let mut found = None;
    for _ in 0..10 {
        let leader = cluster.wait_for_leader();
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let before = cluster.wait_idle()["applied_index"].as_u64().unwrap();
        let pool = cluster.pool_on(leader, "admin");
        let connected = pool.call(&admin::HaltsListRequest::default(), WAIT_TIMEOUT).await;
        connected.unwrap();
        others.into_iter().for_each(|node| cluster.kill(node));
        let request = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: "org/acme".to_owned(),
            reason: "lost".to_owned(),
            ..Default::default()
        };
        pool.call(&request, Duration::from_secs(1)).await.unwrap_err();
        let has_uncommitted_entry = status_number(&cluster, leader, "last_log_index") > before;
        cluster.kill(leader);
        others.into_iter().for_each(|node| cluster.start(node));
        if has_uncommitted_entry {
            found = Some((leader, others));
            break;
        }
        cluster.wait_for("another leader", || cluster.find_leader(&others));
        cluster.start(leader);
    }
    let (former_leader, others) = found.unwrap();
    cluster.wait_for("another leader", || cluster.find_leader(&others));
    cluster.set_budget("org/acme", "2000.00");
    for failpoint in TRUNCATION_FAILPOINTS {
        run_until_crash(&cluster, former_leader, &["server"], failpoint);
    }
    cluster.start(former_leader);
    assert_nothing_lost(&cluster, &[]);
    let chain = cluster.export_audit_chain(former_leader);
    let budget_changes = chain.iter().filter(|entry| entry["kind"] == "budget_set");
    let budget_changes = Vec::from_iter(budget_changes.map(|entry| entry["detail"].clone()));
    let limit = |dollars: i64| serde_json::json!({ "type": "budget_changed", "budget": "org/acme/budget/total", "change": format!("set amount {dollars}.00") });
    assert_eq!(budget_changes, [limit(1000), limit(2000)]);
    assert!(chain.iter().all(|entry| entry["kind"] != "halt_engaged"));
}

#[tokio::test(flavor = "multi_thread")]
async fn archiving_loses_no_entries_after_any_crash() {
    let mut cluster = funded_cluster(1, "");
    crate::mass_expiry::session_with_one_call(&cluster).await;
    cluster.wait_idle();
    cluster.terminate(0);
    // Add 66 signed ranges of audit entries, all in the state database. That is enough for the next
    // start to move half of them to the history.
    let entries = crate::large_audit_log::extend_chain(&cluster, 66);
    for failpoint in HISTORY_FAILPOINTS {
        run_until_crash(&cluster, 0, &["server"], failpoint);
    }
    cluster.start(0);
    cluster.wait_for_leader();
    assert!(u64::try_from(cluster.export_audit_chain(0).len()).unwrap() >= entries);
}

#[test]
fn interrupted_restore_blocks_startup_and_can_be_repeated() {
    let mut cluster = funded_cluster(1, "");
    let backup_dir = cluster.dir().join("backup").display().to_string();
    cluster.cli_json("admin", &["cluster", "backup", &backup_dir, "--state-only"]);
    cluster.wipe(0);
    let restore = ["cluster", "restore", &backup_dir, "--reason", "fire"];
    for failpoint in RESTORE_FAILPOINTS {
        run_until_crash(&cluster, 0, &restore, failpoint);
        let output = cluster.start_expecting_failure(0);
        assert!(output.contains("did not finish"), "{output}");
        fs::remove_file(cluster.dir().join("node-1.log")).unwrap();
    }
    let config = cluster.config(0);
    cluster.cli_json(
        "admin",
        &[&restore[..], &["--config", config.to_str().unwrap()]].concat(),
    );
    cluster.start(0);
    cluster.wait_for_leader();
    let chain = cluster.export_audit_chain(0);
    let kinds = Vec::from_iter(chain.iter().map(|entry| entry["kind"].as_str().unwrap()));
    assert_eq!(
        kinds,
        ["genesis", "key_registered", "halt_engaged", "guard_recorded"]
    );
}
