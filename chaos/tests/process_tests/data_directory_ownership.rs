//! Tests that a node does not serve from a data directory that is in use or belongs to another
//! cluster, and that only the owner can access its files.

use std::process::Command;

use chaos::cluster::{Cluster, haltgate};

#[test]
fn locked_or_foreign_data_directory_is_not_served() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    cluster.wait_converged();
    // Start a second process on the data directory of node 0, which is named `data-1`.
    let second_process = haltgate()
        .args(["server", "--config"])
        .arg(cluster.config(0))
        .output()
        .expect("haltgate should run");
    assert!(!second_process.status.success());
    let stderr = String::from_utf8_lossy(&second_process.stderr).into_owned();
    assert!(stderr.contains("is in use by process"), "{stderr}");

    // Only the owner can access the node's files.
    let accessible = Command::new("find")
        .arg(cluster.dir().join("data-1"))
        .args(["-perm", "/077"])
        .output()
        .expect("find should run");
    assert_eq!(String::from_utf8_lossy(&accessible.stdout), "");

    // Give the node another cluster's volume. Its peers reject it, and it stops serving.
    let mut other = Cluster::launch(1, "");
    other.set_budget("org/globex", "1.00");
    other.kill(0);
    cluster.kill(0);
    let (data_dir, foreign) = (cluster.dir().join("data-1"), other.dir().join("data-1"));
    std::fs::remove_dir_all(&data_dir).expect("the data directory should be removed");
    std::fs::rename(foreign, &data_dir).expect("the other cluster's data should be moved");
    cluster.start(0);
    let status = cluster.wait_for("the node's status", || cluster.status(0, false));
    let peer_status = cluster.wait_for("the second node's status", || cluster.status(1, false));
    assert_ne!(status["cluster_id"], peer_status["cluster_id"]);
    cluster.wait_for("the node to stop serving", || {
        let status = cluster.status(0, false)?;
        let reason = status["not_ready"].as_array()?.first()?.as_str()?;
        reason.starts_with("other_cluster").then_some(())
    });
    cluster.wait_for("a leader among the other two nodes", || {
        (1..3).find(|node| {
            cluster
                .status(*node, false)
                .is_some_and(|status| status["role"] == "leader")
        })
    });
    let shown = cluster.cli_on(
        1,
        "admin",
        &["budget", "show", "org/acme/budget/total", "--output", "json"],
    );
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("the output should be JSON");
    assert_eq!(
        shown["amount"], "5.00",
        "the other two nodes should be unaffected"
    );
}
