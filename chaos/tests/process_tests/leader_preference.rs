//! Tests that the Rust client finds the leader among its endpoints, with and without multiplexing.

use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use chaos::grpc_requests::{register, search_call};
use haltgate_client::Client;

/// The time after which a test gives up. Nothing is expected to take this long.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of calls that a node has answered. A forwarded call counts on the follower.
const CALLS: &str = "haltgate_rpc_total{rpc=\"shackle.v1.ShackleDaemon/PreExec\",status=\"OK\"";

/// Sends calls until `node` answers one.
async fn call_until_served_by(cluster: &Cluster, node: usize, client: &Client, session: &str) {
    let (before, started) = (cluster.metric(node, CALLS), Instant::now());
    while cluster.metric(node, CALLS) == before {
        assert!(started.elapsed() < TIMEOUT, "the client did not use node {node}");
        let verdict = client.pre_exec(search_call(session, 0)).await;
        assert!(verdict.is_ok(), "{verdict:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_finds_the_leader_under_an_address_that_it_does_not_advertise() {
    let mut cluster = Cluster::launch(3, "");
    let leader = cluster.wait_for_leader();
    let session = register(&cluster, leader, "agent", "bot-1", None).await;
    let nodes = [1, 2, 0].map(|offset| (leader + offset) % 3);
    let rename = |address: String| address.replace("127.0.0.1", "localhost");
    let endpoints = nodes.map(|node| rename(cluster.endpoint(node)));
    let urls = nodes.map(|node| format!("https://{}", rename(cluster.https(node))));
    let credentials = cluster.credentials("agent");
    let issued = cluster.cli_json("admin", &["access", "api-key", "issue", "org/acme/agent/bot-1"]);
    let clients = [
        Client::open(&endpoints, &credentials).unwrap(),
        Client::open(&endpoints, &credentials).unwrap().multiplexed(),
        Client::connect(&urls, &credentials.ca)
            .unwrap()
            .with_api_key(issued["key"].as_str().unwrap())
            .multiplexed(),
    ];
    let clients = clients.map(|client| client.timeout(TIMEOUT));
    for client in &clients {
        call_until_served_by(&cluster, leader, client, &session).await;
    }
    cluster.kill(leader);
    let leader = cluster.wait_for_leader();
    for client in &clients {
        call_until_served_by(&cluster, leader, client, &session).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_stays_on_a_follower_if_the_other_endpoint_does_not_respond() {
    let cluster = Cluster::launch(3, "");
    let follower = (cluster.wait_for_leader() + 1) % 3;
    let session = register(&cluster, follower, "agent", "bot-1", None).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = [
        cluster.endpoint(follower),
        silent.local_addr().unwrap().to_string(),
    ];
    let client = Client::open(&endpoints, &cluster.credentials("agent")).unwrap();
    // The client may start at the silent endpoint, which the default timeouts leave quickly.
    client.session_state(&session).await.unwrap();
    let client = client.timeout(TIMEOUT).multiplexed();
    let calls = async {
        for _ in 0..100 {
            client.pre_exec(search_call(&session, 0)).await.unwrap();
        }
    };
    let ((), probe) = tokio::join!(calls, tokio::time::timeout(TIMEOUT, silent.accept()));
    assert!(probe.is_ok(), "the client should probe its other endpoint");
    assert_eq!(cluster.metric(follower, CALLS), Some(100.0));
}
