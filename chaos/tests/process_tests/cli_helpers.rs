//! Helpers that read the output of the CLI and issue certificates with it.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::process::Output;

use chaos::cluster::{Cluster, haltgate};
use haltgate_client::Credentials;

pub(crate) fn combined_output(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Issues a certificate from the cluster's CA.
pub(crate) fn issue(cluster: &Cluster, args: &[&str]) {
    let issued = haltgate()
        .args(["access", "pki", "issue", "--dir"])
        .arg(cluster.dir())
        .args(args)
        .output()
        .unwrap();
    assert!(issued.status.success(), "{}", combined_output(&issued));
}

pub(crate) fn credentials_named(cluster: &Cluster, name: &str) -> Credentials {
    let dir = cluster.dir();
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}
