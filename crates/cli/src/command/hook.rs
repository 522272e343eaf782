//! `haltgate hook`: forwards a hook event to a node's HTTP hook endpoint, for clients that can only
//! run a command.
//!
//! The node decides whether the tool may run. This command only makes sure that every failure
//! blocks the tool.

use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore, version};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::args::ClaudeCode;
use crate::error::CliError;

/// The only exit status that makes Claude Code block the tool. With any other, it runs the tool.
const BLOCK_EXIT_STATUS: i32 = 2;
const HOOK_PATH: &str = "/v1/hooks/claude-code";
/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The only field of an event that this command reads. The other fields are not decoded, because a
/// tool's result can contain an unpaired surrogate, and rejecting it would lose the outcome report.
#[derive(Deserialize)]
struct EventHeader {
    hook_event_name: Option<String>,
}

/// A failure to obtain a decision.
#[derive(Debug, thiserror::Error)]
enum HookError {
    #[error("the hook's input has no hook_event_name field")]
    MissingEventName,
    #[error("no node URL is configured; set HALTGATE_URL")]
    MissingUrl,
    #[error("invalid node URL {0:?}; set HALTGATE_URL to https://HOST:PORT or unix:///PATH")]
    InvalidUrl(String),
    #[error("no CA is configured; set HALTGATE_CA to the path of the cluster's CA certificate")]
    MissingCa,
    #[error("the request to {0} timed out")]
    Timeout(String),
    #[error("{0} returned HTTP status {1}")]
    Status(String, StatusCode),
    #[error("the node's response contains no decision")]
    MissingDecision,
}

/// A [`HookError`], or an I/O, TLS, HTTP or JSON error. All of them block the tool.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Checks the event on standard input. Returns only if the tool may run. On a denial, an error or a
/// panic, this exits the process with the blocking status.
pub async fn claude_code(args: ClaudeCode) -> Result<(), CliError> {
    std::panic::set_hook(Box::new(|panic| {
        block(&format!("the Haltgate hook failed: {panic}"))
    }));
    let reason = match timeout(args.deadline, check_event(&args)).await {
        Ok(Ok(None)) => return Ok(()),
        Ok(Ok(Some(denial))) => denial,
        Ok(Err(error)) => format!("the call is blocked because Haltgate could not check it: {error}"),
        Err(_elapsed) => "the call is blocked because Haltgate did not respond in time".to_owned(),
    };
    block(&reason)
}

#[expect(
    clippy::exit,
    reason = "only this exit status blocks the tool, and the panic hook must use it too"
)]
fn block(reason: &str) -> ! {
    crate::output::error(&CliError::usage(reason));
    std::process::exit(BLOCK_EXIT_STATUS);
}

/// Sends the event to each node until one responds. Returns the reason if the tool must not run.
async fn check_event(args: &ClaudeCode) -> Result<Option<String>, BoxError> {
    // Read on a separate thread, so that the deadline still applies if the input is never closed.
    let event = tokio::task::spawn_blocking(|| {
        let mut event = Vec::new();
        std::io::stdin().lock().read_to_end(&mut event).map(|_| event)
    });
    let event = event.await??;
    let name = serde_json::from_slice::<EventHeader>(&event)?.hook_event_name;
    let needs_decision = name.ok_or(HookError::MissingEventName)? == "PreToolUse";
    let event = Bytes::from(event);
    let mut last_error = HookError::MissingUrl.into();
    // Each node gets the time to wait for an approval, plus a share of the rest of the deadline, so
    // that a node that hangs leaves time to try the others.
    let nodes = u32::try_from(args.url.len()).unwrap_or(u32::MAX);
    let node_timeout = args.wait + args.deadline.saturating_sub(args.wait) / nodes.saturating_add(1);
    // Every node gets the same attempt token. If one node allows the call and then hangs, the next
    // node therefore treats this event as a retry, and not as a second execution.
    let path = format!(
        "{HOOK_PATH}?wait={}s&attempt={}",
        args.wait.as_secs(),
        client::attempt_token()
    );
    for url in &args.url {
        let result = timeout(node_timeout, post_event(args, url, &path, event.clone())).await;
        match result.unwrap_or_else(|_elapsed| Err(HookError::Timeout(url.clone()).into())) {
            // The node answers with an empty object if it knows that the event needs no decision.
            Ok(Value::Object(response)) if !needs_decision && response.is_empty() => return Ok(None),
            Ok(response) => return denial_reason(&response),
            Err(reason) => last_error = reason,
        }
    }
    Err(last_error)
}

/// Returns the reason if the response blocks the tool. Only a well-formed response can allow it.
fn denial_reason(response: &Value) -> Result<Option<String>, BoxError> {
    let output = response.get("hookSpecificOutput");
    let field = |name| output.and_then(|output| output.get(name)).and_then(Value::as_str);
    let reason = field("permissionDecisionReason").unwrap_or("denied");
    match (field("hookEventName"), field("permissionDecision")) {
        // Without a decision, Haltgate has no objection, and Claude Code's own permissions apply.
        (Some("PreToolUse"), None | Some("allow")) => Ok(None),
        (Some("PreToolUse"), Some(_)) => Ok(Some(reason.to_owned())),
        _ => Err(HookError::MissingDecision.into()),
    }
}

async fn post_event(args: &ClaudeCode, url: &str, path: &str, event: Bytes) -> Result<Value, BoxError> {
    if let Some(socket) = url.strip_prefix("unix://") {
        return exchange(args, "localhost", path, UnixStream::connect(socket).await?, event).await;
    }
    let address = url
        .strip_prefix("https://")
        .ok_or_else(|| HookError::InvalidUrl(url.to_owned()))?;
    let address = address.trim_end_matches('/');
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let tcp = TcpStream::connect(address).await?;
    let ca = args.ca.as_deref().ok_or(HookError::MissingCa)?;
    let connector = TlsConnector::from(Arc::new(tls_config(ca)?));
    exchange(args, address, path, connector.connect(name, tcp).await?, event).await
}

/// Sends the event as an HTTP request over an open connection, and returns the JSON response.
async fn exchange(
    args: &ClaudeCode,
    host: &str,
    path: &str,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    event: Bytes,
) -> Result<Value, BoxError> {
    let (mut node, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection_task = tokio::spawn(connection);
    let request = Request::post(path)
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, format!("Bearer {}", args.api_key))
        .body(Full::new(event))?;
    let response = node.send_request(request).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    let body = body.collect().await?.to_bytes();
    connection_task.abort();
    match status {
        StatusCode::OK => Ok(serde_json::from_slice(&body)?),
        _ => Err(HookError::Status(host.to_owned(), status).into()),
    }
}

fn tls_config(ca: &Path) -> Result<ClientConfig, BoxError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(ca)? {
        roots.add(certificate?)?;
    }
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&version::TLS13])?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::denial_reason;

    #[test]
    fn only_a_well_formed_allow_lets_the_tool_run() {
        let output = |output: Value| json!({ "hookSpecificOutput": output });
        let runs = |response: Value| matches!(denial_reason(&response), Ok(None));
        assert!(runs(output(json!({ "hookEventName": "PreToolUse" }))));
        assert!(runs(output(
            json!({ "hookEventName": "PreToolUse", "permissionDecision": "allow" })
        )));
        for blocking in [
            json!(null),
            json!({}),
            output(json!({})),
            output(json!({ "hookEventName": "PostToolUse" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "deny" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "defer" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "ask" })),
        ] {
            assert!(!runs(blocking.clone()), "{blocking}");
        }
    }
}
