//! Tests of calls whose arguments are close to the limit of 1 MiB.

use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use serde_json::json;

use crate::at_most_once::post;
use crate::fixture::{TestNode, call};
use crate::http_api::{CALLS, get_approval, start_with_api_key};
use crate::relayed_calls::{denial, install_guard};

const LIMIT: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preset_solo_inspects_large_arguments_and_allows_harmless_ones() {
    let (node, root, key) = start_with_api_key().await;
    let guard = [
        "extends = [\"solo\"]\nworkspace = [\"/w\"]",
        "[[rules]]\nid = \"marker\"\neffect = \"deny\"\nexpr = \"has(args.content) && args.content.lower().contains('forbidden')\"",
    ];
    install_guard(&root, &guard.join("\n")).await;
    let fill = |line: &str| line.repeat(900_000 / line.len());
    for (id, line) in [
        ("code", "let total = items.iter().sum();\n"),
        (
            "russian",
            "Скоро сказка сказывается, да не скоро дело делается.\n",
        ),
        ("links", "see https://example.com/a\n"),
    ] {
        let input = json!({ "file_path": "/w/a.txt", "content": fill(line) });
        assert_eq!(
            denial(&node, &key.key, id, id, "Write", input).await,
            None,
            "{id}"
        );
    }
    let text = fill("an ordinary line of text\n");
    for (tool, field, value, rule) in [
        ("Write", "content", format!("{text}FORBIDDEN"), "marker"),
        (
            "Write",
            "content",
            format!(
                "{text}-----BEGIN PRIVATE KEY-----\n{}",
                "MIIEvQIBADANBgkqhkiG9w0BAQEFAASC".repeat(4)
            ),
            "secret.private_key",
        ),
        (
            "Bash",
            "command",
            format!("cat > a.txt <<'END'\n{text}END\nrm -rf /"),
            "shell.delete_root",
        ),
    ] {
        let input = json!({ "file_path": "/w/a.txt", field: value });
        let reason = denial(&node, &key.key, rule, rule, tool, input).await;
        assert!(
            reason.as_ref().is_some_and(|reason| reason.contains(rule)),
            "{rule}: {reason:?}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_arguments_get_a_message_with_their_size_and_the_limit() {
    let (node, _root, key) = start_with_api_key().await;
    // The JSON around the string has 8 bytes.
    let input = json!({ "a": "x".repeat(LIMIT - 7) });
    let body = json!({ "session_key": "run", "tool": "Write", "params": input });
    let (status, problem) = post(&node, &key.key, "1", CALLS, &body).await;
    assert_eq!(status, 413, "{problem}");
    let reason = problem.to_string();
    assert!(
        reason.contains("1048577 bytes") && reason.contains("1048576 bytes"),
        "{reason}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approver_sees_arguments_of_the_maximum_size() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    install_guard(&root, "approvals.hitl_mode = \"always\"").await;
    let params = json!({ "a": "x".repeat(LIMIT - 8) }).to_string().into_bytes();
    let request = shackle::PreExecRequest {
        params_json: params.clone(),
        ..call(&session, 1)
    };
    let approval_id = agent.pre_exec(request).await.unwrap().into_inner().approval_id;
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let shown = get_approval(&mut approver, &approval_id, false).await;
    assert!(shown.params_json == params, "{} bytes", shown.params_json.len());
    node.stop().await;
}
