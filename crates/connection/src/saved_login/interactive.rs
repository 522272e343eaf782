//! The part of a sign-in that needs the user: the browser flow and the device flow.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use base64ct::{Base64UrlUnpadded, Encoding as _};
use haltgate_client::attempt_token;
use haltgate_decision::Digest;
use haltgate_http_client::is_secure;
use haltgate_terminal::output;
use reqwest::Url;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpListener;

use super::error::LoginError;
use super::oauth::{Issuer, OAuthClient, Tokens};
use crate::browser::launch_browser;

/// The time that the user has to sign in.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The default polling interval, and its increase after `slow_down` (RFC 8628, section 3.5).
const POLL_SECONDS: u64 = 5;

/// The way in which the user reaches the issuer.
#[derive(Debug, Clone, Copy)]
pub enum Flow {
    /// A browser on this machine returns an authorization code to a loopback port (RFC 8252).
    Browser,
    /// The user confirms a code on any device (RFC 8628).
    Device,
}

pub(super) async fn sign_in(client: &OAuthClient, issuer: &Issuer, flow: Flow) -> Result<Tokens, LoginError> {
    let tokens = match flow {
        Flow::Browser => tokio::time::timeout(TIMEOUT, with_browser(client, issuer)).await,
        Flow::Device => tokio::time::timeout(TIMEOUT, with_device(client, issuer)).await,
    };
    tokens
        .map_err(|_| LoginError::Refused("it was not completed in time; run this command again".to_owned()))?
}

async fn with_browser(client: &OAuthClient, issuer: &Issuer) -> Result<Tokens, LoginError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .map_err(LoginError::System)?;
    // Each issuer has its own path, so that it cannot obtain a code from another issuer by
    // redirecting the browser there (RFC 9700, section 4.4).
    let path = format!("/callback/{}", issuer.name);
    let redirect_uri = format!(
        "http://{}{path}",
        listener.local_addr().map_err(LoginError::System)?
    );
    let (state, nonce) = (attempt_token(), attempt_token());
    // A PKCE verifier needs at least 43 characters.
    let verifier = [attempt_token(), attempt_token()].concat();
    let challenge = Base64UrlUnpadded::encode_string(Digest::sha256(verifier.as_bytes()).as_bytes());
    let mut link = authorization_url(issuer)?;
    link.query_pairs_mut().extend_pairs([
        ("response_type", "code"),
        ("client_id", issuer.client_id.as_str()),
        ("scope", issuer.scopes.as_str()),
        ("redirect_uri", redirect_uri.as_str()),
        ("state", state.as_str()),
        ("nonce", nonce.as_str()),
        ("code_challenge", challenge.as_str()),
        ("code_challenge_method", "S256"),
    ]);

    let (sender, mut callbacks) = tokio::sync::mpsc::channel(1);
    let callback = move |uri: Uri| {
        let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        let query: HashMap<String, String> = pairs.into_owned().collect();
        // Any web page can send a request to this port, but only the issuer knows the state.
        let is_accepted =
            uri.path() == path && query.get("state") == Some(&state) && sender.try_send(query).is_ok();
        std::future::ready(match is_accepted {
            true => (
                StatusCode::OK,
                "You can close this page. Your terminal shows whether the sign-in succeeded.",
            ),
            false => (
                StatusCode::BAD_REQUEST,
                "This page belongs to another sign-in. Use the link in your terminal.",
            ),
        })
    };
    let routes: axum::Router = axum::Router::new().fallback(callback);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server =
        axum::serve(listener, routes).with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
    let server = tokio::spawn(server.into_future());

    output::report(&format!("Sign in with a browser on this machine:\n  {link}"));
    if !launch_browser(link.as_str()) && issuer.supports_device_flow {
        output::hint("to use a browser on another machine, add --device");
    }
    let query = callbacks.recv().await.unwrap_or_default();
    // Let the browser receive its page, but do not wait for its unused connections.
    drop(stop);
    let _finished = tokio::time::timeout(Duration::from_millis(500), server).await;
    let Some(code) = query.get("code") else {
        let reason = query.get("error_description").or(query.get("error"));
        return Err(LoginError::Refused(
            reason
                .map_or("the issuer sent no code", String::as_str)
                .to_owned(),
        ));
    };
    let grant = json!({
        "grant_type": "authorization_code", "issuer": issuer.name, "code": code,
        "code_verifier": verifier, "redirect_uri": redirect_uri, "nonce": nonce,
    });
    Ok(client.token(&grant).await??)
}

/// Returns the issuer's sign-in page, with the parameters that ask for a refresh token.
fn authorization_url(issuer: &Issuer) -> Result<Url, LoginError> {
    let endpoint = issuer.authorization_endpoint.as_deref().ok_or_else(|| {
        LoginError::Unavailable(format!("the node cannot reach the issuer {}", issuer.name))
    })?;
    // The desktop would pass a URL with another scheme to an arbitrary program.
    let url = Url::parse(endpoint).ok().filter(is_secure);
    let mut url =
        url.ok_or_else(|| LoginError::Refused(format!("the issuer's page {endpoint:?} does not use HTTPS")))?;
    let parameters: &[(&str, &str)] = match url.host_str() {
        // Google does not have the scope `offline_access`.
        Some("accounts.google.com") => &[("access_type", "offline"), ("prompt", "consent")],
        // Microsoft Entra would refuse the users for whom only an administrator may consent.
        Some("login.microsoftonline.com") => &[],
        // See OpenID Connect Core, section 11.
        _ if issuer.scopes.contains("offline_access") => &[("prompt", "consent")],
        _ => &[],
    };
    url.query_pairs_mut().extend_pairs(parameters);
    Ok(url)
}

#[derive(Deserialize)]
struct DeviceAuthorization {
    device_code: String,
    user_code: String,
    verification_uri: String,
    verification_uri_complete: Option<String>,
    interval: Option<u64>,
}

async fn with_device(client: &OAuthClient, issuer: &Issuer) -> Result<Tokens, LoginError> {
    let request = json!({ "issuer": issuer.name });
    let device = client.post::<DeviceAuthorization>("device", &request).await??;
    let link = device
        .verification_uri_complete
        .unwrap_or(device.verification_uri);
    output::report(&format!(
        "Sign in with a browser on any device, and confirm the code {}:\n  {link}",
        device.user_code
    ));
    let grant = json!({
        "grant_type": "urn:ietf:params:oauth:grant-type:device_code",
        "issuer": issuer.name, "device_code": device.device_code,
    });
    let mut seconds = device.interval.unwrap_or(POLL_SECONDS).max(1);
    loop {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        match client.token(&grant).await? {
            Ok(tokens) => return Ok(tokens),
            Err(refusal) if refusal.error == "authorization_pending" => {}
            Err(refusal) if refusal.error == "slow_down" || refusal.is_temporary() => seconds += POLL_SECONDS,
            Err(refusal) => return Err(refusal.into()),
        }
    }
}
