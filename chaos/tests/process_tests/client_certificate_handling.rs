//! Tests that the client reloads its own certificate and verifies the server's certificate.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use haltgate_client::{Client, Registration};

use crate::cli_helpers::{combined_output, credentials_named, issue};

#[tokio::test(flavor = "multi_thread")]
async fn client_reloads_renewed_certificate() {
    let cluster = Cluster::launch(1, "");
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let issue_agent_certificate = |name: &'static str, ttl: &'static str, extra: &'static [&'static str]| {
        let args = ["org/acme/agent/bot-1", "--name", name, "--ttl", ttl];
        issue(&cluster, &[&args[..], extra].concat());
    };
    issue_agent_certificate("renewed", "10s", &[]);
    issue_agent_certificate("late", "10s", &[]);
    let expired_at = Instant::now() + Duration::from_secs(12);
    let open = |name| Client::open(&cluster.endpoints(), &credentials_named(&cluster, name)).unwrap();
    let (renewed, late) = (
        open("renewed").timeout(Duration::from_secs(2)),
        open("late").timeout(Duration::from_secs(2)),
    );
    let session = renewed.register(&registration).await.unwrap().session_id;
    late.session_state(&session).await.unwrap();
    issue_agent_certificate("renewed", "1h", &["--force"]);
    // A client whose certificate is renewed before it expires sees no errors.
    while Instant::now() < expired_at {
        renewed.session_state(&session).await.unwrap();
    }
    // A client whose certificate has expired is rejected, and recovers after the renewal.
    late.session_state(&session).await.unwrap_err();
    issue_agent_certificate("late", "1h", &["--force"]);
    let deadline = Instant::now() + Duration::from_secs(10);
    while let Err(status) = late.session_state(&session).await {
        assert!(Instant::now() < deadline, "{status}");
    }
}

/// A server that presents an agent's certificate must not be accepted as a node, even though the
/// cluster's CA issued it. Exit status 4 means that the cluster is unavailable.
#[test]
fn client_rejects_tenant_certificate_as_server() {
    let cluster = Cluster::configure(1, "");
    let agent = cluster.credentials("agent");
    let address = cluster.endpoint(0);
    let mut server = Command::new("openssl")
        .args(["s_server", "-accept", &address, "-alpn", "h2", "-www", "-cert"])
        .arg(&agent.cert)
        .arg("-key")
        .arg(&agent.key)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("cannot run openssl; install it with `scripts/setup test`");
    let refused = cluster.wait_for("the fake server to listen", || {
        std::net::TcpStream::connect(&address).ok()?;
        Some(cluster.cli("admin", &["status", "--timeout", "2s"]))
    });
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(refused.status.code(), Some(4), "{}", combined_output(&refused));
    assert!(
        combined_output(&refused).contains("certificate"),
        "{}",
        combined_output(&refused)
    );
}
