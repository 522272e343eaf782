//! Tests of notification channels (docs/how-to/send-notifications.md): webhook delivery, retries
//! and Slack buttons.
//!
//! A channel is a destination, such as a webhook or a Slack channel, that the node notifies when a
//! tool call needs approval and when an approver decides.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use haltgate_protocol::admin::budget;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::Value;
use sha2::Sha256;

use crate::console::create_pending_call;
use crate::fixture::{TestNode, call};
use crate::http_api::{decide, issue};
use crate::relayed_calls::install_guard;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 11\r\nConnection: close\r\n\r\n{\"ok\":true}";

/// The time to wait for a delivery. It is longer than two retry delays.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP request that the node sent to a mock server. `head` has the request line and headers.
pub struct Delivery {
    head: String,
    pub body: Value,
    received_at: Instant,
}

impl Delivery {
    pub fn header(&self, name: &str) -> &str {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(": "));
        let found = lines.find(|(header_name, _)| header_name.eq_ignore_ascii_case(name));
        found.map_or("", |(_, text)| text)
    }
}

/// Starts an HTTP server that returns `responses` in order and [`OK`] after that. Returns its URL
/// and the requests that it receives.
pub fn receiver(responses: &'static [&'static str]) -> (String, Receiver<Delivery>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let (sender, deliveries) = channel();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().flatten().filter(is_plain_http).enumerate() {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert!(stream.read_line(&mut head).unwrap() > 0, "{head}");
            }
            let length = head.to_ascii_lowercase();
            let (_, length) = length.split_once("content-length: ").unwrap();
            let mut body = vec![0; length.lines().next().unwrap().parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            let received_at = Instant::now();
            let response = responses.get(number).unwrap_or(&OK);
            stream.get_mut().write_all(response.as_bytes()).unwrap();
            let body = serde_json::from_slice(&body).unwrap();
            if sender
                .send(Delivery {
                    head,
                    body,
                    received_at,
                })
                .is_err()
            {
                return;
            }
        }
    });
    (address, deliveries)
}

/// Excludes the TLS clients of other tests, which may still retry a port that has been reused.
fn is_plain_http(stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).is_ok() && first[0].is_ascii_uppercase()
}

#[test]
fn receiver_ignores_stray_connections() {
    let (url, deliveries) = receiver(&[]);
    let request = b"POST / HTTP/1.1\r\nContent-Length: 1\r\n\r\n7";
    for bytes in [&b""[..], b"\x16\x03\x01\xff\n", request] {
        let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
        stream.write_all(bytes).unwrap();
    }
    assert_eq!(deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_message_is_sent_to_webhooks_and_slack() {
    let (hook, webhook_requests) = receiver(&[]);
    let (slack, slack_requests) = receiver(&[]);
    let secrets = std::env::temp_dir().join(format!("haltgate-message-{}", std::process::id()));
    std::fs::write(&secrets, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    let secret = secrets.display();
    let node = TestNode::start(&format!(
        "[guard]\nrules = [{{ id = 'pay', effect = 'ask', message = 'Check the invoice.' }}]\n\
         [[channel]]\nname = 'on-call'\n\
         to.webhook = {{ url = '{hook}', secrets = ['{secret}'], allow_private_addresses = true }}\n\
         [[channel]]\nname = 'chat'\n\
         to.slack = {{ url = '{slack}', token = '{secret}', channel = 'C1', allow_private_addresses = true }}\n"
    ))
    .await
    .unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    agent.pre_exec(crate::fixture::call(&session, 1)).await.unwrap();

    let webhook = webhook_requests.recv_timeout(DELIVERY_TIMEOUT).unwrap().body;
    assert_eq!(webhook["data"]["rule_message"], "Check the invoice.");
    let slack = slack_requests.recv_timeout(DELIVERY_TIMEOUT).unwrap().body;
    assert!(slack.to_string().contains("Check the invoice."), "{slack}");
    node.stop().await;
    std::fs::remove_file(secrets).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels_use_their_proxy_and_obey_retry_after() {
    const THROTTLED: &str = "HTTP/1.1 429 Slow down\r\nRetry-After: 3\r\nContent-Length: 0\r\n\r\n";
    let (hook_proxy, webhook_requests) = receiver(&[THROTTLED]);
    let (slack_proxy, slack_requests) = receiver(&[THROTTLED]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    let secret = file.path().display();
    let target = "url = 'http://receiver.invalid/api', allow_private_addresses = true";
    let node = TestNode::start(&format!(
        "[[channel]]\nname = 'on-call'\n\
         to.webhook = {{ {target}, secrets = ['{secret}'], proxy = '{hook_proxy}' }}\n\
         [[channel]]\nname = 'chat'\n\
         to.slack = {{ {target}, token = '{secret}', channel = 'C1', proxy = '{slack_proxy}' }}\n"
    ))
    .await
    .unwrap();
    let mut halts = HaltsClient::new(node.connect("cluster/admin/root").await.unwrap());
    for organization in ["acme", "globex"] {
        let halt = admin::HaltsEngageRequest {
            request_id: organization.to_owned(),
            scope: format!("org/{organization}"),
            reason: "runaway".to_owned(),
            ..Default::default()
        };
        halts.engage(halt).await.unwrap();
    }
    for requests in [webhook_requests, slack_requests] {
        let [throttled, first, second] = [(); 3].map(|()| requests.recv_timeout(DELIVERY_TIMEOUT).unwrap());
        assert!(
            first.head.starts_with("POST http://receiver.invalid/api"),
            "{}",
            first.head
        );
        // This is a lower bound, so a slow machine cannot fail the test.
        assert!(first.received_at - throttled.received_at >= Duration::from_secs(3));
        assert_ne!(first.body, second.body);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_is_retried_until_it_succeeds() {
    let (hook, webhook_requests) = receiver(&[
        "HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 307 Elsewhere\r\nLocation: http://169.254.169.254/latest\r\nContent-Length: 0\r\n\r\n",
    ]);
    let (slack, slack_requests) = receiver(&[]);
    let secrets = std::env::temp_dir().join(format!("haltgate-secret-{}", std::process::id()));
    std::fs::write(&secrets, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    let secret = secrets.display();
    let node = TestNode::start(&format!(
        "[[channel]]\nname = \"on-call\"\nshow_params = true\n\
         to.webhook = {{ url = \"{hook}/hook\", secrets = [\"{secret}\", \"{secret}\"], allow_private_addresses = true }}\n\
         [[channel]]\nname = \"chat\"\nmin_cost_usd = \"0.02\"\nhalts = false\n\
         to.slack = {{ url = \"{slack}\", token = \"{secret}\", channel = \"C1\", allow_private_addresses = true }}\n\
         [[channel]]\nname = \"others\"\norganization = \"globex\"\nto.command = [\"/nowhere\"]\n"
    ))
    .await
    .unwrap();
    let mut agent = node.agent().await.unwrap();
    node.fund_and_register(&mut agent).await.unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    let key = issue(&root, "org/acme/agent/bot-1").await;
    let approval = create_pending_call(&node, &root, &key.key, "1", r#"{"to":"ada"}"#).await;

    let receive = |deliveries: &Receiver<Delivery>| deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap();
    let [first, second, third] = [
        receive(&webhook_requests),
        receive(&webhook_requests),
        receive(&webhook_requests),
    ];
    for retry in [&second, &third] {
        assert_eq!(retry.header("webhook-id"), first.header("webhook-id"));
    }
    // The channel has two secrets, and each of them produces a signature.
    assert_eq!(third.header("webhook-signature").split(' ').count(), 2);
    assert_eq!(third.body["type"], "approval.requested");
    let data = &third.body["data"];
    assert_eq!(
        [
            &data["approval_id"],
            &data["tool_name"],
            &data["params_json"],
            &data["status"]
        ],
        [approval.as_str(), "pay", r#"{"to":"ada"}"#, "pending"]
    );
    assert!(
        data["url"]
            .as_str()
            .unwrap()
            .ends_with(&format!("/console/approvals/{approval}"))
    );

    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let rejection = admin::ApprovalsDecideRequest {
        decision: admin::ApprovalDecision::Reject.into(),
        note: "not today".to_owned(),
        ..admin::ApprovalsDecideRequest::default()
    };
    decide(&mut approver, &approval, rejection).await;
    let decided = receive(&webhook_requests);
    assert_eq!(decided.body["type"], "approval.decided");
    let data = &decided.body["data"];
    assert_eq!(
        [&data["operator_id"], &data["decision"], &data["note"]],
        ["org/acme/approver/ada", "reject", "not today"]
    );
    // The call costs less than the Slack channel's minimum, and the channel `others` belongs to
    // another organization, so neither is notified.
    assert!(slack_requests.try_recv().is_err());
    let status = node.http_get("/metrics").unwrap();
    for healthy in ["on-call", "others"] {
        let line = format!("haltgate_channel_failing_seconds{{channel=\"{healthy}\"}} 0");
        assert!(status.contains(&line), "{status}");
    }
    node.stop().await;
    std::fs::remove_file(secrets).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slack_button_decides_as_the_mapped_user() {
    let (slack, slack_requests) = receiver(&[]);
    let secret = std::env::temp_dir().join(format!("haltgate-signing-{}", std::process::id()));
    std::fs::write(&secret, SIGNING_SECRET).unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let file = secret.display();
    let node = TestNode::start(&format!(
        "[[channel]]\nname = \"chat\"\nshow_params = true\n\
         [channel.to.slack]\nurl = \"{slack}\"\ntoken = \"{file}\"\nchannel = \"C1\"\nallow_private_addresses = true\n\
         [channel.to.slack.decide]\nsigning_secret = \"{file}\"\n\
         users = {{ U1 = \"org/acme/approver/ada\", U2 = \"org/globex/approver/eve\", U3 = \"org/acme/approver/bob\" }}\n"
    ))
    .await
    .unwrap();
    let mut agent = node.agent().await.unwrap();
    node.fund_and_register(&mut agent).await.unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    let key = issue(&root, "org/acme/agent/bot-1").await;
    let approval = create_pending_call(&node, &root, &key.key, "1", "{}").await;
    let receive = || slack_requests.recv_timeout(DELIVERY_TIMEOUT).unwrap().body;
    let prompt = receive();
    let blocks = prompt["blocks"].as_array().unwrap();
    let buttons = blocks.iter().find(|block| block["type"] == "actions").unwrap();
    let value = buttons["elements"][0]["value"].as_str().unwrap();
    assert!(value.starts_with(&format!("approve {approval} ")), "{value}");

    // A button's value has the form `<action> <approval ID> <digest>`. This one has a wrong digest.
    let stale = format!("approve {approval} 0101");
    // Columns: Slack user, button value, expected error (empty if the press succeeds).
    for (user, value, error) in [
        ("U9", value, "is not mapped to a Haltgate user"),
        ("U2", value, &format!("approval {approval} not found")),
        ("U1", &stale, "info_digest"),
        ("U1", value, ""),
        ("U1", value, "already decided by org/acme/approver/ada"),
        ("U3", value, "already decided by org/acme/approver/ada"),
        ("U1", &value.replace("approve", "reject"), "is already approved"),
    ] {
        assert_eq!(press(&node, &slack, user, value, SIGNING_SECRET).await, 200);
        let mut reply = receive();
        if error.is_empty() {
            // The channel is also notified of the decision, either before or after the reply.
            let mut notification = receive();
            if reply.get("channel").is_some() {
                std::mem::swap(&mut reply, &mut notification);
            }
            assert!(
                notification["text"]
                    .as_str()
                    .unwrap()
                    .contains("with a button in Slack")
            );
        }
        let (text, is_ephemeral) = (
            reply["text"].as_str().unwrap(),
            reply["response_type"] == "ephemeral",
        );
        assert!(text.contains(error), "{error}: {text}");
        // An error is ephemeral, which means that only the user sees it. A success instead appends
        // the decision to the original message.
        assert_eq!(
            (
                is_ephemeral,
                text.starts_with("original message\norg/acme/approver/ada approved")
            ),
            (!error.is_empty(), error.is_empty())
        );
    }
    assert_eq!(press(&node, &slack, "U1", value, "another secret").await, 401);
    node.stop().await;
    std::fs::remove_file(secret).unwrap();
}

const SIGNING_SECRET: &str = "8f742231b10e8888abcd99yyyzzz85a5";

/// Sends the request that Slack makes when a user presses a button, and returns the status code.
async fn press(node: &TestNode, slack: &str, user: &str, value: &str, secret: &str) -> u16 {
    let payload = serde_json::json!({
        "type": "block_actions", "user": { "id": user }, "response_url": format!("{slack}/answer"),
        "message": { "text": "original message" }, "actions": [{ "value": value, "action_ts": "1" }],
    });
    let encoded: String = payload
        .to_string()
        .bytes()
        .map(|byte| format!("%{byte:02x}"))
        .collect();
    let body = format!("payload={encoded}");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    mac.update(format!("v0:{now}:{body}").as_bytes());
    let signature = haltgate_decision::hex(&mac.finalize().into_bytes());
    let request = format!(
        "POST /slack HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Slack-Request-Timestamp: {now}\r\n\
         X-Slack-Signature: v0={signature}\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = node.send_https(None, request.as_bytes()).await.unwrap();
    // The response starts with a status line such as `HTTP/1.1 200 OK`.
    response[9..12].parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_pending_call_delays_neither_an_alert_nor_a_halt() {
    let (url, deliveries) = receiver(&[]);
    let secret = std::env::temp_dir().join(format!("haltgate-flood-{}", std::process::id()));
    std::fs::write(&secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
    let node = TestNode::start(&format!(
        "[[channel]]\nname = 'hook'\nnotify_after_seconds = 240\ncircuits = false\n\
         to.webhook = {{ url = '{url}', secrets = [{secret:?}], allow_private_addresses = true }}\n"
    ))
    .await
    .unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    install_guard(
        &root,
        "rules = [{ id = 'ask', effect = 'ask', tools = ['tool'] }]",
    )
    .await;
    let mut set = budget::set_request("reads".to_owned(), "org/acme/budget/reads", "0");
    set.settings.as_mut().unwrap().filter = Some(budget::parse_filter(&["tool=read"]).unwrap());
    admin::budgets_client::BudgetsClient::new(root.clone())
        .set(set)
        .await
        .unwrap();
    for round in 0..48 {
        let repeats = (1..=50).map(|index| {
            let request = shackle::PreExecRequest {
                params_json: b"{}".to_vec(),
                follow_approval: true,
                ..call(&session, round * 50 + index)
            };
            let mut agent = agent.clone();
            async move { agent.pre_exec(request).await.unwrap().into_inner().verdict() }
        });
        assert_eq!(
            futures::future::join_all(repeats).await,
            [shackle::Verdict::Hitl; 50]
        );
    }
    // An alert shares its organization's part of the queue with the approval requests, so it would
    // have to wait if the repeats were queued.
    let read = shackle::PreExecRequest {
        tool_name: "read".to_owned(),
        ..call(&session, 2_401)
    };
    agent.pre_exec(read).await.unwrap();
    assert_eq!(
        deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body["type"],
        "budget.alert"
    );
    let engage = admin::HaltsEngageRequest {
        request_id: "halt".to_owned(),
        scope: "global".to_owned(),
        mode: admin::HaltMode::Halt.into(),
        reason: "test".to_owned(),
        ..Default::default()
    };
    admin::halts_client::HaltsClient::new(root)
        .engage(engage)
        .await
        .unwrap();
    assert_eq!(
        deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body["type"],
        "halt.engaged"
    );
    node.stop().await;
    std::fs::remove_file(secret).unwrap();
}
