//! A connection and its streams outlive neither the certificate that opened them nor the trust in it.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what goes wrong in a helper fails the test"
)]

use std::fs;
use std::pin::Pin;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Code as Grpc, Status};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use wire::proto::haltgate::admin::v1::cluster_client::ClusterClient;
use wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use wire::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_client::AuditClient;
use wire::proto::shackle::v1 as shackle;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use crate::fixture::{Anything, Authority, Pair, Site, call, write_pair};

const AGENT: &str = "org/acme/agent/bot-1";
const AUDITOR: &str = "org/acme/auditor/ayo";
const APPROVER: &str = "org/acme/approver/ada";

type Told = Pin<Box<dyn Stream<Item = Result<(), Status>> + Send>>;

/// Has one tool asked for, and calls it: gives the approval that waits.
async fn held(site: &Site, session: &str) -> Result<String, Anything> {
    let asks = shackle::GuardConfig {
        pause_scope: shackle::PauseScope::Call.into(),
        tool_overrides: vec![shackle::ToolOverride {
            tool: "pay".to_owned(),
            ask: true,
            ..Default::default()
        }],
        ..Default::default()
    };
    let put = admin::GuardsPutRequest {
        request_id: "asks".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(asks),
        ..Default::default()
    };
    GuardsClient::new(site.connect("cluster/admin/root").await?)
        .put(put)
        .await?;
    let pay = shackle::PreExecRequest {
        tool_name: "pay".to_owned(),
        ..call(session, 900)
    };
    Ok(site.agent().await?.pre_exec(pay).await?.into_inner().approval_id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_says_that_its_certificate_ends_soon() {
    let site = Site::start("").await.unwrap();
    let mut cluster = ClusterClient::new(site.connect("cluster/auditor/ayo").await.unwrap());
    let mut warnings = async || {
        let asked = admin::ClusterStatusRequest::default();
        cluster.status(asked).await.unwrap().into_inner().warnings
    };
    assert_eq!(warnings().await, [""; 0]);
    let soon = Duration::from_secs(3 * 86_400 + 3_600);
    write_pair(&site.dir, &site.authority.issue_for("node/1", soon).unwrap()).unwrap();
    let start = Instant::now();
    let warned = loop {
        assert!(start.elapsed() < Duration::from_secs(20), "no warning");
        match warnings().await.pop() {
            Some(warned) => break warned,
            None => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    assert!(warned.starts_with("its certificate expires in 3 days"), "{warned}");
    site.stop().await;
}

/// Every RPC that streams, opened with these certificates; one of them is asked without end.
async fn streams(
    site: &Site,
    session: &str,
    pair: impl Fn(&str) -> Pair,
) -> Result<Vec<(&'static str, Told)>, Anything> {
    let wait = shackle::WaitApprovalRequest {
        session_id: session.to_owned(),
        approval_id: held(site, session).await?,
    };
    fn told<T: Send + 'static>(stream: tonic::Streaming<T>) -> Told {
        Box::pin(stream.map(|message| message.map(drop)))
    }
    let mut agent = ShackleDaemonClient::new(site.connect_with(Some(&pair(AGENT))).await?);
    let auditor = site.connect_with(Some(&pair(AUDITOR))).await?;
    let approver = site.connect_with(Some(&pair(APPROVER))).await?;
    let (questions, asking) = mpsc::channel(1);
    let asked = session.to_owned();
    tokio::spawn(async move {
        for number in 1_000.. {
            if questions.send(call(&asked, number)).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let asking = ReceiverStream::new(asking);
    let watch = shackle::WatchControlRequest {
        session_ids: vec![session.to_owned()],
    };
    let follow = audit::AuditStreamRequest {
        follow: true,
        ..Default::default()
    };
    Ok(vec![
        (
            "PreExecStream",
            told(agent.pre_exec_stream(asking).await?.into_inner()),
        ),
        (
            "PreExecStream, silent",
            told(agent.pre_exec_stream(tokio_stream::pending()).await?.into_inner()),
        ),
        (
            "WaitApproval",
            told(agent.wait_approval(wait).await?.into_inner()),
        ),
        (
            "WatchControl",
            told(agent.watch_control(watch).await?.into_inner()),
        ),
        (
            "Audit.Stream",
            told(AuditClient::new(auditor).stream(follow).await?.into_inner()),
        ),
        (
            "Approvals.Watch",
            told(
                ApprovalsClient::new(approver)
                    .watch(admin::ApprovalsWatchRequest::default())
                    .await?
                    .into_inner(),
            ),
        ),
    ])
}

/// Waits until each has ended for want of an identity; says when the last one had.
async fn end(streams: Vec<(&'static str, Told)>) -> Instant {
    let ends = streams.into_iter().map(async |(name, mut stream)| {
        let ended = async {
            loop {
                match stream.next().await {
                    Some(Ok(())) => {}
                    Some(Err(status)) => break status,
                    None => panic!("{name} ended without a word"),
                }
            }
        };
        let status = tokio::time::timeout(Duration::from_secs(20), ended).await;
        let status = status.unwrap_or_else(|_| panic!("{name} goes on"));
        assert_eq!(status.code(), Grpc::Unauthenticated, "{name}: {status}");
        Instant::now()
    });
    futures::future::join_all(ends).await.into_iter().max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stream_outlives_its_certificate() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    held(&site, &session).await.unwrap();
    let valid = Duration::from_secs(4);
    let pair = |path: &str| site.authority.issue_for(path, valid).unwrap();
    let begun = Instant::now();
    let mut open = ShackleDaemonClient::new(site.connect_with(Some(&pair(AGENT))).await.unwrap());
    assert!(open.pre_exec(call(&session, 1)).await.is_ok());
    let streams = streams(&site, &session, pair).await.unwrap();
    let last = end(streams).await;
    // A certificate's end is a full second.
    assert!(
        last - begun < valid + Duration::from_secs(3),
        "{:?}",
        last - begun
    );
    let late = open.pre_exec(call(&session, 2)).await.unwrap_err();
    assert_eq!(late.code(), Grpc::Unauthenticated);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_comes_from_an_authority_that_is_gone_is_out() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let streams = streams(&site, &session, |path| site.authority.issue(path).unwrap())
        .await
        .unwrap();
    let next = Authority::new().unwrap();
    let of_next = next.issue(AGENT).unwrap();
    let trust = |authorities: String| fs::write(site.dir.join("ca.pem"), authorities).unwrap();
    let begun = Instant::now();
    // While both count nobody notices.
    trust(format!("{}{}", site.authority.pem, next.pem));
    loop {
        if let Ok(channel) = site.connect_with(Some(&of_next)).await
            && ShackleDaemonClient::new(channel)
                .pre_exec(call(&session, 1))
                .await
                .is_ok()
        {
            break;
        }
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "the new authority is not read"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(agent.pre_exec(call(&session, 2)).await.is_ok());
    trust(next.pem);
    end(streams).await;
    let late = agent.pre_exec(call(&session, 3)).await.unwrap_err();
    assert_eq!(late.code(), Grpc::Unauthenticated);
    // Nor do their connections stay open for whoever might ask again.
    while !site
        .http("/metrics")
        .unwrap()
        .contains("haltgate_connections{port=\"clients\"} 0")
    {
        assert!(begun.elapsed() < Duration::from_secs(60), "they are open still");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    site.stop().await;
}

/// What a certificate is revoked by where its name goes on: `serial/…` and `spki/…`.
fn marks(pair: &Pair) -> [String; 2] {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pair.cert.as_bytes()).unwrap();
    let certificate = pem.parse_x509().unwrap();
    let key = decision::Digest::sha256(certificate.public_key().raw);
    let serial = certificate.tbs_certificate.serial.to_str_radix(16);
    [format!("serial/{serial}"), format!("spki/{key}")]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_revoked_and_its_name_goes_on() {
    let site = Site::start("").await.unwrap();
    let mut root = IdentitiesClient::new(site.connect("cluster/admin/root").await.unwrap());
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    for (place, numbers) in [(0, [1, 2]), (1, [3, 4])] {
        let lost = site.authority.issue(AGENT).unwrap();
        let mut thief = ShackleDaemonClient::new(site.connect_with(Some(&lost)).await.unwrap());
        assert!(thief.pre_exec(call(&session, numbers[0])).await.is_ok());
        let mark = &marks(&lost)[place];
        revoke(&mut root, mark).await.unwrap();
        let refused = thief.pre_exec(call(&session, numbers[1])).await.unwrap_err();
        assert_eq!(refused.code(), Grpc::Unauthenticated, "{mark}");
        assert!(agent.pre_exec(call(&session, numbers[1])).await.is_ok(), "{mark}");
    }
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_revoked_is_out_at_once_and_who_is_restored_comes_back() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let streams = streams(&site, &session, |path| site.authority.issue(path).unwrap())
        .await
        .unwrap();
    let mut admin = IdentitiesClient::new(site.connect("org/acme/admin/ann").await.unwrap());
    for identity in [AGENT, AUDITOR, APPROVER] {
        revoke(&mut admin, identity).await.unwrap();
    }
    let answered = Instant::now();
    let last = end(streams).await;
    let took = last.saturating_duration_since(answered);
    println!("all streams ended {took:?} after the answer");
    // Each looks once a second where nothing happens.
    assert!(took < Duration::from_millis(1_500), "{took:?}");
    assert_eq!(
        agent.pre_exec(call(&session, 9)).await.unwrap_err().code(),
        Grpc::Unauthenticated
    );

    // Each organization its own; nobody itself.
    for (identity, code) in [
        ("org/globex/admin/cem", Grpc::PermissionDenied),
        ("org/acme/admin/ann", Grpc::FailedPrecondition),
    ] {
        assert_eq!(
            revoke(&mut admin, identity).await.unwrap_err().code(),
            code,
            "{identity}"
        );
    }
    let reinstate = admin::IdentitiesReinstateRequest {
        request_id: "reinstate".to_owned(),
        identity: AGENT.to_owned(),
        justification: "looked at".to_owned(),
    };
    admin.reinstate(reinstate).await.unwrap();
    assert!(agent.pre_exec(call(&session, 9)).await.is_ok());
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_on_an_authoritys_list_is_out_whoever_let_it_in_before() {
    let site = Site::start("").await.unwrap();
    let mut agent = site.agent().await.unwrap();
    let session = site.session(&mut agent).await.unwrap();
    let lost = std::cell::RefCell::new(Vec::new());
    let streams = streams(&site, &session, |path| {
        let pair = site.authority.issue(path).unwrap();
        lost.borrow_mut().push(pair.serial);
        pair
    })
    .await
    .unwrap();
    let list = site.authority.revoked(&lost.take()).unwrap();
    std::fs::write(site.dir.join("revoked.pem"), list).unwrap();
    end(streams).await;
    // Others of the same names go on.
    assert!(agent.pre_exec(call(&session, 9)).await.is_ok());
    site.stop().await;
}

async fn revoke(admin: &mut IdentitiesClient<Channel>, identity: &str) -> Result<(), Status> {
    let request = admin::IdentitiesRevokeRequest {
        request_id: identity.replace('/', "-").chars().take(60).collect(),
        identity: identity.to_owned(),
        reason: "lost".to_owned(),
        two_person: false,
    };
    admin.revoke(request).await.map(drop)
}
