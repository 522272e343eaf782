//! A call that its caller traces is one trace through the nodes that it passes, and nothing waits for the collector.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_ops::{register, search};
use opentelemetry_proto::tonic::collector::trace::v1 as collector;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// A span as far as it is looked at.
#[derive(Debug)]
struct Span {
    node: String,
    name: String,
    id: Vec<u8>,
    parent: Vec<u8>,
    says: String,
}

struct Collector(Sender<Span>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<collector::ExportTraceServiceRequest>,
    ) -> Result<Response<collector::ExportTraceServiceResponse>, Status> {
        for of_node in request.into_inner().resource_spans {
            let node = format!("{:?}", of_node.resource);
            for span in of_node.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                if decision::hex(&span.trace_id) == TRACE {
                    let _test_is_over = self.0.send(Span {
                        node: node.clone(),
                        name: span.name,
                        id: span.span_id,
                        parent: span.parent_span_id,
                        says: format!("{:?}", span.attributes),
                    });
                }
            }
        }
        Ok(Response::new(collector::ExportTraceServiceResponse::default()))
    }
}

/// Waits for the spans of these names, each below the one before.
fn spans(sent: &Receiver<Span>, names: &[&str]) -> Vec<Span> {
    let mut heard = Vec::new();
    loop {
        heard.push(sent.recv_timeout(Duration::from_secs(20)).unwrap());
        if heard.len() == names.len() {
            break;
        }
    }
    let place = |span: &Span| names.iter().position(|name| span.name.ends_with(name));
    heard.sort_by_key(place);
    for (span, name) in heard.iter().zip(names) {
        assert!(span.name.ends_with(name), "{heard:?}");
    }
    for pair in heard.windows(2) {
        assert_eq!(pair[0].id, pair[1].parent, "{heard:?}");
    }
    heard
}

async fn ask(cluster: &Cluster, node: usize, session: &str, number: u64, traceparent: &str) {
    let mut request = Request::new(search(session, number));
    request
        .metadata_mut()
        .insert("traceparent", traceparent.parse().unwrap());
    let mut agent = ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
    let response = agent.pre_exec(request).await.unwrap().into_inner();
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_traced_call_is_one_trace_over_two_nodes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (sender, sent) = channel();
    let collecting = tonic::transport::Server::builder()
        .add_service(TraceServiceServer::new(Collector(sender)))
        .serve_with_incoming(TcpListenerStream::new(listener));
    let collecting = tokio::spawn(collecting);
    let cluster = Cluster::form(3, &format!("[traces]\nendpoint = \"{endpoint}\"\nratio = 0.0\n"));
    cluster.fund("org/acme", "5.00");
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let session = register(&cluster, follower, "agent", "bot-1", None).await;

    let caller = format!("00-{TRACE}-00f067aa0ba902b7-01");
    ask(&cluster, follower, &session, 1, &caller).await;
    let passed = tokio::task::spawn_blocking(move || {
        let passed = spans(&sent, &["/PreExec", "forward", "propose", "commit", "apply"]);
        (sent, passed)
    });
    let (sent, passed) = passed.await.unwrap();
    assert_eq!(decision::hex(&passed[0].parent), "00f067aa0ba902b7");
    assert!(passed[0].says.contains("ALLOW"), "{passed:?}");
    assert_eq!(passed[0].node, passed[1].node);
    assert_ne!(passed[1].node, passed[2].node);

    // Headers that are none, and a collector that is gone, change nothing.
    collecting.abort();
    let odd = [
        "",
        "00-x",
        "00-00000000000000000000000000000000-0000000000000000-01",
        &caller,
    ];
    for (number, traceparent) in (2..).zip(odd.into_iter().cycle().take(12)) {
        ask(&cluster, follower, &session, number, traceparent).await;
    }
    drop(sent);
}
