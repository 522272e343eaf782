//! Reads the destination and the caller of a request from its path and headers, and reads its body.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haltgate_decision::Digest;
use haltgate_http_client::forwarding::is_api_key;
use haltgate_model_api::{Api, InvalidRequest, Json, Provider, Route};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_ENCODING, UPGRADE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use tokio::sync::Semaphore;

use crate::capacity::Reservation;
use crate::config::{Secret, Upstream};
use crate::failure::Failure;

/// The headers in which the provider SDKs send their key.
pub const KEY_HEADERS: [&str; 4] = ["authorization", "x-api-key", "x-goog-api-key", "api-key"];
/// The headers in which Claude Code, Codex and OpenCode identify their run.
const RUN_HEADERS: [&str; 4] = [
    "x-claude-code-session-id",
    "session-id",
    "session_id",
    "x-session-id",
];
/// The length limit of a session key in the cluster.
const SESSION_KEY_BYTES_MAX: usize = 128;
/// The memory for the request bodies that have not been forwarded yet, for their parsed form, and
/// for responses that have not been delivered yet.
pub const BODY_MEMORY_BYTES: usize = 768 << 20;
/// The memory limit for one request body. It equals the share of one API key.
const ONE_BODY_MEMORY_BYTES: usize = BODY_MEMORY_BYTES / 2;
/// The size up to which a body is cheap to read and parse.
const SMALL_BODY_BYTES: usize = 64 << 10;
/// The time in which a client must send its request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the proxy keeps reading the body of a request that it has refused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The destination of a request.
#[derive(Debug)]
pub struct Target {
    /// The index of the upstream in the configuration.
    pub upstream: usize,
    /// The provider's own path, such as `/v1/messages`.
    pub path: String,
    /// The API of a request that is metered, or `None` if the request is free.
    pub api: Option<Api>,
}

/// The identity and the run that a request claims.
#[derive(Debug, Default)]
pub struct Caller {
    pub api_key: Option<Secret>,
    /// The session key, if the client identifies its run.
    pub run: Option<String>,
    pub agent: String,
    pub guard: String,
    pub subagent: String,
}

/// Splits `/first/rest` into `first` and `/rest`.
pub fn split_segment(path: &str) -> (&str, &str) {
    let path = path.strip_prefix('/').unwrap_or(path);
    path.split_at(path.find('/').unwrap_or(path.len()))
}

/// Returns the provider whose API the client uses. `path` has no key or secret prefix.
pub fn provider(upstreams: &[Upstream], path: &str, headers: &HeaderMap) -> Provider {
    let (name, rest) = split_segment(path);
    let named = upstreams.iter().find(|upstream| upstream.name == name);
    let from_headers = match () {
        () if headers.contains_key("anthropic-version") => Provider::Anthropic,
        () if headers.contains_key("x-goog-api-key") => Provider::Gemini,
        () => Provider::OpenAi,
    };
    named
        .map(|upstream| upstream.provider)
        .or_else(|| Provider::from_path(path))
        .or_else(|| Provider::from_path(rest))
        .unwrap_or(from_headers)
}

impl Target {
    /// Finds the upstream and the API of a request. `path` has no key or secret prefix.
    pub fn find(upstreams: &[Upstream], path: &str, request: &Parts) -> Result<Self, Failure> {
        let upgrade = header(&request.headers, UPGRADE.as_str());
        if upgrade.is_some_and(|protocol| protocol.eq_ignore_ascii_case("websocket")) {
            // On this status, Codex falls back to HTTP at once.
            let message = "The Haltgate proxy does not support WebSocket connections. Use HTTP.";
            return Err(Failure::new(
                StatusCode::UPGRADE_REQUIRED,
                "websocket_not_supported",
                message,
            ));
        }
        let not_found = || {
            let message = "The Haltgate proxy does not serve this method and path. It forwards only \
                           requests that it can meter. Check that the base URL has the form \
                           /UPSTREAM/v1 for OpenAI, or /UPSTREAM for Anthropic and Gemini.";
            Failure::new(StatusCode::NOT_FOUND, "unsupported_path", message)
        };
        let provider = provider(upstreams, path, &request.headers);
        let (name, rest) = split_segment(path);
        let (upstream, path) = match upstreams.iter().position(|upstream| upstream.name == name) {
            Some(index) => (index, rest),
            None => {
                let default = upstreams
                    .iter()
                    .position(|upstream| upstream.provider == provider);
                (default.ok_or_else(not_found)?, path)
            }
        };
        let path = match provider {
            // Unlike Anthropic's SDKs, the Vercel AI SDK expects the version in the base URL.
            Provider::OpenAi | Provider::Anthropic if !path.starts_with("/v1/") => format!("/v1{path}"),
            _ => path.to_owned(),
        };
        let api = match haltgate_model_api::route(request.method.as_str(), &path) {
            Route::Metered(api) if api.provider() == provider => Some(api),
            Route::Free if Provider::from_path(&path).is_none_or(|owner| owner == provider) => None,
            Route::Metered(_) | Route::Free | Route::Unsupported => return Err(not_found()),
        };
        if provider == Provider::Gemini {
            // A colon selects a method, and only the methods for POST have been checked.
            if request.method == Method::GET && path.contains(':') {
                return Err(not_found());
            }
            check_gemini_query(request.uri.query().unwrap_or_default())?;
        }
        let encoding = header(&request.headers, CONTENT_ENCODING.as_str());
        if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case("identity")) {
            let message = "The Haltgate proxy cannot read a compressed request. Send it uncompressed.";
            return Err(Failure::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported_encoding",
                message,
            ));
        }
        Ok(Self { upstream, path, api })
    }
}

/// Accepts only known parameters. Google's servers have others that change the method, or that
/// remove the usage from the response.
fn check_gemini_query(query: &str) -> Result<(), Failure> {
    let is_known = form_urlencoded::parse(query.as_bytes()).all(|(name, value)| match &*name {
        "alt" | "$alt" => matches!(&*value, "sse" | "json"),
        // Some servers treat a semicolon as a separator.
        "key" | "pageSize" | "page_size" | "pageToken" | "page_token" => !value.contains(';'),
        _ => false,
    });
    is_known.then_some(()).ok_or_else(|| {
        Failure::invalid_request(
            "its query may contain only `alt=sse`, `alt=json`, `key`, `pageSize` and `pageToken`",
        )
    })
}

impl Caller {
    /// Reads the caller from a request. `path_key` is the key in the path's prefix, if it has one.
    pub fn read(path_key: Option<&str>, request: &Parts) -> Result<Self, Failure> {
        let headers = &request.headers;
        let query = request.uri.query().unwrap_or_default();
        let query_key = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "key");
        let provider_keys = KEY_HEADERS
            .iter()
            .filter_map(|name| header(headers, name)?.rsplit(' ').next())
            .chain(query_key.as_ref().map(|(_, key)| key.as_ref()));
        let api_key = path_key
            .into_iter()
            .chain(header(headers, "x-haltgate-key"))
            .chain(provider_keys)
            .find(|key| is_api_key(key));

        let is_session_key = |key: &str| {
            (1..=SESSION_KEY_BYTES_MAX).contains(&key.len())
                && key.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let run = match headers.get("x-haltgate-session").map(|key| key.to_str()) {
            Some(Ok(key)) if is_session_key(key) => Some(key.to_owned()),
            Some(_) => {
                return Err(Failure::invalid_request(
                    "the header x-haltgate-session must have 1 to 128 visible ASCII characters",
                ));
            }
            // The user has no control over these IDs, so an unusual one is not an error.
            None => RUN_HEADERS
                .iter()
                .find_map(|name| header(headers, name))
                .map(|id| match is_session_key(id) {
                    true => id.to_owned(),
                    false => Digest::sha256(id.as_bytes()).to_string(),
                }),
        };
        let text = |name| header(headers, name).unwrap_or_default().to_owned();
        Ok(Self {
            api_key: api_key.map(Secret::new),
            run,
            agent: text("x-haltgate-agent"),
            guard: text("x-haltgate-guard"),
            subagent: text("x-haltgate-subagent"),
        })
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().filter(|value| !value.is_empty())
}

/// A request body, and the memory that is reserved for it until all copies are dropped.
#[derive(Clone)]
pub struct RequestBody {
    pub bytes: Bytes,
    _memory: Arc<Reservation>,
}

impl AsRef<[u8]> for RequestBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl RequestBody {
    /// Runs a function that parses the body. A large body is parsed on another thread, so that it
    /// does not delay streams. `threads` limits the number of those.
    pub async fn parse<T: Send + 'static>(
        &self,
        threads: &Semaphore,
        work: impl FnOnce(Bytes) -> Result<T, InvalidRequest> + Send + 'static,
    ) -> Result<T, Failure> {
        let bytes = self.bytes.clone();
        if bytes.len() <= SMALL_BODY_BYTES {
            return work(bytes).map_err(Failure::invalid_request);
        }
        let _thread = threads.acquire().await;
        let result = tokio::task::spawn_blocking(|| work(bytes)).await;
        result
            .map_err(|_| Failure::internal())?
            .map_err(Failure::invalid_request)
    }
}

/// Returns whether a body that has not been read yet is known to be small.
pub fn is_small(body: &Incoming) -> bool {
    let length = body
        .size_hint()
        .upper()
        .and_then(|length| usize::try_from(length).ok());
    length.is_some_and(|length| length <= SMALL_BODY_BYTES)
}

/// Reads a body of at most `limit` bytes, and extends `memory` by its size and its parsed size.
pub async fn read_body(
    body: &mut Incoming,
    limit: usize,
    mut memory: Reservation,
) -> Result<RequestBody, Failure> {
    let too_large = || {
        let message = format!("The request is larger than the Haltgate proxy's limit of {limit} bytes.");
        Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", message)
    };
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared > limit {
        return Err(too_large());
    }
    let read = async {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| Failure::invalid_request("its body is incomplete"))?;
            let chunk = frame.into_data().unwrap_or_default();
            if bytes.len() + chunk.len() > limit {
                return Err(too_large());
            }
            memory.grow(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        let parsed_size = Json::parsed_size(&bytes);
        if bytes.len() + parsed_size > ONE_BODY_MEMORY_BYTES {
            let message = "The request has too many JSON values for the Haltgate proxy. Send a smaller one.";
            return Err(Failure::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "request_too_large",
                message,
            ));
        }
        memory.grow(parsed_size)?;
        Ok(RequestBody {
            bytes: bytes.into(),
            _memory: Arc::new(memory),
        })
    };
    tokio::time::timeout(BODY_TIMEOUT, read)
        .await
        .unwrap_or_else(|_| {
            let message = "The Haltgate proxy did not receive the request body in time.";
            Err(Failure::new(
                StatusCode::REQUEST_TIMEOUT,
                "request_timeout",
                message,
            ))
        })
}

/// Reads and drops the rest of a body. A client that is still sending would otherwise see a broken
/// connection instead of the error.
pub async fn discard_body(mut body: Incoming) {
    let discard = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use hyper::http::request::Parts;

    use super::{Caller, Target};
    use crate::config::Config;

    fn request(method: &str, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let builder = Request::builder().method(method).uri(uri);
        let builder = headers
            .iter()
            .fold(builder, |builder, (name, value)| builder.header(*name, *value));
        builder.body(()).unwrap().into_parts().0
    }

    #[test]
    fn path_selects_the_upstream_or_is_refused() {
        let anthropic = &[("anthropic-version", "2023-06-01")][..];
        for (method, path, headers, expected) in [
            ("POST", "/openai/v1/responses", &[][..], Ok((0, "/v1/responses"))),
            ("POST", "/openai/responses", &[], Ok((0, "/v1/responses"))),
            ("POST", "/v1/messages", &[], Ok((1, "/v1/messages"))),
            ("POST", "/anthropic/messages", &[], Ok((1, "/v1/messages"))),
            ("GET", "/v1/models", anthropic, Ok((1, "/v1/models"))),
            ("POST", "/openai/v1/messages", &[], Err(404)),
            ("POST", "/other/v1/messages", &[], Err(404)),
            ("POST", "/openai/v1/batches", &[], Err(404)),
            ("GET", "/openai/v1/models/../files", &[], Err(404)),
            (
                "GET",
                "/openai/v1/responses",
                &[("upgrade", "WebSocket")],
                Err(426),
            ),
            ("POST", "/v1/responses", &[("content-encoding", "zstd")], Err(415)),
        ] {
            let target = Target::find(
                &Config::default().upstreams,
                path,
                &request(method, path, headers),
            );
            let actual = target
                .as_ref()
                .map(|target| (target.upstream, target.path.as_str()));
            assert_eq!(
                actual.map_err(|failure| failure.status.as_u16()),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn haltgate_key_is_found_wherever_an_sdk_sends_its_key() {
        for (uri, headers, expected) in [
            ("/", &[("authorization", "Bearer hg_a_b")][..], Some("hg_a_b")),
            (
                "/",
                &[("x-api-key", "sk-1"), ("x-haltgate-key", "hg_a_b")],
                Some("hg_a_b"),
            ),
            ("/?alt=sse&key=hg%5Fa_b", &[], Some("hg_a_b")),
            ("/", &[("x-api-key", "sk-1")], None),
        ] {
            let caller = Caller::read(None, &request("POST", uri, headers)).unwrap();
            assert_eq!(caller.api_key.as_ref().map(|key| key.expose()), expected);
        }
    }

    #[test]
    fn gemini_request_cannot_hide_its_usage_or_change_its_method() {
        for (method, rest, expected) in [
            ("POST", "/m:streamGenerateContent?alt=sse&key=k", None),
            ("GET", "?pageSize=5&pageToken=t", None),
            ("POST", "/m:generateContent?fields=candidates", Some(400)),
            ("POST", "/m:generateContent?%24fields=candidates", Some(400)),
            ("POST", "/m:generateContent?key=k;fields=candidates", Some(400)),
            ("GET", "/m?$httpMethod=POST", Some(400)),
            ("GET", "/m:generateContent", Some(404)),
        ] {
            let request = request(method, &format!("/gemini/v1/models{rest}"), &[]);
            let target = Target::find(&Config::default().upstreams, request.uri.path(), &request);
            assert_eq!(
                target.err().map(|failure| failure.status.as_u16()),
                expected,
                "{rest}"
            );
        }
    }
}
