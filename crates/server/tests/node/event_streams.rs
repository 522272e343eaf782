//! Tests of the event stream that a client's sessions share, and of clients that are far away.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::io;
use std::time::Duration;

use haltgate_client::{Call, Client, Registration, ToolOutput};
use haltgate_protocol::proto::haltgate::admin::v1::HaltsEngageRequest;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::ControlKind::{Abort, Halt, Ready, Resume};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::http_api::{issue, start_with_api_key};
use crate::rust_client::{connect, https_port};

const TIMEOUT: Duration = Duration::from_secs(60);
const ROUND_TRIP: Duration = Duration::from_millis(260);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_follows_its_updates_and_shows_only_its_owners_sessions() {
    let (node, root, key) = start_with_api_key().await;
    let client = connect(&node).with_api_key(&key.key);
    let other = client.with_api_key(&issue(&root, "org/acme/agent/bot-2").await.key);
    let (first, second) = (register(&client).await, register(&client).await);
    let foreign = register(&other).await;
    let session_ids = vec![first.clone(), "ses_deleted".to_owned()];
    let mut events = client
        .watch_control(sp::WatchControlRequest { session_ids })
        .await
        .unwrap();
    expect(&mut events, Abort, "ses_deleted").await;
    let stream_id = expect(&mut events, Ready, "").await.stream_id;
    let update = |sequence, add: &str, remove: &str| sp::UpdateWatchRequest {
        stream_id: stream_id.clone(),
        sequence,
        add: vec![add.to_owned()],
        remove: vec![remove.to_owned()],
    };

    let rejected = other.call(&update(9, &foreign, &first), TIMEOUT).await;
    assert_eq!(rejected.unwrap_err().code(), Code::NotFound);
    client.call(&update(2, &second, &first), TIMEOUT).await.unwrap();
    expect(&mut events, Resume, &second).await;
    // A delayed update must not remove the session that a later one has added.
    client.call(&update(1, &first, &second), TIMEOUT).await.unwrap();
    client.call(&update(3, &foreign, &first), TIMEOUT).await.unwrap();
    expect(&mut events, Abort, &foreign).await;

    for session in [&first, &foreign, &second] {
        halt(&root, session).await;
    }
    expect(&mut events, Halt, &second).await;
    client.call(&update(4, &first, &second), TIMEOUT).await.unwrap();
    expect(&mut events, Halt, &first).await;
    drop(events);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_client_with_default_timeouts_gets_verdicts_and_halts_for_each_session() {
    let (node, root, key) = start_with_api_key().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = [format!(
        "https://localhost:{}",
        listener.local_addr().unwrap().port()
    )];
    let relay = tokio::spawn(relay(listener, https_port(&node)));
    let client = Client::connect(&urls, &node.dir.join("ca.pem")).unwrap();
    let client = client.with_api_key(&key.key);
    let mut sessions = Vec::new();
    // The first session opens the stream, and the second is added to it.
    for _ in 0..2 {
        let session = client.guarded(&Registration::default()).await.unwrap();
        let tool = async |_| {
            halt(&root, session.session()).await;
            std::future::pending::<io::Result<ToolOutput<()>>>().await
        };
        let run = Box::pin(session.run(Call::new("search", json!({})), tool));
        let error = timeout(TIMEOUT, run).await.unwrap().unwrap_err();
        assert_eq!(error.reason(), Some("run_halted:session"));
        sessions.push(session);
    }
    drop(sessions);
    relay.abort();
    node.stop().await;
}

async fn register(client: &Client) -> String {
    client
        .register(&Registration::default())
        .await
        .unwrap()
        .session_id
}

async fn halt(root: &Channel, session: &str) {
    let request = HaltsEngageRequest {
        request_id: session.to_owned(),
        scope: format!("session/{session}"),
        reason: "runaway".to_owned(),
        ..HaltsEngageRequest::default()
    };
    HaltsClient::new(root.clone()).engage(request).await.unwrap();
}

async fn expect(
    events: &mut Streaming<sp::WatchControlResponse>,
    kind: sp::ControlKind,
    session: &str,
) -> sp::WatchControlResponse {
    let event = timeout(TIMEOUT, events.message())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!((event.kind(), event.session_id.as_str()), (kind, session));
    event
}

/// Forwards connections to `port` as a network with a round trip of `ROUND_TRIP` would.
async fn relay(listener: TcpListener, port: u16) {
    let mut directions = tokio::task::JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        // The TCP handshake takes one round trip.
        sleep(ROUND_TRIP).await;
        let node = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        client.set_nodelay(true).unwrap();
        node.set_nodelay(true).unwrap();
        let ((from_client, to_client), (from_node, to_node)) = (client.into_split(), node.into_split());
        directions.spawn(delay(from_client, to_node));
        directions.spawn(delay(from_node, to_client));
    }
}

async fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut in_flight) = tokio::sync::mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let data = Vec::from_iter(buffer.iter().copied().take(length));
            let _closed = sender.send((Instant::now() + ROUND_TRIP / 2, data));
        }
    };
    let write = async move {
        while let Some((arrival, data)) = in_flight.recv().await {
            sleep_until(arrival).await;
            let _closed = to.write_all(&data).await;
        }
    };
    tokio::join!(read, write);
}
