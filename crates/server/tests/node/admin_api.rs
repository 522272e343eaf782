//! Tests of the HTTP admin API and of service tokens (docs/reference/admin-api.md).

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use haltgate_decision::identity::{Identity, Role};
use haltgate_protocol::rpc::Rpc;
use haltgate_server::auth::rbac::{Target, permits};
use serde_json::{Value, json};

use crate::console::{Browser, get, login_link, request};
use crate::fixture::TestNode;
use crate::http_api::{CALLS, Caller, send_json};

const ROOT: &str = "cluster/admin/root";
const JSON: &str = "Content-Type: application/json\r\n";

/// Sends a request. `caller` is a bearer credential, or an identity for a new client certificate.
pub async fn send(node: &TestNode, caller: &str, path: &str, body: Value) -> (u16, Value) {
    let (certificate, headers) = match caller.starts_with("hg_") {
        true => (None, format!("Authorization: Bearer {caller}\r\n")),
        false => (Some(node.authority.issue(caller).unwrap()), JSON.to_owned()),
    };
    let client = Browser {
        certificate: certificate.as_ref(),
        cookie: "",
    };
    let page = request(
        node,
        client,
        &format!("POST /v1/admin/{path}"),
        &headers,
        &body.to_string(),
    )
    .await;
    (page.status, serde_json::from_str(&page.text).unwrap())
}

async fn expect(status: u16, node: &TestNode, caller: &str, path: &str, body: Value) -> Value {
    let (actual, response) = send(node, caller, path, body).await;
    assert_eq!(actual, status, "{caller} {path}: {response}");
    response
}

/// Issues a token named `bot` with the given options.
async fn issue(node: &TestNode, issuer: &str, mut options: Value) -> String {
    let fields = options.as_object_mut().unwrap();
    fields.insert("name".to_owned(), json!("bot"));
    fields.insert("ttl_seconds".to_owned(), json!(3_600));
    let issued = expect(200, node, issuer, "tokens/issue", options).await;
    issued.get("token").unwrap().as_str().unwrap().to_owned()
}

fn revocation(token: &str) -> Value {
    json!({ "token_id": token.split('_').nth(2), "reason": "test" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_creates_a_tenant_and_another_halts_it() {
    let node = TestNode::start("").await.unwrap();
    let billing = issue(&node, ROOT, json!({ "allow_api_keys": true })).await;
    let budget = json!({ "budget": "org/acme/budget/total", "settings": { "amount": "5" } });
    expect(200, &node, &billing, "budgets/set", budget).await;
    let key = json!({ "identity": "org/acme/agent/bot-1", "ttl_seconds": 3_600 });
    let key = expect(200, &node, &billing, "credentials/issue", key).await;
    let key = key["key"].as_str().unwrap();
    let call = async |key: &str, id: &str| {
        let body = json!({ "session_key": "run", "tool": id, "params": {} }).to_string();
        send_json(
            &node,
            Caller {
                key,
                id,
                certificate: None,
            },
            "POST",
            CALLS,
            &body,
        )
        .await
    };
    assert_eq!(call(key, "first").await.1["verdict"], "ALLOW");
    let pager = issue(&node, ROOT, json!({ "halts_only": true })).await;
    expect(
        200,
        &node,
        &pager,
        "halts/engage",
        json!({ "scope": "global", "reason": "test" }),
    )
    .await;
    assert_eq!(call(key, "second").await.1["verdict"], "DENY");

    // Changing the prefix does not turn one kind of credential into the other.
    assert_eq!(call(&billing.replacen("hg_svc_", "hg_", 1), "third").await.0, 401);
    let wrong_secret = format!("{}{}", &billing[..30], "a".repeat(43));
    for credential in [key.to_owned(), key.replacen("hg_", "hg_svc_", 1), wrong_secret] {
        expect(401, &node, &credential, "halts/list", json!({})).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_is_documented_and_enforces_token_limits() {
    let node = TestNode::start("").await.unwrap();
    let pager = issue(&node, ROOT, json!({ "role": "admin", "halts_only": true })).await;
    let admin = issue(&node, ROOT, json!({ "role": "admin" })).await;
    let document = haltgate_http_api::openapi_document();
    let denied = [
        Rpc::AccountGet,
        Rpc::AccountIssueKey,
        Rpc::AccountRevokeKey,
        Rpc::AccountSignOut,
        Rpc::ApprovalsDecide,
        Rpc::TokensIssue,
        Rpc::IssuersSet,
        Rpc::CredentialsIssue,
        Rpc::CredentialsOpenConsole,
        Rpc::CredentialsLeaveConsole,
    ];
    for (rpc, path) in haltgate_http_api::admin::endpoints() {
        assert_ne!(
            document["paths"][&path]["post"]["description"].as_str().unwrap(),
            ""
        );
        let path = path.strip_prefix("/v1/admin/").unwrap();
        // An authorized request fails only because of its unknown field.
        for (token, is_permitted) in [
            (&pager, rpc == Rpc::HaltsEngage),
            (&admin, !denied.contains(&rpc)),
        ] {
            expect(
                if is_permitted { 400 } else { 403 },
                &node,
                token,
                path,
                json!({ "typo": 1 }),
            )
            .await;
        }
    }
    expect(404, &node, &admin, "cluster/backup", json!({})).await;
    let invalid = expect(
        400,
        &node,
        &admin,
        "guards/put",
        json!({ "config": { "budget_usd": [] } }),
    )
    .await;
    assert_eq!(invalid["field"], "config.budget_usd");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_never_exceeds_its_issuer() {
    let node = TestNode::start("").await.unwrap();
    let can_call = |user: &str, rpc| permits(&Identity::parse_user(user).unwrap(), rpc, Target::CheckedLater);
    for prefix in ["cluster", "org/acme"] {
        let user = |role: Role| format!("{prefix}/{}/ada", role.as_str());
        let roles = [Role::Approver, Role::Operator, Role::Auditor, Role::Admin];
        for issuer in roles.map(user) {
            for role in roles {
                let exceeds = Rpc::ALL
                    .iter()
                    .any(|rpc| can_call(&user(role), *rpc) && !can_call(&issuer, *rpc));
                let body = json!({ "name": "bot", "role": role.as_str(), "ttl_seconds": 3_600 });
                expect(
                    if exceeds { 403 } else { 200 },
                    &node,
                    &issuer,
                    "tokens/issue",
                    body,
                )
                .await;
            }
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detector_can_only_stop_its_own_organization() {
    let node = TestNode::start("").await.unwrap();
    let request =
        json!({ "name": "bot", "role": "detector", "organization_id": "acme", "ttl_seconds": 3_600 });
    // An organization's admin cannot read the audit log, so the token would exceed its issuer.
    expect(403, &node, "org/acme/admin/ann", "tokens/issue", request.clone()).await;
    let detector = issue(&node, ROOT, request).await;
    for (scope, status) in [("global", 403), ("org/globex", 403), ("org/acme", 200)] {
        let report = json!({ "scope": scope, "severity": "SEVERITY_HIGH", "reason": "test" });
        expect(status, &node, &detector, "detectors/report", report).await;
        expect(
            status,
            &node,
            &detector,
            "detectors/get-integrity",
            json!({ "scope": scope }),
        )
        .await;
    }
    let release = json!({ "scope": "org/acme", "justification": "test" });
    expect(403, &node, &detector, "halts/release", release).await;
    for (scope, integrity) in [
        ("org/acme/agent/a", "INTEGRITY_VIOLATED"),
        ("org/globex", "INTEGRITY_VALID"),
    ] {
        let response = expect(
            200,
            &node,
            ROOT,
            "detectors/get-integrity",
            json!({ "scope": scope }),
        )
        .await;
        assert_eq!(response["integrity"], integrity);
    }

    let requirement = json!({ "detector": "bot", "scope": "org/globex", "period_seconds": 3_600 });
    expect(
        403,
        &node,
        "org/acme/admin/ann",
        "detectors/require",
        requirement.clone(),
    )
    .await;
    expect(200, &node, ROOT, "detectors/require", requirement).await;
    let listed = expect(200, &node, &detector, "detectors/list", json!({})).await;
    assert_eq!(listed["requirements"], json!([]));
    let checked_in = expect(200, &node, &detector, "detectors/check-in", json!({})).await;
    assert_eq!(checked_in["period_seconds"], 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_detector_severity_is_rejected_and_writes_nothing() {
    let node = TestNode::start("").await.unwrap();
    let detector = issue(
        &node,
        ROOT,
        json!({ "role": "detector", "organization_id": "acme" }),
    )
    .await;
    let before = node.last_log_index().await.unwrap();
    for severity in [
        json!("SEVERITY_EXTREME"),
        json!(99),
        json!("SEVERITY_UNSPECIFIED"),
    ] {
        let report = json!({ "scope": "org/acme", "severity": severity, "reason": "test" });
        let problem = expect(400, &node, &detector, "detectors/report", report).await;
        assert_eq!(problem["field"], "severity", "{severity}: {problem}");
    }
    assert_eq!(node.last_log_index().await.unwrap(), before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_isolated_between_tenants() {
    let node = TestNode::start("").await.unwrap();
    let global = issue(&node, ROOT, json!({})).await;
    let acme = issue(&node, ROOT, json!({ "organization_id": "acme" })).await;
    for (scope, status) in [("global", 403), ("org/globex", 403), ("org/acme", 200)] {
        expect(
            status,
            &node,
            &acme,
            "halts/engage",
            json!({ "scope": scope, "reason": "test" }),
        )
        .await;
    }
    let outsider = "org/globex/admin/eve";
    let foreign = json!({ "name": "bot", "organization_id": "acme", "ttl_seconds": 3_600 });
    expect(403, &node, outsider, "tokens/issue", foreign).await;
    for token in [&global, &acme] {
        expect(404, &node, outsider, "tokens/revoke", revocation(token)).await;
    }
    // A tenant's user with the issuer's name cannot create a token with the same identity.
    let mut identities = Vec::new();
    for issuer in ["cluster/operator/sam", "org/initech/operator/sam"] {
        let request = json!({ "name": "bot", "organization_id": "initech", "ttl_seconds": 3_600 });
        let issued = expect(200, &node, issuer, "tokens/issue", request).await;
        identities.push(issued["identity"].clone());
    }
    assert_eq!(
        identities,
        [
            "org/initech/operator/sam:cluster:bot",
            "org/initech/operator/sam:bot"
        ]
    );
    let operator = "org/acme/operator/olga";
    expect(403, &node, operator, "tokens/revoke", revocation(&acme)).await;
    expect(
        403,
        &node,
        "org/acme/admin/ann",
        "tokens/revoke",
        revocation(&acme),
    )
    .await;
    let as_key = json!({ "key_id": acme.split('_').nth(2), "reason": "test" });
    expect(404, &node, operator, "credentials/revoke", as_key).await;
    for (user, count) in [(outsider, 0), (operator, 1), (ROOT, 4)] {
        let listed = expect(200, &node, user, "tokens/list", json!({ "page_token": "/0" })).await;
        assert_eq!(listed["tokens"].as_array().unwrap().len(), count, "{user}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_counts_as_its_issuer_and_is_revoked_with_it() {
    let node = TestNode::start("").await.unwrap();
    let ada = "cluster/admin/ada";
    let first = issue(&node, ada, json!({ "role": "admin" })).await;
    let second = issue(&node, ada, json!({ "role": "admin" })).await;
    let halt = json!({ "scope": "global", "reason": "test", "two_person": true });
    expect(200, &node, ROOT, "halts/engage", halt).await;
    let needs_second = async |caller: &str| {
        let release = json!({ "scope": "global", "justification": "test" });
        expect(200, &node, caller, "halts/release", release).await["needs_second_approver"] == true
    };
    for caller in [ada, second.as_str(), first.as_str()] {
        assert!(needs_second(caller).await);
    }
    // Revoking a token cancels its request.
    expect(200, &node, ada, "tokens/revoke", revocation(&first)).await;
    expect(401, &node, &first, "halts/list", json!({})).await;
    assert!(needs_second(ROOT).await);
    assert!(!needs_second(&second).await);

    expect(
        200,
        &node,
        ROOT,
        "identities/revoke",
        json!({ "identity": ada, "reason": "test" }),
    )
    .await;
    expect(
        200,
        &node,
        ROOT,
        "identities/reinstate",
        json!({ "identity": ada, "justification": "test" }),
    )
    .await;
    let same_name = issue(&node, ada, json!({ "role": "admin" })).await;
    for (token, status) in [(&first, 401), (&second, 401), (&same_name, 200)] {
        expect(status, &node, token, "halts/list", json!({})).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_api_rejects_cross_site_requests() {
    let node = TestNode::start("").await.unwrap();
    let link = login_link(&node.connect(ROOT).await.unwrap()).await;
    let signed_in = get(&node, Browser::default(), &link).await;
    let (cookie, _) = signed_in.header("set-cookie").split_once(';').unwrap();
    let root = node.authority.issue(ROOT).unwrap();
    let with_origin = format!("{JSON}Origin: https://example.org\r\n");
    for (certificate, headers, status) in [
        (None, JSON, 401),
        (Some(&root), "", 400),
        (Some(&root), "Content-Type: text/plain; application/json\r\n", 400),
        (Some(&root), with_origin.as_str(), 403),
        (Some(&root), JSON, 200),
    ] {
        let page = request(
            &node,
            Browser { certificate, cookie },
            "POST /v1/admin/halts/list",
            headers,
            "{}",
        )
        .await;
        assert_eq!(page.status, status, "{headers}: {}", page.text);
    }
    node.stop().await;
}
