//! Tests that a node does not start with another node's data directory or an incomplete one.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

use chaos::cluster::{Cluster, haltgate};

#[test]
fn foreign_or_incomplete_data_directory_is_rejected() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    cluster.wait_idle();
    let leader = cluster.wait_for_leader();
    let (target, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(target);
    cluster.kill(other);
    // Start one follower with the data directory of the other, and then put both directories back.
    let data = |node: usize| cluster.dir().join(format!("data-{}", node + 1));
    let (target_dir, moved_dir) = (data(target), cluster.dir().join("aside"));
    std::fs::rename(&target_dir, &moved_dir).unwrap();
    std::fs::rename(data(other), &target_dir).unwrap();
    assert_startup_fails(&cluster, target, "this data directory belongs to node");
    std::fs::rename(&target_dir, data(other)).unwrap();
    std::fs::rename(&moved_dir, &target_dir).unwrap();

    // Delete the Raft log's write-ahead files, but keep the state that was applied from them.
    for entry in std::fs::read_dir(target_dir.join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "log") {
            std::fs::remove_file(path).unwrap();
        }
    }
    assert_startup_fails(&cluster, target, "stored data is corrupt");
    cluster.start(other);
    cluster.wait_for_leader();
    // After a wipe, the node rejoins as a new member.
    cluster.wipe(target);
    cluster.start(target);
    cluster.wait_for("the node to become a voter", || {
        let status = cluster.status(target, false)?;
        let members = status["members"].as_array()?;
        members
            .iter()
            .any(|member| member["raft_id"] == status["raft_id"] && member["voter"] == true)
            .then_some(())
    });
    cluster.wait_converged();
}

fn assert_startup_fails(cluster: &Cluster, node: usize, reason: &str) {
    let output = haltgate()
        .args(["server", "--config"])
        .arg(cluster.config(node))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && text.contains(reason), "{text}");
}
