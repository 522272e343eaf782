//! Tests of the RPCs that search the audit log.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::{Duration, Instant};

use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use tonic::Code;
use tonic::transport::Channel;

use crate::fixture::{TestNode, call};

const NAME: &str = "ticket-4707";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a request until the index is not behind, and returns the response.
macro_rules! when_indexed {
    ($client:expr, $method:ident, $request:expr) => {{
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = $client.$method($request.clone()).await.unwrap().into_inner();
            if response.indexed_sequence >= response.head_sequence {
                break response;
            }
            assert!(Instant::now() < deadline, "{response:?}");
            tokio::task::yield_now().await;
        }
    }};
}

async fn connect(node: &TestNode, identity: &str) -> AuditClient<Channel> {
    AuditClient::new(node.connect(identity).await.unwrap())
}

async fn register(agent: &mut ShackleDaemonClient<Channel>, name: &str) -> String {
    let request = shackle::RegisterRequest {
        session_key: name.to_owned(),
        ..Default::default()
    };
    agent.register(request).await.unwrap().into_inner().session_id
}

fn by_session(session: &str) -> audit::AuditSearchRequest {
    audit::AuditSearchRequest {
        session: session.to_owned(),
        oldest_first: true,
        ..Default::default()
    }
}

/// Runs and ends the session [`NAME`], which makes a model call, a call that exceeds the budget and
/// a call that needs approval. Returns the session's ID.
async fn run_session(node: &TestNode) -> String {
    let mut agent = node.agent().await.unwrap();
    node.fund_and_register(&mut agent).await.unwrap();
    let session = register(&mut agent, NAME).await;
    let model_call = shackle::PreExecRequest {
        session_id: session.clone(),
        call_number: 1,
        nonce: 1,
        model: "gpt-5".to_owned(),
        model_call: Some(shackle::ModelCall {
            input_tokens: 200,
            max_output_tokens: 100,
            ..Default::default()
        }),
        ..Default::default()
    };
    agent.pre_exec(model_call).await.unwrap();
    for (partial, cost) in [(true, 30), (false, 12)] {
        let report = shackle::PostExecNotification {
            session_id: session.clone(),
            call_number: 1,
            request_id: format!("report-{cost}"),
            actual_cost_nanos: Some(cost),
            tokens_in: 100,
            tokens_out: 7,
            duration_ms: 850,
            success: true,
            partial,
            ..Default::default()
        };
        agent.post_exec(report).await.unwrap();
    }
    let expensive = shackle::PreExecRequest {
        estimated_cost_usd: 100.0,
        ..call(&session, 2)
    };
    agent.pre_exec(expensive).await.unwrap();

    let put = admin::GuardsPutRequest {
        request_id: "guard".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(shackle::GuardConfig {
            hitl_mode: Some(shackle::HitlMode::HitlAlways.into()),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut guards = GuardsClient::new(node.connect("cluster/admin/root").await.unwrap());
    guards.put(put).await.unwrap();
    let approval_id = agent
        .pre_exec(call(&session, 3))
        .await
        .unwrap()
        .into_inner()
        .approval_id;
    let mut approvals = ApprovalsClient::new(node.connect("org/acme/approver/ada").await.unwrap());
    let get = admin::ApprovalsGetRequest {
        approval_id: approval_id.clone(),
        ..Default::default()
    };
    let shown = approvals.get(get).await.unwrap().into_inner().approval.unwrap();
    let decide = admin::ApprovalsDecideRequest {
        request_id: "decide".to_owned(),
        approval_id: approval_id.clone(),
        decision: admin::ApprovalDecision::Approve.into(),
        info_digest: shown.info_digest,
        ..Default::default()
    };
    approvals.decide(decide).await.unwrap();
    let approved = shackle::PreExecRequest {
        approval_id,
        ..call(&session, 3)
    };
    agent.pre_exec(approved).await.unwrap();
    let end = shackle::EndSessionRequest {
        session_id: session.clone(),
        ..Default::default()
    };
    agent.end_session(end).await.unwrap();
    session
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_session_is_found_by_name_with_its_timeline() {
    let node = TestNode::start("").await.unwrap();
    let session = run_session(&node).await;
    let mut operator = connect(&node, "org/acme/operator/oli").await;

    let request = audit::AuditSearchRequest {
        kind: "verdict".to_owned(),
        ..by_session(NAME)
    };
    let hits = when_indexed!(operator, search, request).hits;
    let verdicts = hits
        .iter()
        .map(|hit| hit.entry.as_ref().unwrap().verdict().as_str_name());
    assert_eq!(Vec::from_iter(verdicts), ["ALLOW", "DENY", "HITL", "ALLOW"]);
    assert!(hits.iter().all(|hit| hit.session_name == NAME));
    let [model, denied, asked, approved] = hits.try_into().unwrap();
    assert!(model.model_call && model.model == "gpt-5" && model.success == Some(true));
    assert_eq!((model.cost_nanos, model.duration_ms), (Some(42), Some(850)));
    assert_eq!((model.input_tokens, model.output_tokens), (Some(200), Some(14)));
    assert_eq!((denied.cost_nanos, asked.cost_nanos), (None, None));
    assert_eq!([asked.approver, approved.approver], ["org/acme/approver/ada"; 2]);

    let request = audit::AuditFindSessionsRequest {
        query: "ticket-47".to_owned(),
        ..Default::default()
    };
    let [found] = when_indexed!(operator, find_sessions, request)
        .sessions
        .try_into()
        .unwrap();
    assert_eq!((found.session_id, found.name), (session, NAME.to_owned()));
    assert_eq!((found.ended, found.allowed, found.denied), (true, 2, 1));

    let counted = when_indexed!(
        operator,
        count_denials,
        audit::AuditCountDenialsRequest::default()
    );
    let expected = audit::DenialCount {
        reason: denied.entry.unwrap().reason,
        count: 1,
        ..Default::default()
    };
    assert_eq!(counted.reasons, [expected]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_find_only_what_their_role_and_organization_permit() {
    let node = TestNode::start("").await.unwrap();
    let session = run_session(&node).await;
    let budget_changes = audit::AuditSearchRequest {
        kind: "budget_set".to_owned(),
        ..Default::default()
    };
    for (identity, hits, sessions_only) in [
        ("org/acme/auditor/aki", 1, false),
        ("cluster/admin/root", 1, false),
        ("org/acme/admin/ann", 0, true),
        ("cluster/operator/oli", 0, true),
        ("org/globex/auditor/aki", 0, false),
    ] {
        let mut client = connect(&node, identity).await;
        let response = when_indexed!(client, search, budget_changes);
        assert_eq!(
            (response.hits.len(), response.sessions_only),
            (hits, sessions_only),
            "{identity}"
        );
    }

    let mut other = connect(&node, "org/globex/auditor/aki").await;
    for request in [by_session(""), by_session(NAME), by_session(&session)] {
        assert_eq!(when_indexed!(other, search, request).hits, []);
    }
    for query in ["", NAME, &session] {
        let request = audit::AuditFindSessionsRequest {
            query: query.to_owned(),
            ..Default::default()
        };
        assert_eq!(when_indexed!(other, find_sessions, request).sessions, []);
    }
    assert_eq!(
        when_indexed!(other, count_denials, audit::AuditCountDenialsRequest::default()).total,
        0
    );
    let search = audit::AuditSearchRequest {
        organization_id: "acme".to_owned(),
        ..Default::default()
    };
    let find = audit::AuditFindSessionsRequest {
        organization_id: "acme".to_owned(),
        ..Default::default()
    };
    let count = audit::AuditCountDenialsRequest {
        scope: "org/acme/agent/bot-1".to_owned(),
        ..Default::default()
    };
    let mut agent = connect(&node, "org/acme/agent/bot-1").await;
    for error in [
        other.search(search).await.unwrap_err(),
        other.find_sessions(find).await.unwrap_err(),
        other.count_denials(count).await.unwrap_err(),
        agent.search(by_session(NAME)).await.unwrap_err(),
    ] {
        assert_eq!(error.code(), Code::PermissionDenied);
    }

    // A session whose name is the ID of another session does not appear in that session's results.
    register(&mut node.agent().await.unwrap(), &session).await;
    let mut auditor = connect(&node, "cluster/auditor/ayo").await;
    let hits = when_indexed!(auditor, search, by_session(&session)).hits;
    assert!(!hits.is_empty() && hits.iter().all(|hit| hit.session_name == NAME));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verdicts_continue_while_the_index_cannot_be_written() {
    let node = TestNode::start("").await.unwrap();
    let mut agent = node.agent().await.unwrap();
    let session = node.fund_and_register(&mut agent).await.unwrap();
    let mut auditor = connect(&node, "cluster/auditor/ayo").await;
    when_indexed!(auditor, search, by_session(&session));
    // The indexer is now idle. A file in place of its directory prevents a rebuild.
    let directory = node.dir.join("data/search");
    while std::fs::write(&directory, "").is_err() {
        let _may_fail = std::fs::remove_dir_all(&directory);
    }

    let verdict = agent.pre_exec(call(&session, 1)).await.unwrap().into_inner();
    assert_eq!(verdict.verdict(), shackle::Verdict::Allow);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = auditor.search(by_session(&session)).await.unwrap().into_inner();
        if !response.index_problem.is_empty() && response.indexed_sequence < response.head_sequence {
            break;
        }
        assert!(Instant::now() < deadline, "{response:?}");
    }
    let metrics = node.http_get("/metrics").unwrap();
    assert!(metrics.contains("\nhaltgate_audit_index_lag_entries "));
    assert!(!metrics.contains("\nhaltgate_audit_index_lag_entries 0\n"));

    std::fs::remove_file(&directory).unwrap();
    assert_eq!(when_indexed!(auditor, search, by_session(&session)).hits.len(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_filter_is_named() {
    let node = TestNode::start("").await.unwrap();
    let mut auditor = connect(&node, "cluster/auditor/ayo").await;
    type Change = fn(&mut audit::AuditSearchRequest);
    let cases: [(&str, Change); 8] = [
        ("since_ns", |request| request.since_ns = -1),
        ("until_ns", |request| {
            (request.since_ns, request.until_ns) = (5, 5)
        }),
        ("agent_id", |request| request.agent_id = "a/b".to_owned()),
        ("session", |request| request.session = "a b".to_owned()),
        ("model", |request| request.model = "m".repeat(257)),
        ("verdict", |request| request.verdict = 9),
        ("kind", |request| request.kind = "verdicts".to_owned()),
        ("page_token", |request| request.page_token = "next".to_owned()),
    ];
    for (field, change) in cases {
        let mut request = audit::AuditSearchRequest::default();
        change(&mut request);
        let status = auditor.search(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(haltgate_client::error_detail(&status).unwrap().field, field);
    }
    node.stop().await;
}
