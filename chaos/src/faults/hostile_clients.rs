//! Attacks on one node by hostile clients. Most clients are unauthenticated or belong to the test
//! organization `globex`. Labels such as I6 refer to the invariants in section 19 of
//! `docs/internals/specification.md`.
//!
//! Agents send the PreExec RPC to get a verdict (such as ALLOW or DENY) before they call a tool.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use futures::future::join_all;
use futures::{Stream, StreamExt as _, stream};
use haltgate_client::Credentials;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::rpc::Rpc;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use rand::RngExt as _;
use tokio::net::TcpSocket;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service as _, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{DURATION_MS, Injection, certificates};
use crate::background_load::CallRecord;
use crate::grpc_requests::large_guard;
use crate::simulated_hosts::{RPC_TIMEOUT, call, net, wait_for, wait_until};

/// The timeout for requests that are sent in bulk or are very large. On a busy machine, all of them
/// would miss a shorter timeout.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends truncated and corrupted messages with a valid gRPC frame header.
pub fn malformed(ctx: &mut Injection<'_>) {
    let valid = call("ses_none", 1).encode_to_vec();
    let mut corrupt = || {
        let mut bytes = valid.clone();
        bytes.truncate(ctx.rng.random_range(1..=valid.len()));
        let offset = ctx.rng.random_range(0..bytes.len());
        bytes[offset] = ctx.rng.random();
        framed(&bytes)
    };
    let bodies: Vec<Bytes> = (0..200).map(|_| corrupt()).collect();
    assert_rejected(ctx, bodies.iter().map(|body| stream::iter([body.clone()])));
}

/// Sends calls that exceed the parameter size limit or the message size limit.
pub fn oversized(ctx: &mut Injection<'_>) {
    let session = ctx.testbed.register_session();
    // The parameters have slightly more than 1 MiB, 2 MiB and 8 MiB.
    let bodies = [1 << 20, 2 << 20, 8 << 20].map(|bytes| {
        let request = sp::PreExecRequest {
            params_json: format!("{{\"pad\":\"{}\"}}", "x".repeat(bytes)).into_bytes(),
            ..call(&session, 1)
        };
        framed(&request.encode_to_vec())
    });
    let bodies = bodies.iter().cycle().take(24);
    assert_rejected(ctx, bodies.map(|body| stream::iter([body.clone()])));
}

/// Sends maximum-size guards (policy configurations) concurrently. Together they are four times as
/// large as the largest message that nodes exchange. They are replicated through the Raft log and
/// rejected when they are applied.
pub fn large_commands(ctx: &mut Injection<'_>) {
    let operator = ctx.testbed.cluster.pool_on(ctx.node, "cluster_operator");
    let guards: Vec<_> = (0..40).map(large_guard).collect();
    wait_until("a large guard to be rejected", || {
        let puts = guards.iter().map(|guard| operator.call(guard, BULK_TIMEOUT));
        let responses = ctx.testbed.runtime.block_on(join_all(puts));
        let mut errors = responses.into_iter().filter_map(Result::err);
        errors.any(|status| status.code() == Code::InvalidArgument)
    });
}

/// Sends the first part of a request and never completes it.
pub fn incomplete_requests(ctx: &mut Injection<'_>) {
    let partial_message = framed(&call("ses_none", 1).encode_to_vec()).slice(..20);
    let bodies = (0..100).map(|_| stream::iter([partial_message.clone()]).chain(stream::pending()));
    assert_rejected(ctx, bodies);
}

/// Connects with an admin certificate from an untrusted CA, and then without TLS.
pub fn unauthenticated(ctx: &mut Injection<'_>) {
    let testbed = ctx.testbed;
    let forged = Credentials {
        ca: testbed.cluster.credentials("admin").ca,
        ..certificates::issue(&certificates::create_ca(ctx), "cluster/admin/root", "admin", "")
    };
    for _ in 0..3 {
        assert!(
            !certificates::accepts_certificate(testbed, ctx.node, &forged),
            "I6: the node accepted an admin certificate from an untrusted CA"
        );
    }
    for address in [testbed.cluster.endpoint(ctx.node), testbed.cluster.peer(ctx.node)] {
        let mut plaintext = wait_for("a connection", || TcpStream::connect(&address));
        plaintext
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .expect("the HTTP/2 preface should be sent");
        let mut response = Vec::new();
        let _closed = plaintext.read_to_end(&mut response);
        // 21 is the TLS record type of an alert.
        assert!(
            matches!(response.first(), None | Some(21)),
            "I6: {address} responded without TLS"
        );
    }
}

/// Checks that a used nonce is still rejected after a flood of new nonces (I3).
pub fn nonce_flood(ctx: &mut Injection<'_>) {
    let (testbed, session) = (ctx.testbed, ctx.testbed.register_session());
    let first = call(&session, 1);
    assert!(
        ctx.is_allowed(CallRecord::new(first.clone())),
        "the first call of the session was not allowed"
    );
    let (client, mut number, mut answered) = (testbed.globex_agent(ctx.node).timeout(BULK_TIMEOUT), 1, 0);
    wait_until("responses to 1,000 calls", || {
        let mut flood: Vec<CallRecord> = (1..=200)
            .map(|offset| CallRecord::new(call(&session, number + offset)))
            .collect();
        let responses = testbed
            .runtime
            .block_on(join_all(flood.iter_mut().map(|record| record.send(&client))));
        answered += responses.iter().flatten().count();
        number += 200;
        ctx.observations.calls.append(&mut flood);
        answered >= 1_000
    });
    let reused_nonce = sp::PreExecRequest {
        nonce: first.nonce,
        ..call(&session, number + 1)
    };
    assert!(
        !ctx.is_allowed(CallRecord::new(reused_nonce)),
        "I3: a nonce was allowed twice"
    );
}

/// Opens 10,000 idle connections from 100 networks to the gRPC and peer ports.
pub fn idle_connections(ctx: &mut Injection<'_>) {
    const CONNECTIONS: usize = 10_000;
    let testbed = ctx.testbed;
    let addresses = [testbed.cluster.endpoint(ctx.node), testbed.cluster.peer(ctx.node)];
    let addresses = addresses.map(|address| {
        address
            .parse::<SocketAddr>()
            .expect("the address should be valid")
    });
    // Connects from the client address A.B.`network`.1. Even networks use the gRPC port, and odd
    // ones use the peer port.
    let connect = async |network: u8| {
        let ([a, b], socket) = (
            net::CLIENT_NETWORK,
            TcpSocket::new_v4().expect("the socket should be created"),
        );
        socket
            .bind(SocketAddr::from(([a, b, network, 1], 0)))
            .expect("the socket should bind to the source address");
        let connected =
            tokio::time::timeout(RPC_TIMEOUT, socket.connect(addresses[usize::from(network % 2)])).await;
        connected.ok()?.ok()
    };
    // Open connections, 100 at a time, until there are enough. They stay open until this function
    // returns.
    let mut connections = Vec::new();
    wait_until("ten thousand connections", || {
        let batch = stream::iter((0..100).cycle().take(CONNECTIONS - connections.len())).map(&connect);
        let batch = batch
            .buffer_unordered(100)
            .filter_map(std::future::ready)
            .take_until(tokio::time::sleep(RPC_TIMEOUT));
        connections.extend(testbed.runtime.block_on(batch.collect::<Vec<_>>()));
        connections.len() == CONNECTIONS
    });
    ctx.sleep(DURATION_MS);
}

/// Sends 250 calls and cancels each after a different delay, from 0 to 250 ms. It then retries
/// the canceled calls.
///
/// The checks at the end of the run verify that every response is in the audit log (I1) and that no
/// call was allowed twice (I3).
pub fn cancel_calls(ctx: &mut Injection<'_>) {
    let (testbed, session) = (ctx.testbed, ctx.testbed.register_session());
    let client = testbed.globex_agent(ctx.node).timeout(BULK_TIMEOUT);
    let mut calls: Vec<CallRecord> = (1..=250)
        .map(|number| CallRecord::new(call(&session, number)))
        .collect();
    // Concurrent calls queue behind each other, so they are canceled at different stages.
    let delays = (0..250).rev().map(Duration::from_millis);
    let calls_with_delay = calls.iter_mut().zip(delays);
    let was_canceled = calls_with_delay
        .map(async |(record, delay)| tokio::time::timeout(delay, record.send(&client)).await.is_err());
    assert!(
        testbed.runtime.block_on(join_all(was_canceled)).contains(&true),
        "no call was canceled"
    );
    wait_until("a verdict for every call", || {
        let unanswered = calls.iter_mut().filter(|record| record.responses.is_empty());
        let retries = join_all(unanswered.map(|record| record.send(&client)));
        testbed.runtime.block_on(retries).iter().all(Option::is_some)
    });
    ctx.observations.calls.append(&mut calls);
}

/// Opens audit log streams that stop reading after one message.
pub fn stall_readers(ctx: &mut Injection<'_>) {
    let testbed = ctx.testbed;
    let request = audit::AuditStreamRequest {
        follow: true,
        ..audit::AuditStreamRequest::default()
    };
    let open_stream = async |_| {
        let pool = testbed.cluster.pool_on(ctx.node, "cluster_auditor");
        let mut entries = pool.subscribe(&request, RPC_TIMEOUT).await?;
        entries.message().await?;
        Ok::<_, Status>((pool, entries))
    };
    let open = |reader| wait_for("a stream", || testbed.runtime.block_on(open_stream(reader)));
    let _stalled: Vec<_> = (0..8).map(open).collect();
    ctx.sleep(3_000..=5_000);
}

/// Adds a gRPC frame header to a message. The header is a zero byte, which means that the message
/// is not compressed, followed by the message's length.
fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("the message length should fit in u32");
    [&[0], &length.to_be_bytes()[..], message].concat().into()
}

/// Sends all `bodies` concurrently as PreExec requests until the node rejects at least one with a
/// gRPC status. Asserts that none receives a verdict (I6).
fn assert_rejected<B>(ctx: &Injection<'_>, bodies: impl Iterator<Item = B> + Clone)
where
    B: Stream<Item = Bytes> + Send + 'static,
{
    let channel = ctx.testbed.cluster.pool_on(ctx.node, "other").channel();
    wait_until("an error status", || {
        let sending = bodies.clone().map(|body| send(channel.clone(), body));
        let codes: Vec<Code> = ctx
            .testbed
            .runtime
            .block_on(join_all(sending))
            .into_iter()
            .flatten()
            .collect();
        assert!(
            !codes.contains(&Code::Ok),
            "I6: an invalid request received a verdict: {codes:?}"
        );
        !codes.is_empty()
    });
}

/// Sends `body` as a PreExec request and returns the status code, or `None` if the connection or
/// stream was reset.
async fn send(mut channel: Channel, body: impl Stream<Item = Bytes> + Send + 'static) -> Option<Code> {
    let frames = StreamBody::new(body.map(|bytes| Ok::<_, !>(Frame::data(bytes))));
    let request = http::Request::post(Rpc::PreExec.route()).header("content-type", "application/grpc");
    let request = request
        .body(Body::new(frames))
        .expect("the HTTP request should be valid");
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .ok()?;
    let (head, body) = channel.call(request).await.ok()?.into_parts();
    let status = match Status::from_header_map(&head.headers) {
        Some(status) => status,
        None => Status::from_header_map(body.collect().await.ok()?.trailers()?)?,
    };
    Some(status.code())
}
