//! A follower that lost its data comes back under load by snapshot, and once more after a restart.

use std::fs::{self, File, read_dir};
use std::time::{Duration, SystemTime};

use chaos::checks;
use chaos::cluster::Cluster;
use chaos::load::{Load, LoadConfig};
use client::request_id;
use wire::proto::haltgate::admin::v1 as admin;

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_follower_comes_back_by_snapshot_and_serves() {
    let mut cluster = Cluster::form(3, "[raft]\nsnapshot_every = 500\nretained_entries = 200\n");
    cluster.fund("org/acme", "1000.00");
    let pace = LoadConfig {
        agents: 8,
        pause: Duration::from_millis(5),
        cost_nanos: 1_000,
        repeat: true,
        settle: true,
    };
    let load = Load::start(&cluster, pace);
    let leader = cluster.leader();
    cluster.wait_for("a purged log", || {
        (cluster.status(leader, false)?["purged_index"].as_u64()? > 0).then_some(())
    });

    let wiped = (leader + 1) % 3;
    let before = cluster.status(wiped, false).expect("a status")["raft_id"].clone();
    cluster.wipe(wiped);
    cluster.start(wiped);
    let status = cluster.wait_for("the wiped node votes again", || {
        let status = cluster.status(wiped, false)?;
        let members = status["members"].as_array()?;
        let votes = members
            .iter()
            .any(|member| member["raft_id"] == status["raft_id"] && member["voter"] == true);
        (votes && members.len() == 3).then_some(status)
    });
    assert_ne!(status["raft_id"], before, "a new directory is a new node");
    assert!(
        status["snapshot_index"].as_u64() > Some(0),
        "it came by snapshot: {status}"
    );

    // A second start, on what it has now.
    cluster.kill(wiped);
    cluster.start(wiped);
    cluster.wait_for("it applies again", || cluster.status(wiped, false));
    let asked = load.stop().await;
    let chains = cluster.converged_chains();
    checks::assert_chains_equal(&chains);
    assert!(checks::assert_responses_audited(&asked, &chains[wiped]) > 500);
    cluster.wait_for("a leader that knows how far each member is", || {
        let status = cluster.status(cluster.leader(), false)?;
        let known = |member: &serde_json::Value| member["matched_index"] == status["last_log_index"];
        status["members"].as_array()?.iter().all(known).then_some(())
    });

    let client = cluster.client_on(wiped, "agent").deadline(Duration::from_secs(5));
    let registration = client::Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..client::Registration::default()
    };
    client
        .register(&registration)
        .await
        .expect("the node that was wiped serves");
}

/// What nobody needs any more is not kept for long, however little a cluster has to do: half of `raft.log_hours` after a
/// snapshot the next one is due, and the log begins with the one before.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_log_loses_its_old_entries() {
    let cluster = Cluster::form(1, "[raft]\nlog_hours = 1\n");
    cluster.fund("org/acme", "1.00");
    let order = admin::ClusterSnapshotRequest {
        request_id: request_id(),
    };
    let admin = cluster.pool_on(0, "admin");
    let patience = Duration::from_secs(10);
    admin.call(&order, patience).await.expect("a snapshot");
    cluster.fund("org/acme", "2.00");
    let purged = || cluster.status(0, false)?["purged_index"].as_u64();
    assert_eq!(purged(), Some(0));
    // A snapshot is as old as its file.
    let files = read_dir(cluster.dir().join("data-1/snapshot")).expect("a folder");
    for file in files.map(|file| file.expect("the file should be writable").path()) {
        let file = File::options().write(true).open(file).expect("the file should be writable");
        let earlier = SystemTime::now() - Duration::from_secs(3_000);
        file.set_modified(earlier).expect("another time");
    }
    cluster.wait_for("a log without its old entries", || (purged()? > 0).then_some(()));
}

/// A start builds none: there may be no room for it, and orders must not wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_does_not_reach_the_log_is_built_anew_after_the_start() {
    let mut cluster = Cluster::form(1, "[raft]\nretained_entries = 100\n");
    let (folder, older) = (cluster.dir().join("data-1/snapshot"), cluster.dir().join("older"));
    let snapshots = || {
        let files = read_dir(&folder).expect("a folder");
        let names = files.map(|file| file.expect("the file should be writable").file_name());
        Vec::from_iter(names.filter(|name| !name.to_string_lossy().ends_with(".part")))
    };
    let snapshot = async |cluster: &Cluster| {
        let order = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let (admin, patience) = (cluster.pool_on(0, "admin"), Duration::from_secs(10));
        admin.call(&order, patience).await.expect("a snapshot");
    };
    snapshot(&cluster).await;
    let first = snapshots().remove(0);
    fs::copy(folder.join(&first), &older).expect("a copy");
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
        engaged.expect("engaged");
    }
    snapshot(&cluster).await;
    cluster.wait_for("a purged log", || {
        (cluster.status(0, false)?["purged_index"].as_u64()? > 0).then_some(())
    });
    for has_older in [false, true] {
        cluster.terminate(0);
        for name in snapshots() {
            fs::remove_file(folder.join(name)).expect("it is gone");
        }
        if has_older {
            fs::copy(&older, folder.join(&first)).expect("a copy");
        }
        cluster.start(0);
        cluster.wait_for("another snapshot", || {
            snapshots().into_iter().find(|name| *name != first)
        });
    }
}
