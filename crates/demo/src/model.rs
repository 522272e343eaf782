//! A scripted model server behind a real proxy, so that the demo needs no provider key.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::post;
use futures::{StreamExt as _, stream};
use haltgate_client::{Client, request_id};
use haltgate_model_api::Family;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_proxy::{Config, Proxy, ProxyHandle, SingleRun, Upstream};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::error::DemoError;

/// A model that is in the built-in price table.
pub const MODEL: &str = "gpt-4o";
/// The number of output tokens that the server reports for each event of a stream.
const TOKENS_PER_EVENT: u64 = 500;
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
            let _ = axum::serve(listener, Router::new().fallback(post(generate))).await;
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

/// Streams a Chat Completions response that uses all the tokens that the request allows.
async fn generate(request: Bytes) -> ([(&'static str, &'static str); 1], Body) {
    let request: Value = serde_json::from_slice(&request).unwrap_or_default();
    let tokens = request
        .get("max_tokens")
        .and_then(Value::as_u64)
        .unwrap_or_default();
    let text = json!({ "choices": [{ "index": 0, "delta": { "content": "Let me try that again. " } }] });
    let last = json!({
        "model": MODEL,
        "choices": [{ "index": 0, "delta": {}, "finish_reason": "length" }],
        "usage": { "prompt_tokens": 15, "completion_tokens": tokens },
    });
    let events = (0..tokens / TOKENS_PER_EVENT).map(move |_| text.to_string());
    let events =
        stream::iter(events.chain([last.to_string(), "[DONE]".to_owned()])).then(|data| async move {
            tokio::time::sleep(EVENT_INTERVAL).await;
            Ok::<_, Infallible>(format!("data: {data}\n\n"))
        });
    ([("content-type", "text/event-stream")], Body::from_stream(events))
}
