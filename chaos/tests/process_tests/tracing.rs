//! Tests that a traced call produces one trace across nodes, and that calls never wait for the
//! trace collector.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::{register, search_call};
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use opentelemetry_proto::tonic::collector::trace::v1 as collector;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// The trace ID that the test sends in the W3C `traceparent` header.
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The fields of an exported span that the test checks.
#[derive(Debug)]
struct Span {
    node: String,
    name: String,
    id: Vec<u8>,
    parent: Vec<u8>,
    attributes: String,
}

/// An OpenTelemetry collector that passes the spans of the test's trace to a channel.
struct Collector(Sender<Span>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<collector::ExportTraceServiceRequest>,
    ) -> Result<Response<collector::ExportTraceServiceResponse>, Status> {
        for resource_spans in request.into_inner().resource_spans {
            let node = format!("{:?}", resource_spans.resource);
            for span in resource_spans
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans)
            {
                if haltgate_decision::hex(&span.trace_id) == TRACE {
                    let _ignored = self.0.send(Span {
                        node: node.clone(),
                        name: span.name,
                        id: span.span_id,
                        parent: span.parent_span_id,
                        attributes: format!("{:?}", span.attributes),
                    });
                }
            }
        }
        Ok(Response::new(collector::ExportTraceServiceResponse::default()))
    }
}

/// Waits for spans with the given names, and asserts that each is a child of the previous one.
fn spans(exported: &Receiver<Span>, names: &[&str]) -> Vec<Span> {
    let mut received = Vec::new();
    loop {
        received.push(exported.recv_timeout(Duration::from_secs(20)).unwrap());
        if received.len() == names.len() {
            break;
        }
    }
    let position = |span: &Span| names.iter().position(|name| span.name.ends_with(name));
    received.sort_by_key(position);
    for (span, name) in received.iter().zip(names) {
        assert!(span.name.ends_with(name), "{received:?}");
    }
    for pair in received.windows(2) {
        assert_eq!(pair[0].id, pair[1].parent, "{received:?}");
    }
    received
}

async fn traced_call(cluster: &Cluster, node: usize, session: &str, number: u64, traceparent: &str) {
    let mut request = Request::new(sp::PreExecRequest {
        params_json: format!(r#"{{"n":{number},"query":"confidential"}}"#).into_bytes(),
        ..search_call(session, number)
    });
    request
        .metadata_mut()
        .insert("traceparent", traceparent.parse().unwrap());
    let mut agent = ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
    let response = agent.pre_exec(request).await.unwrap().into_inner();
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_call_produces_one_trace() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (sender, exported) = channel();
    let collecting = tonic::transport::Server::builder()
        .add_service(TraceServiceServer::new(Collector(sender)))
        .serve_with_incoming(TcpListenerStream::new(listener));
    let collecting = tokio::spawn(collecting);
    // With a sampling ratio of 0, the nodes trace only the calls whose header asks for it.
    let cluster = Cluster::launch(3, &format!("[traces]\nendpoint = \"{endpoint}\"\nratio = 0.0\n"));
    cluster.set_budget("org/acme", "5.00");
    let leader = cluster.wait_for_leader();
    let follower = (leader + 1) % 3;
    let session = register(&cluster, follower, "agent", "bot-1", None).await;

    let parent_header = format!("00-{TRACE}-00f067aa0ba902b7-01");
    traced_call(&cluster, follower, &session, 1, &parent_header).await;
    let trace = tokio::task::spawn_blocking(move || {
        let trace = spans(&exported, &["/PreExec", "forward", "propose", "commit", "apply"]);
        (exported, trace)
    });
    let (exported, trace) = trace.await.unwrap();
    assert_eq!(haltgate_decision::hex(&trace[0].parent), "00f067aa0ba902b7");
    assert!(trace[0].attributes.contains("ALLOW"), "{trace:?}");
    assert!(!format!("{trace:?}").contains("confidential"), "{trace:?}");
    // The first two spans come from the follower, and `propose` comes from the leader.
    assert_eq!(trace[0].node, trace[1].node);
    assert_ne!(trace[1].node, trace[2].node);

    // Invalid headers and an unreachable collector do not affect calls.
    collecting.abort();
    let headers = [
        "",
        "00-x",
        "00-00000000000000000000000000000000-0000000000000000-01",
        &parent_header,
    ];
    for (number, traceparent) in (2..).zip(headers.into_iter().cycle().take(12)) {
        traced_call(&cluster, follower, &session, number, traceparent).await;
    }
    drop(exported);
}
