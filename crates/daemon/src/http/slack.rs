//! Buttons in Slack (docs/how-to/send-notifications.md): whoever presses one decides by the same RPC as in the console, under the same rules.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts as _, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use channels::{ButtonAction, Channel, ChannelConfig, Transport};
use gateway::{Problem, RequestMeta, RpcClient};
use wire::proto::haltgate::admin::v1 as admin;
use wire::{Code, RpcError};

use crate::config::ConfigError;
use crate::http::router::HttpState;
use crate::identity::Identity;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::tls::{check_owner_only, unix_now};

/// What Slack posts about one press has some KiB.
const PRESS_BYTES_MAX: usize = 64 * 1024;

type Buttons = (Arc<HttpState>, RpcClient);

/// Says whether a channel can be used, as far as its files and its people tell.
///
/// # Errors
/// What it has wrong.
pub fn check(channel: &ChannelConfig) -> Result<(), ConfigError> {
    let wrong = |reason: String| ConfigError::Invalid {
        key: "channel",
        message: format!("{}: {reason}", channel.name),
    };
    channel.check_files().map_err(wrong)?;
    if let Transport::Slack(slack) = &channel.to
        && let Some(decide) = &slack.decide
    {
        // Whoever reads it decides in the name of any of these people.
        check_owner_only(&decide.signing_secret).map_err(|error| wrong(error.to_string()))?;
        for person in decide.users.values() {
            Identity::parse_user(person).map_err(|reason| wrong(format!("users: {person}: {reason}")))?;
        }
    }
    Ok(())
}

/// The path that a Slack app posts to, where one may decide.
pub fn routes(http: &Arc<HttpState>, cluster: RpcClient) -> Router {
    let decides = |channel: &Arc<Channel>| channel.slack().is_some_and(|slack| slack.decide.is_some());
    match http.state.channels.iter().any(decides) {
        true => Router::new()
            .route("/slack", post(press))
            .with_state((Arc::clone(http), cluster)),
        false => Router::new(),
    }
}

/// Slack waits three seconds for an answer: what comes of it is said in the message.
async fn press(State((http, cluster)): State<Buttons>, request: Request) -> Response {
    let Some(connection) = request.extensions().get::<Arc<Caller>>().cloned() else {
        return Problem(RpcError::new(Code::Internal, "a request of no connection")).into_response();
    };
    let (parts, body) = http.limit_body(request, Arc::clone(&connection)).into_parts();
    let body = to_bytes(body, PRESS_BYTES_MAX).await.unwrap_or_default();
    let said = |name| {
        parts
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let (at, signature) = (said("x-slack-request-timestamp"), said("x-slack-signature"));
    let now = u64::try_from(unix_now()).unwrap_or(0);
    let of_channel = |channel: &Arc<Channel>| {
        let pressed = channel.slack()?.pressed(at, signature, &body, now)?;
        Some((Arc::clone(channel), pressed))
    };
    let Some((channel, pressed)) = http.state.channels.iter().find_map(of_channel) else {
        let reason = "no channel's signing secret vouches for this, or it is older than five minutes";
        return Problem(http.state.admission.unauthenticated("slack", reason.to_owned())).into_response();
    };
    let people = http.user_runtime.clone();
    people.spawn(async move {
        let decided = decide(&cluster, &connection, parts, &pressed).await;
        let said = match &decided {
            Ok(said) => said,
            Err(failure) => &failure.message,
        };
        if let Some(slack) = channel.slack() {
            slack.answer(&pressed, said, decided.is_ok()).await;
        }
    });
    StatusCode::OK.into_response()
}

async fn decide(
    cluster: &RpcClient,
    connection: &Caller,
    mut parts: Parts,
    pressed: &ButtonAction,
) -> Result<String, RpcError> {
    let person = pressed.person.as_ref().ok_or_else(|| {
        let reason = format!(
            "the channel's settings name no person for the Slack user {}",
            pressed.user
        );
        RpcError::new(Code::PermissionDenied, reason)
    })?;
    let identity = Identity::parse_user(person);
    let identity = identity.map_err(|reason| RpcError::new(Code::Unauthenticated, reason.to_string()))?;
    parts.extensions.insert(Arc::new(Caller {
        address: connection.address,
        quota_key: quota_key::for_identity(&identity),
        credential: PresentedCredential::Absent,
        revocation_keys: vec![person.clone()],
        identity: Ok(identity),
    }));
    let Ok(asked) = RequestMeta::from_request_parts(&mut parts, &()).await;
    let (decision, done) = match pressed.decision.as_str() {
        "approve" => (
            admin::ApprovalDecision::Approve,
            "approved this call. It runs once, when its agent asks again.",
        ),
        _ => (admin::ApprovalDecision::Reject, "rejected this call. It does not run."),
    };
    let order = admin::ApprovalsDecideRequest {
        request_id: pressed.request.clone(),
        approval_id: pressed.approval.clone(),
        decision: decision.into(),
        info_digest: pressed.shown.clone(),
        note: "by a button in Slack".to_owned(),
        ..admin::ApprovalsDecideRequest::default()
    };
    let before = decision_of(cluster, &asked, &pressed.approval).await;
    cluster.ask(&asked, order).await?;
    // The RPC lets a ruling pass that was given before, by whomever: the message names who gave it.
    let after = decision_of(cluster, &asked, &pressed.approval).await;
    match &after {
        Some((by, _)) if by != person || after == before => {
            let reason = format!("{by} has decided about approval {} already", pressed.approval);
            Err(RpcError::new(Code::RequestConflict, reason))
        }
        _ => Ok(format!("{person} {done}")),
    }
}

/// Who decided last, and when.
async fn decision_of(cluster: &RpcClient, asked: &RequestMeta, approval: &str) -> Option<(String, i64)> {
    let request = admin::ApprovalsGetRequest {
        approval_id: approval.to_owned(),
    };
    let found = cluster.ask(asked, request).await.ok()?.approval?;
    Some((found.decided_by, found.decided_at_ns))
}
