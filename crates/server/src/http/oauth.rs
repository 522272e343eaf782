//! The public routes under `/v1/oauth`, with which `haltgate login` signs in.
//!
//! They use the names and errors of OAuth 2.0 (RFC 6749). A request is a form or a JSON object.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::future::join_all;
use haltgate_protocol::{Code, RpcError};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::http::sign_in::NewCredential;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::bearer_credential::LoginToken;
use crate::identity::caller::Caller;
use crate::issuers::connections::FetchError;
use crate::issuers::trusted_issuer::{DEVICE_GRANT, Grant, TrustedIssuer};

/// The size limit of a request. The largest field is a token, which must also fit into a header.
const BODY_BYTES_MAX: usize = 32 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The issuer's errors that concern the grant. Any other error is a fault of the issuer or of this
/// cluster's settings, and must not make the client discard its refresh token.
const GRANT_ERRORS: [&str; 5] = [
    "invalid_grant",
    "authorization_pending",
    "slow_down",
    "expired_token",
    "access_denied",
];

pub fn routes(http: &Arc<HttpState>) -> Router {
    Router::new()
        .route("/v1/oauth/issuers", get(list_issuers))
        .route("/v1/oauth/device", post(device))
        .route("/v1/oauth/token", post(token))
        .route_layer(map_response(|mut response: Response| async move {
            response
                .headers_mut()
                .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            response
        }))
        .with_state(Arc::clone(http))
}

async fn device(State(http): State<Arc<HttpState>>, request: Request) -> Result<Json<Value>, OAuthError> {
    serve_form(&http, request, |http, connection, fields| async move {
        let issuer = http.login_issuer(&connection, fields.get("issuer")).await?;
        let _permit = http.admit_sign_in(&connection, &issuer, None).await?;
        Ok(issuer.start_device_flow().await?)
    })
    .await
}

async fn token(State(http): State<Arc<HttpState>>, request: Request) -> Result<Json<Value>, OAuthError> {
    serve_form(&http, request, |http, connection, fields| async move {
        Box::pin(create_login(&http, &connection, &fields)).await
    })
    .await
}

/// Reads a request's fields, and handles them in a separate task, which keeps its permit even if
/// the client disconnects.
async fn serve_form<F: Future<Output = Result<Value, OAuthError>> + Send + 'static>(
    http: &Arc<HttpState>,
    request: Request,
    handle: impl FnOnce(Arc<HttpState>, Arc<Caller>, Fields) -> F + Send,
) -> Result<Json<Value>, OAuthError> {
    let connection = connection(&request)?;
    let fields = Fields::read(http.limit_body(request, Arc::clone(&connection))).await?;
    let task = http
        .user_runtime
        .spawn(handle(Arc::clone(http), connection, fields));
    task.await.map_err(RpcError::internal)?.map(Json)
}

fn connection(request: &Request) -> Result<Arc<Caller>, RpcError> {
    let connection = request.extensions().get::<Arc<Caller>>().cloned();
    connection.ok_or_else(|| RpcError::internal(NO_CALLER))
}

/// Lists the login issuers. It fails only if none of them can be reached.
async fn list_issuers(
    State(http): State<Arc<HttpState>>,
    request: Request,
) -> Result<Json<Value>, OAuthError> {
    let connection = connection(&request)?;
    http.catch_up(&connection).await?;
    let issuers = http.issuers.login_issuers()?;
    let results = join_all(issuers.iter().map(flows)).await;
    if let Some(Err(error)) = results.first()
        && results.iter().all(Result::is_err)
    {
        return Err(error.clone().into());
    }
    let described = Vec::from_iter(issuers.iter().zip(results).map(|(issuer, result)| {
        let (endpoint, supports_device_flow) = result.ok().unzip();
        // A client that tries the device flow of an unreachable issuer gets the reason.
        json!({
            "name": issuer.name(),
            "authorization_endpoint": endpoint,
            "client_id": issuer.settings.audience,
            "scopes": issuer.scopes(),
            "supports_device_flow": supports_device_flow.unwrap_or(true),
        })
    }));
    Ok(Json(json!({ "issuers": described })))
}

/// Returns the authorization endpoint, and whether the issuer supports the device flow.
async fn flows(issuer: &TrustedIssuer) -> Result<(String, bool), FetchError> {
    let has_device_flow = issuer
        .keys
        .discovery()
        .await?
        .device_authorization_endpoint
        .is_some();
    Ok((issuer.authorization_endpoint().await?, has_device_flow))
}

async fn create_login(http: &HttpState, connection: &Caller, fields: &Fields) -> Result<Value, OAuthError> {
    let grant = fields.grant()?;
    let issuer = http.login_issuer(connection, fields.get("issuer")).await?;
    let _permit = http
        .admit_sign_in(connection, &issuer, fields.get("refresh_token"))
        .await?;
    let (tokens, login) = (issuer.exchange(grant).await?, LoginToken::generate());
    let credential = NewCredential {
        id: login.id().clone(),
        secret: login.digest(),
        for_console: false,
    };
    let signed_in = http.sign_in(&issuer, grant, &tokens, credential).await;
    let (user, issued) = signed_in.map_err(|error| OAuthError {
        // After any other grant, the refresh token would let the client skip the failed check.
        refresh_token: tokens
            .refresh_token
            .clone()
            .filter(|_| matches!(grant, Grant::Refresh(_))),
        ..OAuthError::from(error)
    })?;
    let mut response = json!({
        "access_token": login.expose(),
        "token_type": "Bearer",
        "expires_in": issued.expires_at.since(issued.position.time).secs(),
        "refresh_token": tokens.refresh_token,
        "issuer": issuer.name(),
        "user": user.name.as_str(),
        "organization": user.organization.as_str(),
        "identities": user.identities,
        "proxy_url": issuer.settings.login.as_ref().and_then(|login| login.proxy_url.as_ref()),
    });
    if let Value::Object(fields) = &mut response {
        fields.retain(|_, value| !value.is_null());
    }
    Ok(response)
}

/// The fields of a request.
struct Fields(Map<String, Value>);

impl Fields {
    async fn read(request: Request) -> Result<Self, OAuthError> {
        let invalid = || OAuthError::invalid("the body must be a form or a JSON object of at most 32 KiB");
        let reading = axum::body::to_bytes(request.into_body(), BODY_BYTES_MAX);
        let Ok(Ok(body)) = tokio::time::timeout(BODY_TIMEOUT, reading).await else {
            return Err(invalid());
        };
        if body.trim_ascii_start().starts_with(b"{") {
            return serde_json::from_slice(&body).map(Self).map_err(|_| invalid());
        }
        let pairs = form_urlencoded::parse(&body).into_owned();
        Ok(Self(
            pairs.map(|(name, text)| (name, Value::String(text))).collect(),
        ))
    }

    fn grant(&self) -> Result<Grant<'_>, OAuthError> {
        Ok(match self.require("grant_type")? {
            "authorization_code" => Grant::Code {
                code: self.require("code")?,
                verifier: self.require("code_verifier")?,
                nonce: self.require("nonce")?,
                redirect_uri: self.loopback_redirect_uri()?,
            },
            DEVICE_GRANT => Grant::Device(self.require("device_code")?),
            "refresh_token" => Grant::Refresh(self.require("refresh_token")?),
            _ => {
                let reason = format!("use authorization_code, refresh_token or {DEVICE_GRANT}");
                return Err(OAuthError::new(
                    StatusCode::BAD_REQUEST,
                    "unsupported_grant_type",
                    reason,
                ));
            }
        })
    }

    /// Returns the redirect URI. A code that was meant for a web application must not give a login.
    fn loopback_redirect_uri(&self) -> Result<&str, OAuthError> {
        let uri = self.require("redirect_uri")?;
        match uri
            .strip_prefix("http://127.0.0.1:")
            .and_then(|rest| rest.split_once("/callback"))
        {
            Some((port, _)) if port.parse::<u16>().is_ok() => Ok(uri),
            _ => Err(OAuthError::invalid(
                "redirect_uri must start with http://127.0.0.1:PORT/callback",
            )),
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str().filter(|text| !text.is_empty())
    }

    fn require(&self, name: &str) -> Result<&str, OAuthError> {
        self.get(name)
            .ok_or_else(|| OAuthError::invalid(&format!("the field {name} is required")))
    }
}

/// An error response (RFC 6749, section 5.2).
#[derive(Serialize)]
struct OAuthError {
    #[serde(skip)]
    status: StatusCode,
    error: &'static str,
    error_description: String,
    /// The replacement for a refresh token that the issuer has already consumed.
    #[serde(skip_serializing_if = "Option::is_none")]
    refresh_token: Option<String>,
}

impl OAuthError {
    fn new(status: StatusCode, error: &'static str, error_description: String) -> Self {
        Self {
            status,
            error,
            error_description,
            refresh_token: None,
        }
    }

    fn invalid(reason: &str) -> Self {
        RpcError::new(Code::InvalidRequest, reason).into()
    }
}

impl IntoResponse for OAuthError {
    fn into_response(self) -> Response {
        (self.status, Json(self)).into_response()
    }
}

impl From<RpcError> for OAuthError {
    fn from(failure: RpcError) -> Self {
        let (status, error) = match failure.code {
            Code::InvalidRequest => (StatusCode::BAD_REQUEST, "invalid_request"),
            Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "invalid_grant"),
            Code::PermissionDenied | Code::FailedPrecondition => (StatusCode::FORBIDDEN, "access_denied"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "temporarily_unavailable"),
        };
        Self::new(status, error, failure.message)
    }
}

impl From<FetchError> for OAuthError {
    fn from(failure: FetchError) -> Self {
        if let FetchError::Rejected { error, .. } = &failure
            && let Some(error) = GRANT_ERRORS.into_iter().find(|known| *known == error.as_str())
        {
            return Self::new(StatusCode::BAD_REQUEST, error, failure.to_string());
        }
        tracing::warn!(reason = %failure, "a sign-in failed at the issuer");
        RpcError::unavailable(failure.to_string()).into()
    }
}
