//! Checks that the audit log records attempts to use a revoked certificate or API key.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::Duration;

use haltgate_audit::Detail;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use haltgate_protocol::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::shackle::v1 as shackle;

use crate::certificate_expiry_and_revocation::revoke;
use crate::fixture::{TestNode, call};
use crate::http_api::{CALLS, Caller, send_json, start_with_api_key};

const AGENT: &str = "org/acme/agent/bot-1";

/// Follows the audit log until the `access_denied` entries of `identity` satisfy `is_complete`, and
/// returns their details.
async fn denials(node: &TestNode, identity: &str, is_complete: impl Fn(&[Detail]) -> bool) -> Vec<Detail> {
    let mut auditor = AuditClient::new(node.connect("org/acme/auditor/ayo").await.unwrap());
    let follow = audit::AuditStreamRequest {
        follow: true,
        ..Default::default()
    };
    let mut stream = auditor.stream(follow).await.unwrap().into_inner();
    let mut details = Vec::new();
    while !is_complete(&details) {
        let message = tokio::time::timeout(Duration::from_secs(30), stream.message()).await;
        if let Some(Item::Entry(entry)) = message.unwrap().unwrap().unwrap().item
            && entry.kind == "access_denied"
            && entry.operator_id == identity
        {
            details.push(haltgate_protocol::audit::detail(&entry));
        }
    }
    details
}

/// Returns the number of attempts that the entries record.
fn attempts(details: &[Detail]) -> u64 {
    let more = |detail: &Detail| match detail {
        Detail::AccessDenied { repeats, others, .. } => repeats + others,
        _ => 0,
    };
    details.iter().map(|detail| 1 + more(detail)).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_identity_is_recorded_on_open_and_new_connections() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let mut admin = IdentitiesClient::new(node.connect("org/acme/admin/ann").await.unwrap());
    revoke(&mut admin, AGENT).await.unwrap();
    for number in 1..=30 {
        agent.pre_exec(call(&session, number)).await.unwrap_err();
    }
    let details = denials(&node, AGENT, |details| attempts(details) >= 30).await;
    assert!(
        details.len() < 30 && details[0].to_string().contains("revoked credential"),
        "{details:?}"
    );

    let other = "org/acme/agent/bot-2";
    revoke(&mut admin, other).await.unwrap();
    let certificate = node.authority.issue(other).unwrap();
    node.send_https(Some(&certificate), b"GET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    denials(&node, other, |details| !details.is_empty()).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_in_a_crl_is_recorded() {
    let node = TestNode::start("").await.unwrap();
    let stolen = node.authority.issue(AGENT).unwrap();
    let list = node.authority.revocation_list(&[stolen.serial]).unwrap();
    std::fs::write(node.dir.join("revoked.pem"), list).unwrap();
    // The node reloads the file periodically, so the first attempts may succeed.
    let attempt = async || {
        let mut agent = shackle::shackle_daemon_client::ShackleDaemonClient::new(
            node.connect_with(Some(&stolen)).await.ok()?,
        );
        let error = agent.pre_exec(call("unknown", 1)).await.unwrap_err();
        (error.code() == tonic::Code::NotFound).then_some(())
    };
    while attempt().await.is_some() {}
    assert_eq!(attempt().await, None);
    let is_complete = |details: &[Detail]| {
        details
            .iter()
            .any(|detail| detail.to_string().contains("listed in a CRL"))
    };
    denials(&node, AGENT, is_complete).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_api_key_is_recorded_only_with_its_secret() {
    let (node, root, key) = start_with_api_key().await;
    let revoke = admin::CredentialsRevokeRequest {
        request_id: "revoke".to_owned(),
        key_id: key.key_id.clone(),
        reason: "leaked".to_owned(),
    };
    CredentialsClient::new(root).revoke(revoke).await.unwrap();
    let mut guessed = key.key.clone();
    let last = guessed.pop().unwrap();
    guessed.push(if last == '0' { '1' } else { '0' });
    for (key, expected) in [(&guessed, false), (&key.key, true)] {
        let caller = Caller {
            key,
            id: "1",
            ..Caller::default()
        };
        let (status, problem) = send_json(&node, caller, "POST", CALLS, "{}").await;
        let is_recognized = problem["detail"]
            .as_str()
            .unwrap()
            .contains("this API key was revoked");
        assert_eq!((status, is_recognized), (401, expected), "{problem}");
    }
    let details = denials(&node, AGENT, |details| !details.is_empty()).await;
    assert!(details[0].to_string().contains(&key.key_id), "{details:?}");
    node.stop().await;
}
