//! Who asks without end, says nothing, or only half of it: everybody else is served all the same, and the log is not filled.

#![expect(clippy::unwrap_used, reason = "what goes wrong in a helper fails the test")]

use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code as Grpc, Request, Status};
use tonic_prost::ProstCodec;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::haltgate::peer::v1 as peer;
use wire::proto::haltgate::peer::v1::peer_client::PeerClient;
use wire::proto::shackle::v1 as shackle;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use wire::{Code, RpcError};

use crate::fixture::{Anything, Site, call};

/// What a failed call says; one that did not fail has no place here.
fn code<T: std::fmt::Debug>(answer: Result<T, Status>) -> Code {
    RpcError::from_status(&answer.unwrap_err()).code
}

async fn state(agent: &mut ShackleDaemonClient<Channel>, session: &str) -> Result<(), Status> {
    let asked = shackle::GetSessionStateRequest {
        session_id: session.to_owned(),
        ..Default::default()
    };
    agent.get_session_state(asked).await.map(drop)
}

fn report(session: &str, call_number: u64) -> shackle::PostExecNotification {
    shackle::PostExecNotification {
        session_id: session.to_owned(),
        call_number,
        ..Default::default()
    }
}

fn end(session: &str) -> shackle::EndSessionRequest {
    shackle::EndSessionRequest {
        session_id: session.to_owned(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_made_up_session_costs_no_entry() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    site.session(&mut agent).await.unwrap();
    let before = site.state_hash().await.unwrap();
    for number in 1..=50 {
        let none = format!("ses_{number}");
        let wait = shackle::WaitApprovalRequest {
            session_id: none.clone(),
            approval_id: "apr_1".to_owned(),
        };
        let pulse = shackle::Heartbeat {
            session_id: none.clone(),
            ..Default::default()
        };
        let watch = shackle::WatchControlRequest {
            session_ids: vec![none.clone()],
        };
        let codes = [
            code(agent.pre_exec(call(&none, number)).await),
            code(agent.post_exec(report(&none, number)).await),
            code(agent.end_session(end(&none)).await),
            code(agent.wait_approval(wait).await.map(drop)),
            code(agent.heartbeat(pulse).await),
            code(agent.watch_control(watch).await.map(drop)),
            code(state(&mut agent, &none).await),
        ];
        assert_eq!(codes, [Code::SessionNotFound; 7]);
    }
    assert_eq!(site.state_hash().await.unwrap(), before);
    site.stop().await;
}

/// They take the processors from everybody else. All ask at once on one connection, as a sidecar's agents may.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_makes_hardly_anything_but_errors_waits_for_them() {
    const ASKED: usize = 1_000;
    let site = Site::start("").await.unwrap();
    let agent = site.agent().await.unwrap();
    let asking = (0..ASKED).map(async |_| {
        let (mut agent, asked) = (agent.clone(), Instant::now());
        let refused = state(&mut agent, "none").await.unwrap_err();
        assert_eq!(
            RpcError::from_status(&refused).code,
            Code::SessionNotFound,
            "{refused:?}"
        );
        asked.elapsed()
    });
    let waits = futures::future::join_all(asking).await;
    // A hundred are told at once, and as many again in each second that this takes.
    let late = waits.iter().filter(|wait| **wait >= Duration::from_millis(100));
    assert!(late.count() >= ASKED / 2, "{waits:?}");
    site.stop().await;
}

/// An organization's people give orders, not thousands. What stops something is not refused for that, nor are the cluster's operators.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_of_an_organizations_people_have_a_rate() {
    let site = Site::start("").await.unwrap();
    let fund = async |who: &str| {
        let channel = site.connect(who).await.unwrap();
        let setting = (0..300).map(async |number| {
            let set = admin::BudgetsSetRequest {
                request_id: format!("{number}"),
                scope: "org/acme/agent/bot-1".to_owned(),
                limit: Some(admin::budgets_set_request::Limit::AmountNanos(1)),
                justification: String::new(),
            };
            BudgetsClient::new(channel.clone()).set(set).await.map(drop)
        });
        let answers = futures::future::join_all(setting).await;
        let limited = answers.into_iter().filter_map(Result::err);
        limited
            .filter(|status| RpcError::from_status(status).code == Code::RateLimited)
            .count()
    };
    let limited = fund("org/acme/operator/olga").await;
    assert!(limited > 50, "{limited}");
    assert_eq!(fund("cluster/admin/root").await, 0);
    let mut halts = HaltsClient::new(site.connect("org/acme/operator/olga").await.unwrap());
    for number in 0..150 {
        let engage = admin::HaltsEngageRequest {
            request_id: format!("stop-{number}"),
            scope: "org/acme".to_owned(),
            reason: "stray".to_owned(),
            ..Default::default()
        };
        halts.engage(engage).await.unwrap();
    }
    site.stop().await;
}

/// However fast they come: a hundred at once, and a hundred a second after those.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stops_of_an_organizations_person_keep_their_pace() {
    let site = Site::start("").await.unwrap();
    let channel = site.connect("org/acme/operator/olga").await.unwrap();
    let began = Instant::now();
    let stopping = (0..400).map(async |number| {
        let engage = admin::HaltsEngageRequest {
            request_id: format!("stop-{number}"),
            scope: "org/acme".to_owned(),
            reason: "stray".to_owned(),
            ..Default::default()
        };
        HaltsClient::new(channel.clone()).engage(engage).await
    });
    let answers = futures::future::join_all(stopping).await;
    let (done, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    let most = 102 + usize::try_from(began.elapsed().as_millis() / 10).unwrap();
    assert!((100..=most).contains(&done.len()), "{} of {most}", done.len());
    assert!(refused.into_iter().all(|it| code(it) == Code::DaemonUnavailable));
    site.stop().await;
}

/// Whatever an agent asks that becomes an entry takes from one bucket of its identity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_identity_has_recorded_has_one_rate() {
    let limits = "[limits]\ncalls_per_second_per_identity = 4\nregisters_per_second_per_address = 0\n";
    let site = Site::start(limits).await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let tickets = shackle::GuardConfig {
        ticket_ttl_seconds: 60,
        ..Default::default()
    };
    let put = admin::GuardsPutRequest {
        request_id: "tickets".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(tickets),
        ..Default::default()
    };
    let root = site.connect("cluster/admin/root").await.unwrap();
    GuardsClient::new(root).put(put).await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    // Signed, so that the key of its tickets is known.
    site.last_entry().await.unwrap();
    let allowed = agent.pre_exec(call(&session, 1)).await.unwrap().into_inner();
    for rpc in ["PreExec", "PostExec", "Redeem", "Register", "EndSession"] {
        let limited = async |number: u64| {
            let mut agent = agent.clone();
            let answer = match rpc {
                "PreExec" => agent.pre_exec(call(&session, number)).await.map(drop),
                "PostExec" => agent.post_exec(report(&session, 1)).await.map(drop),
                "Redeem" => {
                    let redeem = shackle::RedeemRequest {
                        authorization: allowed.authorization.clone(),
                        request_id: format!("redeem-{number}"),
                    };
                    agent.redeem(redeem).await.map(drop)
                }
                "Register" => {
                    let register = shackle::RegisterRequest {
                        agent_id: "bot-1".to_owned(),
                        ..Default::default()
                    };
                    agent.register(register).await.map(drop)
                }
                _ => agent.end_session(end(&session)).await.map(drop),
            };
            answer.is_err_and(|status| RpcError::from_status(&status).code == Code::RateLimited)
        };
        let answers = futures::future::join_all((10..40).map(limited)).await;
        assert!(answers.contains(&true), "{rpc} takes from no bucket");
    }
    // Questions of a stream wait for their turn.
    let (asked, of) = (Instant::now(), session.clone());
    let questions = tokio_stream::iter((100..112).map(move |number| call(&of, number)));
    let mut told = agent.pre_exec_stream(questions).await.unwrap().into_inner();
    for _ in 0..12 {
        told.message().await.unwrap().unwrap();
    }
    assert!(
        asked.elapsed() >= Duration::from_millis(1_900),
        "{:?}",
        asked.elapsed()
    );
    // Another's bucket is its own.
    let mut other = ShackleDaemonClient::new(site.connect("org/acme/agent/bot-2").await.unwrap());
    let register = shackle::RegisterRequest {
        agent_id: "bot-2".to_owned(),
        ..Default::default()
    };
    other.register(register).await.unwrap();
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_questions_written_ahead_hold_up_no_other_call() {
    const QUESTIONS: u64 = 5_000;
    let site = Site::start("[limits]\nstream_in_flight = 16\n").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let asked = session.clone();
    let questions = tokio_stream::iter((1..=QUESTIONS).map(move |number| call(&asked, number)));
    let mut answers = agent.pre_exec_stream(questions).await.unwrap().into_inner();
    // On the same connection, while nobody reads the answers and while somebody does.
    for number in 1..=QUESTIONS {
        if number % 100 == 1 {
            state(&mut agent, &session).await.unwrap();
        }
        assert_eq!(answers.message().await.unwrap().unwrap().call_number, number);
    }
    site.stop().await;
}

/// A single call is refused there, and a stream would end with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_waits_where_the_leaders_queue_is_full() {
    const QUESTIONS: u64 = 5_000;
    let site = Site::start("[limits]\nstream_in_flight = 2000\ncalls_per_second_per_session = 0\n")
        .await
        .unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let questions = tokio_stream::iter((1..=QUESTIONS).map(move |number| call(&session, number)));
    let mut answers = agent.pre_exec_stream(questions).await.unwrap().into_inner();
    for number in 1..=QUESTIONS {
        assert_eq!(answers.message().await.unwrap().unwrap().call_number, number);
    }
    site.stop().await;
}

/// What is decided waits for whoever reads nothing, and a halt comes meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_allow_that_waited_for_its_reader_goes_out_after_a_halt() {
    const QUESTIONS: u64 = 2_000;
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    // Of many tools: all are allowed.
    let question = move |number| shackle::PreExecRequest {
        tool_name: format!("read_{number}"),
        estimated_cost_usd: 0.001,
        ..call(&session, number)
    };
    let questions = tokio_stream::iter((1..=QUESTIONS).map(question));
    let mut answers = agent.pre_exec_stream(questions).await.unwrap().into_inner();
    site.state_hash().await.unwrap();
    let mut halts = HaltsClient::new(site.connect("org/acme/admin/ann").await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "runaway".to_owned(),
        ..Default::default()
    };
    halts.engage(engage).await.unwrap();
    let refused = loop {
        match answers.message().await {
            Ok(answer) => {
                let answer = answer.unwrap();
                assert_eq!(answer.verdict(), shackle::Verdict::Allow, "{answer:?}");
            }
            Err(refused) => break refused,
        }
    };
    assert_eq!(
        RpcError::from_status(&refused).code,
        Code::DaemonUnavailable,
        "{refused:?}"
    );
    site.stop().await;
}

/// Calls of which only the headers came.
async fn begun(site: &Site, who: &str, calls: usize) -> Result<JoinSet<Result<(), Status>>, Anything> {
    let channel = site.connect(who).await?;
    let mut begun = JoinSet::new();
    for _ in 0..calls {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        begun.spawn(async move {
            grpc.ready().await.unwrap();
            let codec: ProstCodec<shackle::PreExecRequest, shackle::PreExecResponse> = ProstCodec::default();
            let path = PathAndQuery::from_static("/shackle.v1.ShackleDaemon/PreExec");
            let nothing = Request::new(tokio_stream::pending());
            grpc.client_streaming(nothing, path, codec).await.map(drop)
        });
    }
    Ok(begun)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_only_begin_take_no_place_and_end_soon() {
    let site = Site::start("[limits]\nin_flight = 8\n").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let from = Instant::now();
    let mut halves = begun(&site, "org/globex/agent/bot-1", 50).await.unwrap();
    let mut number = 0;
    while !halves.is_empty() {
        number += 1;
        agent.pre_exec(call(&session, number)).await.unwrap();
        while let Some(ended) = halves.try_join_next() {
            assert_eq!(ended.unwrap().unwrap_err().code(), Grpc::Unavailable);
        }
        assert!(from.elapsed() < Duration::from_secs(15), "{} go on", halves.len());
    }
    println!("calls that only began ended after {:?}", from.elapsed());
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_that_nobody_reads_leave_places_for_others() {
    let site = Site::start("[limits]\nstreams = 16\n").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let watch = || shackle::WatchControlRequest {
        session_ids: vec![session.clone()],
    };
    let (mut kept, mut refused) = (Vec::new(), None);
    for _ in 0..16 {
        match agent.watch_control(watch()).await {
            Ok(stream) => kept.push(stream),
            Err(status) => refused = Some(status),
        }
    }
    let refused = refused.unwrap();
    assert_eq!(RpcError::from_status(&refused).code, Code::DaemonUnavailable);
    assert!(kept.len() > 1, "{} streams", kept.len());
    let mut other = ShackleDaemonClient::new(site.connect("org/acme/agent/bot-1").await.unwrap());
    assert!(
        other.watch_control(watch()).await.is_err(),
        "another connection, the same identity"
    );
    let approver = site.connect("org/globex/approver/ada").await.unwrap();
    let mut approver = admin::approvals_client::ApprovalsClient::new(approver);
    approver
        .watch(admin::ApprovalsWatchRequest::default())
        .await
        .unwrap();
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_is_named_a_hundred_times_is_watched_once() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let watch = shackle::WatchControlRequest {
        session_ids: vec![session; 100],
    };
    let mut told = agent.watch_control(watch).await.unwrap().into_inner();
    let mut next = async || told.message().await.unwrap().unwrap().kind();
    assert_eq!(next().await, shackle::ControlKind::Ready);
    let mut halts = HaltsClient::new(site.connect("org/acme/admin/ann").await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "runaway".to_owned(),
        ..Default::default()
    };
    halts.engage(engage).await.unwrap();
    assert_eq!(next().await, shackle::ControlKind::Halt);
    let release = admin::HaltsReleaseRequest {
        request_id: "go".to_owned(),
        scope: "org/acme".to_owned(),
        justification: "over".to_owned(),
        ..Default::default()
    };
    halts.release(release).await.unwrap();
    assert_eq!(next().await, shackle::ControlKind::Resume);
    site.stop().await;
}

/// Connections that say nothing, from another address than everybody else's here.
async fn silent(from: &str, to: std::net::SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut silent = Vec::new();
    for _ in 0..count {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
        silent.push(socket.connect(to).await.unwrap());
    }
    silent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_keep_out_neither_probes_nor_operators() {
    let site = Site::start("").await.unwrap();
    let addresses = site.node.as_ref().unwrap().addresses();
    let mut held = silent("127.0.0.2", addresses.http, 200).await;
    for path in ["/livez", "/readyz", "/metrics"] {
        assert!(site.http(path).unwrap().starts_with("HTTP/1.1 200"), "{path}");
    }
    // More handshakes than a port has places for, from two networks.
    for from in ["127.0.0.2", "127.0.0.3"] {
        held.extend(silent(from, addresses.grpc, 400).await);
    }
    // And from more networks than there are places.
    for host in 0..600 {
        let from = format!("127.1.{}.{}", host / 250, host % 250 + 1);
        held.extend(silent(&from, addresses.grpc, 1).await);
    }
    let asked = Instant::now();
    let mut halts = HaltsClient::new(site.connect("cluster/operator/omar").await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "global".to_owned(),
        reason: "flood".to_owned(),
        ..Default::default()
    };
    halts.engage(engage).await.unwrap();
    let took = asked.elapsed();
    println!("engaged {took:?} after the first byte");
    assert!(took < Duration::from_secs(2), "{took:?}");
    // Nor nodes: one that starts again beside such a flood is heard.
    for from in ["127.0.0.2", "127.0.0.3"] {
        held.extend(silent(from, addresses.peer, 400).await);
    }
    let asked = Instant::now();
    let of_node = site.authority.issue("node/2").unwrap();
    let channel = site
        .connect_to(addresses.peer.port(), Some(&of_node))
        .await
        .unwrap();
    let sender = peer::Sender {
        node: "2".to_owned(),
        ..Default::default()
    };
    let hello = peer::HelloRequest {
        sender: Some(sender),
        ..Default::default()
    };
    PeerClient::new(channel).hello(hello).await.unwrap();
    assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
    // The first ones said nothing for a second, and are gone.
    let mut probe = held.remove(0);
    let mut said = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(1), probe.read_to_end(&mut said));
    assert!(ended.await.is_ok(), "a probe's place is held by silence");
    drop(held);
    site.stop().await;
}
