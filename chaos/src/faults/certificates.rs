//! Faults that rotate certificates and CAs, or let a certificate expire, while connections are
//! open.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use haltgate_client::{Client, Credentials, Pool};
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use rand::RngExt as _;
use tonic::Code;

use super::Injection;
use crate::cluster::binary;
use crate::grpc_requests::{is_allow, multiplexed};
use crate::simulated_hosts::{RPC_TIMEOUT, Testbed, call, net, run_command, wait_for, wait_until};

const AGENT: &str = "org/globex/agent/bot-1";

/// Replaces the target node's certificate and waits for the node to reload it.
pub fn renew(ctx: &mut Injection<'_>) {
    let testbed = ctx.testbed;
    let reloads = || {
        testbed
            .cluster
            .metric(ctx.node, "haltgate_certificate_reloads_total")
    };
    let before = wait_for("the node's metrics", || reloads().ok_or("no response"));
    install_node_certificate(testbed, ctx.node, testbed.cluster.dir());
    wait_until("a certificate reload", || reloads() > Some(before));
}

/// Rotates all nodes to a new CA and back to the original one, and then removes the new CA from the
/// trust store. Clients keep their certificates from the original CA throughout.
pub fn rotate_ca(ctx: &mut Injection<'_>) {
    let testbed = ctx.testbed;
    let (original_dir, new_dir) = (testbed.cluster.dir(), create_ca(ctx));
    let (trust_store, original_ca) = (original_dir.join("ca.crt"), new_dir.join("first.crt"));
    std::fs::copy(&trust_store, &original_ca).expect("the CA certificate should be copied");
    let read = |path: &Path| std::fs::read_to_string(path).expect("the CA certificate should be readable");
    // Replaces the CA file that all nodes trust. The rename makes the change atomic.
    let trust = |ca_bundle: String| {
        std::fs::write(new_dir.join("trusted"), ca_bundle).expect("the file should be writable");
        std::fs::rename(new_dir.join("trusted"), &trust_store).expect("the CA bundle should be replaced");
    };
    // Waits until a connection with these credentials succeeds on every node, or, if `expected` is
    // false, until it fails on every node.
    let wait = |description: &str, client: &Credentials, expected: bool| {
        for node in testbed.nodes() {
            wait_until(description, || {
                accepts_certificate(testbed, node, client) == expected
            });
        }
    };
    let new_ca_client = Credentials {
        ca: trust_store.clone(),
        ..issue(&new_dir, AGENT, "agent", "")
    };
    trust(read(&original_ca) + &read(&new_dir.join("ca.crt")));
    wait("the nodes to trust both CAs", &new_ca_client, true);
    // Issue the nodes' certificates first from the new CA, and then from the original CA again.
    for (issuer, ca) in [
        (&*new_dir, new_dir.join("ca.crt")),
        (original_dir, original_ca.clone()),
    ] {
        testbed
            .nodes()
            .for_each(|node| install_node_certificate(testbed, node, issuer));
        let trusts_only_issuer = Credentials {
            ca,
            ..testbed.cluster.credentials("other")
        };
        wait(
            "the nodes to present their new certificates",
            &trusts_only_issuer,
            true,
        );
    }
    trust(read(&original_ca));
    wait("the nodes to stop trusting the new CA", &new_ca_client, false);
}

/// Checks that a stream receives no ALLOW for requests that it sends after its client certificate
/// has expired (invariant I6 in `docs/internals/specification.md`).
pub fn expire_during_stream(ctx: &mut Injection<'_>) {
    const CERTIFICATE_TTL: Duration = Duration::from_secs(3);
    let testbed = ctx.testbed;
    // On a slow machine, the certificate can expire before any call is allowed. That would prove
    // nothing, so the attempt is repeated.
    wait_until("an ALLOW on the stream", || {
        let session = testbed.register_session();
        let short_lived = issue(
            testbed.cluster.dir(),
            AGENT,
            "brief",
            &format!(" --ttl {}s", CERTIFICATE_TTL.as_secs()),
        );
        // Certificate validity has a resolution of one second.
        let expired_at = Instant::now() + CERTIFICATE_TTL + Duration::from_secs(1);
        let pool = Pool::open(&[testbed.cluster.endpoint(ctx.node)], &short_lived)
            .expect("the connection pool should be created");
        // Calls have even numbers before the certificate expires, and odd numbers afterward.
        let requests = futures::stream::iter(1..=50).then(move |index| {
            let session = session.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                call(&session, 2 * index + u64::from(Instant::now() > expired_at))
            }
        });
        let allowed: Vec<u64> = testbed.runtime.block_on(async {
            let mut client = ShackleDaemonClient::new(pool.channel());
            let responses = futures::stream::iter(client.multiplex(requests.map(multiplexed)).await);
            let responses = responses.flat_map(tonic::Response::into_inner);
            let allowed =
                |response: sp::MultiplexResponse| is_allow(&response).then_some(response.correlation_id);
            responses
                .filter_map(async |response| allowed(response.ok()?))
                .collect()
                .await
        });
        assert!(
            allowed.iter().all(|number| number % 2 == 0),
            "I6: a call was allowed with an expired certificate"
        );
        !allowed.is_empty()
    });
}

/// Creates a new, untrusted CA and returns its directory.
pub fn create_ca(ctx: &mut Injection<'_>) -> PathBuf {
    let dir = ctx
        .testbed
        .cluster
        .dir()
        .join(format!("authority-{}", ctx.rng.random::<u64>()));
    run_command(&format!(
        "{} access pki init {}",
        binary().display(),
        dir.display()
    ));
    dir
}

/// Issues a certificate and key from the CA in `dir`. Each argument in `extra_args` must be
/// preceded by a space.
pub fn issue(dir: &Path, identity: &str, name: &str, extra_args: &str) -> Credentials {
    let (haltgate, ca_dir) = (binary(), dir.display());
    run_command(&format!(
        "{} access pki issue {identity} --dir {ca_dir} --name {name} --force{extra_args}",
        haltgate.display()
    ));
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}

/// Issues a certificate from the CA in the directory `issuer`, and overwrites the node's
/// certificate and key with it.
fn install_node_certificate(testbed: &Testbed, node: usize, issuer: &Path) {
    let host = format!(" --host {}", net::address(node));
    let pair = issue(issuer, &format!("node/{}", node + 1), "renewed", &host);
    for (file, extension) in [(pair.key, "key"), (pair.cert, "crt")] {
        let destination = testbed
            .cluster
            .dir()
            .join(format!("node-{}.{extension}", node + 1));
        std::fs::rename(file, destination).expect("the node's certificate and key should be replaced");
    }
}

/// Returns whether a node and a newly connected client accept each other's certificates.
pub fn accepts_certificate(testbed: &Testbed, node: usize, credentials: &Credentials) -> bool {
    let client = Client::open(&[testbed.cluster.endpoint(node)], credentials)
        .expect("the client should be created")
        .deadline(std::time::Duration::from_millis(250));
    let response = testbed
        .runtime
        .block_on(client.timeout(RPC_TIMEOUT / 2).session_state("ses_none"));
    // The session does not exist. An application error for it shows that both sides authenticated.
    response.is_err_and(|status| {
        haltgate_client::error_detail(&status).is_some() && status.code() != Code::Unauthenticated
    })
}
