//! Tests of parameters that an agent marks as secret. Rules and approvals use their real values,
//! but approvers, notifications and the model see masks.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::shackle::v1 as shackle;
use serde_json::{Value, json};

use crate::console::{Browser, get, login_link, post};
use crate::fixture::TestNode;
use crate::http_api::{CALLS, Caller, approve, decide, get_approval, issue, send_json};
use crate::notification_channels::{DELIVERY_TIMEOUT, receiver};
use crate::relayed_calls::install_guard;

const SECRET: &str = "account-4711";
const MASKED: &str = r#"{"amount":5,"to":"[masked: /to]"}"#;

/// Starts a node on which payments to the secret account need approval, and makes such a payment.
/// Returns the node, the agent's API key and the ID of the approval request.
async fn start_with_pending_call(settings: &str) -> (TestNode, String, String) {
    let node = TestNode::start(settings).await.unwrap();
    node.fund_and_register(&mut node.agent().await.unwrap())
        .await
        .unwrap();
    let root = node.connect("cluster/admin/root").await.unwrap();
    let guard = "approvals.pause_scope = 'call'\nrules = [{ id = 'pay', effect = 'ask', expr = \"args.to.startsWith('account')\" }]";
    install_guard(&root, guard).await;
    let key = issue(&root, "org/acme/agent/bot-1").await.key;
    let response = pay(&node, &key, "1", json!({ "amount": 5, "to": SECRET })).await;
    let approval = response.pointer("/approval/id").unwrap().as_str().unwrap();
    (node, key, approval.to_owned())
}

async fn pay(node: &TestNode, key: &str, id: &str, params: Value) -> Value {
    let body = json!({
        "session_key": "run", "tool": "pay", "params": params, "secret_params": ["/to"], "follow_approval": true,
    });
    let caller = Caller {
        key,
        id,
        ..Caller::default()
    };
    send_json(node, caller, "POST", CALLS, &body.to_string()).await.1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approval_is_bound_to_the_real_value_but_shows_a_mask() {
    let (node, key, approval) = start_with_pending_call("").await;
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let real = MASKED.replace("[masked: /to]", SECRET);
    for (show_secrets, expected) in [(false, MASKED), (true, &real)] {
        let shown = get_approval(&mut approver, &approval, show_secrets).await;
        assert_eq!(String::from_utf8(shown.params_json).unwrap(), expected);
        assert_eq!(shown.secret_params, ["/to"]);
    }
    approve(&mut approver, &approval).await;
    let other = pay(&node, &key, "2", json!({ "amount": 5, "to": "account-666" })).await;
    assert_eq!(other["verdict"], "HITL", "{other}");
    let same = pay(&node, &key, "1", json!({ "amount": 5, "to": SECRET })).await;
    assert_eq!(same["verdict"], "ALLOW", "{same}");
    let misspelled = pay(&node, &key, "3", json!({ "recipient": SECRET })).await;
    assert_eq!(misspelled["code"], "INVALID_REQUEST", "{misspelled}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_call_cannot_change_which_values_are_secret() {
    let (node, key, approval) = start_with_pending_call("").await;
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    for (id, secrets) in [("2", json!([])), ("3", json!(["/to", "/amount"]))] {
        let body = json!({
            "session_key": "run", "tool": "pay", "params": { "amount": 5, "to": SECRET },
            "secret_params": secrets, "follow_approval": true,
        });
        let (_, response) = crate::at_most_once::post(&node, &key, id, CALLS, &body).await;
        assert_eq!(response["approval"]["id"], approval.as_str(), "{response}");
        let shown = get_approval(&mut approver, &approval, false).await;
        assert_eq!(String::from_utf8(shown.params_json).unwrap(), MASKED);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_keeps_the_real_value_and_hides_it_from_the_model() {
    let (node, key, approval) = start_with_pending_call("").await;
    let mut approver = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let edit = admin::ApprovalsDecideRequest {
        decision: admin::ApprovalDecision::Modify.into(),
        note: "Pay less.".to_owned(),
        successor: Some(shackle::Successor {
            params_json: MASKED.replace('5', "3").into_bytes(),
            ..Default::default()
        }),
        ..Default::default()
    };
    decide(&mut approver, &approval, edit).await;
    let shown = get_approval(&mut approver, &approval, false).await;
    assert_eq!(
        shown.successor.unwrap().params_json,
        MASKED.replace('5', "3").as_bytes()
    );
    let response = pay(&node, &key, "1", json!({ "amount": 5, "to": SECRET })).await;
    assert_eq!(
        response["successor"]["params"],
        json!({ "amount": 3, "to": SECRET })
    );
    assert_eq!(response["successor"]["note"], "Pay less.");
    let message = response["model_message"].as_str().unwrap();
    assert!(
        message.contains("[masked: /to]") && !message.contains(SECRET),
        "{message}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_reveals_secrets_only_on_request() {
    let (node, key, approval) = start_with_pending_call("").await;
    let link = login_link(&node.connect("org/acme/approver/ada").await.unwrap()).await;
    let signed_in = get(&node, Browser::default(), &link).await;
    let browser = Browser {
        cookie: signed_in.cookie(),
        ..Browser::default()
    };
    let path = format!("/console/approvals/{approval}");
    let reveal = format!("{path}?secrets=show");
    let page = get(&node, browser, &path).await;
    assert!(
        page.text.contains(&reveal) && !page.text.contains(SECRET),
        "{}",
        page.text
    );
    assert!(page.text.contains("The agent hid the values"), "{}", page.text);
    assert_eq!(reveals(&node).await, []);
    assert!(get(&node, browser, &reveal).await.text.contains(SECRET));
    assert_eq!(reveals(&node).await.len(), 1);
    let edit = MASKED.replace('5', "3");
    let mut fields = vec![("request_id", "edit"), ("decision", "modify"), ("params", &edit)];
    fields.extend(["form", "shown"].map(|name| (name, page.hidden(name))));
    let decided = post(&node, browser, &path, "Sec-Fetch-Site: same-origin\r\n", &fields).await;
    assert!(decided.text.contains("Approved as edited"), "{}", decided.text);
    let response = pay(&node, &key, "1", json!({ "amount": 5, "to": SECRET })).await;
    assert_eq!(
        response["successor"]["params"],
        json!({ "amount": 3, "to": SECRET })
    );
    node.stop().await;
}

/// Returns the user and the approval ID of each `approval_shown` entry in the audit log.
async fn reveals(node: &TestNode) -> Vec<(String, String)> {
    let auditor = node.connect("org/acme/auditor/ayo").await.unwrap();
    let mut auditor = audit::audit_client::AuditClient::new(auditor);
    let request = audit::AuditStreamRequest::default();
    let mut stream = auditor.stream(request).await.unwrap().into_inner();
    let mut found = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        if let Some(Item::Entry(entry)) = message.item
            && entry.kind == "approval_shown"
        {
            found.push((entry.operator_id, entry.approval_id));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_approvers_reveal_secrets_and_each_reveal_is_audited() {
    let (node, _, approval) = start_with_pending_call("").await;
    let show = async |user: &str, show_secrets| {
        let request = admin::ApprovalsGetRequest {
            approval_id: approval.clone(),
            show_secrets,
        };
        let mut client = ApprovalsClient::new(node.connect(user).await.unwrap());
        client
            .get(request)
            .await
            .map(drop)
            .map_err(|status| status.code())
    };
    let (ada, readers) = (
        "org/acme/approver/ada",
        [
            "org/acme/auditor/ayo",
            "org/acme/operator/olga",
            "cluster/admin/root",
        ],
    );
    for user in readers {
        assert_eq!(show(user, false).await, Ok(()), "{user}");
        assert_eq!(
            show(user, true).await,
            Err(tonic::Code::PermissionDenied),
            "{user}"
        );
    }
    assert_eq!(
        show("org/globex/approver/gil", true).await,
        Err(tonic::Code::NotFound)
    );
    assert_eq!(show(ada, false).await, Ok(()));
    assert_eq!(reveals(&node).await, []);
    assert_eq!(show(ada, true).await, Ok(()));
    assert_eq!(reveals(&node).await, [(ada.to_owned(), approval.clone())]);

    // The successor of an edited call contains the same secrets.
    let edit = admin::ApprovalsDecideRequest {
        decision: admin::ApprovalDecision::Modify.into(),
        successor: Some(shackle::Successor {
            params_json: MASKED.replace('5', "3").into_bytes(),
            ..Default::default()
        }),
        ..Default::default()
    };
    decide(
        &mut ApprovalsClient::new(node.connect(ada).await.unwrap()),
        &approval,
        edit,
    )
    .await;
    assert_eq!(
        show("org/acme/auditor/ayo", true).await,
        Err(tonic::Code::PermissionDenied)
    );
    assert_eq!(show(ada, true).await, Ok(()));
    assert_eq!(reveals(&node).await.len(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_does_not_reveal_secrets_to_an_operator() {
    let (node, _, approval) = start_with_pending_call("").await;
    let link = login_link(&node.connect("org/acme/operator/olga").await.unwrap()).await;
    let signed_in = get(&node, Browser::default(), &link).await;
    let browser = Browser {
        cookie: signed_in.cookie(),
        ..Browser::default()
    };
    let path = format!("/console/approvals/{approval}");
    let page = get(&node, browser, &path).await.text;
    assert!(page.contains("Only an approver can see them"), "{page}");
    let page = get(&node, browser, &format!("{path}?secrets=show")).await.text;
    assert!(page.contains("approver role") && !page.contains(SECRET), "{page}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_contain_masks() {
    let (url, deliveries) = receiver(&[]);
    let secret = std::env::temp_dir().join(format!("haltgate-masks-{}", std::process::id()));
    std::fs::write(&secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
    let (node, ..) = start_with_pending_call(&format!(
        "[[channel]]\nname = 'hook'\nshow_params = true\n\
         to.webhook = {{ url = '{url}', secrets = [{secret:?}], allow_private_addresses = true }}\n\
         [[channel]]\nname = 'chat'\nshow_params = true\n\
         to.slack = {{ url = '{url}', token = {secret:?}, channel = 'C1', allow_private_addresses = true }}\n"
    ))
    .await;
    for _ in 0..2 {
        let body = deliveries.recv_timeout(DELIVERY_TIMEOUT).unwrap().body;
        let text = body.to_string();
        assert!(text.contains("[masked: /to]") && !text.contains(SECRET), "{text}");
        assert!(text.contains("--show-secrets"), "{text}");
        assert!(!text.contains("sha256"), "{text}");
    }
    node.stop().await;
    std::fs::remove_file(secret).unwrap();
}
