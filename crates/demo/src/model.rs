//! A scripted model server, so that the demo and the tutorials need no provider key.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::routing::post;
use futures::{StreamExt as _, stream};
use haltgate_client::{Client, request_id};
use haltgate_model_api::Family;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_proxy::{Config, Proxy, ProxyHandle, SingleRun, Upstream};
use haltgate_terminal::output::outln;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::error::DemoError;

/// A model that is in the built-in price table.
pub const MODEL: &str = "gpt-4o";
/// The number of output tokens that the server reports for each event of a stream.
const TOKENS_PER_EVENT: u64 = 500;
/// The length of an answer of `haltgate demo --provider`, unless the request sets a lower limit.
const ANSWER_TOKENS: u64 = 16_000;
const ANSWER: &str = "That did not work. Let me try again.";
const EVENT_INTERVAL: Duration = Duration::from_millis(10);
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The model server and the proxy for one run. Dropping this value stops both.
pub struct ProxiedModel {
    url: String,
    http: reqwest::Client,
    pub proxy: ProxyHandle,
    _servers: JoinSet<()>,
}

impl ProxiedModel {
    /// Starts the servers, as `haltgate run --budget` starts its proxy.
    pub async fn start(client: Client, budget_usd: f64) -> Result<Self, DemoError> {
        let listener = TcpListener::bind(ANY_PORT)
            .await
            .map_err(DemoError::ModelServer)?;
        let upstream = format!(
            "http://{}/v1",
            listener.local_addr().map_err(DemoError::ModelServer)?
        );
        let config = Config {
            upstreams: vec![Upstream::new("openai", Family::OpenAi, &upstream)],
            ..Config::private()
        };
        let registration = sp::RegisterRequest {
            session_key: request_id(),
            limits: Some(sp::GuardConfig {
                budget_usd: Some(budget_usd),
                ..sp::GuardConfig::default()
            }),
            ..sp::RegisterRequest::default()
        };
        let run = SingleRun {
            registration,
            ..SingleRun::default()
        };
        let proxy = Proxy::bind(config, client, Some(run)).await?;
        let (url, handle) = (
            format!("{}/openai/v1/chat/completions", proxy.urls().proxy_url),
            proxy.handle(),
        );

        let mut servers = JoinSet::new();
        servers.spawn(proxy.serve(std::future::pending()));
        servers.spawn(async {
            // Each answer is as long as its request allows.
            let _ = serve(listener, u64::MAX).await;
        });
        let http = haltgate_http_client::direct_client()?;
        Ok(Self {
            url,
            http,
            proxy: handle,
            _servers: servers,
        })
    }

    /// Requests a streamed response of up to `max_tokens` tokens through the proxy.
    pub async fn request(&self, max_tokens: u64) -> Result<reqwest::Response, DemoError> {
        let messages = json!([{ "role": "user", "content": "That did not work. Try again." }]);
        let body = json!({ "model": MODEL, "messages": messages, "stream": true, "max_tokens": max_tokens });
        let request = self.http.post(&self.url).body(body.to_string());
        Ok(request.send().await?)
    }
}

/// Returns the message of an error response or an error event.
pub fn error_message(bytes: &[u8]) -> Option<String> {
    String::from_utf8_lossy(bytes).lines().find_map(|line| {
        let error: Value = serde_json::from_str(line.trim_start_matches("data:")).ok()?;
        Some(error.pointer("/error/message")?.as_str()?.to_owned())
    })
}

/// Serves the simulated model as an OpenAI API until the process is interrupted.
///
/// # Errors
/// Fails if the address is in use.
pub async fn serve_provider(address: SocketAddr) -> Result<(), DemoError> {
    let listener = TcpListener::bind(address).await.map_err(DemoError::ModelServer)?;
    let address = listener.local_addr().map_err(DemoError::ModelServer)?;
    outln!("A simulated OpenAI API is running at http://{address}/v1. Press Ctrl+C to stop it.");
    serve(listener, ANSWER_TOKENS)
        .await
        .map_err(DemoError::ModelServer)
}

async fn serve(listener: TcpListener, answer_tokens: u64) -> std::io::Result<()> {
    let handler = post(move |request: Bytes| async move { generate(&request, answer_tokens) });
    let message = "The simulated provider supports only POST /v1/chat/completions.";
    let not_found = json!({ "error": { "message": message } }).to_string();
    let router = Router::new().route("/v1/chat/completions", handler);
    axum::serve(listener, router.fallback((StatusCode::NOT_FOUND, not_found))).await
}

/// Returns a Chat Completions response of `answer_tokens` tokens, or fewer if the request sets a limit.
fn generate(request: &[u8], answer_tokens: u64) -> ([(&'static str, &'static str); 1], Body) {
    let request: Value = serde_json::from_slice(request).unwrap_or_default();
    let limit = request.get("max_completion_tokens").or(request.get("max_tokens"));
    let tokens = limit
        .and_then(Value::as_u64)
        .unwrap_or(u64::MAX)
        .min(answer_tokens);
    let is_stream = request.get("stream") == Some(&Value::Bool(true));
    let (object, part) = match is_stream {
        true => ("chat.completion.chunk", "delta"),
        false => ("chat.completion", "message"),
    };
    let finish_reason = if tokens < answer_tokens { "length" } else { "stop" };
    let response = |content: &str, is_last: bool| {
        let message = json!({ "role": "assistant", "content": content });
        let usage = json!({ "prompt_tokens": 15, "completion_tokens": tokens, "total_tokens": tokens.saturating_add(15) });
        let choice = json!({ "index": 0, part: message, "finish_reason": is_last.then_some(finish_reason) });
        json!({
            "id": "chatcmpl-simulated", "object": object, "created": 0, "model": request.get("model"),
            "choices": [choice], "usage": is_last.then_some(usage),
        })
        .to_string()
    };
    if !is_stream {
        return (
            [("content-type", "application/json")],
            Body::from(response(ANSWER, true)),
        );
    }
    let (text, last) = (response(ANSWER, false), response("", true));
    let events = (0..tokens.div_ceil(TOKENS_PER_EVENT)).map(move |_| text.clone());
    let events = stream::iter(events.chain([last, "[DONE]".to_owned()])).then(|data| async move {
        tokio::time::sleep(EVENT_INTERVAL).await;
        Ok::<_, !>(format!("data: {data}\n\n"))
    });
    ([("content-type", "text/event-stream")], Body::from_stream(events))
}
