//! Helpers that run the commands of a runbook exactly as they are written.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use chaos::cluster::{Cluster, binary};

/// Runs a shell command as the admin, as if on the given node's machine.
pub fn shell(cluster: &Cluster, node: usize, line: &str) -> Output {
    let in_cluster_dir = |name: &str| cluster.dir().join(name).display().to_string();
    let line = line
        .replace("/etc/haltgate/node.toml", cluster.config(node).to_str().unwrap())
        .replace("/etc/haltgate/ca.crt", &in_cluster_dir("ca.crt"))
        .replace(
            "/var/lib/haltgate",
            &in_cluster_dir(&format!("data-{}", node + 1)),
        )
        .replace("/backups", &in_cluster_dir("backups"))
        .replace("10.0.0.3:9000", &cluster.endpoint(cluster.len() - 1));
    let script = format!(
        ". ./env; PATH={}:$PATH; {line}",
        binary().parent().unwrap().display()
    );
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", &script])
        .current_dir(cluster.dir());
    // Exit status 4 means that the cluster is temporarily unavailable, so retry.
    cluster.wait_for(&line, || {
        Some(bash.output().unwrap()).filter(|ran| ran.status.code() != Some(4))
    })
}

/// Runs a shell command, asserts its exit status and returns its combined output.
#[track_caller]
pub fn run_expecting(cluster: &Cluster, line: &str, code: i32) -> String {
    let ran = shell(cluster, 0, line);
    let output = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    assert_eq!(ran.status.code(), Some(code), "{line}\n{output}");
    output
}

/// Runs the commands of a runbook in order, and calls `before` ahead of each. The commands in the
/// "Verification" section are retried until they succeed.
pub fn follow(cluster: &mut Cluster, page: &str, mut before: impl FnMut(&Cluster, &str)) {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap();
    let (mut is_code, mut verifies) = (false, false);
    for line in text.lines() {
        verifies |= line.starts_with("## Verification");
        is_code ^= line.starts_with("```");
        if !is_code || line.starts_with("```") {
            continue;
        }
        let (line, machines) = match line.split_once(" # on ") {
            None => (line, 0..1),
            Some((line, "the first")) => (line, 0..1),
            Some((line, "the others")) => (line, 1..cluster.len()),
            Some((line, "every machine")) => (line, 0..cluster.len()),
            Some((_, other)) => unreachable!("{page}: unknown set of machines: {other}"),
        };
        before(cluster, line);
        for node in machines {
            match line.trim_end() {
                "systemctl stop haltgate" => cluster.kill(node),
                "systemctl start haltgate" => cluster.start(node),
                line if verifies => {
                    cluster.wait_for(line, || shell(cluster, node, line).status.success().then_some(()));
                }
                line => {
                    let ran = shell(cluster, node, line);
                    assert!(ran.status.success(), "{line}: {ran:?}");
                }
            }
        }
    }
}
