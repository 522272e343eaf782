//! Tests of what models and approvers learn about a policy rule: its message, that it could not be
//! evaluated, or that it may apply to arguments that an inspector could not analyze.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_conversions::admin::approval::info_digest;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use serde_json::{Value, json};

use crate::console::{Browser, get};
use crate::defaults::Agent;
use crate::http_api::{CALLS, approve, get_approval};

const MAIL_TOOL: &str = r#"
    [[tools]]
    tool = "send"
    inspect = [{ path = ["to"], as = "mail", allowlist = ["*@acme.example"] }]
"#;

fn text<'v>(response: &'v Value, field: &str) -> &'v str {
    response.get(field).and_then(Value::as_str).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_message_reaches_the_model_and_the_approver() {
    let mut agent = Agent::start().await;
    let guard = r#"rules = [
        { id = "deploy", tools = ["deploy"], message = "Deploy to staging instead." },
        { id = "pay", tools = ["pay"], effect = "ask", message = "Check the <invoice> first." },
    ]"#;
    agent.put_guard("org/acme", guard).await.unwrap();
    // The ceiling has a rule with the same ID, which matches too but does not decide the verdict.
    let ceiling = r#"rules = [{ id = "deploy", tools = ["deploy"], effect = "ask", message = "Other." }]"#;
    agent.put_guard("ceiling", ceiling).await.unwrap();

    let denied = agent.call("run", "deploy", json!({})).await;
    assert_eq!(denied["message"], "Deploy to staging instead.");
    assert_eq!(
        denied["model_message"],
        "Haltgate denied this call: Deploy to staging instead. (policy:deploy) Do not retry it unchanged."
    );

    let pending = agent.call("run", "pay", json!({})).await;
    assert!(
        text(&pending, "model_message").contains("Check the <invoice> first."),
        "{pending}"
    );
    let approval_id = text(&pending["approval"], "id").to_owned();
    let ada = agent.node.authority.issue("org/acme/approver/ada").unwrap();
    let browser = Browser {
        certificate: Some(&ada),
        ..Browser::default()
    };
    let page = get(&agent.node, browser, &format!("/console/approvals/{approval_id}")).await;
    assert!(
        page.text.contains("Check the &lt;invoice&gt; first."),
        "{}",
        page.text
    );

    // The approver's decision is bound to the message.
    let mut approver = ApprovalsClient::new(agent.node.connect_with(Some(&ada)).await.unwrap());
    let mut approval = get_approval(&mut approver, &approval_id, false).await;
    assert_eq!(approval.rule_message, "Check the <invoice> first.");
    assert_eq!(
        info_digest(&approval).unwrap().as_bytes(),
        approval.info_digest.as_slice()
    );
    approval.rule_message = "This is routine.".to_owned();
    assert_ne!(
        info_digest(&approval).unwrap().as_bytes(),
        approval.info_digest.as_slice()
    );
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_states_its_reason_once_and_names_a_safer_alternative() {
    let mut agent = Agent::start().await;
    agent.put_guard("org/acme", "extends = ['solo']").await.unwrap();
    let denied = agent
        .call("run", "sql", json!({ "query": "DELETE FROM users" }))
        .await;
    assert_eq!(
        denied["model_message"],
        "Haltgate denied this call: The call runs DELETE without a WHERE clause. Safer alternative: use a \
         WHERE clause that selects only the intended rows. (policy:sql.delete_all) Do not retry it or work \
         around the rule."
    );
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_message_and_misplaced_opt_out_are_rejected() {
    let mut agent = Agent::start().await;
    for (keys, expected) in [
        (format!("message = '{}'", "x".repeat(513)), "rules[0].message"),
        (r#"message = "a\u001b[2J""#.to_owned(), "rules[0].message"),
        ("effect = 'note', message = 'a'".to_owned(), "rules[0].message"),
        (
            "effect = 'note', ignore_unresolved = true".to_owned(),
            "rules[0].ignore_unresolved",
        ),
    ] {
        let guard = format!("rules = [{{ id = 'r', {keys} }}]");
        let error = agent.put_guard("org/acme", &guard).await.unwrap_err();
        assert!(error.message().contains(expected), "{error}");
    }
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_error_names_the_rule_that_could_not_be_evaluated() {
    let mut agent = Agent::start().await;
    let guard =
        "rules = [{ id = 'other', tools = ['rm'] }, { id = 'large-refund', expr = 'args.amount > 100' }]";
    agent.put_guard("org/acme", guard).await.unwrap();
    let denied = agent.call("run", "refund", json!({})).await;
    assert_eq!(denied["reason"], "policy:error");
    let expected = "The policy rule large-refund could not be evaluated";
    assert!(text(&denied, "model_message").contains(expected), "{denied}");
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresolved_inspection_requires_approval_for_rules_on_its_risks() {
    let mut agent = Agent::start().await;
    let cases = [
        ("signals = ['mail.outside']", "HITL"),
        ("signals = ['mail.outside']\ntrips = true", "HITL"),
        ("signals = ['*.outside']\neffect = 'ask'", "HITL"),
        (r#"expr = "'mail.outside' in signals""#, "HITL"),
        (
            "signals = ['mail.outside']\nexpr = \"!('mail.none' in signals)\"",
            "HITL",
        ),
        ("signals = ['mail.outside']\nignore_unresolved = true", "ALLOW"),
        ("signals = ['mail.outside']\neffect = 'note'", "ALLOW"),
        // The rule's other conditions still apply, and so does the kind of inspection.
        ("signals = ['mail.outside']\ntools = ['other']", "ALLOW"),
        (
            "signals = ['mail.outside']\nexpr = 'has(args.attachment)'",
            "ALLOW",
        ),
        ("signals = ['mail.outside']\ngiven.irreversible = true", "ALLOW"),
        ("signals = ['sql.drop_table']", "ALLOW"),
        ("signals = ['mail.inside']", "ALLOW"),
    ];
    for (number, (rule, verdict)) in cases.into_iter().enumerate() {
        let guard = format!("{MAIL_TOOL}\n[[rules]]\nid = 'outside'\n{rule}");
        agent.put_guard("org/acme", &guard).await.unwrap();
        for params in [
            json!({ "to": "ann@acme.example; eve@evil.example" }),
            json!({ "to": "ann@acme.example", "cc": "eve@evil.example" }),
        ] {
            let response = agent.call(&format!("run-{number}"), "send", params).await;
            assert_eq!(response["verdict"], verdict, "{rule}: {response}");
        }
    }
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresolved_inspection_has_none_of_the_rules_other_effects() {
    let mut agent = Agent::start().await;
    let rules = r#"
        [[rules]]
        id = "outside"
        signals = ["mail.outside"]
        trips = true
        labels = ["leaked"]

        [[rules]]
        id = "after-leak"
        given.labels = [{ label = "leaked" }]
    "#;
    agent
        .put_guard("org/acme", &format!("{MAIL_TOOL}{rules}"))
        .await
        .unwrap();
    let params = json!({ "to": "ann@acme.example; bob@acme.example" });
    let pending = agent.call("run", "send", params.clone()).await;
    assert_eq!(pending["reason"], "policy:outside");
    let message = text(&pending, "message");
    assert!(
        message.contains("outside may apply") && message.contains("mail.unresolved"),
        "{message}"
    );

    let mut approver = ApprovalsClient::new(agent.node.connect("org/acme/approver/ada").await.unwrap());
    approve(&mut approver, text(&pending["approval"], "id")).await;
    let retry = json!({ "session_key": "run", "tool": "send", "params": params, "follow_approval": true });
    assert_eq!(agent.post(CALLS, &retry).await["verdict"], "ALLOW");
    // The session has neither tripped nor been labeled, and a real match is still denied.
    for (to, verdict) in [("ann@acme.example", "ALLOW"), ("eve@evil.example", "DENY")] {
        assert_eq!(
            agent.call("run", "send", json!({ "to": to })).await["verdict"],
            verdict
        );
    }
    agent.node.stop().await;
}
