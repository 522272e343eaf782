//! Decides which requests of a saved login its user must confirm in a browser.
//!
//! A saved login is a file that an agent on the same machine may read. By itself, it can therefore
//! only read, stop things and manage personal keys. A confirmation is a sign-in with the issuer, so
//! nothing in that file can produce one. See [`crate::http::login`] for the steps.

use haltgate_decision::{Digest, DurationNs, Keyword};
use haltgate_http_api::admin::request_json;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::row::login::Action;
use haltgate_state_machine::row::{Credential, Read as _};
use serde_json::Value;

use crate::auth::admission::RequestContext;
use crate::identity::caller::PresentedCredential;
use crate::state::cluster_access::ClusterAccess;

/// How long a confirmation counts.
const VALID_FOR: DurationNs = DurationNs::from_secs(15 * 60);

/// The confirmation that a request needs.
#[derive(Debug, PartialEq, Eq)]
enum Requirement {
    None,
    /// The confirmation of any action.
    Recent,
    /// The confirmation of this request. Its digest covers the request ID, so it takes effect once.
    Exact,
}

/// Checks that the caller is not a saved login, or has the confirmation that its request needs.
pub async fn check(cluster: &ClusterAccess, ctx: &RequestContext, request: &[u8]) -> Result<(), RpcError> {
    let PresentedCredential::Login(id) = &ctx.caller.credential else {
        return Ok(());
    };
    let fields = parse(ctx.rpc, request)?;
    let requirement = requirement(ctx.rpc, &fields);
    // The state machine limits members to their own account.
    if requirement == Requirement::None || ctx.identity.is_member() {
        return Ok(());
    }
    let login = Box::pin(cluster.read(ctx, |view| view.get::<Credential>(id))).await?;
    let is_confirmed = login
        .and_then(|login| login.saved_login?.confirmed)
        .is_some_and(|(at, action)| {
            cluster.now() < at.plus(VALID_FOR)
                && (requirement == Requirement::Recent || action == digest(ctx.rpc, &fields))
        });
    let reason = "a login needs a confirmation in the browser for this request; unattended programs need a service key";
    is_confirmed
        .then_some(())
        .ok_or_else(|| RpcError::new(Code::ConfirmationRequired, reason))
}

/// Describes a request for the page on which the user confirms it.
pub fn describe(issuer: Keyword, rpc: Rpc, request: &[u8]) -> Result<Action, RpcError> {
    let mut fields = parse(rpc, request)?;
    let digest = digest(rpc, &fields);
    // The description enters the Raft log, which must not contain a call's arguments or a channel's
    // secret. Other changes can also be too large.
    let is_shown = requirement(rpc, &fields) == Requirement::Exact;
    let details = fields.as_object_mut().filter(|_| is_shown).map(|fields| {
        fields.retain(|name, _| !matches!(name.as_str(), "request_id" | "info_digest" | "successor"));
        serde_json::to_string_pretty(fields).unwrap_or_default()
    });
    Ok(Action {
        issuer,
        method: rpc.path().rsplit('.').next().unwrap_or_default().to_owned(),
        details: details.unwrap_or_default(),
        digest,
    })
}

/// Classifies a request. An RPC that is not listed here counts as a change.
fn requirement(rpc: Rpc, fields: &Value) -> Requirement {
    let method = rpc.path().rsplit('/').next().unwrap_or_default();
    let decision = fields.get("decision").and_then(Value::as_str);
    match rpc {
        _ if rpc.is_stop() || method.starts_with("Get") || method.starts_with("List") => Requirement::None,
        _ if fields.get("dry_run").is_some() => Requirement::None,
        Rpc::GuardsPreview
        | Rpc::GuardsCheck
        | Rpc::GuardsSimulate
        | Rpc::ClusterStatus
        | Rpc::ClusterMembers
        | Rpc::AuditSearch
        | Rpc::AuditCountDenials
        | Rpc::AuditFindSessions
        | Rpc::ApprovalsForgetAnswer
        // The handler refuses every login.
        | Rpc::CredentialsOpenConsole => Requirement::None,
        Rpc::CredentialsIssue if fields.get("identity").is_none() => Requirement::None,
        Rpc::ApprovalsDecide if matches!(decision, Some("APPROVAL_DECISION_REJECT" | "APPROVAL_DECISION_REVOKE")) => Requirement::None,
        Rpc::ApprovalsDecide
        | Rpc::HaltsRelease
        | Rpc::DetectorsRequire
        | Rpc::CredentialsIssue
        | Rpc::IdentitiesReinstate
        | Rpc::IssuersSet => Requirement::Exact,
        _ => Requirement::Recent,
    }
}

fn parse(rpc: Rpc, request: &[u8]) -> Result<Value, RpcError> {
    let fields = request_json(rpc, request);
    let mut fields = fields.ok_or_else(|| RpcError::new(Code::InvalidRequest, "the request is malformed"))?;
    // The entries of a protobuf map have no order.
    fields.sort_all_objects();
    Ok(fields)
}

fn digest(rpc: Rpc, fields: &Value) -> Digest {
    Digest::sha256(format!("{} {fields}", rpc.path()).as_bytes())
}
