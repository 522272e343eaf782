//! Tests that an approval is bound to the subagent and the tags of its call.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_conversions::admin::approval::info_digest;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use serde_json::{Value, json};

use crate::defaults::Agent;
use crate::http_api::{CALLS, approve};

/// Starts a node on which every call of `pay` needs approval.
async fn start() -> (Agent, ApprovalsClient<tonic::transport::Channel>) {
    let mut agent = Agent::start().await;
    let guard = "rules = [{ id = 'pay', effect = 'ask', tools = ['pay'] }]";
    agent.put_guard("org/acme", guard).await.unwrap();
    let approver = agent.node.connect("org/acme/approver/ada").await.unwrap();
    (agent, ApprovalsClient::new(approver))
}

async fn pay(agent: &mut Agent, subagent: &str, environment: &str) -> Value {
    let body = json!({
        "session_key": "run", "tool": "pay", "params": {}, "follow_approval": true,
        "subagent": subagent, "tags": { "environment": environment, "team": "billing" },
    });
    agent.post(CALLS, &body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approval_is_valid_only_for_its_subagent_and_tags() {
    let (mut agent, mut approver) = start().await;
    let pending = pay(&mut agent, "payer#1", "staging").await;
    let id = pending["approval"]["id"].as_str().unwrap();
    let request = admin::ApprovalsGetRequest {
        approval_id: id.to_owned(),
        show_secrets: false,
    };
    let mut shown = approver
        .get(request)
        .await
        .unwrap()
        .into_inner()
        .approval
        .unwrap();
    assert_eq!(shown.subagent, "payer");
    assert_eq!(shown.info_digest, info_digest(&shown).unwrap().as_bytes());
    shown.subagent = "other".to_owned();
    assert_ne!(shown.info_digest, info_digest(&shown).unwrap().as_bytes());

    approve(&mut approver, id).await;
    for (subagent, environment) in [("other#1", "staging"), ("", "staging"), ("payer#1", "production")] {
        let response = pay(&mut agent, subagent, environment).await;
        assert_eq!(response["verdict"], "HITL", "{response}");
        assert_ne!(response["approval"]["id"], id);
    }
    assert_eq!(pay(&mut agent, "payer#2", "staging").await["verdict"], "ALLOW");
    agent.node.stop().await;
}
