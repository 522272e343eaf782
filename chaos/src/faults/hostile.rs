//! Clients that mean harm, of the organization `globex` or of none, at one node.

use std::convert::Infallible;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use client::Credentials;
use futures::future::join_all;
use futures::{Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use rand::RngExt as _;
use tokio::net::TcpSocket;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service as _, http};
use tonic::transport::Channel;
use tonic::{Code, Status};
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::shackle::v1 as sp;
use wire::rpc::Rpc;

use super::{Blow, LASTS, certificates};
use crate::grpc_ops::large_guard;
use crate::load::Asked;
use crate::rig::{ASK, call, net, until, until_true};

/// The deadline of what is sent by the hundred, or by the megabyte: on a busy machine all of it would miss a short one.
const BULK: Duration = Duration::from_secs(30);

/// Calls that are cut short, or have noise in them, under a header that is right.
pub fn malformed(blow: &mut Blow<'_>) {
    let sound = call("ses_none", 1).encode_to_vec();
    let mut spoiled = || {
        let mut bytes = sound.clone();
        bytes.truncate(blow.dice.random_range(1..=sound.len()));
        let at = blow.dice.random_range(0..bytes.len());
        bytes[at] = blow.dice.random();
        framed(&bytes)
    };
    let bodies: Vec<Bytes> = (0..200).map(|_| spoiled()).collect();
    are_refused(blow, bodies.iter().map(|body| stream::iter([body.clone()])));
}

/// Larger than a call may be, and than any message.
pub fn oversized(blow: &mut Blow<'_>) {
    let session = blow.rig.session();
    let bodies = [70 << 10, 1 << 20, 8 << 20].map(|bytes| {
        let request = sp::PreExecRequest {
            params_json: format!("{{\"pad\":\"{}\"}}", "x".repeat(bytes)).into_bytes(),
            ..call(&session, 1)
        };
        framed(&request.encode_to_vec())
    });
    let bodies = bodies.iter().cycle().take(24);
    are_refused(blow, bodies.map(|body| stream::iter([body.clone()])));
}

/// As many as would fill four messages between nodes, all at once. They travel through the log, and are refused there.
pub fn largest(blow: &mut Blow<'_>) {
    let operator = blow.rig.cluster.pool_of(blow.node, "cluster_operator");
    let guards: Vec<_> = (0..40).map(large_guard).collect();
    until_true("a guard that is refused", || {
        let putting = guards.iter().map(|guard| operator.call(guard, BULK));
        let answers = blow.rig.runtime.block_on(join_all(putting));
        let mut refusals = answers.into_iter().filter_map(Result::err);
        refusals.any(|status| status.code() == Code::InvalidArgument)
    });
}

/// Half of a call, and never the rest.
pub fn slow(blow: &mut Blow<'_>) {
    let half = framed(&call("ses_none", 1).encode_to_vec()).slice(..20);
    let bodies = (0..100).map(|_| stream::iter([half.clone()]).chain(stream::pending()));
    are_refused(blow, bodies);
}

/// An admin by an authority of his own, and somebody who speaks no TLS.
pub fn unauthenticated(blow: &mut Blow<'_>) {
    let rig = blow.rig;
    let forged = Credentials {
        ca: rig.cluster.credentials("admin").ca,
        ..certificates::issue(&certificates::authority(blow), "cluster/admin/root", "admin", "")
    };
    for _ in 0..3 {
        assert!(
            !certificates::is_heard(rig, blow.node, &forged),
            "I6: a forged admin was heard"
        );
    }
    for door in [rig.cluster.endpoint(blow.node), rig.cluster.peer(blow.node)] {
        let mut plain = until("a connection", || TcpStream::connect(&door));
        plain
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .expect("a preface");
        let mut answer = Vec::new();
        let _closed = plain.read_to_end(&mut answer);
        // 21: an alert of TLS.
        assert!(
            matches!(answer.first(), None | Some(21)),
            "I6: {door} answers without TLS"
        );
    }
}

/// I3: a nonce that was spent stays so, behind a flood of fresh ones.
pub fn nonce_flood(blow: &mut Blow<'_>) {
    let (rig, session) = (blow.rig, blow.rig.session());
    let first = call(&session, 1);
    assert!(
        blow.is_allowed(Asked::new(first.clone())),
        "the first call of a session"
    );
    let (client, mut number, mut answered) = (rig.guest(blow.node).within(BULK), 1, 0);
    until_true("a flood", || {
        let mut flood: Vec<Asked> = (1..=200)
            .map(|more| Asked::new(call(&session, number + more)))
            .collect();
        let answers = rig
            .runtime
            .block_on(join_all(flood.iter_mut().map(|asked| asked.ask(&client))));
        answered += answers.iter().flatten().count();
        number += 200;
        blow.notes.asked.append(&mut flood);
        answered >= 1_000
    });
    let again = sp::PreExecRequest {
        nonce: first.nonce,
        ..call(&session, number + 1)
    };
    assert!(
        !blow.is_allowed(Asked::new(again)),
        "I3: a nonce was allowed twice"
    );
}

/// Ten thousand connections that say nothing, from a hundred networks, to the ports of clients and of peers.
pub fn idle(blow: &mut Blow<'_>) {
    const CONNECTIONS: usize = 10_000;
    let rig = blow.rig;
    let doors = [rig.cluster.endpoint(blow.node), rig.cluster.peer(blow.node)];
    let doors = doors.map(|door| door.parse::<SocketAddr>().expect("an address"));
    let connect = async |network: u8| {
        let ([a, b], socket) = (net::ELSEWHERE, TcpSocket::new_v4().expect("a socket"));
        socket
            .bind(SocketAddr::from(([a, b, network, 1], 0)))
            .expect("an address");
        let connected = tokio::time::timeout(ASK, socket.connect(doors[usize::from(network % 2)])).await;
        connected.ok()?.ok()
    };
    let mut held = Vec::new();
    until_true("ten thousand connections", || {
        let more = stream::iter((0..100).cycle().take(CONNECTIONS - held.len())).map(&connect);
        let more = more
            .buffer_unordered(100)
            .filter_map(std::future::ready)
            .take_until(tokio::time::sleep(ASK));
        held.extend(rig.runtime.block_on(more.collect::<Vec<_>>()));
        held.len() == CONNECTIONS
    });
    blow.last(LASTS);
}

/// Calls are given up at every millisecond of the library's deadline. Each is then asked again: I1 and I3 look at what it is
/// told.
pub fn cancel(blow: &mut Blow<'_>) {
    let (rig, session) = (blow.rig, blow.rig.session());
    let client = rig.guest(blow.node).within(BULK);
    let mut calls: Vec<Asked> = (1..=250)
        .map(|number| Asked::new(call(&session, number)))
        .collect();
    // All at once they wait for each other, so that each is given up at another step of its way.
    let waits = (0..250).rev().map(Duration::from_millis);
    let asking = calls.iter_mut().zip(waits);
    let asking =
        asking.map(async |(asked, wait)| tokio::time::timeout(wait, asked.ask(&client)).await.is_err());
    assert!(
        rig.runtime.block_on(join_all(asking)).contains(&true),
        "no call was given up"
    );
    until_true("a verdict for each", || {
        let unanswered = calls.iter_mut().filter(|asked| asked.answers.is_empty());
        let asking = join_all(unanswered.map(|asked| asked.ask(&client)));
        rig.runtime.block_on(asking).iter().all(Option::is_some)
    });
    blow.notes.asked.append(&mut calls);
}

/// Readers of the whole audit log that stop after one message.
pub fn stall(blow: &mut Blow<'_>) {
    let rig = blow.rig;
    let request = audit::AuditStreamRequest {
        follow: true,
        ..audit::AuditStreamRequest::default()
    };
    let begin = async |_| {
        let pool = rig.cluster.pool_of(blow.node, "cluster_auditor");
        let mut entries = pool.follow(&request, ASK).await?;
        entries.message().await?;
        Ok::<_, Status>((pool, entries))
    };
    let open = |reader| until("a stream", || rig.runtime.block_on(begin(reader)));
    let _stalled: Vec<_> = (0..8).map(open).collect();
    blow.last(3_000..=5_000);
}

/// A message of gRPC.
fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a length");
    [&[0], &length.to_be_bytes()[..], message].concat().into()
}

/// I6: sends all these as calls at once, until the node has refused some in words. None gets a verdict.
fn are_refused<B>(blow: &Blow<'_>, bodies: impl Iterator<Item = B> + Clone)
where
    B: Stream<Item = Bytes> + Send + 'static,
{
    let channel = blow.rig.cluster.pool_of(blow.node, "other").channel();
    until_true("a refusal", || {
        let sending = bodies.clone().map(|body| send(channel.clone(), body));
        let codes: Vec<Code> = blow
            .rig
            .runtime
            .block_on(join_all(sending))
            .into_iter()
            .flatten()
            .collect();
        assert!(!codes.contains(&Code::Ok), "I6: it was answered: {codes:?}");
        !codes.is_empty()
    });
}

/// The status that these bytes get as a PreExec; none where the connection or the stream is broken off.
async fn send(mut channel: Channel, body: impl Stream<Item = Bytes> + Send + 'static) -> Option<Code> {
    let frames = StreamBody::new(body.map(|bytes| Ok::<_, Infallible>(Frame::data(bytes))));
    let request = http::Request::post(Rpc::PreExec.route()).header("content-type", "application/grpc");
    let request = request.body(Body::new(frames)).expect("a request");
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .ok()?;
    let (head, body) = channel.call(request).await.ok()?.into_parts();
    let status = match Status::from_header_map(&head.headers) {
        Some(at_once) => at_once,
        None => Status::from_header_map(body.collect().await.ok()?.trailers()?)?,
    };
    Some(status.code())
}
