//! What a node must refuse to run on.

use std::process::Command;

use chaos::cluster::{Cluster, haltgate};

#[test]
fn a_data_directory_is_used_by_one_process_and_by_its_own_node() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    cluster.wait_converged();
    let second = haltgate()
        .args(["server", "--config"])
        .arg(cluster.config(0))
        .output()
        .expect("haltgate should run");
    assert!(!second.status.success());
    let said = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(said.contains("is in use by process"), "{said}");

    // Its files are its owner's alone.
    let open = Command::new("find")
        .arg(cluster.dir().join("data-1"))
        .args(["-perm", "/077"])
        .output()
        .expect("find runs");
    assert_eq!(String::from_utf8_lossy(&open.stdout), "");

    // A volume of another cluster under a running cluster's node: it is refused by its peers, and serves nobody.
    let mut other = Cluster::form(1, "");
    other.fund("org/globex", "1.00");
    other.kill(0);
    cluster.kill(0);
    let (own, foreign) = (cluster.dir().join("data-1"), other.dir().join("data-1"));
    std::fs::remove_dir_all(&own).expect("the data directory should be removed");
    std::fs::rename(foreign, &own).expect("another's data");
    cluster.start(0);
    let status = cluster.wait_for("its status", || cluster.status(0, false));
    let others = cluster.wait_for("the others' status", || cluster.status(1, false));
    assert_ne!(status["cluster_id"], others["cluster_id"]);
    cluster.wait_for("it serves nobody", || {
        let status = cluster.status(0, false)?;
        let reason = status["not_ready"].as_array()?.first()?.as_str()?;
        reason.starts_with("other_cluster").then_some(())
    });
    cluster.wait_for("a leader of the other two", || {
        (1..3).find(|node| {
            cluster
                .status(*node, false)
                .is_some_and(|status| status["role"] == "leader")
        })
    });
    let shown = cluster.cli_on(1, "admin", &["budget", "show", "org/acme", "--output", "json"]);
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("the output should be JSON");
    assert_eq!(
        shown["limit"], "5.00",
        "the cluster of the other two is unchanged"
    );
}
