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
use crate::tls::{check_owner_only, wall_seconds};

/// What Slack posts about one press has some KiB.
const PRESS_BYTES_MAX: usize = 64 * 1024;

type Buttons = (Arc<HttpState>, RpcClient);

/// Says whether a channel can be used, as far as its files and its people tell.
///
/// # Errors
/// What it has wrong.
pub fn check(channel: &ChannelConfig) -> Result<(), ConfigError> {
    let wrong = |why: String| ConfigError::Wrong {
        key: "channel",
        message: format!("{}: {why}", channel.name),
    };
    channel.check_files().map_err(wrong)?;
    if let Transport::Slack(slack) = &channel.to
        && let Some(decide) = &slack.decide
    {
        // Whoever reads it decides in the name of any of these people.
        check_owner_only(&decide.signing_secret).map_err(|error| wrong(error.to_string()))?;
        for person in decide.users.values() {
            Identity::of_person(person).map_err(|why| wrong(format!("users: {person}: {why}")))?;
        }
    }
    Ok(())
}

/// The path that a Slack app posts to, where one may decide.
pub fn routes(entrance: &Arc<HttpState>, cluster: RpcClient) -> Router {
    let decides = |channel: &Arc<Channel>| channel.slack().is_some_and(|slack| slack.decide.is_some());
    match entrance.door.channels.iter().any(decides) {
        true => Router::new()
            .route("/slack", post(press))
            .with_state((Arc::clone(entrance), cluster)),
        false => Router::new(),
    }
}

/// Slack waits three seconds for an answer: what comes of it is said in the message.
async fn press(State((entrance, cluster)): State<Buttons>, request: Request) -> Response {
    let Some(connection) = request.extensions().get::<Arc<Caller>>().cloned() else {
        return Problem(RpcError::new(Code::Internal, "a request of no connection")).into_response();
    };
    let (parts, body) = entrance.counted(request, Arc::clone(&connection)).into_parts();
    let body = to_bytes(body, PRESS_BYTES_MAX).await.unwrap_or_default();
    let said = |name| {
        parts
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let (at, signature) = (said("x-slack-request-timestamp"), said("x-slack-signature"));
    let now = u64::try_from(wall_seconds()).unwrap_or(0);
    let of_channel = |channel: &Arc<Channel>| {
        let pressed = channel.slack()?.pressed(at, signature, &body, now)?;
        Some((Arc::clone(channel), pressed))
    };
    let Some((channel, pressed)) = entrance.door.channels.iter().find_map(of_channel) else {
        let why = "no channel's signing secret vouches for this, or it is older than five minutes";
        return Problem(entrance.door.admission.unauthenticated("slack", why.to_owned())).into_response();
    };
    let people = entrance.people.clone();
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
        let why = format!(
            "the channel's settings name no person for the Slack user {}",
            pressed.user
        );
        RpcError::new(Code::PermissionDenied, why)
    })?;
    let identity = Identity::of_person(person);
    let identity = identity.map_err(|why| RpcError::new(Code::Unauthenticated, why.to_string()))?;
    parts.extensions.insert(Arc::new(Caller {
        address: connection.address,
        who: quota_key::of(&identity),
        shown: PresentedCredential::Nothing,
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
            let why = format!("{by} has decided about approval {} already", pressed.approval);
            Err(RpcError::new(Code::RequestConflict, why))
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
