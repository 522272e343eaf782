//! Handshakes from the operator's own address, at the only node there is, by somebody who has no certificate and is no nicer
//! than the node. Nothing tells the operator's from theirs, and the node cannot answer all.

use std::collections::VecDeque;
use std::io;
use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, memory_mib};
use client::Credentials;
use futures::future::join_all;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use super::attacks::{client_hello, client_hello_for};
use super::operate;
use crate::hostile::channel;

#[derive(Debug, Clone, Copy)]
enum Flood {
    /// So many under way; each is given up at its answer, or refusal, and the next follows at once.
    AtOnce(usize),
    /// So many a second, or as many as can be sent. Each is left open until `open` newer ones are.
    Rate { a_second: u32, open: usize },
    /// So many under way, each carried on to a made-up certificate. It is followed by `circle` that have all issued each other,
    /// and by `others`.
    Chains {
        at_once: usize,
        circle: usize,
        others: usize,
    },
}

/// Of a dozen halts each.
const ROUNDS: usize = 3;
/// From the first round to the last.
const GROWTH_MIB: u64 = 16;

macro_rules! rows {
    ($($name:ident: $flood:expr;)*) => {$(
        #[test]
        #[ignore = "the figures need a quiet machine: `make room`"]
        fn $name() {
            each_halt_takes_a_second_at_most(stringify!($name), $flood);
        }
    )*};
}

rows! {
    at_once_200: Flood::AtOnce(200);
    at_once_400: Flood::AtOnce(400);
    given_up_1500: Flood::Rate { a_second: 1_500, open: 50 };
    given_up_4000: Flood::Rate { a_second: 4_000, open: 50 };
    given_up_most: Flood::Rate { a_second: u32::MAX, open: 50 };
    left_open_1500: Flood::Rate { a_second: 1_500, open: 2_000 };
    left_open_4000: Flood::Rate { a_second: 4_000, open: 2_000 };
    left_open_most: Flood::Rate { a_second: u32::MAX, open: 2_000 };
    chains_long: Flood::Chains { at_once: 16, circle: 9, others: 150 };
    chains_short: Flood::Chains { at_once: 300, circle: 4, others: 0 };
}

/// Else the attacker would choose it, and others would wait 2.4 times as long beside `greetings`.
#[tokio::test]
async fn a_key_exchange_that_costs_more_is_not_taken() {
    const ALERT: u8 = 21;
    const HANDSHAKE: u8 = 22;
    let cluster = Cluster::form(1, "");
    for (key_exchange, response) in [(X25519, HANDSHAKE), (SECP256R1, HANDSHAKE), (SECP384R1, ALERT)] {
        for port in [cluster.endpoint(0), cluster.peer(0)] {
            let mut stream = TcpStream::connect(port).await.expect("a connection");
            let hello = client_hello_for(key_exchange);
            stream.write_all(&hello).await.expect("it is sent");
            assert_eq!(stream.read_u8().await.ok(), Some(response), "{key_exchange:?}");
        }
    }
}

fn each_halt_takes_a_second_at_most(name: &str, flood: Flood) {
    let cluster = Cluster::form(1, "");
    let honest = Runtime::new().expect("a runtime");
    let attacker = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let attacker = attacker.expect("a runtime");
    let greeter = Arc::new(Greeter {
        address: cluster.endpoint(0),
        hello: client_hello(),
        made_up: Credentials {
            cert: cluster.dir().join("made-up.crt"),
            key: cluster.dir().join("made-up.key"),
            ..cluster.credentials("agent")
        },
        sent: AtomicU32::new(0),
    });
    let (began, flooding) = (Instant::now(), attacker.spawn(Arc::clone(&greeter).flood(flood)));
    let round = |_| (honest.block_on(operate(&cluster)), memory_mib(cluster.pid(0)));
    let (longest, taken): (Vec<_>, Vec<_>) = (0..ROUNDS).map(round).unzip();
    let rate = f64::from(greeter.sent.load(Ordering::Relaxed)) / began.elapsed().as_secs_f64();
    println!("| {name} | {rate:.0} a second | engage {longest:.0?} | MiB {taken:?} |");
    assert!(!flooding.is_finished() && rate >= 100.0, "that was no flood");
    assert!(longest.iter().all(|longest| *longest <= Duration::from_secs(1)));
    assert!(taken[ROUNDS - 1] <= taken[0] + GROWTH_MIB);
}

struct Greeter {
    address: String,
    hello: Vec<u8>,
    made_up: Credentials,
    sent: AtomicU32,
}

impl Greeter {
    async fn flood(self: Arc<Self>, flood: Flood) {
        match flood {
            Flood::AtOnce(so_many) => {
                let each = (0..so_many).map(async |_| {
                    loop {
                        let _answer = async { self.greet().await?.read_u8().await }.await;
                    }
                });
                join_all(each).await;
            }
            Flood::Chains {
                at_once,
                circle,
                others,
            } => {
                make_up(&self.made_up, circle, others);
                let each = (0..at_once).map(async |_| {
                    loop {
                        let mut client = ShackleDaemonClient::new(channel(&self.address, &self.made_up));
                        let _refused = client
                            .get_session_state(sp::GetSessionStateRequest::default())
                            .await;
                        self.sent.fetch_add(1, Ordering::Relaxed);
                    }
                });
                join_all(each).await;
            }
            Flood::Rate { a_second, open } => {
                let (began, mut held) = (tokio::time::Instant::now(), VecDeque::new());
                for number in 0.. {
                    let due = began + Duration::from_secs(number) / a_second;
                    // A timer takes a millisecond at least.
                    if due > tokio::time::Instant::now() {
                        tokio::time::sleep_until(due).await;
                    }
                    // One whose SYN was dropped holds up no other.
                    let greeter = Arc::clone(&self);
                    held.push_back(tokio::spawn(async move { greeter.greet().await }));
                    if held.len() > open {
                        held.pop_front().inspect(tokio::task::JoinHandle::abort);
                    }
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// It ends with a reset: no port of this machine stays taken.
    async fn greet(&self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address).await?;
        stream.set_zero_linger()?;
        stream.write_all(&self.hello).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        Ok(stream)
    }
}

fn make_up(files: &Credentials, circle: usize, others: usize) {
    let issue = |name: &str, is_ca| {
        let (key, mut params) = (KeyPair::generate().expect("a key"), CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        (params.self_signed(&key).expect("a certificate").pem(), key)
    };
    let (mut chain, key) = issue("circle", IsCa::NoCa);
    let names = repeat_n("circle", circle).chain(repeat_n("other", others));
    chain.extend(names.map(|name| issue(name, IsCa::Ca(BasicConstraints::Unconstrained)).0));
    std::fs::write(&files.cert, chain).expect("the file should be writable");
    std::fs::write(&files.key, key.serialize_pem()).expect("the file should be writable");
}
