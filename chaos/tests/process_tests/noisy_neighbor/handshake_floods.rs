//! Tests that an operator can engage the kill switch within a second while a single node is flooded
//! with TLS handshakes, and that the node rejects the key exchange that would make a flood worse.
//!
//! The attacker has no certificate, uses the operator's source address and has the same CPU
//! priority as the node. The node cannot complete every handshake, and cannot distinguish the
//! operator's handshakes from the attacker's.

use std::collections::VecDeque;
use std::io;
use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, memory_mib};
use futures::future::join_all;
use haltgate_client::Credentials;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use super::attack_helpers::{client_hello, client_hello_for};
use super::engage_halts;
use crate::hostile_clients_and_peers::channel;

#[derive(Debug, Clone, Copy)]
enum Flood {
    /// Keeps this many handshakes in flight. Each is abandoned when the node responds, and a new
    /// one starts immediately.
    Concurrent(usize),
    /// Starts handshakes at a fixed rate, or as fast as possible. Each stays open until there are
    /// `open` newer ones.
    Rate { per_second: u32, open: usize },
    /// Keeps `concurrency` handshakes in flight that present a forged certificate chain. After the
    /// leaf, the chain has `cyclic` CA certificates that all have the leaf's name, so that each
    /// appears to have issued the others and the verifier has many paths to try. It ends with
    /// `unrelated` CA certificates with another name.
    Chains {
        concurrency: usize,
        cyclic: usize,
        unrelated: usize,
    },
}

/// The number of measurement rounds. Each round engages about a dozen halts.
const ROUNDS: usize = 3;
/// The allowed memory growth from the first round to the last.
const GROWTH_MIB: u64 = 16;

macro_rules! flood_tests {
    ($($name:ident: $flood:expr;)*) => {$(
        #[test]
        #[ignore = "needs an idle machine; run `make test SUITE=load`"]
        fn $name() {
            assert_halts_stay_fast(stringify!($name), $flood);
        }
    )*};
}

flood_tests! {
    concurrent_200: Flood::Concurrent(200);
    concurrent_400: Flood::Concurrent(400);
    abandoned_1500: Flood::Rate { per_second: 1_500, open: 50 };
    abandoned_4000: Flood::Rate { per_second: 4_000, open: 50 };
    abandoned_max_rate: Flood::Rate { per_second: u32::MAX, open: 50 };
    left_open_1500: Flood::Rate { per_second: 1_500, open: 2_000 };
    left_open_4000: Flood::Rate { per_second: 4_000, open: 2_000 };
    left_open_max_rate: Flood::Rate { per_second: u32::MAX, open: 2_000 };
    chains_long: Flood::Chains { concurrency: 16, cyclic: 9, unrelated: 150 };
    chains_short: Flood::Chains { concurrency: 300, cyclic: 4, unrelated: 0 };
}

/// The node must reject the P-384 key exchange. An attacker would otherwise choose it because of
/// its CPU cost: a flood of P-384 handshakes delays other clients 2.4 times as much.
#[tokio::test]
async fn expensive_key_exchange_is_rejected() {
    const ALERT: u8 = 21;
    const HANDSHAKE: u8 = 22;
    let cluster = Cluster::launch(1, "");
    for (key_exchange, record_type) in [(X25519, HANDSHAKE), (SECP256R1, HANDSHAKE), (SECP384R1, ALERT)] {
        for address in [cluster.endpoint(0), cluster.peer(0)] {
            let mut stream = TcpStream::connect(address)
                .await
                .expect("the connection should open");
            let hello = client_hello_for(key_exchange);
            stream
                .write_all(&hello)
                .await
                .expect("the ClientHello should be sent");
            assert_eq!(stream.read_u8().await.ok(), Some(record_type), "{key_exchange:?}");
        }
    }
}

fn assert_halts_stay_fast(name: &str, flood: Flood) {
    let cluster = Cluster::launch(1, "");
    let operator = Runtime::new().expect("the Tokio runtime should start");
    let attacker = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let attacker = attacker.expect("the Tokio runtime should start");
    let flooder = Arc::new(Flooder {
        address: cluster.endpoint(0),
        hello: client_hello(),
        forged: Credentials {
            cert: cluster.dir().join("made-up.crt"),
            key: cluster.dir().join("made-up.key"),
            ..cluster.credentials("agent")
        },
        sent: AtomicU32::new(0),
    });
    let started = Instant::now();
    let flooding = attacker.spawn(Arc::clone(&flooder).flood(flood));
    let round = |_| {
        (
            operator.block_on(engage_halts(&cluster)),
            memory_mib(cluster.pid(0)),
        )
    };
    let (slowest_halt_by_round, memory_by_round): (Vec<_>, Vec<_>) = (0..ROUNDS).map(round).unzip();
    let rate = f64::from(flooder.sent.load(Ordering::Relaxed)) / started.elapsed().as_secs_f64();
    println!(
        "| {name} | {rate:.0} per second | engage {slowest_halt_by_round:.0?} | MiB {memory_by_round:?} |"
    );
    assert!(
        !flooding.is_finished() && rate >= 100.0,
        "the flood stopped or was too slow"
    );
    assert!(
        slowest_halt_by_round
            .iter()
            .all(|latency| *latency <= Duration::from_secs(1)),
        "engaging a halt took more than a second"
    );
    assert!(
        memory_by_round[ROUNDS - 1] <= memory_by_round[0] + GROWTH_MIB,
        "memory use kept growing"
    );
}

/// The state that the attacker's tasks share.
struct Flooder {
    address: String,
    hello: Vec<u8>,
    /// The files for the forged certificate chain and its key.
    forged: Credentials,
    /// The number of handshakes that have been started.
    sent: AtomicU32,
}

impl Flooder {
    async fn flood(self: Arc<Self>, flood: Flood) {
        match flood {
            Flood::Concurrent(concurrency) => {
                let attackers = (0..concurrency).map(async |_| {
                    loop {
                        let _response = async { self.send_hello().await?.read_u8().await }.await;
                    }
                });
                join_all(attackers).await;
            }
            Flood::Chains {
                concurrency,
                cyclic,
                unrelated,
            } => {
                write_forged_chain(&self.forged, cyclic, unrelated);
                let attackers = (0..concurrency).map(async |_| {
                    loop {
                        let mut client = ShackleDaemonClient::new(channel(&self.address, &self.forged));
                        let _rejected = client
                            .get_session_state(sp::GetSessionStateRequest::default())
                            .await;
                        self.sent.fetch_add(1, Ordering::Relaxed);
                    }
                });
                join_all(attackers).await;
            }
            Flood::Rate { per_second, open } => {
                let started = tokio::time::Instant::now();
                let mut connections = VecDeque::new();
                for number in 0..u64::MAX {
                    let due = started + Duration::from_secs(number) / per_second;
                    // Sleep only if necessary, because a timer takes at least one millisecond.
                    if due > tokio::time::Instant::now() {
                        tokio::time::sleep_until(due).await;
                    }
                    // Use a separate task, so that a dropped SYN does not delay the other
                    // connections.
                    let flooder = Arc::clone(&self);
                    connections.push_back(tokio::spawn(async move { flooder.send_hello().await }));
                    if connections.len() > open {
                        connections.pop_front().inspect(tokio::task::JoinHandle::abort);
                    }
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Connects and sends a ClientHello. The connection closes with a reset, so its port does not
    /// stay in TIME_WAIT.
    async fn send_hello(&self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address).await?;
        stream.set_zero_linger()?;
        stream.write_all(&self.hello).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        Ok(stream)
    }
}

/// Writes the certificate chain that `Flood::Chains` describes, and the key of its leaf.
fn write_forged_chain(files: &Credentials, cyclic: usize, unrelated: usize) {
    let issue = |name: &str, is_ca| {
        // An attacker would choose P-384, which is slow to verify.
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("the key should be generated");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        (
            params
                .self_signed(&key)
                .expect("the certificate should be signed")
                .pem(),
            key,
        )
    };
    let (mut chain, key) = issue("circle", IsCa::NoCa);
    let names = repeat_n("circle", cyclic).chain(repeat_n("other", unrelated));
    chain.extend(names.map(|name| issue(name, IsCa::Ca(BasicConstraints::Unconstrained)).0));
    std::fs::write(&files.cert, chain).expect("the file should be writable");
    std::fs::write(&files.key, key.serialize_pem()).expect("the file should be writable");
}
