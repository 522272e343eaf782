//! Tests certificate rotation on running nodes. New handshakes use the new certificate, an invalid
//! certificate is ignored, and no call fails.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::{Cluster, haltgate};

use crate::runbook_helpers::{run_expecting, run_runbook};

#[tokio::test(flavor = "multi_thread")]
async fn renewed_certificate_is_reloaded_and_invalid_one_is_ignored() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let load_config = LoadConfig {
        agents: 4,
        pause: Duration::from_millis(20),
        cost_nanos: 1,
        repeat: false,
        settle: false,
    };
    let load = Load::start(&cluster, load_config);
    let dir = cluster.dir();
    let before = presented_certificate(&cluster, 0);

    issue(dir, "renewed");
    std::fs::rename(dir.join("renewed.key"), dir.join("node-1.key")).unwrap();
    std::fs::rename(dir.join("renewed.crt"), dir.join("node-1.crt")).unwrap();
    let renewed = cluster.wait_for("the new certificate", || {
        Some(presented_certificate(&cluster, 0)).filter(|certificate| *certificate != before)
    });

    // Install a certificate without its key, and then an invalid file. The node keeps the last
    // valid certificate.
    issue(dir, "half");
    std::fs::rename(dir.join("half.crt"), dir.join("node-1.crt")).unwrap();
    let failed_reloads = || cluster.metric(0, "haltgate_certificate_reloads_total{outcome=\"failed\"}");
    cluster.wait_for("a failed reload", || {
        failed_reloads().filter(|failures| *failures >= 1.0)
    });
    std::fs::write(dir.join("node-1.crt"), "not a certificate").unwrap();
    cluster.wait_for("a second failed reload", || {
        failed_reloads().filter(|failures| *failures >= 2.0)
    });
    assert_eq!(presented_certificate(&cluster, 0), renewed);

    let calls = load.stop().await;
    assert!(calls.len() > 100);
    // Skip four calls, because the last call of each agent can be interrupted when the load stops.
    assert!(
        calls.iter().rev().skip(4).all(|call| call.responses.len() == 1),
        "a call failed during the rotation"
    );
}

/// Runs the runbook for replacing the CA. Before its step that removes the old CA, the test gives
/// every node a certificate from the new CA.
#[test]
fn replace_ca_runbook_works() {
    let mut cluster = Cluster::launch(3, "");
    run_runbook(&mut cluster, "docs/runbooks/replace-ca.md", |cluster, line| {
        if !line.starts_with("cp new/ca.crt") {
            return;
        }
        for node in 1..=3 {
            let issue = format!(
                "haltgate access pki issue node/{node} --dir new --force --name node-{node} --host 127.0.0.1"
            );
            run_expecting(cluster, &format!("{issue} && mv new/node-{node}.* ."), 0);
        }
        for node in 0..3 {
            let renewed =
                std::fs::read_to_string(cluster.dir().join(format!("node-{}.crt", node + 1))).unwrap();
            cluster.wait_for("the new certificate", || {
                renewed
                    .starts_with(&presented_certificate(cluster, node))
                    .then_some(())
            });
        }
    });
    run_expecting(
        &cluster,
        "haltgate budget set total 5 --org acme --cert new/ada.crt --key new/ada.key",
        0,
    );
}

/// Issues a new certificate and key for node 1 into the files `name.crt` and `name.key`.
fn issue(dir: &Path, name: &str) {
    let issued = haltgate()
        .args(["access", "pki", "issue", "--dir"])
        .arg(dir)
        .args(["node/1", "--host", "127.0.0.1", "--name", name])
        .output()
        .unwrap();
    assert!(
        issued.status.success(),
        "{}",
        String::from_utf8_lossy(&issued.stderr)
    );
}

/// Returns the certificate that a node presents in a new handshake, as PEM text without the end
/// marker.
fn presented_certificate(cluster: &Cluster, node: usize) -> String {
    let agent = cluster.credentials("agent");
    let output = Command::new("openssl")
        .args(["s_client", "-connect", &cluster.endpoint(node), "-showcerts"])
        .arg("-cert")
        .arg(agent.cert)
        .arg("-key")
        .arg(agent.key)
        .stdin(std::process::Stdio::null())
        .output()
        .expect("cannot run openssl; install it with `scripts/setup test`");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let from = text
        .find("-----BEGIN CERTIFICATE")
        .expect("the output should contain a certificate");
    let to = text
        .find("-----END CERTIFICATE")
        .expect("the certificate should have an end marker");
    text[from..to].to_owned()
}
