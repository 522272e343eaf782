//! Tests of recorded arguments on one node: which calls are recorded, who may view and erase them,
//! and what the audit log says about that.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::arguments_client::ArgumentsClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::shackle::v1 as shackle;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::fixture::{TestNode, call};
use crate::http_api::{approve, decide};
use crate::relayed_calls::install_guard;

const AUDITOR: &str = "org/acme/auditor/aki";
const ADMIN: &str = "org/acme/admin/ann";
const DAY_NS: i64 = 86_400_000_000_000;
const RULES: &str = "rules = [{ id = 'ask', tools = ['refund'], effect = 'ask' }, \
                     { id = 'no', tools = ['delete'], effect = 'deny' }]";

/// A node with one session of `acme/bot-1`, whose refunds need approval and whose deletions are
/// denied.
struct Fixture {
    node: TestNode,
    session: String,
}

impl Fixture {
    async fn start(node_settings: &str, guard: &str) -> Self {
        let node = TestNode::start(node_settings).await.unwrap();
        let session = node
            .fund_and_register(&mut node.agent().await.unwrap())
            .await
            .unwrap();
        let root = node.connect("cluster/admin/root").await.unwrap();
        install_guard(&root, &format!("{guard}\n{RULES}")).await;
        Self { node, session }
    }

    fn request(&self, number: u64, tool: &str, params: &Value) -> shackle::PreExecRequest {
        shackle::PreExecRequest {
            request_id: format!("call-{number}"),
            tool_name: tool.to_owned(),
            params_json: params.to_string().into_bytes(),
            estimated_cost_usd: 0.0,
            ..call(&self.session, number)
        }
    }

    async fn send(&self, request: shackle::PreExecRequest) -> shackle::PreExecResponse {
        let mut agent = self.node.agent().await.unwrap();
        agent.pre_exec(request).await.unwrap().into_inner()
    }

    async fn get(
        &self,
        user: &str,
        request: admin::ArgumentsGetRequest,
    ) -> Result<admin::ArgumentsGetResponse, Status> {
        let mut client = ArgumentsClient::new(self.node.connect(user).await.unwrap());
        Ok(client.get(request).await?.into_inner())
    }

    fn whole_session(&self) -> admin::ArgumentsGetRequest {
        admin::ArgumentsGetRequest {
            session_id: self.session.clone(),
            ..Default::default()
        }
    }

    async fn recorded(&self) -> Vec<admin::RecordedCall> {
        self.get(AUDITOR, self.whole_session()).await.unwrap().calls
    }

    async fn erase(&self, user: &str, scope: &str, older_than_seconds: u32) -> Result<u64, Status> {
        let mut client = ArgumentsClient::new(self.node.connect(user).await.unwrap());
        let request = admin::ArgumentsEraseRequest {
            request_id: haltgate_client::request_id(),
            scope: scope.to_owned(),
            older_than_seconds,
            reason: "test".to_owned(),
        };
        let response = client.erase(request).await?.into_inner();
        assert_eq!(response.unconfirmed_nodes, [""; 0]);
        Ok(response.erased_calls)
    }

    /// Returns the user and the detail of the audit entries of one kind that acme's auditor sees.
    async fn entries(&self, kind: &str) -> Vec<[String; 2]> {
        let mut auditor = audit::audit_client::AuditClient::new(self.node.connect(AUDITOR).await.unwrap());
        let request = audit::AuditStreamRequest::default();
        let mut stream = auditor.stream(request).await.unwrap().into_inner();
        let mut found = Vec::new();
        while let Some(message) = stream.message().await.unwrap() {
            if let Some(Item::Entry(entry)) = message.item
                && entry.kind == kind
            {
                found.push([
                    entry.operator_id.clone(),
                    haltgate_protocol::audit::detail(&entry).to_string(),
                ]);
            }
        }
        found
    }
}

fn by_approval(id: &str) -> admin::ArgumentsGetRequest {
    admin::ArgumentsGetRequest {
        approval_ids: vec![id.to_owned()],
        ..Default::default()
    }
}

fn parsed(params_json: &[u8]) -> Value {
    serde_json::from_slice(params_json).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guards_select_the_recorded_calls_and_lower_guards_only_record_more() {
    let (all, none) = (
        "[guard]\naudit.record_arguments = 'all'",
        "[guard]\naudit.record_arguments = 'none'",
    );
    let rows: [(&str, &str, &[&str], i64); 6] = [
        ("", "", &["refund"], 30),
        ("", "audit.record_arguments = 'none'", &[], 0),
        (
            "",
            "audit.record_arguments = 'denials'\naudit.argument_retention_days = 2",
            &["delete", "refund"],
            2,
        ),
        (
            all,
            "audit.record_arguments = 'none'\naudit.argument_retention_days = 1",
            &["search", "delete", "refund"],
            30,
        ),
        (
            none,
            "audit.record_arguments = 'approvals'\naudit.argument_retention_days = 90",
            &["refund"],
            90,
        ),
        (
            "[limits]\nrecorded_arguments_mib = 0",
            "audit.record_arguments = 'all'",
            &[],
            0,
        ),
    ];
    for (node_settings, guard, expected, days) in rows {
        let fixture = Fixture::start(node_settings, guard).await;
        for (number, tool) in (1..).zip(["search", "delete", "refund"]) {
            fixture
                .send(fixture.request(number, tool, &json!({ "n": number })))
                .await;
        }
        let recorded = fixture.recorded().await;
        let tools = Vec::from_iter(recorded.iter().map(|call| call.tool_name.as_str()));
        assert_eq!(tools, expected, "{node_settings} {guard}");
        for call in recorded {
            assert_eq!(parsed(&call.params_json), json!({ "n": call.call_number }));
            assert_eq!(call.expires_at_ns - call.called_at_ns, days * DAY_NS, "{guard}");
        }
        fixture.node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edited_refund_is_recorded_without_its_secrets() {
    let fixture = Fixture::start("", "").await;
    let note = format!("use ghp_{}", "7hQ2".repeat(9));
    let request = shackle::PreExecRequest {
        secret_params: vec!["/iban".to_owned()],
        ..fixture.request(
            1,
            "refund",
            &json!({ "amount": 1250, "iban": "DE4711", "note": note }),
        )
    };
    let approval = fixture.send(request).await.approval_id;
    let edited = json!({ "amount": 900, "iban": "[masked: /iban]" });
    let edit = admin::ApprovalsDecideRequest {
        decision: admin::ApprovalDecision::Modify.into(),
        successor: Some(shackle::Successor {
            params_json: edited.to_string().into_bytes(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut approver = ApprovalsClient::new(fixture.node.connect("org/acme/approver/ada").await.unwrap());
    decide(&mut approver, &approval, edit).await;
    let by_number = admin::ArgumentsGetRequest {
        call_numbers: vec![1, 2],
        ..fixture.whole_session()
    };
    for request in [by_approval(&approval), by_number] {
        let [call] = <[_; 1]>::try_from(fixture.get(AUDITOR, request).await.unwrap().calls).unwrap();
        let original = json!({ "amount": 1250, "iban": "[masked: /iban]", "note": "use [redacted]" });
        assert_eq!(parsed(&call.params_json), original);
        assert_eq!(parsed(&call.edited_params_json), edited);
        assert_eq!(call.approval_id, approval);
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_hides_an_edit_that_the_agent_has_not_used() {
    let fixture = Fixture::start("", "").await;
    let request = fixture.request(1, "refund", &json!({ "amount": 1250 }));
    let approval = fixture.send(request).await.approval_id;
    let edit = admin::ApprovalsDecideRequest {
        decision: admin::ApprovalDecision::Modify.into(),
        successor: Some(shackle::Successor {
            params_json: br#"{"amount":900}"#.to_vec(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut approver = ApprovalsClient::new(fixture.node.connect("org/acme/approver/ada").await.unwrap());
    decide(&mut approver, &approval, edit).await;
    let get = admin::ApprovalsGetRequest {
        approval_id: approval,
        ..Default::default()
    };
    let before = approver
        .get(get.clone())
        .await
        .unwrap()
        .into_inner()
        .approval
        .unwrap();
    assert!(!before.successor.unwrap().params_json.is_empty());
    let scope = format!("session/{}", fixture.session);
    fixture.erase(ADMIN, &scope, 0).await.unwrap();
    let after = approver.get(get).await.unwrap().into_inner().approval.unwrap();
    assert!(after.successor.unwrap().params_json.is_empty());
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_calls_are_never_recorded() {
    let fixture = Fixture::start("", "audit.record_arguments = 'all'").await;
    let request = shackle::PreExecRequest {
        tool_name: String::new(),
        params_json: Vec::new(),
        model: "gpt-4o".to_owned(),
        model_call: Some(shackle::ModelCall {
            input_tokens: 10,
            max_output_tokens: 10,
            ..Default::default()
        }),
        ..fixture.request(1, "", &json!({}))
    };
    let with_prompt = shackle::PreExecRequest {
        params_json: br#"{"prompt":"hello"}"#.to_vec(),
        ..request.clone()
    };
    let mut agent = fixture.node.agent().await.unwrap();
    let error = agent.pre_exec(with_prompt).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert_eq!(fixture.send(request).await.verdict(), shackle::Verdict::Allow);
    assert_eq!(fixture.recorded().await, []);
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewing_arguments_needs_a_role_in_the_organization_and_is_audited() {
    let fixture = Fixture::start("", "").await;
    let approval = fixture
        .send(fixture.request(1, "refund", &json!({})))
        .await
        .approval_id;
    for user in ["org/acme/operator/olga", "org/acme/agent/bot-1"] {
        let error = fixture.get(user, by_approval(&approval)).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{user}");
    }
    for request in [by_approval(&approval), fixture.whole_session()] {
        let response = fixture.get("org/globex/admin/gus", request).await.unwrap();
        assert_eq!(response, admin::ArgumentsGetResponse::default());
    }
    let users = ["org/acme/approver/ada", AUDITOR, ADMIN, "cluster/auditor/ayo"];
    for user in users {
        assert_eq!(
            fixture
                .get(user, by_approval(&approval))
                .await
                .unwrap()
                .calls
                .len(),
            1
        );
    }
    let detail = format!("session/{} calls 1", fixture.session);
    let expected = users.map(|user| [user.to_owned(), detail.clone()]);
    assert_eq!(fixture.entries("arguments_viewed").await, expected);

    let too_many = admin::ArgumentsGetRequest {
        call_numbers: (1..=201).collect(),
        ..fixture.whole_session()
    };
    for (request, field) in [
        (too_many, "call_numbers"),
        (admin::ArgumentsGetRequest::default(), "session_id"),
    ] {
        let error = fixture.get(AUDITOR, request).await.unwrap_err();
        assert!(error.message().contains(field), "{error:?}");
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_session_is_listed_in_pages() {
    let fixture = Fixture::start("", "audit.record_arguments = 'all'").await;
    let mut agent = fixture.node.agent().await.unwrap();
    for number in 1..=201 {
        let request = fixture.request(number, "search", &json!({ "page": number }));
        agent.pre_exec(request).await.unwrap();
    }
    let mut request = fixture.whole_session();
    for (count, next) in [(200, 200), (1, 0)] {
        let page = fixture.get(AUDITOR, request.clone()).await.unwrap();
        assert_eq!((page.calls.len(), page.next_after_call_number), (count, next));
        request.after_call_number = next;
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_applies_to_its_scope_and_is_not_undone_by_a_retry_or_a_decision() {
    let fixture = Fixture::start("", "audit.record_arguments = 'all'").await;
    let session = format!("session/{}", fixture.session);
    let refund = fixture.request(1, "refund", &json!({ "amount": 1250 }));
    let approval = fixture.send(refund.clone()).await.approval_id;
    for (user, scope, code) in [
        ("org/acme/operator/olga", "org/acme", Code::PermissionDenied),
        (AUDITOR, "org/acme", Code::PermissionDenied),
        (ADMIN, "global", Code::PermissionDenied),
        ("org/globex/admin/gus", "org/acme", Code::PermissionDenied),
        ("org/globex/admin/gus", session.as_str(), Code::NotFound),
        (ADMIN, "org/acme/guard/team", Code::InvalidArgument),
    ] {
        assert_eq!(
            fixture.erase(user, scope, 0).await.unwrap_err().code(),
            code,
            "{user} {scope}"
        );
    }
    for (scope, age) in [("org/globex", 0), ("org/acme/agent/bot-2", 0), ("global", 3_600)] {
        assert_eq!(fixture.erase("cluster/admin/root", scope, age).await.unwrap(), 0);
    }
    assert_eq!(fixture.recorded().await.len(), 1);

    for (number, scope) in (2..).zip([session.as_str(), "org/acme/agent/bot-1", "org/acme"]) {
        let search = fixture.request(number, "search", &json!({ "page": number }));
        fixture.send(search.clone()).await;
        let recorded = u64::try_from(fixture.recorded().await.len()).unwrap();
        assert!(recorded > 0, "a call after an erasure should be recorded");
        assert_eq!(fixture.erase(ADMIN, scope, 0).await.unwrap(), recorded);
        fixture.send(search).await;
        fixture.send(refund.clone()).await;
        assert_eq!(fixture.recorded().await, [], "{scope}");
    }
    let mut approver = ApprovalsClient::new(fixture.node.connect("org/acme/approver/ada").await.unwrap());
    approve(&mut approver, &approval).await;
    assert_eq!(fixture.recorded().await, []);
    let expected = [ADMIN.to_owned(), format!("{session} older_than_seconds 0")];
    assert!(fixture.entries("arguments_erased").await.contains(&expected));
    fixture.node.stop().await;
}
