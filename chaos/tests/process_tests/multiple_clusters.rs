//! Tests `haltgate kill engage --all-contexts`.

use std::net::TcpListener;

use chaos::cluster::{Cluster, haltgate};

use crate::cli_helpers::combined_output;

#[test]
fn kill_switch_reaches_every_cluster_without_waiting_for_an_unresponsive_one() {
    let (east, west) = (Cluster::launch(1, ""), Cluster::launch(1, ""));
    let command = |line: &str| {
        let mut command = haltgate();
        command
            .env("XDG_STATE_HOME", east.dir().join("state"))
            .args(line.split(' '));
        command
    };
    let add_context = |name: &str, cluster: &Cluster, caller: &str, endpoint: String| {
        let files = cluster.credentials(caller);
        let added = command(&format!("context set {name} --endpoints {endpoint}"))
            .envs([
                ("HALTGATE_CA", files.ca),
                ("HALTGATE_CERT", files.cert),
                ("HALTGATE_KEY", files.key),
            ])
            .output()
            .unwrap();
        assert!(added.status.success(), "{}", combined_output(&added));
    };
    let engage = |arguments: &str, status: i32| {
        let output = command(&format!("kill engage --all-contexts --reason test {arguments}"))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(status), "{}", combined_output(&output));
        combined_output(&output)
    };
    assert!(engage("global", 2).contains("there are no contexts"));
    add_context("east", &east, "admin", east.endpoint(0));
    add_context("east-auditor", &east, "cluster_auditor", east.endpoint(0));
    add_context("west", &west, "admin", west.endpoint(0));
    west.set_budget("org/globex", "1");
    engage("org/globex", 0);
    engage("org/misspelled", 6);

    // This context sorts first, and its port accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    add_context("asia", &east, "admin", silent.local_addr().unwrap().to_string());
    let text = engage("global --timeout 5s --no-wait", 4);
    assert!(text.contains("NOT engaged in these contexts: asia\n"), "{text}");
    assert!(
        text.find("note: west:").unwrap() < text.find("warning: asia:").unwrap(),
        "{text}"
    );
    for cluster in [&east, &west] {
        assert_eq!(cluster.cli_json("admin", &["kill", "list"])[0]["scope"], "global");
    }
}
