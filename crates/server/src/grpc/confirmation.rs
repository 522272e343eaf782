//! Decides which requests of a saved login its user must confirm in a browser.
//!
//! A saved login is a file that an agent on the same machine may read. By itself, it can therefore
//! only read, stop things and manage personal keys. A confirmation is a sign-in with the issuer, so
//! nothing in that file can produce one. See [`crate::http::login`] for the steps.

use haltgate_decision::identity::Identity;
use haltgate_decision::{ApprovalId, CredentialId, Digest, DurationNs};
use haltgate_http_api::admin::request_json;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::row::login::Action;
use haltgate_state_machine::row::{Credential, Fault, Read as _, Rows, User};
use serde_json::Value;

use crate::auth::admission::RequestContext;
use crate::identity::caller::PresentedCredential;
use crate::state::cluster_access::ClusterAccess;

/// How long a confirmation permits other changes.
const RECENT: DurationNs = DurationNs::from_secs(15 * 60);
/// How long it permits its own request. This is short, so that a release does not apply to a later halt.
const EXACT: DurationNs = DurationNs::from_secs(60);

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
    // The state machine limits members to their own account.
    if ctx.caller.roles.iter().all(Identity::is_member) {
        return Ok(());
    }
    let requirement = match ctx.rpc {
        // This node may not have applied the key yet.
        Rpc::CredentialsRevoke => {
            Box::pin(cluster.read(ctx, |view| requirement(view, ctx.rpc, &fields))).await?
        }
        _ => cluster.read_local(|view| requirement(view, ctx.rpc, &fields))?,
    };
    if requirement == Requirement::None {
        return Ok(());
    }
    let login = Box::pin(cluster.read(ctx, |view| view.get::<Credential>(id))).await?;
    let confirmed = login.and_then(|login| login.saved_login?.confirmed);
    let is_confirmed = confirmed.is_some_and(|(at, action)| match requirement {
        Requirement::Exact => cluster.now() < at.plus(EXACT) && action == digest(ctx.rpc, &fields),
        Requirement::Recent | Requirement::None => cluster.now() < at.plus(RECENT),
    });
    let reason = "a login needs a confirmation in the browser for this request; unattended programs need a service key";
    is_confirmed.ok_or_else(|| RpcError::new(Code::ConfirmationRequired, reason))
}

/// Describes a request for the page on which the user confirms it.
pub fn describe(
    cluster: &ClusterAccess,
    ctx: &RequestContext,
    user: User,
    request: &[u8],
) -> Result<Action, RpcError> {
    let fields = parse(ctx.rpc, request)?;
    let mut details = vec![("signed in as".to_owned(), user.name.to_string())];
    cluster.read_local(|view| {
        // The description enters the Raft log, which must not contain a call's arguments or a
        // channel's secret. Other changes can also be too large.
        let is_shown = requirement(view, ctx.rpc, &fields)? == Requirement::Exact;
        for (name, value) in fields.as_object().into_iter().flatten().filter(|_| is_shown) {
            let text = match name.as_str() {
                "request_id" | "info_digest" => continue,
                "decision" => value
                    .as_str()
                    .unwrap_or_default()
                    .replace("APPROVAL_DECISION_", "")
                    .to_lowercase(),
                "successor" => "a call with other arguments".to_owned(),
                _ => value.as_str().map_or_else(|| format!("{value:#}"), str::to_owned),
            };
            details.push((name.replace('_', " "), text));
        }
        if let Some(Ok(id)) = text(&fields, "approval_id").map(ApprovalId::parse)
            && let Some(approval) = view.approval(&id)?
            && ctx.principal().may_access(&approval.organization)
        {
            details.push((
                "call".to_owned(),
                format!("{} by {}", approval.tool, approval.requested_by),
            ));
        }
        if let Some(key) = named_key(view, &fields)?.filter(Credential::is_service_key)
            && !ctx.identity.is_member()
            && ctx
                .identity
                .organization()
                .is_none_or(|own| key.holder.organization.as_ref() == Some(own))
        {
            details.push(("key of".to_owned(), key.holder.name));
        }
        Ok(())
    })?;
    Ok(Action {
        issuer: user.issuer.name,
        method: ctx.rpc.path().rsplit('.').next().unwrap_or_default().to_owned(),
        details,
        digest: digest(ctx.rpc, &fields),
    })
}

/// Classifies a request. An RPC that is not listed here counts as a change.
fn requirement(rows: &impl Rows, rpc: Rpc, fields: &Value) -> Result<Requirement, Fault> {
    let method = rpc.path().rsplit('/').next().unwrap_or_default();
    let decision = text(fields, "decision");
    let key = named_key(rows, fields)?;
    Ok(match rpc {
        // These can take the kill switch away from a pager or from all users.
        Rpc::CredentialsRevoke if key.is_some_and(|key| key.is_service_key()) => Requirement::Exact,
        Rpc::IssuersDelete => Requirement::Exact,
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
    })
}

fn named_key(rows: &impl Rows, fields: &Value) -> Result<Option<Credential>, Fault> {
    let id = text(fields, "key_id").and_then(|id| CredentialId::parse(id).ok());
    id.map_or(Ok(None), |id| rows.get(&id))
}

fn text<'a>(fields: &'a Value, name: &str) -> Option<&'a str> {
    fields.get(name)?.as_str()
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
