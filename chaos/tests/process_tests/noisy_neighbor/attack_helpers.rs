//! Attacks that one identity or source address can make on each listener of a node.
//!
//! Each attack runs until its future is dropped. The parent module starts it once for each of the
//! three nodes, which is why many counts are divided by three.
//!
//! The attacker belongs to the organization `acme`, and uses the client certificates `agent` (an
//! agent) and `hostile` (an admin of `acme`). The certificate `other` belongs to the legitimate
//! organization `globex`.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::search_call;
use futures::future::join_all;
use haltgate_client::{Registration, request_id};
use haltgate_http_client::HttpClient;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_protocol::rpc::Rpc;
use rustls::crypto::{CryptoProvider, SupportedKxGroup, ring};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tonic::Request;
use tonic::codegen::http::{self as web, uri::PathAndQuery};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use tonic_prost::ProstCodec;

/// The duration of one measurement.
pub const WINDOW: Duration = Duration::from_secs(4);
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

pub fn registration(organization: &str) -> Registration {
    Registration {
        organization: organization.to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    }
}

/// Returns a client for the attacker's agent, which uses the certificate named `agent`.
fn hostile_client(cluster: &Cluster, node: usize) -> ShackleDaemonClient<tonic::transport::Channel> {
    ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel())
}

fn state_request(session: &str) -> sp::GetSessionStateRequest {
    sp::GetSessionStateRequest {
        session_id: session.to_owned(),
        allow_stale: true,
    }
}

/// Keeps many connections busy, and reopens each one when it is closed.
pub async fn busy_connections(cluster: Arc<Cluster>, node: usize) {
    let mut open = JoinSet::new();
    for _ in 0..256 / 3 {
        let cluster = Arc::clone(&cluster);
        open.spawn(async move {
            loop {
                let mut client = hostile_client(&cluster, node);
                while client
                    .get_session_state(state_request("ses_none"))
                    .await
                    .is_err_and(|status| status.code() == tonic::Code::NotFound)
                {}
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    open.join_all().await;
}

/// Opens a new connection for every request.
pub async fn connection_per_request(cluster: Arc<Cluster>, node: usize) {
    let session = open_session(&cluster, node, "agent", "acme").await;
    repeat_forever(256 / 3, |_| {
        let (mut client, request) = (hostile_client(&cluster, node), state_request(&session));
        async move { client.get_session_state(request).await }
    })
    .await;
}

/// Sends requests with thousands of headers.
pub async fn many_headers(cluster: Arc<Cluster>, node: usize) {
    let mut sending = JoinSet::new();
    for _ in 0..8 {
        let mut client = hostile_client(&cluster, node);
        sending.spawn(async move {
            loop {
                let mut request = Request::new(state_request("ses_none"));
                for number in 0..2_700 {
                    let key = AsciiMetadataKey::from_bytes(format!("x-{number}").as_bytes())
                        .expect("the header name should be valid");
                    request
                        .metadata_mut()
                        .insert(key, AsciiMetadataValue::from_static("v"));
                }
                let _rejected = client.get_session_state(request).await;
            }
        });
    }
    sending.join_all().await;
}

/// Opens TCP connections and sends nothing.
pub async fn silent_connections(cluster: Arc<Cluster>, node: usize) {
    connect_and_send(&cluster, node, &[]).await;
}

/// Sends only a ClientHello on each connection.
pub async fn client_hellos(cluster: Arc<Cluster>, node: usize) {
    connect_and_send(&cluster, node, &client_hello()).await;
}

/// Sends a ClientHello and disconnects as soon as the node responds. All connections go to one
/// node, and their number is just below its handshake limit.
pub async fn abandoned_handshakes(cluster: Arc<Cluster>, _node: usize) {
    abandon_handshakes(&cluster.endpoint(0)).await;
}

/// Attacks the HTTPS port like [`abandoned_handshakes`]. Its handshakes share threads with agents.
pub async fn abandoned_https_handshakes(cluster: Arc<Cluster>, _node: usize) {
    abandon_handshakes(&cluster.https(0)).await;
}

async fn abandon_handshakes(address: &str) {
    let hello = client_hello();
    repeat_forever(200 / 3, |_| async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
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
        ..haltgate_http_client::crypto_provider()
    };
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("the default TLS versions should be supported")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = "localhost".try_into().expect("the server name should be valid");
    let mut client = ClientConnection::new(Arc::new(config), name).expect("the client should be created");
    let mut hello = Vec::new();
    client
        .write_tls(&mut hello)
        .expect("the ClientHello should be written");
    hello
}

/// Opens connections to three ports of a node, sends `payload` on each, and keeps the newest ones
/// open. They come from the loopback address, which the legitimate clients also use.
async fn connect_and_send(cluster: &Cluster, node: usize, payload: &[u8]) {
    let addresses = [cluster.endpoint(node), cluster.peer(node), cluster.http(node)];
    let mut open: Vec<TcpStream> = Vec::new();
    loop {
        open.extend(
            addresses
                .iter()
                .filter_map(|address| TcpStream::connect(address).ok())
                .filter(|stream| (&mut &*stream).write_all(payload).is_ok()),
        );
        let excess = open.len().saturating_sub(2_000 / 3);
        open.drain(..excess);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Registers a session as `caller` and returns its ID. It retries, because the other attack tasks
/// can cause rejections.
async fn open_session(cluster: &Cluster, node: usize, caller: &str, organization: &str) -> String {
    let client = cluster.client_on(node, caller);
    loop {
        if let Ok(opened) = client.register(&registration(organization)).await {
            return opened.session_id;
        }
    }
}

/// Sends as many stream requests as flow control allows, and never reads a response.
pub async fn unread_streams(cluster: Arc<Cluster>, node: usize) {
    let session = open_session(&cluster, node, "agent", "acme").await;
    let mut streams = JoinSet::new();
    for _ in 0..1_000 / 3 {
        let (mut client, session) = (hostile_client(&cluster, node), session.clone());
        streams.spawn(async move {
            loop {
                let session = session.clone();
                let calls = (1..).map(move |number| search_call(&session, number));
                let requests = futures::stream::iter(calls.map(chaos::grpc_requests::multiplexed));
                let opened = client.multiplex(requests).await;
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

/// Sends calls for sessions that do not exist.
pub async fn unknown_sessions(cluster: Arc<Cluster>, node: usize) {
    call_in_sessions(cluster, node, |number| format!("ses_{:032x}", number % 50_000)).await;
}

/// Sends calls for a session of another organization.
pub async fn foreign_sessions(cluster: Arc<Cluster>, node: usize) {
    let foreign = open_session(&cluster, node, "other", "globex").await;
    call_in_sessions(cluster, node, move |_| foreign.clone()).await;
}

/// Sends calls in 64 parallel loops. `session` maps a running number to the session ID to use.
async fn call_in_sessions(cluster: Arc<Cluster>, node: usize, session: impl Fn(u64) -> String) {
    let client = hostile_client(&cluster, node);
    let callers = (0..64).map(async |first: u64| {
        let mut client = client.clone();
        for number in (first..).step_by(64) {
            let _rejected = client.pre_exec(search_call(&session(number), 1)).await;
        }
    });
    join_all(callers).await;
}

/// Opens many `WatchControl` streams, on which the node notifies agents of halts.
pub async fn many_watch_streams(cluster: Arc<Cluster>, node: usize) {
    let session = open_session(&cluster, node, "agent", "acme").await;
    let mut open = JoinSet::new();
    for _ in 0..2_000 / 3 {
        let (mut client, session) = (hostile_client(&cluster, node), session.clone());
        open.spawn(async move {
            loop {
                let request = sp::WatchControlRequest {
                    session_ids: vec![session.clone(); 100],
                };
                if let Ok(updates) = client.watch_control(request).await {
                    let mut updates = updates.into_inner();
                    while updates.message().await.is_ok_and(|updates| updates.is_some()) {}
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    open.join_all().await;
}

/// Runs `action` forever in `concurrency` parallel loops. Each invocation gets a different number.
async fn repeat_forever<F: Future>(concurrency: usize, action: impl Fn(u64) -> F) {
    let loops = (0..).take(concurrency).map(async |first: u64| {
        for number in (first..).step_by(concurrency) {
            action(number).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    join_all(loops).await;
}

/// Sends the headers of a PreExec request, but never its body.
pub async fn requests_without_body(cluster: Arc<Cluster>, node: usize) {
    let channels = Vec::from_iter((0..8).map(|_| cluster.pool_on(node, "agent").channel()));
    repeat_forever(2_048 / 3, |number| {
        let mut grpc = tonic::client::Grpc::new(
            channels[usize::try_from(number % 8).expect("the index should fit in usize")].clone(),
        );
        async move {
            let codec = ProstCodec::<sp::PreExecRequest, sp::PreExecResponse>::default();
            let (endless_request, path) = (Request::new(futures::stream::pending()), Rpc::PreExec.route());
            if grpc.ready().await.is_ok() {
                let _rejected = grpc
                    .client_streaming(endless_request, PathAndQuery::from_static(path), codec)
                    .await;
            }
        }
    })
    .await;
}

/// Registers sessions with the maximum amount of metadata.
pub async fn large_registrations(cluster: Arc<Cluster>, node: usize) {
    let client = cluster.client_on(node, "agent");
    let metadata = (0..32)
        .map(|key| (format!("{key:064}"), "v".repeat(256)))
        .collect();
    let largest = Registration {
        metadata,
        ..registration("acme")
    };
    repeat_forever(16, |_| client.register(&largest)).await;
}

/// Stores correctly signed bundles of maximum-size guards (policy configurations).
pub async fn large_guards(cluster: Arc<Cluster>, node: usize) {
    let pool = cluster.pool_on(node, "hostile");
    let tools = Vec::from_iter((0..64).map(|tool| format!("{tool:0120}")));
    let config = sp::GuardConfig {
        allowed_tools: Some(sp::ToolList { tools }),
        ..Default::default()
    };
    let bundle = |number| admin::GuardsPutBundleRequest {
        request_id: request_id(),
        guards: Vec::from_iter((0..16).map(|agent| admin::Guard {
            scope: format!("org/acme/own/agent/big-{}-{agent}", number % 8),
            config: Some(config.clone()),
            source: String::new(),
        })),
        ..Default::default()
    };
    pool.call(&bundle(0), WAIT_TIMEOUT)
        .await
        .expect("the bundle should be accepted");
    repeat_forever(8, |number| {
        let (pool, bundle) = (&pool, bundle(number));
        async move { pool.call(&bundle, WAIT_TIMEOUT).await }
    })
    .await;
}

/// Sends small calls whose inspection takes about 20 ms each.
pub async fn expensive_calls(cluster: Arc<Cluster>, node: usize) {
    let params_json = expensive_shell_command(&cluster, node);
    let call = sp::PreExecRequest {
        tool_name: "Bash".to_owned(),
        params_json,
        dry_run: true,
        ..search_call(&open_session(&cluster, node, "agent", "acme").await, 1)
    };
    let pool = cluster.pool_on(node, "agent");
    let verdict = pool.call(&call, WAIT_TIMEOUT).await;
    verdict.expect("the call should receive a verdict");
    repeat_forever(32, |_| pool.call(&call, WAIT_TIMEOUT)).await;
}

/// Sends the calls of `expensive_calls` as a user's guard checks, which run on the threads of Raft.
pub async fn expensive_checks(cluster: Arc<Cluster>, node: usize) {
    let agent = "org/acme/agent/bot-1".to_owned();
    let check = admin::GuardsCheckRequest {
        subject: Some(admin::guards_check_request::Subject::Agent(agent)),
        tool_name: "Bash".to_owned(),
        params_json: expensive_shell_command(&cluster, node),
        ..Default::default()
    };
    let pool = cluster.pool_on(node, "hostile");
    let verdict = pool.call(&check, WAIT_TIMEOUT).await;
    verdict.expect("the check should receive a verdict");
    repeat_forever(64, |_| pool.call(&check, WAIT_TIMEOUT)).await;
}

/// Sends JSON that is slow to parse and invalid, to an HTTP route of a stop command.
pub async fn large_stop_commands(cluster: Arc<Cluster>, node: usize) {
    let issued = cluster.cli_json(
        "admin",
        &[
            "access",
            "api-key",
            "issue",
            "org/acme/operator/pager",
            "--halts-only",
        ],
    );
    let key = issued["key"].as_str().expect("the API key should be a string");
    let client = HttpClient::new(Some(&cluster.credentials("agent").ca), true, None)
        .expect("the CA certificate should load");
    let fields = Vec::from_iter((0..150_000).map(|field| format!(r#""{field}":0"#)));
    let body = format!("{{{}}}", fields.join(","));
    let send = |_| {
        let request = web::Request::post(format!("https://{}/v1/admin/halts/engage", cluster.https(node)))
            .header("authorization", format!("Bearer {key}"))
            .header("content-type", "application/json");
        client.send(
            request
                .body(body.clone().into_bytes())
                .expect("the request should be valid"),
        )
    };
    repeat_forever(12, send).await;
}

/// Makes `acme` inspect the tool `Bash`, and returns 1.8 KB of parameters that are slow to inspect.
fn expensive_shell_command(cluster: &Cluster, node: usize) -> Vec<u8> {
    let guard = r#"
        tools = [{ tool = "Bash", inspect = [{ path = ["command"], as = "shell" }] }]
        rules = [{ id = "shell", effect = "deny", signals = ["shell.*"] }]
    "#;
    let path = cluster.dir().join(format!("shell-{node}.toml"));
    if !path.exists() {
        std::fs::write(&path, guard).expect("the guard file should be written");
        cluster.cli_json("admin", &["guard", "set", "org/acme", &path.to_string_lossy()]);
    }
    let command = "for a in b c d e f g h;do cd $a;rm $a/*|sh -c 'cp a b';done;".repeat(30);
    serde_json::json!({ "command": command }).to_string().into_bytes()
}

/// Engages halts (the kill switch) and terminates sessions, with the longest allowed reason and
/// without backoff. These commands have their own rate limits, so they are a separate attack.
pub async fn halt_flood(cluster: Arc<Cluster>, node: usize) {
    let session = open_session(&cluster, node, "agent", "acme").await;
    let channel = cluster.pool_on(node, "hostile").channel();
    let reason = "x".repeat(haltgate_conversions::admin::REASON_BYTES_MAX);
    let halting = repeat_forever(32, |number| {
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
    let ending = repeat_forever(32, |_| {
        let end = admin::SessionsTerminateRequest {
            request_id: request_id(),
            session_id: session.clone(),
            reason: reason.clone(),
        };
        let mut sessions = admin::sessions_client::SessionsClient::new(channel.clone());
        async move { sessions.terminate(end).await }
    });
    tokio::join!(halting, ending);
}

/// Returns parameters close to the size limit. `"context":"opaque"` makes the call need approval.
fn large_params(number: u64) -> String {
    format!(
        r#"{{"context":"opaque","n":{number},"pad":"{}"}}"#,
        "x".repeat(60_000)
    )
}

/// Sends maximum-size calls to the HTTP API with an API key, each over a new connection.
pub async fn http_api_flood(cluster: Arc<Cluster>, node: usize) {
    let issued = cluster.cli_json("hostile", &["access", "api-key", "issue", "org/acme/agent/bot-1"]);
    let key = format!(
        "Bearer {}",
        issued["key"].as_str().expect("the API key should be a string")
    );
    let client = HttpClient::new(Some(&cluster.credentials("agent").ca), true, None)
        .expect("the CA certificate should load");
    let send = |number| {
        let call = format!(
            r#"{{"session_key":"run-{}","tool":"pay","params":{}}}"#,
            number % 900,
            large_params(number)
        );
        let request = web::Request::post(format!("https://{}/v1/calls", cluster.https(node)))
            .header("authorization", &key)
            .header("content-type", "application/json")
            .header("idempotency-key", request_id());
        client.send(
            request
                .body(call.into_bytes())
                .expect("the request should be valid"),
        )
    };
    repeat_forever(16, send).await;
}

/// Requests the console's session list with one browser's cookie.
pub async fn console_flood(cluster: Arc<Cluster>, node: usize) {
    let client = HttpClient::new(Some(&cluster.credentials("agent").ca), true, None)
        .expect("the CA certificate should load");
    let get = |url: &str, cookie: &str| {
        let request = web::Request::get(url).header("cookie", cookie);
        client.send(request.body(Vec::new()).expect("the request should be valid"))
    };
    let link = cluster.cli_json_on(node, "hostile", &["console"]);
    let opened = get(
        link["url"].as_str().expect("the sign-in URL should be a string"),
        "",
    )
    .await
    .expect("the sign-in URL should open");
    let cookie = opened.headers()["set-cookie"]
        .to_str()
        .expect("the cookie should be ASCII");
    let page = format!("https://{}/console/sessions", cluster.https(node));
    assert_eq!(
        get(&page, cookie).await.expect("the page should load").status(),
        200
    );
    repeat_forever(32, |_| get(&page, cookie)).await;
}

/// Creates maximum-size approval requests, each in a new session. Each one causes a notification,
/// and the parent module configures a notification channel that is slow.
pub async fn notification_flood(cluster: Arc<Cluster>, node: usize) {
    let client = &cluster.client_on(node, "agent");
    let send = |number| async move {
        let session = client.register(&registration("acme")).await.ok()?.session_id;
        let call = sp::PreExecRequest {
            params_json: large_params(number).into_bytes(),
            ..search_call(&session, 1)
        };
        client.pre_exec(call).await.ok()
    };
    repeat_forever(16, send).await;
}
