//! The endpoint for the approve and reject buttons in Slack messages
//! (docs/how-to/send-notifications.md).
//!
//! Each request is authenticated by Slack's HMAC signature, whose timestamp prevents replay
//! attacks. The channel configuration maps the Slack user to a Haltgate user. The decision then
//! goes through the same RPC and the same checks as one from the console.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts as _, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use haltgate_decision::identity::Identity;
use haltgate_http_api::{CallerClient, Problem, RpcClient};
use haltgate_notify::{ButtonAction, Channel, ChannelConfig, Transport};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::ApprovalDecision::{Approve, Reject};
use haltgate_protocol::{Code, RpcError};

use crate::config::ConfigError;
use crate::http::state::{self, HttpState};
use crate::identity::caller::{Caller, PresentedCredential};
use crate::tls::{check_owner_only, unix_now};

/// The size limit of a request. Slack's payloads have a few KiB.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

type SlackState = (Arc<HttpState>, RpcClient);

/// Validates the files and the user mapping of a notification channel.
///
/// # Errors
/// Fails if a file cannot be used or if a mapped identity is not a user.
pub fn check(channel: &ChannelConfig) -> Result<(), ConfigError> {
    let invalid = |reason: String| ConfigError::invalid("channel", format!("{}: {reason}", channel.name));
    channel
        .check_files()
        .map_err(|error| invalid(error.to_string()))?;
    if let Transport::Slack(slack) = &channel.to
        && let Some(decide) = &slack.decide
    {
        // The signing secret allows its holder to decide as any of the mapped users.
        check_owner_only(&decide.signing_secret).map_err(|error| invalid(error.to_string()))?;
        for user in decide.users.values() {
            Identity::parse_user(user).map_err(|error| invalid(format!("decide.users: {user}: {error}")))?;
        }
    }
    Ok(())
}

/// Returns the route for Slack interactions, if any channel allows decisions.
pub fn routes(http: &Arc<HttpState>, rpc_client: RpcClient) -> Router {
    let allows_decisions =
        |channel: &Arc<Channel>| channel.slack().is_some_and(|slack| slack.decide.is_some());
    if !http.state.notifier.configured().iter().any(allows_decisions) {
        return Router::new();
    }
    let router = Router::new().route("/slack", post(handle_click));
    router.with_state((Arc::clone(http), rpc_client))
}

/// Handles a button click. Slack waits only three seconds for the response, so the decision runs in
/// the background and reports its result in Slack.
async fn handle_click(State((http, rpc_client)): State<SlackState>, request: Request) -> Response {
    let connection = match state::connection(request.extensions()) {
        Ok(connection) => Arc::clone(connection),
        Err(error) => return Problem(error).into_response(),
    };
    let (parts, body) = http.limit_body(request, Arc::clone(&connection)).into_parts();
    let body = to_bytes(body, PAYLOAD_BYTES_MAX).await.unwrap_or_default();
    let header = |name| {
        let value = parts.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or_default()
    };
    let (at, signature) = (header("x-slack-request-timestamp"), header("x-slack-signature"));
    let now = u64::try_from(unix_now()).unwrap_or(0);
    let verify = |channel: &Arc<Channel>| {
        let action = channel.slack()?.verify_click(at, signature, &body, now)?;
        Some((Arc::clone(channel), action))
    };
    let Some((channel, action)) = http.state.notifier.configured().iter().find_map(verify) else {
        let reason = "invalid Slack signature: it matches no channel's signing secret, or the request is more than five minutes old";
        return Problem(http.state.admission.unauthenticated("slack", reason)).into_response();
    };
    http.user_runtime.spawn(async move {
        let decided = decide(&rpc_client, &connection, parts, &action).await;
        let text = decided.as_ref().unwrap_or_else(|failure| &failure.message);
        if let Some(slack) = channel.slack() {
            slack.respond(&action, text, decided.is_ok()).await;
        }
    });
    StatusCode::OK.into_response()
}

/// Submits the decision as the Haltgate user to whom the Slack user is mapped. Returns the message
/// to display in Slack.
async fn decide(
    rpc_client: &RpcClient,
    connection: &Caller,
    mut parts: Parts,
    action: &ButtonAction,
) -> Result<String, RpcError> {
    let user = action.identity.as_ref().ok_or_else(|| {
        let reason = format!(
            "the Slack user {} is not mapped to a Haltgate user; add the user to the channel's decide.users",
            action.user
        );
        RpcError::new(Code::PermissionDenied, reason)
    })?;
    let identity = Identity::parse_user(user);
    let identity = identity.map_err(|reason| RpcError::new(Code::Unauthenticated, reason.to_string()))?;
    // Slack's signature has authenticated the request, so the user presents no credential.
    let caller = Caller::new(identity, connection.address, PresentedCredential::Absent);
    parts.extensions.insert(Arc::new(caller));
    let Ok(client) = CallerClient::from_request_parts(&mut parts, rpc_client).await;
    let (decision, summary) = match action.decision.as_str() {
        "approve" => (
            Approve,
            "approved this call. It will run once when the agent retries it.",
        ),
        _ => (Reject, "rejected this call. It will not run."),
    };
    let request = admin::ApprovalsDecideRequest {
        request_id: action.request_id.clone(),
        approval_id: action.approval.clone(),
        decision: decision.into(),
        info_digest: action.info_digest.clone(),
        note: "decided with a button in Slack".to_owned(),
        ..admin::ApprovalsDecideRequest::default()
    };
    let before = last_decision(&client, &action.approval).await;
    client.call(request).await?;
    // The RPC also succeeds if the same decision was already made. Compare the states so that the
    // message names the right user.
    let after = last_decision(&client, &action.approval).await;
    match &after {
        Some((decided_by, _)) if decided_by != user || after == before => {
            let reason = format!("approval {} was already decided by {decided_by}", action.approval);
            Err(RpcError::new(Code::RequestConflict, reason))
        }
        _ => Ok(format!("{user} {summary}")),
    }
}

/// Returns the user who last decided an approval request, and the time of that decision.
async fn last_decision(client: &CallerClient, approval: &str) -> Option<(String, i64)> {
    let request = admin::ApprovalsGetRequest {
        approval_id: approval.to_owned(),
        show_secrets: false,
    };
    let found = client.call(request).await.ok()?.approval?;
    Some((found.decided_by, found.decided_at_ns))
}
