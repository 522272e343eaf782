//! Tests of the HTTP endpoints that translate third-party protocols into Haltgate calls: Claude
//! Code hooks, LiteLLM guardrails and AuthZEN. See `docs/integrations`.
//!
//! Each adapter asks Haltgate whether a tool call is allowed, is denied or requires approval by a
//! human, and converts that verdict into the third party's response format.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::Instant;

use haltgate_wire::guard_config;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_wire::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use haltgate_wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_wire::proto::haltgate::admin::v1::sessions_client::SessionsClient;
use haltgate_wire::proto::shackle::v1 as shackle;
use serde_json::{Value, json};

use crate::fixture::TestNode;
use crate::http_api::{Caller, approve, decide, issue_with, send_json, start_with_api_key};

pub const HOOK: &str = "/v1/hooks/claude-code";
const LITELLM: &str = "/beta/litellm_basic_guardrail_api";

/// Installs policy rules that deny the tool `rm` and require approval for the tool `mail`.
pub async fn put_guard(root: &tonic::transport::Channel) {
    let config = r#"
        [[rules]]
        id = "no-rm"
        effect = "deny"
        tools = ["rm"]

        [[rules]]
        id = "mail"
        effect = "ask"
        tools = ["mail"]
    "#;
    install_guard(root, config).await;
}

/// Installs the guard of the organization `acme`.
pub async fn install_guard(root: &tonic::transport::Channel, config: &str) {
    let put = admin::GuardsPutRequest {
        request_id: "guard".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(guard_config::file::parse(config).unwrap()),
        justification: String::new(),
        signature: Vec::new(),
        source: String::new(),
    };
    GuardsClient::new(root.clone()).put(put).await.unwrap();
}

/// Returns the JSON body of a Claude Code hook event.
fn event(name: &str, tool: &str, id: &str) -> String {
    json!({
        "session_id": "run", "hook_event_name": name, "tool_name": tool, "tool_input": { "n": 1 }, "tool_use_id": id,
        "cwd": "/w", "transcript_path": "/t.jsonl", "duration_ms": 12,
    })
    .to_string()
}

/// Claude Code runs the tool if the hook returns a status of 400 or above, or no decision. The
/// adapter must therefore report every failure as a denial with status 200.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claude_code_hook_fails_closed() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let decision = |response: &Value| response["hookSpecificOutput"]["permissionDecision"].clone();
    let valid_event = event("PreToolUse", "Bash", "toolu_1");
    let oversized_body = "x".repeat(3 << 20);
    // Columns: description, API key, query string, body, expected decision. Null means that the
    // hook returns no decision, which is how it allows a call by default.
    let rows: [(&str, &str, &str, &str, Value); 12] = [
        ("allowed", &key.key, "", &valid_event, Value::Null),
        ("repeated", &key.key, "", &valid_event, json!("deny")),
        (
            "explicitly allowed",
            &key.key,
            "?allow=decide",
            &event("PreToolUse", "Bash", "toolu_2"),
            json!("allow"),
        ),
        (
            "denied",
            &key.key,
            "",
            &event("PreToolUse", "rm", "toolu_3"),
            json!("deny"),
        ),
        (
            "requires approval",
            &key.key,
            "",
            &event("PreToolUse", "mail", "toolu_4"),
            json!("deny"),
        ),
        (
            "deferred",
            &key.key,
            "?hitl=defer",
            &event("PreToolUse", "mail", "toolu_5"),
            json!("defer"),
        ),
        ("no key", "", "", &valid_event, json!("deny")),
        ("an invalid key", "hg_wrong", "", &valid_event, json!("deny")),
        (
            "an invalid query parameter",
            &key.key,
            "?allow=always",
            &valid_event,
            json!("deny"),
        ),
        ("invalid JSON", &key.key, "", "{", json!("deny")),
        (
            "no id",
            &key.key,
            "",
            &event("PreToolUse", "Bash", ""),
            json!("deny"),
        ),
        ("too long", &key.key, "", &oversized_body, json!("deny")),
    ];
    for (case, key, query, body, expected) in rows {
        let caller = Caller {
            key,
            ..Caller::default()
        };
        let (status, response) = send_json(&node, caller, "POST", &format!("{HOOK}{query}"), body).await;
        assert_eq!(
            (status, decision(&response)),
            (200, expected),
            "{case}: {response}"
        );
        assert_eq!(
            response["hookSpecificOutput"]["hookEventName"], "PreToolUse",
            "{case}"
        );
    }
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    // Other events receive an empty response, even for an unknown call (`before`).
    for (name, id) in [
        ("PostToolUse", "toolu_1"),
        ("PostToolUseFailure", "toolu_2"),
        ("PostToolUse", "before"),
        ("Stop", ""),
    ] {
        let (status, response) = send_json(&node, caller, "POST", HOOK, &event(name, "Bash", id)).await;
        assert_eq!((status, &response), (200, &json!({})), "{name} {id}");
    }
    node.stop().await;
}

/// Sends a hook event. Returns the reason if the hook blocks the tool.
pub async fn hook_denial(node: &TestNode, key: &str, path: &str, event: &str) -> Option<String> {
    let caller = Caller {
        key,
        ..Caller::default()
    };
    let (status, response) = send_json(node, caller, "POST", path, event).await;
    assert_eq!(status, 200, "{response}");
    let reason = response.pointer("/hookSpecificOutput/permissionDecisionReason");
    reason.map(|reason| reason.as_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hook_blocks_unknown_tool_events_and_misspelled_paths() {
    let (node, _root, key) = start_with_api_key().await;
    for (event, is_blocked) in [
        (
            json!({ "hook_event_name": "BeforeTool", "tool_name": "x", "tool_input": {} }),
            true,
        ),
        (json!({ "hook_event_name": "pretooluse" }), true),
        (json!({ "hook_event_name": "Before", "toolName": "x" }), true),
        (
            json!({ "hook_event_name": "beforeShellExecution", "command": "ls" }),
            true,
        ),
        (
            json!({ "hook_event_name": "PermissionRequest", "tool_name": "x" }),
            false,
        ),
        (json!({ "hook_event_name": "SessionStart" }), false),
    ] {
        let event = event.to_string().replacen('{', r#"{"session_id":"s","#, 1);
        let denial = hook_denial(&node, &key.key, HOOK, &event).await;
        assert_eq!(denial.is_some(), is_blocked, "{event}: {denial:?}");
    }
    for path in [
        "/v1/hooks/claude-code/",
        "/v1/hooks/claude_code",
        "//v1/hooks/claude-code",
    ] {
        let denial = hook_denial(&node, &key.key, path, &event("PreToolUse", "Bash", "1")).await;
        assert!(denial.is_some(), "{path}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_match_both_spellings_of_mcp_tools_and_approvals_match_only_one() {
    let (node, root, key) = start_with_api_key().await;
    let guard = r#"
        approvals.pause_scope = "call"
        rules = [
            { id = "underscores", effect = "deny", tools = ["mcp__github__delete_*"] },
            { id = "dots", effect = "deny", tools = ["mcp.files.remove"] },
            { id = "expression", effect = "deny", expr = "tool in ['mcp.db.drop', 'mcp__db__wipe']" },
            { id = "review", effect = "ask", tools = ["mcp.a.b.c"] },
        ]
    "#;
    install_guard(&root, guard).await;
    let denial = async |tool: &str, id: &str| {
        let event = event("PreToolUse", tool, id).replace("\"run\"", &format!("\"{}\"", &id[..1]));
        hook_denial(&node, &key.key, HOOK, &event)
            .await
            .unwrap_or_default()
    };
    for (id, tool, rule) in [
        ("1", "mcp__github__delete_repo", "policy:underscores"),
        ("2", "mcp.github.delete_repo", "policy:underscores"),
        ("3", "mcp__files__remove", "policy:dots"),
        ("4", "mcp__db__drop", "policy:expression"),
        ("5", "mcp.db.wipe", "policy:expression"),
        ("6a", "mcp__a.b__c", "policy:review"),
    ] {
        let reason = denial(tool, id).await;
        assert!(reason.contains(rule), "{tool}: {reason}");
    }
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let open = approver.list(admin::ApprovalsListRequest::default()).await;
    approve(
        &mut approver,
        &open.unwrap().into_inner().approvals[0].approval_id,
    )
    .await;
    assert!(denial("mcp__a__b.c", "6b").await.contains("policy:review"));
    assert_eq!(denial("mcp__a.b__c", "6c").await, "");
    node.stop().await;
}

/// A model retries a pending call with a new ID. One approval allows exactly one such retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claude_code_retry_runs_once_after_approval() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    send_json(
        &node,
        caller,
        "POST",
        HOOK,
        &event("PreToolUse", "mail", "toolu_1"),
    )
    .await;
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let open = approver
        .list(admin::ApprovalsListRequest::default())
        .await
        .unwrap()
        .into_inner();
    let approval = open.approvals[0].approval_id.clone();
    let retry = event("PreToolUse", "mail", "toolu_2");
    approve(&mut approver, &approval).await;
    let (status, response) = send_json(&node, caller, "POST", HOOK, &retry).await;
    let no_objection = json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } });
    assert_eq!((status, &response), (200, &no_objection));
    let third = event("PreToolUse", "mail", "toolu_3");
    let (_, response) = send_json(&node, caller, "POST", HOOK, &third).await;
    assert_eq!(
        response["hookSpecificOutput"]["permissionDecision"], "deny",
        "{response}"
    );
    node.stop().await;
}

/// The model needs the approver's note and the edited parameters to make the replacement call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claude_code_receives_the_approvers_note_and_edits() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let mut reasons = Vec::new();
    for (call, decision, params) in [
        ("toolu_1", admin::ApprovalDecision::Modify, br#"{"n":7}"#.to_vec()),
        ("toolu_2", admin::ApprovalDecision::Reject, Vec::new()),
    ] {
        // Give each call different arguments, so that each needs its own approval.
        let mail =
            event("PreToolUse", "mail", call).replace("\"n\":1", &format!("\"n\":{}", reasons.len() + 1));
        send_json(&node, caller, "POST", HOOK, &mail).await;
        let open = approver.list(admin::ApprovalsListRequest::default()).await;
        let open = open.unwrap().into_inner().approvals;
        let pending = |approval: &&admin::Approval| approval.status() == shackle::ApprovalStatus::Pending;
        let approval = open.iter().find(pending).unwrap().approval_id.clone();
        let request = admin::ApprovalsDecideRequest {
            decision: decision.into(),
            note: "seven will do".to_owned(),
            successor: (!params.is_empty()).then(|| shackle::Successor {
                params_json: params,
                ..Default::default()
            }),
            ..Default::default()
        };
        decide(&mut approver, &approval, request).await;
        let (_, response) = send_json(&node, caller, "POST", HOOK, &mail).await;
        let reason = &response["hookSpecificOutput"]["permissionDecisionReason"];
        reasons.push(reason.as_str().unwrap().to_owned());
    }
    assert!(
        reasons
            .iter()
            .all(|reason| reason.contains("The approver's note: \"seven will do\".")),
        "{reasons:?}"
    );
    assert!(
        reasons[0].ends_with("with exactly these arguments: {\"n\":7}"),
        "{reasons:?}"
    );
    assert!(
        reasons[1].contains("An approver rejected the call."),
        "{reasons:?}"
    );
    let edited_call = event("PreToolUse", "mail", "toolu_3").replace("\"n\":1", "\"n\":7");
    let (_, response) = send_json(&node, caller, "POST", HOOK, &edited_call).await;
    let no_objection = json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } });
    assert_eq!(response, no_objection);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn litellm_blocks_a_response_unless_all_calls_are_allowed() {
    let (node, root, key) = start_with_api_key().await;
    put_guard(&root).await;
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    let request_body = |id: &str, tools: &[&str]| {
        let call = |(index, tool): (usize, &&str)| json!({ "id": index.to_string(), "function": { "name": tool, "arguments": "{}" } });
        let calls: Vec<Value> = tools.iter().enumerate().map(call).collect();
        json!({ "input_type": "response", "litellm_call_id": id, "request_headers": { "x-litellm-trace-id": "t" }, "tool_calls": calls, "texts": [] }).to_string()
    };
    for (case, tools, action) in [
        ("no tool calls", &[][..], "NONE"),
        ("both allowed", &["read", "write"], "NONE"),
        ("one denied", &["read", "rm"], "BLOCKED"),
        ("one requires approval", &["mail"], "BLOCKED"),
    ] {
        let (status, response) = send_json(&node, caller, "POST", LITELLM, &request_body(case, tools)).await;
        assert_eq!(
            (status, &response["action"]),
            (200, &json!(action)),
            "{case}: {response}"
        );
        assert_eq!(
            response["blocked_reason"].is_string(),
            action == "BLOCKED",
            "{case}: {response}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authzen_checks_the_subject_and_supports_all_batch_semantics() {
    let (node, root, _) = start_with_api_key().await;
    let key = issue_with(&root, "org/acme/agent/bot-1", true).await;
    put_guard(&root).await;
    let caller = Caller {
        key: &key.key,
        ..Caller::default()
    };
    let evaluation = |agent: &str, tool: &str| json!({ "subject": { "type": "agent", "id": agent }, "action": { "name": "use" }, "resource": { "type": "tool", "id": tool } });
    let path = "/access/v1/evaluation";
    for (agent, tool, status, decision) in [
        ("bot-1", "read", 200, json!(true)),
        ("bot-1", "rm", 200, json!(false)),
        ("bot-1", "mail", 200, json!(false)),
        ("bot-2", "read", 403, Value::Null),
    ] {
        let (actual_status, response) =
            send_json(&node, caller, "POST", path, &evaluation(agent, tool).to_string()).await;
        assert_eq!(
            (actual_status, &response["decision"]),
            (status, &decision),
            "{agent} {tool}: {response}"
        );
    }
    let (status, _) = send_json(
        &node,
        caller,
        "POST",
        path,
        r#"{"subject":{"type":"agent","id":"bot-1"}}"#,
    )
    .await;
    assert_eq!(status, 400);

    // Gateways repeat identical requests, which must not trigger loop detection. The pending
    // approval above must not block them either.
    for _ in 0..6 {
        let (status, response) = send_json(
            &node,
            caller,
            "POST",
            path,
            &evaluation("bot-1", "read").to_string(),
        )
        .await;
        assert_eq!((status, &response["decision"]), (200, &json!(true)), "{response}");
    }
    let duplicate_key = r#"{"subject":{"type":"agent","id":"bot-1"},"action":{"name":"use"},"resource":{"type":"tool","id":"read"},
        "context":{"n":1,"n":2}}"#;
    let (_, response) = send_json(&node, caller, "POST", path, duplicate_key).await;
    assert_eq!(
        response["context"]["reason"], "policy_violation:malformed_input",
        "{response}"
    );

    let tools: Vec<Value> = ["rm", "read", "rm"]
        .map(|tool| json!({ "resource": { "type": "tool", "id": tool } }))
        .into();
    for (semantic, decisions) in [
        ("execute_all", &[false, true, false][..]),
        ("deny_on_first_deny", &[false]),
        ("permit_on_first_permit", &[false, true]),
    ] {
        let mut list = evaluation("bot-1", "read");
        list["evaluations"] = tools.clone().into();
        list["options"] = json!({ "evaluations_semantic": semantic });
        let (status, response) =
            send_json(&node, caller, "POST", "/access/v1/evaluations", &list.to_string()).await;
        let actual: Vec<bool> = response["evaluations"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["decision"] == true)
            .collect();
        assert_eq!((status, &*actual), (200, decisions), "{semantic}: {response}");
    }
    node.stop().await;
}

/// The kill switch halts one agent while a batch is being evaluated. That agent's call has already
/// been permitted, but the adapter checks again before it responds and must deny it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn halt_overrides_earlier_permits_in_an_authzen_batch() {
    let (node, root, _) = start_with_api_key().await;
    install_guard(&root, "budget_usd = 10.0\nprices.default_cost_usd = 0.01").await;
    // A sidecar is a proxy whose API key may act as several agents.
    let issue = admin::CredentialsIssueRequest {
        request_id: "sidecar".to_owned(),
        identity: "org/acme/sidecar/edge".to_owned(),
        agents: vec!["bot-7".to_owned(), "bot-8".to_owned()],
        ttl_seconds: 3_600,
        shared_sessions: true,
        ..Default::default()
    };
    let issued = CredentialsClient::new(root.clone()).issue(issue).await.unwrap();
    let key = issued.into_inner().key;
    let caller = Caller {
        key: &key,
        ..Caller::default()
    };
    let subject = |id: &str| json!({ "subject": { "type": "agent", "id": id } });
    // The batch has one call by `bot-7`, followed by 99 calls by `bot-8` that keep it running.
    let mut item = vec![subject("bot-7")];
    item.resize(100, subject("bot-8"));
    let list = json!({ "action": { "name": "use" }, "resource": { "type": "tool", "id": "read" }, "evaluations": item });
    let list = list.to_string();
    let evaluating = async {
        let (_, response) = send_json(&node, caller, "POST", "/access/v1/evaluations", &list).await;
        (response, Instant::now())
    };
    let sessions = |agent: &str| admin::SessionsListRequest {
        scope: format!("org/acme/agent/{agent}"),
        ..Default::default()
    };
    let mut client = SessionsClient::new(root.clone());
    let halting = async {
        // Only the next call shows that the adapter has received the ALLOW for `bot-7`.
        loop {
            let listed = client
                .list(sessions("bot-8"))
                .await
                .unwrap()
                .into_inner()
                .sessions;
            if listed.iter().any(|session| session.budget_held_nanos > 0) {
                break;
            }
        }
        let engage = admin::HaltsEngageRequest {
            request_id: "stop".to_owned(),
            scope: "org/acme/agent/bot-7".to_owned(),
            reason: "runaway".to_owned(),
            ..Default::default()
        };
        HaltsClient::new(root.clone()).engage(engage).await.unwrap();
        Instant::now()
    };
    let ((response, answered), halted) = tokio::join!(evaluating, halting);
    assert!(
        halted < answered,
        "the test requires that the halt is engaged before the batch finishes"
    );
    let decisions: Vec<_> = response["evaluations"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| &item["decision"])
        .collect();
    assert_eq!(
        (decisions[0], decisions[99]),
        (&json!(false), &json!(true)),
        "{response}"
    );
    // The withheld call is withdrawn, so it costs nothing.
    loop {
        let listed = client
            .list(sessions("bot-7"))
            .await
            .unwrap()
            .into_inner()
            .sessions;
        if listed[0].budget_held_nanos == 0 {
            assert_eq!(listed[0].budget_spent_usd, 0.0);
            break;
        }
    }
    node.stop().await;
}
