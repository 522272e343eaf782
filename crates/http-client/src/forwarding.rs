//! Selects the headers that the LLM proxy and the MCP proxy pass on.

use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};

/// The headers that describe one connection, and are never forwarded (RFC 9110, section 7.6.1).
const CONNECTION_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Further request headers that are not forwarded. Most of them could make the upstream serve
/// another method or path than the one that was checked, or omit the usage.
const REMOVED_REQUEST_HEADERS: [&str; 9] = [
    "cookie",
    "expect",
    "host",
    "x-goog-fieldmask",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];
/// Further response headers that are not forwarded. A client that followed `location` would bypass
/// the proxy, and would send its Haltgate key to the upstream.
const REMOVED_RESPONSE_HEADERS: [&str; 4] =
    ["alt-svc", "location", "set-cookie", "strict-transport-security"];

/// Copies the headers of a client's request that may reach the upstream.
pub fn request_headers(received: &HeaderMap) -> HeaderMap {
    forwarded_headers(received, &REMOVED_REQUEST_HEADERS)
}

/// Copies the headers of an upstream's response that may reach the client.
pub fn response_headers(received: &HeaderMap) -> HeaderMap {
    forwarded_headers(received, &REMOVED_RESPONSE_HEADERS)
}

/// Copies the headers of a request or a response that is relayed without being read. Unlike the
/// other functions, this keeps cookies, redirects, the length and an upgrade to another protocol.
pub fn relayed_headers(received: &HeaderMap) -> HeaderMap {
    let mut headers = received.clone();
    headers.remove("x-haltgate-tags");
    for name in CONNECTION_HEADERS {
        if !["content-length", "upgrade"].contains(&name) {
            headers.remove(name);
        }
    }
    if headers.contains_key(header::UPGRADE) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }
    headers
}

/// Copies the headers that may pass through the proxy, other than those in `removed`.
fn forwarded_headers(headers: &HeaderMap, removed: &[&str]) -> HeaderMap {
    let options = headers.get_all(header::CONNECTION).into_iter();
    let options: Vec<_> = options
        .flat_map(|value| value.to_str().unwrap_or_default().split(','))
        .collect();
    let is_removed = |name: &str| {
        name.starts_with("x-haltgate-")
            || CONNECTION_HEADERS.contains(&name)
            || removed.contains(&name)
            || options
                .iter()
                .any(|option| option.trim().eq_ignore_ascii_case(name))
    };
    let is_kept = |(name, value): &(&HeaderName, &HeaderValue)| {
        !is_removed(name.as_str()) && !contains_api_key(value.as_bytes())
    };
    let kept = headers.iter().filter(is_kept);
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns whether a value contains a Haltgate API key, which must not reach an upstream.
pub fn contains_api_key(value: &[u8]) -> bool {
    let mut words = value.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.any(|word| std::str::from_utf8(word).is_ok_and(is_api_key))
}

/// Returns whether `text` has the form of a Haltgate API key, which is `hg_<id>_<secret>`.
pub fn is_api_key(text: &str) -> bool {
    let is_part =
        |part: &str| (1..=64).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_alphanumeric());
    let parts = text.strip_prefix("hg_").and_then(|rest| rest.split_once('_'));
    parts.is_some_and(|(id, secret)| is_part(id) && is_part(secret))
}
