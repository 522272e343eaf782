//! What one identity, or one address, does at each door of a node.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_ops::search;
use client::{Registration, request_id};
use futures::future::join_all;
use outbound::HttpClient;
use rustls::crypto::{CryptoProvider, SupportedKxGroup, ring};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tonic::Request;
use tonic::codegen::http::{self as web, uri::PathAndQuery};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use tonic_prost::ProstCodec;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use wire::rpc::Rpc;

/// How long each is measured.
pub const WINDOW: Duration = Duration::from_secs(4);
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

pub fn of(organization: &str) -> Registration {
    Registration {
        organization: organization.to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    }
}

fn hostile(cluster: &Cluster, node: usize) -> ShackleDaemonClient<tonic::transport::Channel> {
    ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel())
}

fn look(session: &str) -> sp::GetSessionStateRequest {
    sp::GetSessionStateRequest {
        session_id: session.to_owned(),
        allow_stale: true,
    }
}

/// Each is used without a pause, and opened again when it is closed.
pub async fn connections(cluster: Arc<Cluster>, node: usize) {
    let mut held = JoinSet::new();
    for _ in 0..256 / 3 {
        let cluster = Arc::clone(&cluster);
        held.spawn(async move {
            loop {
                let mut client = hostile(&cluster, node);
                while client
                    .get_session_state(look("ses_none"))
                    .await
                    .is_err_and(|status| status.code() == tonic::Code::NotFound)
                {}
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    held.join_all().await;
}

/// Each is closed after its first answer.
pub async fn reconnects(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    for_ever(256 / 3, |_| {
        let (mut client, question) = (hostile(&cluster, node), look(&session));
        async move { client.get_session_state(question).await }
    })
    .await;
}

pub async fn headers(cluster: Arc<Cluster>, node: usize) {
    let mut sending = JoinSet::new();
    for _ in 0..8 {
        let mut client = hostile(&cluster, node);
        sending.spawn(async move {
            loop {
                let mut request = Request::new(look("ses_none"));
                for number in 0..2_700 {
                    let key = AsciiMetadataKey::from_bytes(format!("x-{number}").as_bytes()).expect("a key");
                    request
                        .metadata_mut()
                        .insert(key, AsciiMetadataValue::from_static("v"));
                }
                let _refused = client.get_session_state(request).await;
            }
        });
    }
    sending.join_all().await;
}

pub async fn handshakes(cluster: Arc<Cluster>, node: usize) {
    connect_and_say(&cluster, node, &[]).await;
}

/// A ClientHello each, and nothing after it.
pub async fn greetings(cluster: Arc<Cluster>, node: usize) {
    connect_and_say(&cluster, node, &client_hello()).await;
}

/// A ClientHello each, and gone when the node has computed its answer. All at one node, nearly as many as it has room for.
pub async fn hangups(cluster: Arc<Cluster>, _node: usize) {
    let (address, hello) = (cluster.endpoint(0), client_hello());
    for_ever(200 / 3, |_| async {
        let mut stream = tokio::net::TcpStream::connect(&address).await?;
        stream.write_all(&hello).await?;
        stream.read_u8().await
    })
    .await;
}

pub fn client_hello() -> Vec<u8> {
    client_hello_for(ring::kx_group::SECP256R1)
}

pub fn client_hello_for(key_exchange: &'static dyn SupportedKxGroup) -> Vec<u8> {
    let provider = CryptoProvider {
        kx_groups: vec![key_exchange],
        ..ring::default_provider()
    };
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("versions of TLS")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = "localhost".try_into().expect("a name");
    let mut client = ClientConnection::new(Arc::new(config), name).expect("the client should be created");
    let mut hello = Vec::new();
    client.write_tls(&mut hello).expect("a ClientHello");
    hello
}

/// From the address that everybody else has, too.
async fn connect_and_say(cluster: &Cluster, node: usize, words: &[u8]) {
    let addresses = [cluster.endpoint(node), cluster.peer(node), cluster.http(node)];
    let mut held: Vec<TcpStream> = Vec::new();
    loop {
        held.extend(
            addresses
                .iter()
                .filter_map(|address| TcpStream::connect(address).ok())
                .filter(|stream| (&mut &*stream).write_all(words).is_ok()),
        );
        let over = held.len().saturating_sub(2_000 / 3);
        held.drain(..over);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A session of whoever attacks: beside other attackers it may take a while.
async fn opened(cluster: &Cluster, node: usize, caller: &str, organization: &str) -> String {
    let client = cluster.client_on(node, caller);
    loop {
        if let Ok(opened) = client.register(&of(organization)).await {
            return opened.session_id;
        }
    }
}

/// Questions are sent as long as there is room for them, and no answer is taken.
pub async fn unread(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    let mut streams = JoinSet::new();
    for _ in 0..1_000 / 3 {
        let (mut client, session) = (hostile(&cluster, node), session.clone());
        streams.spawn(async move {
            loop {
                let session = session.clone();
                let questions = futures::stream::iter((1..).map(move |number| search(&session, number)));
                let opened = client.pre_exec_stream(questions).await;
                if let Ok(responses) = opened {
                    tokio::time::sleep(WINDOW * 2).await;
                    drop(responses);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    streams.join_all().await;
}

pub async fn made_up(cluster: Arc<Cluster>, node: usize) {
    ask_for(cluster, node, |number| format!("ses_{:032x}", number % 50_000)).await;
}

/// A session of another organization, that of its own that is not there, and its own in turn.
pub async fn refusals(cluster: Arc<Cluster>, node: usize) {
    let foreign = opened(&cluster, node, "other", "globex").await;
    ask_for(cluster, node, move |_| foreign.clone()).await;
}

async fn ask_for(cluster: Arc<Cluster>, node: usize, session: impl Fn(u64) -> String) {
    let client = hostile(&cluster, node);
    let asking = (0..64).map(async |first: u64| {
        let mut client = client.clone();
        for number in (first..).step_by(64) {
            let _refused = client.pre_exec(search(&session(number), 1)).await;
        }
    });
    join_all(asking).await;
}

pub async fn watches(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    let mut held = JoinSet::new();
    for _ in 0..2_000 / 3 {
        let (mut client, session) = (hostile(&cluster, node), session.clone());
        held.spawn(async move {
            loop {
                let request = sp::WatchControlRequest {
                    session_ids: vec![session.clone(); 100],
                };
                if let Ok(told) = client.watch_control(request).await {
                    let mut told = told.into_inner();
                    while told.message().await.is_ok_and(|told| told.is_some()) {}
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    held.join_all().await;
}

/// So many at once, each again as soon as it is over.
async fn for_ever<F: Future>(at_once: usize, act: impl Fn(u64) -> F) {
    let each = (0..).take(at_once).map(async |first: u64| {
        for number in (first..).step_by(at_once) {
            act(number).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    join_all(each).await;
}

/// The headers of a PreExec, and never its message.
pub async fn half_messages(cluster: Arc<Cluster>, node: usize) {
    let channels = Vec::from_iter((0..8).map(|_| cluster.pool_on(node, "agent").channel()));
    for_ever(2_048 / 3, |number| {
        let mut grpc =
            tonic::client::Grpc::new(channels[usize::try_from(number % 8).expect("one of 8")].clone());
        async move {
            let codec = ProstCodec::<sp::PreExecRequest, sp::PreExecResponse>::default();
            let (never, path) = (Request::new(futures::stream::pending()), Rpc::PreExec.route());
            if grpc.ready().await.is_ok() {
                let _refused = grpc
                    .client_streaming(never, PathAndQuery::from_static(path), codec)
                    .await;
            }
        }
    })
    .await;
}

/// Each with all the metadata that one may have.
pub async fn registrations(cluster: Arc<Cluster>, node: usize) {
    let client = cluster.client_on(node, "agent");
    let metadata = (0..32)
        .map(|key| (format!("{key:064}"), "v".repeat(256)))
        .collect();
    let largest = Registration {
        metadata,
        ..of("acme")
    };
    for_ever(16, |_| client.register(&largest)).await;
}

/// Bundles of the largest guards, signed as they have to be.
pub async fn big_guards(cluster: Arc<Cluster>, node: usize) {
    let pool = cluster.pool_on(node, "hostile");
    let tools = Vec::from_iter((0..64).map(|tool| format!("{tool:0120}")));
    let config = sp::GuardConfig {
        allowed_tools: Some(sp::ToolList { tools }),
        ..Default::default()
    };
    let bundle = |number| admin::GuardsPutBundleRequest {
        request_id: request_id(),
        guards: Vec::from_iter((0..16).map(|agent| admin::Guard {
            scope: format!("org/acme/agent/big-{}-{agent}", number % 8),
            config: Some(config.clone()),
            ..Default::default()
        })),
        ..Default::default()
    };
    pool.call(&bundle(0), WAIT_TIMEOUT)
        .await
        .expect("a bundle that is taken");
    for_ever(8, |number| {
        let (pool, bundle) = (&pool, bundle(number));
        async move { pool.call(&bundle, WAIT_TIMEOUT).await }
    })
    .await;
}

/// Orders that nothing may refuse for good, of both kinds that are counted apart, with the longest reason, and without a
/// client's pauses.
pub async fn halts(cluster: Arc<Cluster>, node: usize) {
    let session = opened(&cluster, node, "agent", "acme").await;
    let channel = cluster.pool_on(node, "hostile").channel();
    let reason = "x".repeat(wire::admin::REASON_BYTES_MAX);
    let halting = for_ever(32, |number| {
        let halt = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: format!("org/acme/agent/stray-{}", number % 64),
            mode: admin::HaltMode::Halt.into(),
            reason: reason.clone(),
            ..Default::default()
        };
        let mut halts = admin::halts_client::HaltsClient::new(channel.clone());
        async move { halts.engage(halt).await }
    });
    let ending = for_ever(32, |_| {
        let end = admin::SessionsTerminateRequest {
            request_id: request_id(),
            session_id: session.clone(),
            justification: reason.clone(),
        };
        let mut sessions = admin::sessions_client::SessionsClient::new(channel.clone());
        async move { sessions.terminate(end).await }
    });
    tokio::join!(halting, ending);
}

fn large(number: u64) -> String {
    format!(
        r#"{{"context":"opaque","n":{number},"pad":"{}"}}"#,
        "x".repeat(60_000)
    )
}

/// The largest calls by a key, each over a connection of its own.
pub async fn http(cluster: Arc<Cluster>, node: usize) {
    let issued = cluster.json("hostile", &["api-key", "issue", "org/acme/agent/bot-1"]);
    let key = format!("Bearer {}", issued["key"].as_str().expect("a key"));
    let way = HttpClient::new(Some(&cluster.credentials("agent").ca), true).expect("the authority");
    let ask = |number| {
        let call = format!(
            r#"{{"session_key":"run-{}","tool":"pay","params":{}}}"#,
            number % 900,
            large(number)
        );
        let request = web::Request::post(format!("https://{}/v1/calls", cluster.https(node)))
            .header("authorization", &key)
            .header("content-type", "application/json")
            .header("idempotency-key", request_id());
        way.send(request.body(call.into_bytes()).expect("a request"))
    };
    for_ever(16, ask).await;
}

/// A list, by one browser's cookie.
pub async fn console(cluster: Arc<Cluster>, node: usize) {
    let way = HttpClient::new(Some(&cluster.credentials("agent").ca), true).expect("the authority");
    let get = |url: &str, cookie: &str| {
        let request = web::Request::get(url).header("cookie", cookie);
        way.send(request.body(Vec::new()).expect("a request"))
    };
    let link = cluster.json_on(node, "hostile", &["console"]);
    let opened = get(link["url"].as_str().expect("a link"), "")
        .await
        .expect("it opens");
    let cookie = opened.headers()["set-cookie"].to_str().expect("a text");
    let page = format!("https://{}/console/sessions", cluster.https(node));
    assert_eq!(get(&page, cookie).await.expect("a page").status(), 200);
    for_ever(32, |_| get(&page, cookie)).await;
}

/// The largest questions to people, each in a session of its own, while the channel that tells them hangs (faults A1).
pub async fn channels(cluster: Arc<Cluster>, node: usize) {
    let client = &cluster.client_on(node, "agent");
    let ask = |number| async move {
        let session = client.register(&of("acme")).await.ok()?.session_id;
        let call = sp::PreExecRequest {
            params_json: large(number).into_bytes(),
            ..search(&session, 1)
        };
        client.pre_exec(call).await.ok()
    };
    for_ever(16, ask).await;
}
