//! `haltgate hook`: a node's HTTP hook, for clients that can only run a command. The node's answer decides; this only fails
//! closed.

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
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::args::ClaudeCode;
use crate::error::CliError;

/// What Claude Code stops a tool for. After any other end of its hook it runs the tool.
const BLOCK: i32 = 2;
const PATH: &str = "/v1/hooks/claude-code";
/// Largest answer, bytes.
const ANSWER_MAX: usize = 1 << 20;

type Wrong = Box<dyn std::error::Error + Send + Sync>;

pub async fn claude_code(args: ClaudeCode) -> Result<(), CliError> {
    std::panic::set_hook(Box::new(|panic| {
        block(&format!("Haltgate's hook failed: {panic}"))
    }));
    let refused = match timeout(args.deadline, judge(&args)).await {
        Ok(Ok(refused)) => refused,
        Ok(Err(why)) => Some(format!(
            "Haltgate could not decide this call, so it does not run: {why}"
        )),
        Err(_elapsed) => Some("Haltgate did not answer in time, so this call does not run.".to_owned()),
    };
    if let Some(why) = refused {
        block(&why);
    }
    Ok(())
}

#[expect(clippy::exit, reason = "the only end that stops the tool, from a panic, too")]
fn block(why: &str) {
    crate::output::note(why);
    std::process::exit(BLOCK);
}

/// Why the tool may not run, by the first node that answers.
async fn judge(args: &ClaudeCode) -> Result<Option<String>, Wrong> {
    // On a thread of its own: whoever keeps the input open does not keep the deadline from coming.
    let event = tokio::task::spawn_blocking(|| {
        let mut event = Vec::new();
        std::io::stdin().lock().read_to_end(&mut event).map(|_| event)
    });
    let event = event.await??;
    let read: Value = serde_json::from_slice(&event)?;
    let name = read.get("hook_event_name").and_then(Value::as_str);
    let asks = name.ok_or("the event has no hook_event_name")? == "PreToolUse";
    let event = Bytes::from(event);
    let mut failed = "HALTGATE_URL is empty".into();
    // One that hangs leaves time for the others.
    let nodes = u32::try_from(args.url.len()).unwrap_or(u32::MAX);
    let each = args.wait + args.deadline.saturating_sub(args.wait) / nodes.saturating_add(1);
    for url in &args.url {
        let asked = timeout(each, ask(args, url, event.clone())).await;
        match asked.unwrap_or_else(|_elapsed| Err(format!("{url} does not answer").into())) {
            Ok(answer) if asks => return refusal(&answer),
            Ok(_) => return Ok(None),
            Err(why) => failed = why,
        }
    }
    Err(failed)
}

/// Reads the answer; only one that has the whole form lets the tool run.
fn refusal(answer: &Value) -> Result<Option<String>, Wrong> {
    let output = answer.get("hookSpecificOutput");
    let word = |member| {
        output
            .and_then(|output| output.get(member))
            .and_then(Value::as_str)
    };
    let why = word("permissionDecisionReason").unwrap_or("denied");
    match (word("hookEventName"), word("permissionDecision")) {
        (Some("PreToolUse"), None | Some("allow")) => Ok(None),
        (Some("PreToolUse"), Some(_)) => Ok(Some(why.to_owned())),
        _ => Err("the answer has no decision".into()),
    }
}

async fn ask(args: &ClaudeCode, url: &str, event: Bytes) -> Result<Value, Wrong> {
    if let Some(path) = url.strip_prefix("unix://") {
        return exchange(args, "localhost", UnixStream::connect(path).await?, event).await;
    }
    let address = url
        .strip_prefix("https://")
        .ok_or("HALTGATE_URL is not like https://HOST:8443 or unix:///PATH")?;
    let address = address.trim_end_matches('/');
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let tcp = TcpStream::connect(address).await?;
    let ca = args
        .ca
        .as_deref()
        .ok_or("HALTGATE_CA is needed: the authority of the nodes")?;
    let tls = TlsConnector::from(Arc::new(trusting(ca)?))
        .connect(name, tcp)
        .await?;
    exchange(args, address, tls, event).await
}

async fn exchange(
    args: &ClaudeCode,
    host: &str,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    event: Bytes,
) -> Result<Value, Wrong> {
    let (mut node, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let driving = tokio::spawn(connection);
    let request = Request::post(format!("{PATH}?wait={}s", args.wait.as_secs()))
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, format!("Bearer {}", args.api_key))
        .body(Full::new(event))?;
    let answer = node.send_request(request).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_MAX)
        .collect()
        .await?
        .to_bytes();
    driving.abort();
    match status {
        StatusCode::OK => Ok(serde_json::from_slice(&body)?),
        _ => Err(format!("{host} answered {status}").into()),
    }
}

fn trusting(ca: &Path) -> Result<ClientConfig, Wrong> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(ca)? {
        roots.add(authority?)?;
    }
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&version::TLS13])?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::refusal;

    #[test]
    fn only_a_whole_answer_lets_a_tool_run() {
        let output = |output: Value| json!({ "hookSpecificOutput": output });
        let runs = |answer: Value| matches!(refusal(&answer), Ok(None));
        assert!(runs(output(json!({ "hookEventName": "PreToolUse" }))));
        assert!(runs(output(
            json!({ "hookEventName": "PreToolUse", "permissionDecision": "allow" })
        )));
        for closed in [
            json!(null),
            json!({}),
            output(json!({})),
            output(json!({ "hookEventName": "PostToolUse" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "deny" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "defer" })),
            output(json!({ "hookEventName": "PreToolUse", "permissionDecision": "ask" })),
        ] {
            assert!(!runs(closed.clone()), "{closed}");
        }
    }
}
