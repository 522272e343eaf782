//! Tests that archiving and pruning the audit log lose no entries.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

mod benchmark;

use std::fs;
use std::path::PathBuf;

use chaos::cluster::Cluster;

use crate::clock_skew::{HOUR, start_ahead};
use crate::crash_recovery::run_until_crash;
use crate::large_audit_log::extend_chain;
use crate::mass_expiry::{copy_database_to_others, session_with_one_call};

pub const RETENTION_FAILPOINTS: [&str; 3] = ["SegmentUploaded:2", "BeforePruning", "EntriesPruned"];

const LIMIT_BYTES: f64 = 1_048_576.0;

/// Returns a stopped cluster whose audit log exceeds its size limit, and the length of that log.
async fn cluster_over_limit(nodes: usize, settings: &str) -> (Cluster, u64) {
    let raft = "[raft]\nsnapshot_every = 20\nretained_entries = 100";
    let mut cluster = Cluster::launch(
        nodes,
        &format!("{raft}\n[audit]\nretention_mib = 1\n{settings}\n"),
    );
    cluster.set_budget("org/acme", "1000.00");
    session_with_one_call(&cluster).await;
    cluster.wait_idle();
    cluster.terminate_all();
    let length = extend_chain(&cluster, 120);
    if nodes > 1 {
        copy_database_to_others(&cluster, "state-1");
    }
    (cluster, length)
}

fn wait_for_metric(cluster: &Cluster, node: usize, name: &str, condition: impl Fn(f64) -> bool) {
    let name = format!("haltgate_audit_{name}");
    cluster.wait_for(&name, || {
        cluster.metric(node, &name).filter(|value| condition(*value))
    });
}

fn wait_until_pruned(cluster: &Cluster, node: usize) {
    wait_for_metric(cluster, node, "pruned_sequence", |sequence| sequence > 0.0);
    wait_for_metric(cluster, node, "history_bytes", |bytes| {
        bytes > 0.0 && bytes <= LIMIT_BYTES
    });
    wait_for_metric(cluster, node, "missing_entries", |missing| missing == 0.0);
}

fn edit_config(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    fs::write(cluster.config(node), text.replace(from, to)).unwrap();
}

fn first_segment(cluster: &Cluster, archive: &str) -> PathBuf {
    let first = |dir| {
        fs::read_dir(dir)
            .unwrap()
            .map(|file| file.unwrap().path())
            .min()
            .unwrap()
    };
    first(first(cluster.dir().join(archive).join("audit")))
}

/// Exports and verifies a node's log from its first entry. Returns the kinds of the entries that
/// concern retention, without repetitions.
fn verify_whole_chain(cluster: &Cluster, node: usize, length: u64) -> Vec<String> {
    let chain = cluster.export_audit_chain(node);
    assert!(u64::try_from(chain.len()).unwrap() > length);
    let mut kinds = Vec::from_iter(
        chain
            .iter()
            .map(|entry| entry["kind"].as_str().unwrap().to_owned()),
    );
    kinds.retain(|kind| kind == "audit_pruned" || kind.starts_with("legal_hold"));
    kinds.dedup();
    kinds
}

#[tokio::test(flavor = "multi_thread")]
async fn uploading_and_pruning_lose_no_entries_after_any_crash() {
    let (mut cluster, length) = cluster_over_limit(1, "").await;
    for failpoint in RETENTION_FAILPOINTS {
        run_until_crash(&cluster, 0, &["server"], failpoint);
    }
    cluster.start(0);
    wait_until_pruned(&cluster, 0);
    assert_eq!(verify_whole_chain(&cluster, 0, length), ["audit_pruned"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_entries_survive_the_replacement_of_every_node_and_its_archive() {
    let (mut cluster, length) = cluster_over_limit(3, "").await;
    (0..3).for_each(|node| cluster.start(node));
    for (node, metric) in ["archive_bytes", "pruned_sequence"].into_iter().enumerate() {
        wait_for_metric(&cluster, node, metric, |value| value > 0.0);
        cluster.kill(node);
        cluster.start(node);
    }
    (0..3).for_each(|node| wait_until_pruned(&cluster, node));
    // The generated entries are not in the Raft log, so new nodes must start from a snapshot.
    cluster.wait_for_leader();
    let is_purged = |node| {
        cluster
            .status(node, false)
            .is_some_and(|status| status["purged_index"].as_u64() > Some(0))
    };
    while !(0..3).all(is_purged) {
        (1_000..1_020).for_each(|dollars| cluster.set_budget("org/acme", &dollars.to_string()));
    }
    for node in 0..3 {
        cluster.wipe(node);
        cluster.start(node);
        wait_until_pruned(&cluster, node);
        cluster.wait_for("the node to become a voter", || {
            let status = cluster.status(node, false)?;
            let members = status["members"].as_array()?;
            let own = members
                .iter()
                .find(|member| member["raft_id"] == status["raft_id"])?;
            (own["voter"] == true && members.len() == 3).then_some(())
        });
        cluster.wait_idle();
    }
    assert_eq!(verify_whole_chain(&cluster, 2, length), ["audit_pruned"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_pruned_during_an_archive_failure_or_a_legal_hold() {
    let (mut cluster, length) = cluster_over_limit(3, "archive = \"shared\"\nlegal_hold = false").await;
    let assert_nothing_pruned = |cluster: &Cluster| {
        for node in 0..3 {
            wait_for_metric(cluster, node, "history_bytes", |bytes| bytes > LIMIT_BYTES);
            assert_eq!(cluster.metric(node, "haltgate_audit_pruned_sequence"), Some(0.0));
        }
    };

    // The archive directory does not exist, as if its volume were not mounted.
    let archive = cluster.dir().join("shared");
    (0..3).for_each(|node| cluster.start(node));
    wait_for_metric(&cluster, 0, "archive_failing", |failing| failing == 1.0);
    cluster.wait_for_leader();
    session_with_one_call(&cluster).await;
    assert_nothing_pruned(&cluster);

    // One node's hold stops all nodes from pruning, but not from uploading.
    cluster.kill(0);
    edit_config(&cluster, 0, "legal_hold = false", "legal_hold = true");
    cluster.start(0);
    wait_for_metric(&cluster, 1, "legal_hold", |held| held == 1.0);
    fs::create_dir(&archive).unwrap();
    for node in 0..3 {
        wait_for_metric(&cluster, node, "archive_bytes", |bytes| bytes > LIMIT_BYTES);
        wait_for_metric(&cluster, node, "archive_failing", |failing| failing == 0.0);
    }
    assert_nothing_pruned(&cluster);

    // A damaged segment is detected before its entries are pruned.
    let segment = first_segment(&cluster, "shared");
    fs::write(&segment, "damaged").unwrap();
    cluster.kill(0);
    edit_config(&cluster, 0, "legal_hold = true", "legal_hold = false");
    cluster.start(0);
    wait_for_metric(&cluster, 1, "archive_failing", |failing| failing == 1.0);
    assert_nothing_pruned(&cluster);

    fs::remove_file(&segment).unwrap();
    wait_until_pruned(&cluster, 1);
    crate::runbook_helpers::run_runbook(&mut cluster, "docs/runbooks/audit-archive.md", |_, _| {});
    let kinds = verify_whole_chain(&cluster, 1, length);
    assert_eq!(
        kinds,
        ["legal_hold_placed", "legal_hold_released", "audit_pruned"]
    );
}

#[test]
fn unwritable_archive_is_reported_before_the_first_upload() {
    let mut cluster = Cluster::configure(1, "[audit]\narchive = 'shared'");
    // Permissions do not stop root, so a directory takes the place of the file.
    fs::create_dir_all(cluster.dir().join("shared/write-test/taken")).unwrap();
    cluster.start_and_init();
    wait_for_metric(&cluster, 0, "archive_failing", |failing| failing == 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_pruned_when_they_reach_the_age_limit() {
    let (mut cluster, length) = cluster_over_limit(1, "retention_days = 1").await;
    edit_config(&cluster, 0, "retention_mib = 1", "retention_mib = 0");
    start_ahead(&mut cluster, 0, 23 * HOUR);
    cluster.wait_for_leader();
    cluster.set_budget("org/acme", "1001.00");
    wait_for_metric(&cluster, 0, "archive_bytes", |bytes| bytes > LIMIT_BYTES);
    assert_eq!(cluster.metric(0, "haltgate_audit_pruned_sequence"), Some(0.0));

    cluster.kill(0);
    start_ahead(&mut cluster, 0, 25 * HOUR);
    cluster.wait_for_leader();
    cluster.set_budget("org/acme", "1002.00");
    wait_for_metric(&cluster, 0, "pruned_sequence", |sequence| sequence > 0.0);
    assert_eq!(verify_whole_chain(&cluster, 0, length), ["audit_pruned"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn discarding_prunes_without_an_archive() {
    let (mut cluster, _) = cluster_over_limit(1, "discard = true").await;
    cluster.start(0);
    wait_until_pruned(&cluster, 0);
    assert!(!cluster.dir().join("data-1/archive").exists());
    let output = cluster.cli(
        "cluster_auditor",
        &["audit", "tail", "--from", "1", "--no-follow"],
    );
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("audit entry 1 was discarded"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_contains_archived_entries_that_a_node_has_discarded() {
    let (mut cluster, _) = cluster_over_limit(1, "discard = false\nlegal_hold = true").await;
    cluster.start(0);
    wait_for_metric(&cluster, 0, "archive_bytes", |bytes| bytes > LIMIT_BYTES);
    wait_for_metric(&cluster, 0, "archive_pending_entries", |pending| {
        pending < 8_192.0
    });
    cluster.kill(0);
    edit_config(
        &cluster,
        0,
        "discard = false\nlegal_hold = true",
        "discard = true",
    );
    cluster.start(0);
    wait_until_pruned(&cluster, 0);
    cluster.kill(0);
    edit_config(&cluster, 0, "discard = true", "");
    cluster.start(0);
    cluster.wait_for_leader();
    wait_for_metric(&cluster, 0, "archive_bytes", |bytes| bytes > LIMIT_BYTES);
    let location = cluster.dir().join("backups");
    for command in [&["cluster", "backup"][..], &["cluster", "restore", "--check"]] {
        let report = cluster.cli_json("admin", &[command, &[location.to_str().unwrap()]].concat());
        assert_eq!(report.get("first_sequence"), Some(&1.into()));
    }
}
