//! The routes with which the CLI signs in and asks for [confirmations](crate::grpc::confirmation).
//!
//! Both work alike, and on a machine without a browser:
//!
//! 1. `POST /v1/login` stores a [`LoginRequest`] under a short code.
//! 2. The console shows the user what the request grants, and sends the browser to the issuer. It
//!    stores the issuer's authorization code in the request (see [`crate::http::oidc`]).
//! 3. The CLI polls `POST /v1/login/poll` with the login's token. The node derives the PKCE verifier
//!    from that token, exchanges the code and records the sign-in.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CACHE_CONTROL;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use haltgate_cluster::Priority;
use haltgate_decision::Digest;
use haltgate_http_api::Problem;
use haltgate_limits::QuotaKey;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError, ValidationError};
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{SignInPurpose, UpdateLogin};
use haltgate_state_machine::row::login::{LOGIN_REQUEST_TTL, LoginAnswer, LoginRequest};
use haltgate_state_machine::row::{Credential, Read as _, User};
use serde_json::{Value, json};

use crate::auth::revocation::CredentialError;
use crate::grpc::confirmation;
use crate::http::oidc::{self, param, read_body};
use crate::http::sign_in::TargetLogin;
use crate::http::state::{HttpState, connection};
use crate::http::{bearer, refresh};
use crate::identity::bearer_credential::{ApiKey, random_text};
use crate::issuers::trusted_issuer::Grant;

/// The letters of a code. They form no words, and none looks like a digit (RFC 8628, section 6.1).
const CODE_LETTERS: &[u8] = b"BCDFGHJKLMNPQRSTVWXZ";
/// The size limit of a request to confirm, which can be a bundle of guards or an edited call.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The size limit of an action's details, which enter the log. The settings of an issuer fit.
const DETAILS_BYTES_MAX: usize = 64 << 10;

pub fn routes(http: &Arc<HttpState>) -> Router {
    Router::new()
        .route("/v1/login", post(serve))
        .route("/v1/login/poll", post(serve))
        .with_state(Arc::clone(http))
}

/// Handles a request in a separate task, which completes a sign-in even if the client disconnects.
async fn serve(State(http): State<Arc<HttpState>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let task = http.user_runtime.clone().spawn(async move {
        match parts.uri.path() {
            "/v1/login" => Box::pin(start(&http, parts, body)).await,
            _ => Box::pin(poll(&http, &parts)).await,
        }
    });
    let value = task.await.map_err(RpcError::internal)??;
    Ok(([(CACHE_CONTROL, "no-store")], Json(value)).into_response())
}

/// Requests a new login or, with the parameter `rpc`, the confirmation of the message in the body.
async fn start(http: &HttpState, request: Parts, body: Body) -> Result<Value, RpcError> {
    let (address, limits) = (http.client_address(&request)?, &http.state.limits);
    let console = http.state.config.console_url().ok_or_else(|| {
        RpcError::new(
            Code::FailedPrecondition,
            "signing in needs the console; set console.enabled on this node",
        )
    })?;
    let code = [4, 4].map(|count| random_text(CODE_LETTERS, count)).join("-");
    let (token, action, url) = if let Some(route) = param(&request, "rpc") {
        let rpc = Rpc::from_route(&route).ok_or_else(|| ValidationError::new("rpc", "is unknown"))?;
        let (token, caller) = (presented_token(http, &request)?, http.caller(&request).await?);
        let ctx = http.state.admission.authorize(&caller, rpc, Duration::ZERO)?;
        limits.check_login_request(&caller.quota_key)?;
        let user = user_of(http, &token)?;
        let body = http
            .limit_body(Request::from_parts(request, body), caller)
            .into_body();
        let action = confirmation::describe(
            &http.state.cluster,
            &ctx,
            user,
            &read_body(body, REQUEST_BYTES_MAX).await?,
        )?;
        if haltgate_state_machine::row::bytes(&action).len() > DETAILS_BYTES_MAX {
            return Err(RpcError::new(
                Code::MessageTooLarge,
                "the request is too large to confirm",
            ));
        }
        (
            token,
            Some(action),
            format!("{console}{}?code={code}", haltgate_console::CONFIRM_PATH),
        )
    } else {
        limits.check_new_login(&QuotaKey::for_address(address))?;
        if http.issuers.login_issuers()?.is_empty() {
            http.login_issuer(connection(&request.extensions)?, None).await?;
        }
        (
            ApiKey::generate(),
            None,
            format!("{console}{}", haltgate_console::CODE_PATH),
        )
    };
    let new_token = action.is_none().then(|| token.expose_login());
    let stored = LoginRequest {
        secret: token.digest(),
        challenge: Digest::sha256(verifier(&token, &code).as_bytes()),
        address: address.to_string(),
        expires_at: http.state.cluster.now().plus(LOGIN_REQUEST_TTL),
        action,
        answer: None,
    };
    let update = UpdateLogin::Request(code.clone(), Box::new(stored));
    http.commit(Command::UpdateLogin(update), Priority::RetryIfFull)
        .await?;
    Ok(json!({ "token": new_token, "code": code, "url": url, "expires_in": LOGIN_REQUEST_TTL.secs() }))
}

/// Completes the request with the given `code`, and describes the login. The result is `null` while
/// the request has no answer. Without a code, this only refreshes the login if that is due.
async fn poll(http: &HttpState, request: &Parts) -> Result<Value, RpcError> {
    let (connection, token) = (connection(&request.extensions)?, presented_token(http, request)?);
    if let Some(code) = param(request, "code")
        && let Some(stored) = http
            .find(connection, |view| view.get::<LoginRequest>(&code))
            .await?
        && stored.secret == token.digest()
    {
        let (issuer, authorization_code) = match &stored.answer {
            None => return Ok(Value::Null),
            Some(LoginAnswer::Refused(reason)) => return Err(RpcError::new(Code::Unauthenticated, reason)),
            Some(LoginAnswer::Code(issuer, code)) => {
                (http.issuers.login_issuer(Some(issuer.as_str()))?, code)
            }
        };
        let grant = Grant::Code {
            code: authorization_code,
            verifier: &verifier(&token, &code),
            redirect_uri: &oidc::redirect_uri(http, &issuer),
            nonce: &oidc::nonce(&issuer, &stored.challenge),
        };
        let tokens = http
            .exchange_code(http.client_address(request)?, &issuer, grant)
            .await?;
        let is_new = stored.action.is_none();
        let refresh_token = tokens.refresh_token.as_ref().filter(|_| is_new);
        let login = TargetLogin {
            id: token.id.clone(),
            secret: token.digest(),
            purpose: if is_new {
                SignInPurpose::Login
            } else {
                SignInPurpose::Renewal
            },
            refresh_token: refresh_token.and_then(|text| refresh::encrypt(&issuer, &token, text)),
            request: Some(code),
        };
        // The issuer accepts its code only once, so the client must not poll again after any error.
        let signed_in = http.sign_in(&issuer, grant, &tokens, login).await;
        signed_in.map_err(|error| match error.code.lowers_availability() {
            true => RpcError::new(
                Code::FailedPrecondition,
                format!("{}; run this command again", error.message),
            ),
            false => error,
        })?;
    }
    // This is also the response if that of a completed request was lost.
    http.state.admission.authenticate(&*http.caller(request).await?)?;
    let user = user_of(http, &token)?;
    let issuer = http.issuers.login_issuer(Some(user.issuer.name.as_str()))?;
    Ok(json!({
        "user": user.name.as_str(),
        "organization": user.organization.as_str(),
        "identities": user.identities,
        "proxy_url": issuer.settings.login.as_ref().and_then(|login| login.proxy_url.as_ref()),
        "console_url": http.state.config.console_url().map(|url| format!("{url}/console")),
        "refresh_seconds": issuer.refresh_interval().secs(),
    }))
}

fn presented_token(http: &HttpState, request: &Parts) -> Result<ApiKey, RpcError> {
    let token = bearer::token(&request.headers).and_then(ApiKey::parse);
    token.ok_or_else(|| http.reject("this request needs the token of a login"))
}

/// Returns the user of a token that has been authenticated, if it is a login.
fn user_of(http: &HttpState, token: &ApiKey) -> Result<User, RpcError> {
    let user = http.state.cluster.read_local(|view| {
        let login = view
            .get::<Credential>(&token.id)?
            .filter(|login| login.saved_login.is_some());
        login.map_or(Ok(None), |login| view.get(&login.holder.name))
    })?;
    user.ok_or_else(|| http.reject(CredentialError::LoginEnded))
}

/// Returns the PKCE verifier of a request.
fn verifier(token: &ApiKey, code: &str) -> String {
    token.derive(&format!("verifier {code}")).to_string()
}
