//! Checks that one tenant's resources have no effect on the lists that another tenant sees.
//!
//! The test reads every list as the organization `globex`, creates resources in the organization
//! `acme`, and reads the lists again. Neither the rows nor the page tokens may change.

use haltgate_protocol::admin::budget::set_request;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use haltgate_protocol::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_protocol::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use haltgate_protocol::proto::haltgate::admin::v1::sessions_client::SessionsClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;

use super::populate_acme;
use crate::fixture::{TestNode, call};

/// Fetches a list with one row per page, and formats every page together with its page token.
/// `$rows` is the name of the response field that contains the rows.
macro_rules! pages {
    ($client:expr, $request:expr, $rows:ident) => {{
        let (mut client, mut request, mut output) = ($client, $request, String::new());
        loop {
            let page = client.list(request.clone()).await.unwrap().into_inner();
            output += &format!("{:?} {:?}\n", page.$rows, page.next_page_token);
            if page.next_page_token.is_empty() {
                break output;
            }
            (request.page_size, request.page_token) = (1, page.next_page_token);
        }
    }};
}

/// Returns the name and formatted contents of every list that users of `globex` can read.
async fn all_lists(node: &TestNode) -> Vec<(&'static str, String)> {
    let admin = node.connect("org/globex/admin/ann").await.unwrap();
    let approver = node.connect("org/globex/approver/ada").await.unwrap();
    let auditor = node.connect("org/globex/auditor/aki").await.unwrap();
    let mut entries = AuditClient::new(auditor)
        .stream(audit::AuditStreamRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut audit_log = String::new();
    while let Some(message) = entries.message().await.unwrap() {
        // Ignore the seals, because entries are signed asynchronously.
        if let Some(audit::audit_stream_response::Item::Entry(entry)) = message.item {
            audit_log += &format!("{entry:?}\n");
        }
    }
    let sessions = admin::SessionsListRequest {
        scope: "org/globex".to_owned(),
        page_size: 1,
        ..Default::default()
    };
    let budgets = admin::BudgetsListRequest {
        page_size: 1,
        ..Default::default()
    };
    let guards = admin::GuardsListRequest {
        page_size: 1,
        ..Default::default()
    };
    let halts = admin::HaltsListRequest {
        page_size: 1,
        ..Default::default()
    };
    let identities = admin::IdentitiesListRequest {
        page_size: 1,
        ..Default::default()
    };
    let keys = admin::CredentialsListRequest {
        page_size: 1,
        ..Default::default()
    };
    let approvals = admin::ApprovalsListRequest {
        all: true,
        page_size: 1,
        ..Default::default()
    };
    vec![
        ("audit", audit_log),
        (
            "sessions",
            pages!(SessionsClient::new(admin.clone()), sessions, sessions),
        ),
        (
            "budgets",
            pages!(BudgetsClient::new(admin.clone()), budgets, budgets),
        ),
        ("guards", pages!(GuardsClient::new(admin.clone()), guards, guards)),
        ("halts", pages!(HaltsClient::new(admin.clone()), halts, halts)),
        (
            "identities",
            pages!(IdentitiesClient::new(admin.clone()), identities, identities),
        ),
        ("keys", pages!(CredentialsClient::new(admin), keys, credentials)),
        (
            "approvals",
            pages!(ApprovalsClient::new(approver), approvals, approvals),
        ),
    ]
}

/// Removes log indexes, which are cluster-wide and advance with every tenant's writes.
fn without_log_indexes(text: &str) -> String {
    let parts = text.split("log_index: ");
    parts
        .map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()))
        .collect()
}

/// Creates two resources of every kind in `globex`, so that each list has several pages.
async fn populate_globex(node: &TestNode) {
    let root = node.connect("cluster/admin/root").await.unwrap();
    let org_admin = node.connect("org/globex/admin/ann").await.unwrap();
    let mut agent = ShackleDaemonClient::new(node.connect("org/globex/agent/bot-1").await.unwrap());
    // This guard (a set of limits and rules) makes every call create an approval request.
    let require_approval = shackle::GuardConfig {
        hitl_mode: Some(shackle::HitlMode::HitlAlways.into()),
        budget_usd: Some(1.0),
        pause_scope: Some(shackle::PauseScope::Call.into()),
        ..Default::default()
    };
    for scope in ["org/globex", "org/globex/guard/team"] {
        let request_id = scope.replace('/', "-");
        let fund = set_request(
            format!("fund-{request_id}"),
            &format!("org/globex/budget/{request_id}"),
            "5",
        );
        BudgetsClient::new(root.clone()).set(fund).await.unwrap();
        let put = admin::GuardsPutRequest {
            request_id,
            scope: scope.to_owned(),
            config: Some(require_approval.clone()),
            ..Default::default()
        };
        GuardsClient::new(root.clone()).put(put).await.unwrap();
    }
    for number in 1..=2 {
        let register = shackle::RegisterRequest {
            agent_id: "bot-1".to_owned(),
            ..Default::default()
        };
        let session = agent.register(register).await.unwrap().into_inner().session_id;
        let pending = agent.pre_exec(call(&session, 1)).await.unwrap().into_inner();
        assert_eq!(pending.verdict(), shackle::Verdict::Hitl, "{pending:?}");
        let engage = admin::HaltsEngageRequest {
            request_id: format!("stop-{number}"),
            // Halt and revoke other agents, so that `bot-1` can continue to make calls.
            scope: format!("org/globex/agent/bot-{}", 5 + number),
            reason: "looking".to_owned(),
            ..Default::default()
        };
        HaltsClient::new(org_admin.clone()).engage(engage).await.unwrap();
        let revoke = admin::IdentitiesRevokeRequest {
            request_id: format!("revoke-{number}"),
            identity: format!("org/globex/agent/bot-{}", 7 + number),
            reason: "looking".to_owned(),
            ..Default::default()
        };
        IdentitiesClient::new(org_admin.clone())
            .revoke(revoke)
            .await
            .unwrap();
        let issue = admin::CredentialsIssueRequest {
            request_id: format!("key-{number}"),
            identity: "org/globex/agent/bot-1".to_owned(),
            ttl_seconds: 3_600,
            ..Default::default()
        };
        CredentialsClient::new(org_admin.clone())
            .issue(issue)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_are_unaffected_by_other_tenants() {
    let node = TestNode::start("").await.unwrap();
    populate_globex(&node).await;
    let approver = node.connect("org/globex/approver/ada").await.unwrap();
    let mut watched = ApprovalsClient::new(approver)
        .watch(admin::ApprovalsWatchRequest {})
        .await
        .unwrap()
        .into_inner();
    let before = all_lists(&node).await;
    populate_acme(&node).await.unwrap();
    for ((list, before), (_, after)) in before.into_iter().zip(all_lists(&node).await) {
        assert!(before.lines().count() >= 2, "{list}: {before}");
        assert_eq!(
            without_log_indexes(&before),
            without_log_indexes(&after),
            "{list}"
        );
    }
    // The watch delivers the two existing approvals and then the new one, with none from `acme`.
    let mut agent = ShackleDaemonClient::new(node.connect("org/globex/agent/bot-1").await.unwrap());
    let register = shackle::RegisterRequest {
        agent_id: "bot-1".to_owned(),
        ..Default::default()
    };
    let session = agent.register(register).await.unwrap().into_inner().session_id;
    let pending = agent.pre_exec(call(&session, 1)).await.unwrap().into_inner();
    let mut seen = Vec::new();
    while !seen.contains(&pending.approval_id) {
        let event = watched.message().await.unwrap().unwrap();
        seen.extend(event.approval.map(|approval| approval.approval_id));
    }
    assert_eq!(seen.len(), 3, "{seen:?}");
    node.stop().await;
}
