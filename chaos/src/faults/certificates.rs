//! Certificates and authorities change, and end, under open connections.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use client::{Client, Credentials, Pool};
use futures::StreamExt as _;
use rand::RngExt as _;
use tonic::Code;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use super::Blow;
use crate::cluster::binary;
use crate::rig::{ASK, Rig, call, net, system, until, until_true};

const AGENT: &str = "org/globex/agent/bot-1";

pub fn renew(blow: &mut Blow<'_>) {
    let rig = blow.rig;
    let reloads = || {
        rig.cluster
            .metric(blow.node, "haltgate_certificate_reloads_total")
    };
    let before = until("its metrics", || reloads().ok_or("none"));
    give_a_pair(rig, blow.node, rig.cluster.dir());
    until_true("a certificate that is read", || reloads() > Some(before));
}

/// All nodes get pairs of a new authority, then of the first again, which is what people and agents have; then nobody
/// trusts the new one any more.
pub fn change_authority(blow: &mut Blow<'_>) {
    let rig = blow.rig;
    let (first, new) = (rig.cluster.dir(), authority(blow));
    let (trusted, first_alone) = (first.join("ca.crt"), new.join("first.crt"));
    std::fs::copy(&trusted, &first_alone).expect("a copy");
    let read = |path: &Path| std::fs::read_to_string(path).expect("a certificate");
    let trust = |authorities: String| {
        std::fs::write(new.join("trusted"), authorities).expect("a file");
        std::fs::rename(new.join("trusted"), &trusted).expect("the authorities");
    };
    let wait = |what: &str, client: &Credentials, is_so: bool| {
        for node in rig.nodes() {
            until_true(what, || is_heard(rig, node, client) == is_so);
        }
    };
    let newcomer = Credentials {
        ca: trusted.clone(),
        ..issue(&new, AGENT, "agent", "")
    };
    trust(read(&first_alone) + &read(&new.join("ca.crt")));
    wait("nodes that trust both", &newcomer, true);
    for (issuer, ca) in [(&*new, new.join("ca.crt")), (first, first_alone.clone())] {
        rig.nodes().for_each(|node| give_a_pair(rig, node, issuer));
        let trusts_it_alone = Credentials {
            ca,
            ..rig.cluster.credentials("other")
        };
        wait("nodes that show their new pairs", &trusts_it_alone, true);
    }
    trust(read(&first_alone));
    wait("nodes that trust one", &newcomer, false);
}

/// I6: a stream that was opened with a good certificate gets no ALLOW for what it asks after that has ended.
pub fn outlive(blow: &mut Blow<'_>) {
    const LASTS: Duration = Duration::from_secs(3);
    let rig = blow.rig;
    until_true("a stream that is allowed something", || {
        let session = rig.session();
        let brief = issue(
            rig.cluster.dir(),
            AGENT,
            "brief",
            &format!(" --ttl {}s", LASTS.as_secs()),
        );
        // Certificates count in whole seconds.
        let ended = Instant::now() + LASTS + Duration::from_secs(1);
        let pool = Pool::open(&[rig.cluster.endpoint(blow.node)], &brief).expect("a pool");
        // Even numbers before its end, odd ones after it.
        let questions = futures::stream::iter(1..=50).then(move |turn| {
            let session = session.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                call(&session, 2 * turn + u64::from(Instant::now() > ended))
            }
        });
        let allowed: Vec<u64> = rig.runtime.block_on(async {
            let mut client = ShackleDaemonClient::new(pool.channel());
            let answers = futures::stream::iter(client.pre_exec_stream(questions).await);
            let answers = answers.flat_map(tonic::Response::into_inner);
            let allowed = |answer: sp::PreExecResponse| {
                (answer.verdict() == sp::Verdict::Allow).then_some(answer.call_number)
            };
            answers
                .filter_map(async |answer| allowed(answer.ok()?))
                .collect()
                .await
        });
        assert!(
            allowed.iter().all(|number| number % 2 == 0),
            "I6: an ALLOW for a certificate that has ended"
        );
        !allowed.is_empty()
    });
}

/// Makes an authority that nobody trusts yet, and gives its directory.
pub fn authority(blow: &mut Blow<'_>) -> PathBuf {
    let dir = blow
        .rig
        .cluster
        .dir()
        .join(format!("authority-{}", blow.dice.random::<u64>()));
    system(&format!("{} pki init {}", binary().display(), dir.display()));
    dir
}

/// Has the authority of a directory issue a pair there; `more` are further arguments, each after a blank.
pub fn issue(dir: &Path, identity: &str, name: &str, more: &str) -> Credentials {
    let (haltgate, shown) = (binary(), dir.display());
    system(&format!(
        "{} pki issue {identity} --dir {shown} --name {name} --force{more}",
        haltgate.display()
    ));
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}

fn give_a_pair(rig: &Rig, node: usize, issuer: &Path) {
    let host = format!(" --host {}", net::address(node));
    let pair = issue(issuer, &format!("node/{}", node + 1), "renewed", &host);
    for (file, end) in [(pair.key, "key"), (pair.cert, "crt")] {
        let own = rig.cluster.dir().join(format!("node-{}.{end}", node + 1));
        std::fs::rename(file, own).expect("a node's pair");
    }
}

/// Whether a node and a client that connects now take each other's certificates.
pub fn is_heard(rig: &Rig, node: usize, credentials: &Credentials) -> bool {
    let client = Client::open(&[rig.cluster.endpoint(node)], credentials).expect("a client");
    let answer = rig
        .runtime
        .block_on(client.within(ASK / 2).session_state("ses_none"));
    answer.is_err_and(|status| {
        client::error_detail(&status).is_some() && status.code() != Code::Unauthenticated
    })
}
