//! Tests snapshots: rejoining after data loss, purging an idle log, and replacing a missing
//! snapshot.

use std::fs::{self, File, read_dir};
use std::time::{Duration, SystemTime};

use chaos::audit_checks;
use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::Cluster;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;

#[tokio::test(flavor = "multi_thread")]
async fn wiped_follower_rejoins_from_snapshot() {
    let mut cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 500\nretained_entries = 200\n");
    cluster.set_budget("org/acme", "1000.00");
    let load_config = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(5),
        cost_nanos: 1_000,
        repeat: true,
        settle: true,
    };
    let load = Load::start(&cluster, load_config);
    let leader = cluster.wait_for_leader();
    cluster.wait_for("the log to be purged", || {
        (cluster.status(leader, false)?["purged_index"].as_u64()? > 0).then_some(())
    });

    let wiped = (leader + 1) % 3;
    let before = cluster
        .status(wiped, false)
        .expect("the node should return its status")["raft_id"]
        .clone();
    cluster.wipe(wiped);
    cluster.start(wiped);
    let status = cluster.wait_for("the wiped node to become a voter", || {
        let status = cluster.status(wiped, false)?;
        let members = status["members"].as_array()?;
        let is_voter = members
            .iter()
            .any(|member| member["raft_id"] == status["raft_id"] && member["voter"] == true);
        (is_voter && members.len() == 3).then_some(status)
    });
    assert_ne!(
        status["raft_id"], before,
        "a wiped node should have a new Raft ID"
    );
    assert!(
        status["snapshot_index"].as_u64() > Some(0),
        "the node should have installed a snapshot: {status}"
    );

    // Restart the node from the installed snapshot.
    cluster.kill(wiped);
    cluster.start(wiped);
    cluster.wait_for("the restarted node to respond", || cluster.status(wiped, false));
    let calls = load.stop().await;
    let chains = cluster.converged_chains();
    audit_checks::assert_chains_equal(&chains);
    assert!(audit_checks::assert_responses_audited(&calls, &chains[wiped]) > 500);
    cluster.wait_for("the leader to report that every member has caught up", || {
        let status = cluster.status(cluster.wait_for_leader(), false)?;
        let is_caught_up = |member: &serde_json::Value| member["matched_index"] == status["last_log_index"];
        status["members"]
            .as_array()?
            .iter()
            .all(is_caught_up)
            .then_some(())
    });

    let client = cluster.client_on(wiped, "agent").deadline(Duration::from_secs(5));
    let registration = haltgate_client::Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..haltgate_client::Registration::default()
    };
    client
        .register(&registration)
        .await
        .expect("the wiped node should serve requests");
}

/// Old log entries are purged even if the cluster is idle. A new snapshot is due after half of
/// `raft.log_hours`, and the log is then purged up to the previous snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn idle_log_is_purged_by_age() {
    let cluster = Cluster::launch(1, "[raft]\nlog_hours = 1\n");
    cluster.set_budget("org/acme", "1.00");
    let request = admin::ClusterSnapshotRequest {
        request_id: request_id(),
    };
    let admin = cluster.pool_on(0, "admin");
    let timeout = Duration::from_secs(10);
    admin
        .call(&request, timeout)
        .await
        .expect("the snapshot should be built");
    cluster.set_budget("org/acme", "2.00");
    let purged = || cluster.status(0, false)?["purged_index"].as_u64();
    assert_eq!(purged(), Some(0));
    // A snapshot's age is the modification time of its file.
    let files =
        read_dir(cluster.dir().join("data-1/snapshot")).expect("the snapshot directory should be readable");
    for file in files.map(|file| file.expect("the directory entry should be readable").path()) {
        let file = File::options()
            .write(true)
            .open(file)
            .expect("the file should be writable");
        let earlier = SystemTime::now() - Duration::from_secs(3_000);
        file.set_modified(earlier)
            .expect("the modification time should be set");
    }
    cluster.wait_for("the old entries to be purged", || (purged()? > 0).then_some(()));
}

/// A missing snapshot must be rebuilt after startup and not during it, because there may be no disk
/// space for it and admin commands must not wait.
#[tokio::test(flavor = "multi_thread")]
async fn missing_or_outdated_snapshot_is_rebuilt_after_startup() {
    let mut cluster = Cluster::launch(1, "[raft]\nretained_entries = 100\n");
    let (snapshot_dir, older) = (cluster.dir().join("data-1/snapshot"), cluster.dir().join("older"));
    let snapshots = || {
        let files = read_dir(&snapshot_dir).expect("the snapshot directory should be readable");
        let names = files.map(|file| file.expect("the directory entry should be readable").file_name());
        Vec::from_iter(names.filter(|name| !name.to_string_lossy().ends_with(".part")))
    };
    let snapshot = async |cluster: &Cluster| {
        let request = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let (admin, timeout) = (cluster.pool_on(0, "admin"), Duration::from_secs(10));
        admin
            .call(&request, timeout)
            .await
            .expect("the snapshot should be built");
    };
    // Save a copy of a first snapshot. Then grow the log and build a second snapshot, so that the
    // log is purged beyond the first.
    snapshot(&cluster).await;
    let first = snapshots().remove(0);
    fs::copy(snapshot_dir.join(&first), &older).expect("the file should be copied");
    let operator = cluster.pool_on(0, "cluster_operator");
    for number in 0..120 {
        let halt = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: format!("org/org-{number}"),
            mode: admin::HaltMode::Halt.into(),
            reason: "a longer log".to_owned(),
            ..Default::default()
        };
        let engaged = operator.call(&halt, Duration::from_secs(10)).await;
        engaged.expect("the halt should be engaged");
    }
    snapshot(&cluster).await;
    cluster.wait_for("the log to be purged", || {
        (cluster.status(0, false)?["purged_index"].as_u64()? > 0).then_some(())
    });
    // Restart once with no snapshot, and once with only the outdated one.
    for has_older in [false, true] {
        cluster.terminate(0);
        for name in snapshots() {
            fs::remove_file(snapshot_dir.join(name)).expect("the snapshot should be removed");
        }
        if has_older {
            fs::copy(&older, snapshot_dir.join(&first)).expect("the file should be copied");
        }
        cluster.start(0);
        cluster.wait_for("another snapshot", || {
            snapshots().into_iter().find(|name| *name != first)
        });
    }
}
