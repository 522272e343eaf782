//! Tests of the notification channels that users add through the API.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::net::TcpListener;

use haltgate_protocol::admin::budget;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_protocol::proto::haltgate::admin::v1::channels_client::ChannelsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::console::create_pending_call;
use crate::fixture::{TestNode, call};
use crate::http_api::issue;
use crate::notification_channels::{DELIVERY_TIMEOUT, receiver};
use crate::relayed_calls::install_guard;

const ROOT: &str = "cluster/admin/root";
const OLGA: &str = "org/acme/operator/olga";
const OWN: &str = "org/acme/own/channel/chat";

async fn start(private_origins: &[&str]) -> TestNode {
    TestNode::start(&format!(
        "[notifications]\nprivate_origins = {private_origins:?}\n"
    ))
    .await
    .unwrap()
}

async fn client(node: &TestNode, identity: &str) -> ChannelsClient<Channel> {
    ChannelsClient::new(node.connect(identity).await.unwrap())
}

fn set(channel: &str, origin: &str) -> admin::ChannelsSetRequest {
    admin::ChannelsSetRequest {
        request_id: haltgate_client::request_id(),
        channel: channel.to_owned(),
        url: format!("{origin}/hunter2"),
        ..Default::default()
    }
}

fn delete(channel: &str) -> admin::ChannelsDeleteRequest {
    admin::ChannelsDeleteRequest {
        request_id: haltgate_client::request_id(),
        channel: channel.to_owned(),
        ..Default::default()
    }
}

async fn test(client: &mut ChannelsClient<Channel>, channel: &str) -> Result<String, Status> {
    let channel = channel.to_owned();
    Ok(client
        .test(admin::ChannelsTestRequest { channel })
        .await?
        .into_inner()
        .error)
}

async fn halt(node: &TestNode, scope: &str) {
    let request = admin::HaltsEngageRequest {
        request_id: haltgate_client::request_id(),
        scope: scope.to_owned(),
        reason: "runaway".to_owned(),
        ..Default::default()
    };
    HaltsClient::new(node.connect(ROOT).await.unwrap())
        .engage(request)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_channel_gets_its_own_events_without_arguments_or_buttons() {
    let (origin, deliveries) = receiver(&[]);
    let node = start(&[&origin]).await;
    let slack = admin::ChannelsSetRequest {
        format: "slack".to_owned(),
        ..set(OWN, &origin)
    };
    client(&node, OLGA).await.set(slack).await.unwrap();
    // Halts are sent first, so this one would precede the approval request.
    halt(&node, "org/acme2").await;
    node.fund_and_register(&mut node.agent().await.unwrap())
        .await
        .unwrap();
    let root = node.connect(ROOT).await.unwrap();
    let key = issue(&root, "org/acme/agent/bot-1").await;
    create_pending_call(&node, &root, &key.key, "1", r#"{"to":"lovelace"}"#).await;

    let body = deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body;
    assert!(
        body["text"]
            .as_str()
            .unwrap()
            .starts_with("Approval required for pay"),
        "{body}"
    );
    assert!(
        !body.to_string().contains("lovelace") && !body.to_string().contains("button"),
        "{body}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn budget_alerts_and_open_circuits_are_notified() {
    let (origin, deliveries) = receiver(&[]);
    let node = start(&[&origin]).await;
    let signed = admin::ChannelsSetRequest {
        signing_secret: "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw".to_owned(),
        events: vec!["budgets".to_owned(), "circuits".to_owned()],
        ..set("channel/all", &origin)
    };
    client(&node, ROOT).await.set(signed).await.unwrap();
    halt(&node, "org/globex").await;
    let root = node.connect(ROOT).await.unwrap();
    install_guard(&root, "max_total_calls = 1").await;
    let mut request = budget::set_request("agents".to_owned(), "org/acme/budget/agents", "0.30");
    let settings = request.settings.as_mut().unwrap();
    settings.each = "agent".to_owned();
    settings.alerts = Some(admin::BudgetAlerts {
        percentages: vec![80],
    });
    BudgetsClient::new(root).set(request).await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    for (number, estimated_cost_usd) in [(1, 0.25), (2, 0.01)] {
        agent
            .pre_exec(shackle::PreExecRequest {
                estimated_cost_usd,
                ..call(&session, number)
            })
            .await
            .unwrap();
    }
    let trip = deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap();
    assert!(trip.header("webhook-signature").starts_with("v1,"));
    assert_eq!(trip.body["type"], "circuit.opened");
    assert_eq!(trip.body["data"]["trips"][0]["session_id"], session);

    let report = shackle::PostExecNotification {
        session_id: session,
        call_number: 1,
        actual_cost_usd: 0.25,
        success: true,
        ..Default::default()
    };
    agent.post_exec(report).await.unwrap();
    let alert = &deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body["data"]["alerts"][0];
    assert_eq!(
        [&alert["value"], &alert["reason"], &alert["spent"]],
        ["bot-1", "80%", "0.25"]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_or_deleted_receiver_gets_no_later_events() {
    let [(old, old_deliveries), (new, new_deliveries)] = [receiver(&[]), receiver(&[])];
    let node = start(&[&old, &new]).await;
    let mut root = client(&node, ROOT).await;
    root.set(set("channel/changed", &old)).await.unwrap();
    root.set(set("channel/deleted", &old)).await.unwrap();
    halt(&node, "org/first").await;
    for _ in 0..2 {
        old_deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap();
    }
    root.delete(delete("channel/deleted")).await.unwrap();
    root.set(set("channel/changed", &new)).await.unwrap();
    halt(&node, "org/second").await;
    while new_deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body["data"]["scope"] != "org/second" {}
    assert!(old_deliveries.try_recv().is_err());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_channels_of_a_tenant_use_neither_the_time_nor_the_quota_of_others() {
    let never_responds = TcpListener::bind("127.0.0.1:0").unwrap();
    let stalled = format!("http://{}", never_responds.local_addr().unwrap());
    let (origin, deliveries) = receiver(&[]);
    let node = start(&[&origin, &stalled]).await;
    let mut olga = client(&node, OLGA).await;
    for number in 0..16 {
        olga.set(set(&format!("{OWN}{number}"), &stalled)).await.unwrap();
    }
    let error = olga.set(set(OWN, &stalled)).await.unwrap_err();
    assert!(error.message().contains("limit of 16 channels"), "{error}");
    halt(&node, "org/acme").await;
    let _connection = never_responds.accept().unwrap();

    client(&node, ROOT)
        .await
        .set(set("org/acme/channel/chat0", &origin))
        .await
        .unwrap();
    halt(&node, "global").await;
    // The stalled requests would take 160 seconds if they were sent one after another.
    assert_eq!(
        deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body["data"]["scope"],
        "global"
    );
    assert!(!node.http_get("/metrics").unwrap().contains(OWN));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_can_neither_use_nor_list_the_channels_of_others() {
    let node = start(&[]).await;
    let (mut root, mut olga) = (client(&node, ROOT).await, client(&node, OLGA).await);
    for id in [
        "channel/chat",
        "org/acme/channel/chat",
        "org/acme2/own/channel/chat",
    ] {
        root.set(set(id, "https://a.example")).await.unwrap();
        for id in [id, &format!("{id}-missing")] {
            let dry_run = admin::ChannelsSetRequest {
                dry_run: true,
                ..set(id, "https://a.example")
            };
            let errors = [
                olga.set(dry_run).await.unwrap_err(),
                olga.delete(delete(id)).await.unwrap_err(),
                test(&mut olga, id).await.unwrap_err(),
            ];
            assert_eq!(
                errors.map(|error| error.code()),
                [Code::PermissionDenied; 3],
                "{id}"
            );
        }
    }
    let forged = admin::ChannelsListRequest {
        page_token: "a".to_owned(),
        page_size: 0,
    };
    let listed = olga.list(forged).await.unwrap().into_inner().channels;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|channel| &channel.id)),
        ["org/acme/channel/chat"]
    );
    assert!(!format!("{listed:?}").contains("hunter2"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_channel_reaches_only_the_private_origins_that_the_node_lists() {
    let (origin, _deliveries) =
        receiver(&["HTTP/1.1 307 Moved\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"]);
    let node = TestNode::start(&format!(
        "[notifications]\nprivate_origins = ['{origin}']\nproxy = 'http://127.0.0.1:1'\n"
    ))
    .await
    .unwrap();
    let mut olga = client(&node, OLGA).await;
    for forbidden in [
        "http://a.example",
        "http://127.0.0.1:1",
        "https://169.254.169.254",
        "https://2130706433",
        "https://[::1]",
        "https://localhost",
        "file://",
        "/bin",
        &format!("{origin}@10.0.0.1"),
        &format!("{origin}\\@10.0.0.1"),
    ] {
        let error = olga.set(set(OWN, forbidden)).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{forbidden}");
        assert!(!error.message().contains("hunter2"), "{error}");
    }
    // The proxy could resolve a name to a private address, so only listed origins may use it.
    for (origin, format, uses_proxy) in [
        ("https://hooks.slack.com", "slack", true),
        ("https://internal.invalid", "json", false),
    ] {
        let channel = olga
            .set(set(OWN, origin))
            .await
            .unwrap()
            .into_inner()
            .channel
            .unwrap();
        let error = test(&mut olga, OWN).await.unwrap();
        assert_eq!(
            (channel.format.as_str(), error.contains("through the proxy")),
            (format, uses_proxy),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
    olga.set(set(OWN, &origin)).await.unwrap();
    assert!(test(&mut olga, OWN).await.unwrap().contains("HTTP 307"));
    assert_eq!(test(&mut olga, OWN).await.unwrap(), "");
    node.stop().await;
}
