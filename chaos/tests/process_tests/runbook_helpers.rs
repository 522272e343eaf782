//! Helpers that run the commands of a runbook (an operating procedure in `docs/runbooks`) against a
//! test cluster. The commands run as written, except that paths and addresses are replaced with
//! those of the cluster.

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
        .replace("127.0.0.1:9091", &cluster.http(node))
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
        Some(bash.output().unwrap()).filter(|result| result.status.code() != Some(4))
    })
}

/// Runs a shell command, asserts its exit status and returns its combined output.
#[track_caller]
pub fn run_expecting(cluster: &Cluster, line: &str, code: i32) -> String {
    let result = shell(cluster, 0, line);
    let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
    assert_eq!(result.status.code(), Some(code), "{line}\n{output}");
    output
}

/// Runs the commands in a runbook's code blocks in order, and calls `before_each` ahead of each
/// one.
///
/// A trailing comment such as `# on every machine` selects the nodes on which a command runs. The
/// commands in the "Verification" section are retried until they succeed.
pub fn run_runbook(cluster: &mut Cluster, page: &str, mut before_each: impl FnMut(&Cluster, &str)) {
    let text = fs::read_to_string(Path::new("..").join(page)).unwrap();
    let (mut is_code, mut in_verification) = (false, false);
    for line in text.lines() {
        in_verification |= line.starts_with("## Verification");
        // The `bash` blocks contain the commands for Kubernetes.
        if line.starts_with("```") {
            is_code = line == "```sh";
        }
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
        before_each(cluster, line);
        for node in machines {
            match line.trim_end() {
                "systemctl stop haltgate" => cluster.kill(node),
                "systemctl start haltgate" => cluster.start(node),
                line if in_verification => {
                    cluster.wait_for(line, || shell(cluster, node, line).status.success().then_some(()));
                }
                line => {
                    let result = shell(cluster, node, line);
                    // `haltgate status` exits with status 7 until the cluster has been repaired.
                    assert!(
                        result.status.success()
                            || line.starts_with("haltgate status") && result.status.code() == Some(7),
                        "{line}: {result:?}"
                    );
                }
            }
        }
    }
}
