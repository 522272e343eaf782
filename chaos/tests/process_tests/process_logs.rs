//! Tests that a node's log never blocks the node and always has the configured format.

use chaos::cluster::{Cluster, haltgate};
use serde_json::Value;

#[test]
fn node_keeps_working_when_standard_error_is_blocked() {
    let mut cluster = Cluster::configure(1, "");
    // The node holds both ends of the pipe and never reads it. The trace level fills it quickly.
    let pipe = cluster.dir().join("stderr");
    let script = r#"mkfifo "$0" && HALTGATE_LOG_LEVEL=trace exec "$@" 2<>"$0""#;
    cluster.start_with(0, &["sh", "-c", script, pipe.to_str().unwrap()]);
    cluster.init();
    cluster.wait_for("log lines to be dropped", || {
        cluster.status(0, false)?;
        let dropped = cluster.metric(0, r#"haltgate_log_lines_dropped_total{reason="unwritable"}"#)?;
        (dropped > 0.0).then_some(())
    });
    let engaged = cluster.cli_json("admin", &["kill", "engage", "global", "--reason", "test"]);
    assert_eq!(engaged["confirmed_by_all"], true, "{engaged}");
    let probe = haltgate()
        .args(["probe", "--live", "--config"])
        .arg(cluster.config(0))
        .output();
    assert!(probe.unwrap().status.success());
    assert!(cluster.terminate(0).success());
}

#[test]
fn startup_errors_are_logged_as_json() {
    let cluster = Cluster::configure(1, "[log]\nformat = 'json'\nlevel = 'off'");
    for (variable, value, reason) in [
        ("HALTGATE_TLS_CERT", "missing.pem", "missing.pem"),
        ("HALTGATE_LOG_LEVEL", "cluster=loud", "log.level"),
        ("HALTGATE_NODE_TYPO", "1", "HALTGATE_NODE_TYPO"),
    ] {
        let mut server = haltgate();
        server.args(["server", "--config"]).arg(cluster.config(0));
        let output = server.env(variable, value).output().unwrap();
        assert!(!output.status.success() && output.stdout.is_empty());
        let log = String::from_utf8(output.stderr).unwrap();
        let lines: Vec<Value> = log
            .lines()
            .map(|line| serde_json::from_str(line).expect(line))
            .collect();
        assert_eq!(lines[0]["level"], "ERROR", "{log}");
        assert!(
            lines[0]["fields"]["message"].as_str().unwrap().contains(reason),
            "{log}"
        );
    }
}
