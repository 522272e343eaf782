//! Tests of signed commands. A cluster can require that users sign administrative commands with the
//! key of their certificate (section 23 of `docs/internals/specification.md`).
//!
//! The commands are sent through the console and through a client that builds the signatures from
//! the specification, without the client library.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::{SystemTime, UNIX_EPOCH};

use base64ct::{Base64, Encoding as _};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use haltgate_wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_wire::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use haltgate_wire::proto::haltgate::admin::v1::tokens_client::TokensClient;
use haltgate_wire::proto::haltgate::audit::v1 as audit;
use haltgate_wire::proto::haltgate::audit::v1::audit_client::AuditClient;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::json;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use crate::admin_api::send;
use crate::console::{Browser, get, post};
use crate::fixture::{CertifiedKey, TestNode};

const ROOT: &str = "cluster/admin/root";
const KILL_SWITCH_PAGE: &str = "/console/stop";

/// Signs `command` as the root admin and attaches the signature to the request.
///
/// `command` is the text form of `message`, with one `name value` line for each field. The header
/// contains the signing time as eight big-endian bytes, followed by the signature.
fn signed<M>(message: M, root: &CertifiedKey, cluster: &str, command: &str) -> Request<M> {
    let at = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap();
    let text = format!("haltgate command v1\ncluster {cluster}\nby {ROOT}\nat {at}\n{command}");
    let signature = KeyPair::from_pem(&root.key)
        .unwrap()
        .sign(text.as_bytes())
        .unwrap();
    let header = MetadataValue::from_bytes(&[&at.to_be_bytes()[..], &signature].concat());
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert_bin("haltgate-signature-bin", header);
    request
}

/// Starts a node that requires signed commands from everyone except the approvers of `globex`.
/// Returns the node, the root admin's certificate and the cluster ID.
async fn start_with_signing_required() -> (TestNode, CertifiedKey, String) {
    let node = TestNode::start("").await.unwrap();
    let root = node.authority.issue(ROOT).unwrap();
    let mut identities = IdentitiesClient::new(node.connect_with(Some(&root)).await.unwrap());
    let current = identities
        .get_authorities(admin::IdentitiesGetAuthoritiesRequest {})
        .await
        .unwrap()
        .into_inner();
    let authorities = admin::Authorities {
        require_signed_commands: true,
        signing_exempt: vec!["org/globex/approver/*".to_owned()],
        ..current.authorities.unwrap()
    };
    let command = format!(
        "command set_authorities\nrequest a\nreason so\ntrust_domain haltgate\nauthority {}\nrequire_signed_commands true\n\
         signing_exempt org/globex/approver/*\n",
        Base64::encode_string(authorities.certificates.first().unwrap())
    );
    let set = admin::IdentitiesSetAuthoritiesRequest {
        request_id: "a".to_owned(),
        authorities: Some(authorities),
        justification: "so".to_owned(),
    };
    identities
        .set_authorities(signed(set, &root, &current.cluster_id, &command))
        .await
        .unwrap();
    (node, root, current.cluster_id)
}

/// Engages the kill switch for the organization `acme` with an unsigned request.
async fn engage(node: &TestNode) {
    let engage = admin::HaltsEngageRequest {
        request_id: "e".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "test".to_owned(),
        ..Default::default()
    };
    HaltsClient::new(node.connect(ROOT).await.unwrap())
        .engage(engage)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engaging_needs_no_signature_but_releasing_does() {
    let (node, root, cluster) = start_with_signing_required().await;
    engage(&node).await;
    let mut halts = HaltsClient::new(node.connect_with(Some(&root)).await.unwrap());
    let release = admin::HaltsReleaseRequest {
        request_id: "r".to_owned(),
        scope: "org/acme".to_owned(),
        justification: "100% over".to_owned(),
        incident_id: String::new(),
        owner: String::new(),
    };
    let rejected = halts.release(release.clone()).await.unwrap_err();
    assert!(
        rejected.code() == Code::PermissionDenied && rejected.message().contains("require_signed_commands"),
        "{rejected}"
    );
    // In the signed text, `%` is escaped as `%25`.
    let command = "command release\nrequest r\nreason 100%25 over\nscope org/acme\n";
    halts
        .release(signed(release, &root, &cluster, command))
        .await
        .unwrap();

    let mut tenant = IdentitiesClient::new(node.connect("org/acme/admin/ann").await.unwrap());
    let response = tenant
        .get_authorities(admin::IdentitiesGetAuthoritiesRequest {})
        .await
        .unwrap();
    assert_eq!(
        response.into_inner().authorities.unwrap().signing_exempt,
        [""; 0],
        "a tenant must not see another organization's exemptions"
    );
    node.stop().await;
}

/// A browser cannot sign with the key of a certificate. Instead, the user signs the request for a
/// login link, which authorizes a separate key to sign the commands of that console session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_release_requires_a_signed_login_link() {
    let (node, root, cluster) = start_with_signing_required().await;
    engage(&node).await;
    // Submits the console's form for releasing the kill switch, and returns the resulting page.
    let release = async |browser: Browser<'_>| {
        let page = get(&node, browser, KILL_SWITCH_PAGE).await;
        let cookie = if browser.cookie.is_empty() {
            page.cookie()
        } else {
            browser.cookie
        };
        let fields = [
            ("form", page.hidden("form")),
            ("request_id", "r"),
            ("scope", "org/acme"),
            ("justification", "over"),
        ];
        post(
            &node,
            Browser { cookie, ..browser },
            KILL_SWITCH_PAGE,
            "",
            &fields,
        )
        .await
        .text
    };
    let by_certificate = release(Browser {
        certificate: Some(&root),
        cookie: "",
    })
    .await;
    assert!(
        by_certificate.contains("the command is not signed"),
        "{by_certificate}"
    );

    let mut credentials = CredentialsClient::new(node.connect_with(Some(&root)).await.unwrap());
    for is_signed in [false, true] {
        let secret = haltgate_server::ConsoleToken::generate().secret().to_owned();
        let key = haltgate_decision::hex(&haltgate_audit::signed_command::browser_key(&secret).public());
        let open = admin::CredentialsOpenConsoleRequest { secret };
        let open = || match is_signed {
            true => signed(
                open.clone(),
                &root,
                &cluster,
                &format!("command open_console\nkey {key}\n"),
            ),
            false => Request::new(open.clone()),
        };
        credentials.open_console(open()).await.unwrap();
        let link = credentials
            .open_console(open())
            .await
            .expect("retrying after a lost response must succeed")
            .into_inner();
        assert_eq!(link.signing_unavailable, !is_signed);
        let opened = get(
            &node,
            Browser::default(),
            &format!("/console/enter?link={}", link.secret),
        )
        .await;
        let page_text = release(Browser {
            certificate: None,
            cookie: opened.cookie(),
        })
        .await;
        assert_eq!(page_text.contains("Could not release"), !is_signed, "{page_text}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsigned_commands_are_accepted_by_default_and_valid_signatures_are_recorded() {
    let node = TestNode::start("").await.unwrap();
    let root = node.authority.issue(ROOT).unwrap();
    let channel = node.connect_with(Some(&root)).await.unwrap();
    let request = admin::IdentitiesGetAuthoritiesRequest {};
    let settings = IdentitiesClient::new(channel.clone())
        .get_authorities(request)
        .await;
    let cluster = settings.unwrap().into_inner().cluster_id;
    let mut halts = HaltsClient::new(channel.clone());
    // The first release has no signature, and the second has the signature of another command.
    for (id, signed_id) in [
        ("unsigned", None),
        ("invalid", Some("other")),
        ("valid", Some("valid")),
    ] {
        let engage = admin::HaltsEngageRequest {
            request_id: format!("engage-{id}"),
            scope: "org/acme".to_owned(),
            reason: "test".to_owned(),
            ..Default::default()
        };
        halts.engage(engage).await.unwrap();
        let release = admin::HaltsReleaseRequest {
            request_id: id.to_owned(),
            scope: "org/acme".to_owned(),
            justification: "over".to_owned(),
            incident_id: String::new(),
            owner: String::new(),
        };
        let request = match signed_id {
            None => Request::new(release),
            Some(id) => {
                let command = format!("command release\nrequest {id}\nreason over\nscope org/acme\n");
                signed(release, &root, &cluster, &command)
            }
        };
        halts.release(request).await.unwrap();
    }
    let entries = AuditClient::new(channel)
        .stream(audit::AuditStreamRequest::default())
        .await;
    let (mut entries, mut has_signature) = (entries.unwrap().into_inner(), Vec::new());
    while let Some(message) = entries.message().await.unwrap() {
        if let Some(audit::audit_stream_response::Item::Entry(entry)) = message.item
            && entry.kind == "halt_released"
        {
            has_signature.push(!entry.signed_command.is_empty());
        }
    }
    assert_eq!(has_signature, [false, false, true]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_without_an_exemption_can_only_stop() {
    let (node, root, cluster) = start_with_signing_required().await;
    let issue = admin::TokensIssueRequest {
        request_id: "t".to_owned(),
        name: "bot".to_owned(),
        ttl_seconds: 3_600,
        ..Default::default()
    };
    let command =
        "command issue_token\nrequest t\nname bot\nrole operator\naccess standard\nvalid_ns 3600000000000\n";
    let mut tokens = TokensClient::new(node.connect_with(Some(&root)).await.unwrap());
    let token = tokens
        .issue(signed(issue, &root, &cluster, command))
        .await
        .unwrap()
        .into_inner()
        .token;
    let halt = json!({ "scope": "global", "reason": "test" });
    assert_eq!(send(&node, &token, "halts/engage", halt).await.0, 200);
    for path in [
        "budgets/set",
        "budgets/list",
        "cluster/transfer-leader",
        "identities/revoke",
        "tokens/revoke",
    ] {
        assert_eq!(send(&node, &token, path, json!({})).await.0, 403, "{path}");
    }
    node.stop().await;
}
