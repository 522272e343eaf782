//! Faults that rotate certificates and CAs, or let a certificate expire, while connections are
//! open.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use client::{Client, Credentials, Pool};
use futures::StreamExt as _;
use rand::RngExt as _;
use tonic::Code;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use super::Injection;
use crate::cluster::binary;
use crate::rig::{RPC_TIMEOUT, Rig, call, net, run_command, wait_for, wait_until};

const AGENT: &str = "org/globex/agent/bot-1";

/// Replaces the target node's certificate and waits for the node to reload it.
pub fn renew(ctx: &mut Injection<'_>) {
    let rig = ctx.rig;
    let reloads = || rig.cluster.metric(ctx.node, "haltgate_certificate_reloads_total");
    let before = wait_for("the node's metrics", || reloads().ok_or("no response"));
    install_node_certificate(rig, ctx.node, rig.cluster.dir());
    wait_until("a certificate reload", || reloads() > Some(before));
}

/// Rotates all nodes to a new CA and back to the original one, and then removes the new CA from the
/// trust store. Clients keep their certificates from the original CA throughout.
pub fn rotate_ca(ctx: &mut Injection<'_>) {
    let rig = ctx.rig;
    let (original, new) = (rig.cluster.dir(), create_ca(ctx));
    let (trusted, original_ca) = (original.join("ca.crt"), new.join("first.crt"));
    std::fs::copy(&trusted, &original_ca).expect("the CA certificate should be copied");
    let read = |path: &Path| std::fs::read_to_string(path).expect("the CA certificate should be readable");
    let trust = |ca_bundle: String| {
        std::fs::write(new.join("trusted"), ca_bundle).expect("the file should be writable");
        std::fs::rename(new.join("trusted"), &trusted).expect("the CA bundle should be replaced");
    };
    let wait = |description: &str, client: &Credentials, expected: bool| {
        for node in rig.nodes() {
            wait_until(description, || accepts_certificate(rig, node, client) == expected);
        }
    };
    let new_ca_client = Credentials {
        ca: trusted.clone(),
        ..issue(&new, AGENT, "agent", "")
    };
    trust(read(&original_ca) + &read(&new.join("ca.crt")));
    wait("the nodes to trust both CAs", &new_ca_client, true);
    for (issuer, ca) in [(&*new, new.join("ca.crt")), (original, original_ca.clone())] {
        rig.nodes()
            .for_each(|node| install_node_certificate(rig, node, issuer));
        let trusts_only_issuer = Credentials {
            ca,
            ..rig.cluster.credentials("other")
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
/// has
/// expired (invariant I6 in the specification).
pub fn expire_during_stream(ctx: &mut Injection<'_>) {
    const CERTIFICATE_TTL: Duration = Duration::from_secs(3);
    let rig = ctx.rig;
    wait_until("an ALLOW on the stream", || {
        let session = rig.session();
        let short_lived = issue(
            rig.cluster.dir(),
            AGENT,
            "brief",
            &format!(" --ttl {}s", CERTIFICATE_TTL.as_secs()),
        );
        // Certificate validity has a resolution of one second.
        let expired_at = Instant::now() + CERTIFICATE_TTL + Duration::from_secs(1);
        let pool = Pool::open(&[rig.cluster.endpoint(ctx.node)], &short_lived)
            .expect("the connection pool should be created");
        // Calls have even numbers before the certificate expires, and odd numbers afterward.
        let requests = futures::stream::iter(1..=50).then(move |index| {
            let session = session.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                call(&session, 2 * index + u64::from(Instant::now() > expired_at))
            }
        });
        let allowed: Vec<u64> = rig.runtime.block_on(async {
            let mut client = ShackleDaemonClient::new(pool.channel());
            let responses = futures::stream::iter(client.pre_exec_stream(requests).await);
            let responses = responses.flat_map(tonic::Response::into_inner);
            let allowed = |response: sp::PreExecResponse| {
                (response.verdict() == sp::Verdict::Allow).then_some(response.call_number)
            };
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
        .rig
        .cluster
        .dir()
        .join(format!("authority-{}", ctx.rng.random::<u64>()));
    run_command(&format!("{} pki init {}", binary().display(), dir.display()));
    dir
}

/// Issues a certificate and key from the CA in `dir`. Each argument in `extra_args` must be
/// preceded by a space.
pub fn issue(dir: &Path, identity: &str, name: &str, extra_args: &str) -> Credentials {
    let (haltgate, ca_dir) = (binary(), dir.display());
    run_command(&format!(
        "{} pki issue {identity} --dir {ca_dir} --name {name} --force{extra_args}",
        haltgate.display()
    ));
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}

fn install_node_certificate(rig: &Rig, node: usize, issuer: &Path) {
    let host = format!(" --host {}", net::address(node));
    let pair = issue(issuer, &format!("node/{}", node + 1), "renewed", &host);
    for (file, extension) in [(pair.key, "key"), (pair.cert, "crt")] {
        let destination = rig.cluster.dir().join(format!("node-{}.{extension}", node + 1));
        std::fs::rename(file, destination).expect("the node's certificate and key should be replaced");
    }
}

/// Returns whether a node and a newly connected client accept each other's certificates.
pub fn accepts_certificate(rig: &Rig, node: usize, credentials: &Credentials) -> bool {
    let client =
        Client::open(&[rig.cluster.endpoint(node)], credentials).expect("the client should be created");
    let response = rig
        .runtime
        .block_on(client.timeout(RPC_TIMEOUT / 2).session_state("ses_none"));
    response.is_err_and(|status| {
        client::error_detail(&status).is_some() && status.code() != Code::Unauthenticated
    })
}
