//! The commands of a runbook, as they are written.

#![expect(
    clippy::unwrap_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use chaos::cluster::{Cluster, binary};

/// Runs a line as the admin, on a node's machine.
pub fn shell(cluster: &Cluster, node: usize, line: &str) -> Output {
    let here = |name: &str| cluster.dir().join(name).display().to_string();
    let line = line
        .replace("/etc/haltgate/node.toml", cluster.config(node).to_str().unwrap())
        .replace("/etc/haltgate/ca.crt", &here("ca.crt"))
        .replace("/var/lib/haltgate", &here(&format!("data-{}", node + 1)))
        .replace("/backups", &here("backups"))
        .replace("10.0.0.3:9000", &cluster.endpoint(cluster.len() - 1));
    let script = format!(
        ". ./env; PATH={}:$PATH; {line}",
        binary().parent().unwrap().display()
    );
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", &script])
        .current_dir(cluster.dir());
    // 4 means that the cluster could not answer just now, and that one repeats it.
    cluster.wait_for(&line, || {
        Some(bash.output().unwrap()).filter(|ran| ran.status.code() != Some(4))
    })
}

/// The line must end so; gives all that it said.
#[track_caller]
pub fn said(cluster: &Cluster, line: &str, code: i32) -> String {
    let ran = shell(cluster, 0, line);
    let said = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    assert_eq!(ran.status.code(), Some(code), "{line}\n{said}");
    said
}

/// Runs the commands of a runbook in their order, and calls `before` ahead of each. Those after "Verify" may take a while to hold.
pub fn follow(cluster: &mut Cluster, page: &str, mut before: impl FnMut(&Cluster, &str)) {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap();
    let (mut is_code, mut verifies) = (false, false);
    for line in text.lines() {
        verifies |= line.starts_with("**Verify");
        is_code ^= line.starts_with("```");
        if !is_code || line.starts_with("```") {
            continue;
        }
        let (line, machines) = match line.split_once(" # on ") {
            None => (line, 0..1),
            Some((line, "the first")) => (line, 0..1),
            Some((line, "the others")) => (line, 1..cluster.len()),
            Some((line, "every machine")) => (line, 0..cluster.len()),
            Some((_, other)) => unreachable!("{page}: which machines are {other}?"),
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
