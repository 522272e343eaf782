//! Tests connection floods, forged peer messages and hostile text. Each must be rejected without
//! locking out legitimate clients.
//!
//! The command `kill engage` engages the kill switch, which is also called a halt.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::io::{Read as _, Write as _};

use chaos::cluster::{Cluster, haltgate};
use chaos::grpc_requests::{put_guard, search_call};
use haltgate_client::Credentials;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::peer_client::PeerClient;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_protocol::validate::is_visible;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

#[tokio::test(flavor = "multi_thread")]
async fn connection_flood_does_not_block_operator() {
    let cluster = Cluster::launch(3, "[limits]\nconnections = 40\n");
    cluster.set_budget("org/acme", "5.00");
    // Open more agent connections than the limit allows, and keep them open.
    let mut connections = Vec::new();
    for number in 0..150 {
        let pool = cluster.pool_on(number % 3, "agent");
        let mut client = ShackleDaemonClient::new(pool.channel());
        let probe = sp::GetSessionStateRequest {
            session_id: "ses_none".to_owned(),
            allow_stale: true,
        };
        // Some of these connections are expected to be rejected.
        let _may_be_rejected = client.get_session_state(probe).await;
        connections.push((pool, client));
    }
    // Also open idle connections to every port, from the operator's own address.
    let mut idle = Vec::new();
    for node in 0..3 {
        for address in [cluster.http(node), cluster.endpoint(node)] {
            for _ in 0..150 {
                idle.extend(TcpStream::connect(&address).await);
            }
        }
    }
    assert!(
        idle.len() > 600,
        "only {} idle connections were opened",
        idle.len()
    );
    for node in 0..3 {
        let engaged = cluster.cli_on(
            node,
            "operator",
            &[
                "kill",
                "engage",
                "org/acme",
                "--reason",
                "flood",
                "--no-wait",
                // Shorter than the handshake timeout, so the idle connections are still open.
                "--timeout",
                "2s",
            ],
        );
        assert!(
            engaged.status.success(),
            "node {}: {}",
            node + 1,
            String::from_utf8_lossy(&engaged.stderr)
        );
    }
    drop((connections, idle));
}

/// The leaf certificate is valid, so the chain's length is the only reason for a rejection.
#[tokio::test(flavor = "multi_thread")]
async fn long_certificate_chain_is_rejected() {
    let cluster = Cluster::launch(1, "");
    let mut agent = cluster.credentials("agent");
    let [leaf, ca] = [&agent.cert, &agent.ca].map(|path| std::fs::read_to_string(path).unwrap());
    agent.cert = cluster.dir().join("long.crt");
    for (extra_certificates, accepted) in [(4, true), (5, false)] {
        std::fs::write(&agent.cert, leaf.clone() + &ca.repeat(extra_certificates)).unwrap();
        let mut client = ShackleDaemonClient::new(channel(&cluster.endpoint(0), &agent));
        let result = client
            .get_session_state(sp::GetSessionStateRequest::default())
            .await;
        // The empty request always fails. An error detail shows that it got past the handshake.
        assert_eq!(
            haltgate_client::error_detail(&result.unwrap_err()).is_some(),
            accepted
        );
        // The client library rejects the chain before it connects.
        assert_eq!(
            haltgate_client::Pool::open(&cluster.endpoints(), &agent).is_ok(),
            accepted
        );
        let inspected = haltgate()
            .args(["access", "pki", "inspect"])
            .arg(&agent.cert)
            .output();
        assert_eq!(inspected.unwrap().status.success(), accepted);
        assert_eq!(https_accepts(&cluster.https(0), &agent), accepted);
    }
}

/// Returns whether the HTTPS listener, on which client certificates are optional, responds to a
/// client with these credentials.
fn https_accepts(address: &str, credentials: &Credentials) -> bool {
    let chain = |path| Vec::from_iter(CertificateDer::pem_file_iter(path).unwrap().map(Result::unwrap));
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(chain(&credentials.ca));
    let tls = rustls::ClientConfig::builder_with_provider(haltgate_http_client::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            chain(&credentials.cert),
            PrivateKeyDer::from_pem_file(&credentials.key).unwrap(),
        );
    let socket = std::net::TcpStream::connect(address).unwrap();
    let node = socket.peer_addr().unwrap().ip().into();
    let connection = rustls::ClientConnection::new(tls.unwrap().into(), node).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, socket);
    stream.write_all(b"GET / HTTP/1.1\r\nhost: node\r\n\r\n").is_ok() && stream.read_exact(&mut [0]).is_ok()
}

/// Simulates a handshake flood from the operator's own address. `make test SUITE=load` tests a real
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn engage_retries_rejected_handshakes_but_list_does_not() {
    let cluster = Cluster::launch(1, "");
    cluster.set_budget("org/acme", "1.00");
    let halt = ["kill", "engage", "org/acme", "--reason", "flood"];
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // The proxy drops the first 100 connections. With exponential backoff, that many attempts would
    // take ten seconds.
    for (command, should_succeed) in [(&halt[..], true), (&["kill", "list"], false)] {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut endpoints, node) = (proxy.local_addr().unwrap().to_string(), cluster.endpoint(0));
        if should_succeed {
            // A second endpoint that never responds must not keep `kill engage` from retrying.
            endpoints = format!("{endpoints},{}", unresponsive.local_addr().unwrap());
        }
        let proxy_task = tokio::spawn(async move {
            for _ in 0..100 {
                drop(proxy.accept().await);
            }
            let (mut from, _) = proxy.accept().await.unwrap();
            let mut to = TcpStream::connect(node).await.unwrap();
            tokio::io::copy_bidirectional(&mut from, &mut to).await
        });
        let output =
            cluster.cli_with_endpoints("operator", &endpoints, &[command, &["--timeout", "3s"]].concat());
        proxy_task.abort();
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), should_succeed, "{text}");
        assert!(
            should_succeed || text.contains("closed during the handshake"),
            "{text}"
        );
    }
}

/// Text with 7-bit and 8-bit escape sequences, bidirectional and invisible characters, and a forged
/// line.
const HOSTILE_TEXT: &str = "\u{1b}]52;c;aGk=\u{7}\u{1b}[2J\u{9b}31m\u{202e}evil\u{200b}\u{2028}\r\nforged";

#[tokio::test(flavor = "multi_thread")]
async fn operator_can_connect_with_low_descriptor_limit() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    cluster.kill(0);
    cluster.start_with(0, &["prlimit", "--nofile=512:512"]);
    cluster.wait_for("the node to become ready", || {
        cluster.status(0, false)?["ready"].as_bool()?.then_some(())
    });
    let addresses = [cluster.endpoint(0), cluster.peer(0)];
    let mut idle = Vec::new();
    for number in 0..600 {
        // Connect from many networks, none of which is the operator's.
        let from = format!("127.0.{}.2:0", number / 20 + 1);
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(from.parse().unwrap()).unwrap();
        idle.extend(socket.connect(addresses[number % 2].parse().unwrap()).await);
    }
    assert!(
        idle.len() > 512,
        "only {} idle connections were opened",
        idle.len()
    );
    let engage = [
        "kill",
        "engage",
        "org/acme",
        "--reason",
        "flood",
        "--timeout",
        "4s",
    ];
    let engaged = cluster.cli_on(0, "operator", &engage);
    assert!(engaged.status.success(), "{engaged:?}");
}

/// Runs a command, asserts that it succeeds and prints only visible characters, and returns its
/// output.
fn assert_output_is_escaped(cluster: &Cluster, caller: &str, args: &[&str]) -> String {
    let output = cluster.cli(caller, args);
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).expect("the output should be UTF-8");
    // Exit status 6 means that the command was applied, but to a scope that does not exist yet.
    assert!(matches!(output.status.code(), Some(0 | 6)), "{args:?}: {text:?}");
    let unescaped = text.chars().find(|c| *c != '\n' && !is_visible(*c));
    assert_eq!(unescaped, None, "{args:?}: {text:?}");
    assert!(
        !text.lines().any(|line| line.starts_with("forged")),
        "{args:?}: {text}"
    );
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_escapes_untrusted_text() {
    let cluster = Cluster::launch(1, "");
    cluster.set_budget("org/acme", "5.00");
    let guard = sp::GuardConfig {
        hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
        pause_scope: Some(sp::PauseScope::Call.into()),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", guard).await;
    let mut agent = ShackleDaemonClient::new(cluster.pool_on(0, "agent").channel());
    let register = sp::RegisterRequest {
        agent_id: "bot-1".to_owned(),
        metadata: [("task".to_owned(), HOSTILE_TEXT.to_owned())].into(),
        ..sp::RegisterRequest::default()
    };
    let session = agent.register(register).await.unwrap().into_inner().session_id;
    let mut approval_ids = Vec::new();
    for number in 1..=2 {
        let params = serde_json::json!({ HOSTILE_TEXT: HOSTILE_TEXT, "number": number });
        let call = sp::PreExecRequest {
            params_json: params.to_string().into_bytes(),
            ..search_call(&session, number)
        };
        approval_ids.push(agent.pre_exec(call).await.unwrap().into_inner().approval_id);
    }
    let issued = cluster.cli_json("admin", &["access", "api-key", "issue", "org/acme/agent/bot-1"]);
    let key = issued["id"].as_str().unwrap();
    let file = cluster.dir().join("guard.toml");
    std::fs::write(&file, "max_total_calls = 9\n").unwrap();

    let commands: [(&str, &[&str]); 7] = [
        (
            "admin",
            &["guard", "set", "org/acme/guard/team", file.to_str().unwrap()],
        ),
        ("admin", &["budget", "add", "org/acme/budget/total", "1"]),
        ("admin", &["kill", "engage", "org/acme/agent/bot-2"]),
        ("operator", &["session", "pause", &session]),
        ("approver", &["approvals", "reject", &approval_ids[0]]),
        ("admin", &["access", "identity", "revoke", "org/acme/agent/bot-3"]),
        ("admin", &["access", "api-key", "revoke", key]),
    ];
    for (caller, command) in commands {
        assert_output_is_escaped(&cluster, caller, &[command, &["--reason", HOSTILE_TEXT]].concat());
    }
    let mut occurrences = 0;
    let queries: [(&str, &[&str]); 13] = [
        ("admin", &["status"]),
        ("admin", &["cluster", "members"]),
        ("admin", &["kill", "list"]),
        ("admin", &["access", "identity", "list"]),
        ("admin", &["access", "api-key", "list"]),
        ("admin", &["guard", "list"]),
        ("admin", &["guard", "show", "org/acme"]),
        ("admin", &["budget", "list"]),
        ("operator", &["session", "list", "org/acme"]),
        ("operator", &["session", "show", &session]),
        ("approver", &["approvals", "list"]),
        ("approver", &["approvals", "show", &approval_ids[1]]),
        ("auditor", &["audit", "tail", "--no-follow", "--from", "1"]),
    ];
    for (caller, query) in queries {
        occurrences += assert_output_is_escaped(&cluster, caller, query)
            .matches("evil")
            .count();
    }
    assert!(
        occurrences >= 10,
        "the escaped text should still be readable, but it appeared only {occurrences} times"
    );
}

/// The attacker has a valid certificate for node 9, which is not a member. It tries to release a
/// halt by forwarding a forged admin command to each node.
#[tokio::test(flavor = "multi_thread")]
async fn non_member_node_certificate_is_rejected() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    cluster.cli_json("operator", &["kill", "engage", "org/acme", "--reason", "test"]);
    let dir = cluster.dir();
    let issued = haltgate()
        .args(["access", "pki", "issue", "--dir"])
        .arg(dir)
        .args(["node/9", "--host", "127.0.0.1", "--name", "stranger"])
        .output()
        .unwrap();
    assert!(
        issued.status.success(),
        "{}",
        String::from_utf8_lossy(&issued.stderr)
    );
    let non_member = Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join("stranger.crt"),
        key: dir.join("stranger.key"),
    };
    let release = haltgate_state_machine::Command::Release(haltgate_state_machine::command::Release {
        by: haltgate_state_machine::command::Principal {
            name: "cluster/admin/root".to_owned(),
            organization: None,
            agents: Vec::new(),
            credential: None,
            certificate_keys: None,
            proxy: None,
            attribution: None,
            issuer: None,
        },
        scope: "org/acme".parse().unwrap(),
        reason: "forged".to_owned(),
        request: haltgate_state_machine::command::Request {
            id: haltgate_decision::RequestId::parse("forged").unwrap(),
            payload: haltgate_decision::Digest::sha256(b"forged"),
        },
        incident_id: String::new(),
        owner: None,
    });
    for node in 0..3 {
        let mut client = PeerClient::new(channel(&cluster.peer(node), &non_member));
        let hello = peer::HelloRequest {
            sender: Some(peer::Sender {
                node: "9".to_owned(),
                ..peer::Sender::default()
            }),
            ..peer::HelloRequest::default()
        };
        let hello = client
            .hello(hello)
            .await
            .expect("any node certificate from the CA should be allowed to call Hello")
            .into_inner();
        // Claim the Raft ID of the receiving node, that of the leader, and an invented one.
        for raft_id in [hello.raft_id, hello.leader_id, 1] {
            let request = peer::ForwardRequest {
                sender: Some(peer::Sender {
                    cluster_id: hello.cluster_id.clone(),
                    raft_id,
                    node: "9".to_owned(),
                    to_raft_id: 0,
                }),
                command: haltgate_state_machine::row::bytes(&release).into(),
                deadline_ms: 2_000,
                urgent: true,
                traceparent: String::new(),
            };
            let status = client
                .forward(request)
                .await
                .expect_err("a non-member's command should be rejected");
            assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
        }
        assert_raft_messages_rejected(&mut client, &hello).await;
        // The non-member also cannot join with an invented Raft ID.
        let join = peer::JoinRequest {
            sender: Some(peer::Sender {
                raft_id: 1,
                node: "9".to_owned(),
                ..peer::Sender::default()
            }),
            peer_addr: "127.0.0.1:1".to_owned(),
            ..peer::JoinRequest::default()
        };
        let joined = client.join(join).await;
        // The request must fail or only be redirected to the leader.
        assert!(joined.is_err() || !joined.unwrap().into_inner().leader_node.is_empty());
    }
    let halts = cluster.cli_json("operator", &["kill", "list"]);
    assert_eq!(halts.as_array().unwrap().len(), 1, "{halts}");
}

/// Asserts that a non-member's Raft messages are rejected, whether they carry its own Raft ID or a
/// member's.
async fn assert_raft_messages_rejected(client: &mut PeerClient<Channel>, hello: &peer::HelloResponse) {
    for raft_id in [9, hello.raft_id, hello.leader_id] {
        let sender = Some(peer::Sender {
            cluster_id: hello.cluster_id.clone(),
            raft_id,
            node: "9".to_owned(),
            to_raft_id: hello.raft_id,
        });
        let append = peer::AppendEntriesRequest {
            sender: sender.clone(),
            ..peer::AppendEntriesRequest::default()
        };
        let vote = peer::VoteRequest {
            sender: sender.clone(),
            ..peer::VoteRequest::default()
        };
        let transfer = peer::TransferLeaderRequest {
            sender: sender.clone(),
            ..peer::TransferLeaderRequest::default()
        };
        let snapshot = peer::InstallSnapshotRequest {
            sender,
            ..peer::InstallSnapshotRequest::default()
        };
        let results = [
            client.append_entries(append).await.map(drop),
            client.vote(vote).await.map(drop),
            client.transfer_leader(transfer).await.map(drop),
            client
                .install_snapshot(futures::stream::iter([snapshot]))
                .await
                .map(drop),
        ];
        for result in results {
            let status = result.expect_err("a non-member's Raft message should be rejected");
            assert_eq!(status.code(), Code::PermissionDenied, "{raft_id}: {status:?}");
        }
    }
}

/// A command is forwarded at most once, and only under the sender's own identity. A follower that
/// receives one responds that it is not the leader.
#[tokio::test(flavor = "multi_thread")]
async fn follower_does_not_relay_forwarded_command() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    let leader = cluster.wait_for_leader();
    let (member, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let raft_id = |node| cluster.status(node, false).unwrap()["raft_id"].as_u64().unwrap();
    // The request is from one follower (`member`) to the other. The command itself is arbitrary.
    let request = peer::ForwardRequest {
        sender: Some(peer::Sender {
            cluster_id: cluster.status(leader, false).unwrap()["cluster_id"]
                .as_str()
                .unwrap()
                .to_owned(),
            raft_id: raft_id(member),
            node: (member + 1).to_string(),
            to_raft_id: raft_id(follower),
        }),
        command: haltgate_state_machine::row::bytes(&haltgate_state_machine::Command::FireTimers).into(),
        deadline_ms: 2_000,
        urgent: false,
        traceparent: String::new(),
    };
    let dir = cluster.dir();
    let certificate = Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("node-{}.crt", member + 1)),
        key: dir.join(format!("node-{}.key", member + 1)),
    };
    // A command that claims to come from another member is rejected.
    let mut with_false_sender = request.clone();
    if let Some(sender) = &mut with_false_sender.sender {
        (sender.node, sender.raft_id) = ((follower + 1).to_string(), raft_id(follower));
        sender.to_raft_id = raft_id(leader);
    }
    let mut client = PeerClient::new(channel(&cluster.peer(leader), &certificate));
    let status = client
        .forward(with_false_sender)
        .await
        .expect_err("a false sender should be rejected");
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    // The audit entry records the node that authenticated the command.
    cluster.cli_json_on(
        member,
        "operator",
        &["kill", "engage", "org/acme", "--reason", "test"],
    );
    let chain = cluster.converged_chains().remove(0);
    let engaged = chain
        .iter()
        .find(|entry| entry["kind"] == "halt_engaged")
        .unwrap();
    assert_eq!(
        engaged["authenticated_by_node"],
        (member + 1).to_string(),
        "{engaged}"
    );

    // Send the original request to the other follower, which must not pass it on to the leader.
    let mut client = PeerClient::new(channel(&cluster.peer(follower), &certificate));
    let response = client.forward(request).await.unwrap().into_inner();
    match response.outcome {
        Some(peer::forward_response::Outcome::Unavailable(reason)) => {
            assert_eq!(reason, i32::from(peer::Unavailable::NotLeader));
        }
        other => panic!("{other:?}"),
    }
}

/// Returns a gRPC channel that presents `credentials`, without the checks and retries of the client
/// library.
pub fn channel(address: &str, credentials: &Credentials) -> Channel {
    let read = |path: &std::path::Path| std::fs::read(path).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read(&credentials.ca)))
        .identity(Identity::from_pem(
            read(&credentials.cert),
            read(&credentials.key),
        ));
    Endpoint::from_shared(format!("https://{address}"))
        .unwrap()
        .tls_config(tls)
        .unwrap()
        .connect_lazy()
}
