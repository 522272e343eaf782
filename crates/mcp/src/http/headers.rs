//! Checks the headers of a request, and prepares those for the server. This module performs no I/O.
//!
//! Revision 2026-07-28 repeats parts of the body in headers, on which a gateway behind the proxy
//! may route. The proxy evaluates the body, so it rejects a header that says something else. It
//! accepts a missing header, because clients of earlier revisions send none.

use base64ct::{Base64, Encoding as _};
use haltgate_http_client::{forwarding, is_loopback};
use haltgate_model_api::Json;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};
use reqwest::Url;
use serde_json::Value;

use crate::message::{Action, ClientMessage};

const METHOD: &str = "mcp-method";
const NAME: &str = "mcp-name";
pub const SESSION_ID: &str = "mcp-session-id";
pub const VERSION: &str = "mcp-protocol-version";
const PARAM_PREFIX: &str = "mcp-param-";

/// Returns whether a request may come from a web page of another host. Such a page could use the
/// proxy's upstream token through DNS rebinding.
pub fn is_foreign(headers: &HeaderMap, listens_on_loopback: bool) -> bool {
    let text = |value: &HeaderValue| value.to_str().unwrap_or_default().to_owned();
    let origins = headers.get_all(header::ORIGIN).into_iter().map(text);
    let hosts = headers
        .get_all(header::HOST)
        .into_iter()
        .filter(|_| listens_on_loopback);
    let mut urls = origins.chain(hosts.map(|host| format!("http://{}", text(host))));
    urls.any(|url| !Url::parse(&url).is_ok_and(|url| is_loopback(&url)))
}

/// Returns the headers for the server. MCP forbids passing on the client's token.
pub fn for_server(received: &HeaderMap, authorization: Option<&HeaderValue>) -> HeaderMap {
    let mut headers = forwarding::request_headers(received);
    for name in [header::AUTHORIZATION, header::ORIGIN, header::CONTENT_ENCODING] {
        headers.remove(name);
    }
    // A `charset` parameter could make the server decode the body differently.
    if let Ok(media_type) = HeaderValue::try_from(media_type(received))
        && !media_type.is_empty()
    {
        headers.insert(header::CONTENT_TYPE, media_type);
    }
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers.extend(authorization.map(|value| (header::AUTHORIZATION, value.clone())));
    headers
}

/// Changes a call's headers into those of another request in the same session.
pub fn for_own_request(mut headers: HeaderMap, method: &'static str, name: Option<&str>) -> HeaderMap {
    let params = headers
        .keys()
        .filter(|name| name.as_str().starts_with(PARAM_PREFIX));
    for param in Vec::from_iter(params.cloned()) {
        headers.remove(param);
    }
    if headers.contains_key(METHOD) {
        headers.insert(METHOD, HeaderValue::from_static(method));
    }
    if headers.remove(NAME).is_some() {
        headers.extend(
            name.and_then(encode)
                .map(|name| (HeaderName::from_static(NAME), name)),
        );
    }
    headers
}

/// Returns the content type in lowercase, without its parameters.
pub fn media_type(headers: &HeaderMap) -> String {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns an explanation if a standard header contradicts the message.
pub fn check_routing(headers: &HeaderMap, message: &ClientMessage) -> Option<String> {
    routing_values(message).into_iter().find_map(|(name, value)| {
        check(headers, name, |sent| {
            value.as_ref().is_none_or(|value| value == sent)
        })
    })
}

fn routing_values(message: &ClientMessage) -> [(&'static str, Option<String>); 3] {
    [
        (METHOD, message.json["method"].as_string()),
        (
            NAME,
            matches!(message.action, Action::Evaluate(_)).then(|| message.target()),
        ),
        (VERSION, message.revision()),
    ]
}

/// Returns an explanation if an `Mcp-Param-*` header contradicts its argument.
pub fn check_arguments(headers: &HeaderMap, arguments: &Json<'_>, schema: &Value) -> Option<String> {
    mirrored(arguments, schema).into_iter().find_map(|(name, value)| {
        check(headers, name.as_str(), |sent| match value.as_str() {
            Some(text) => text == sent,
            None => {
                let text = value.to_string();
                let integer = |text: &str| text.trim_suffix(".0").to_owned();
                !value.is_null() && integer(&text) == integer(sent)
            }
        })
    })
}

/// Sets the `Mcp-Param-*` headers from the arguments.
pub fn replace_arguments(headers: &mut HeaderMap, arguments: &Json<'_>, schema: &Value) {
    for (name, value) in mirrored(arguments, schema) {
        let text = value.as_string().unwrap_or_else(|| value.to_string());
        match encode(&text).filter(|_| !value.is_null()) {
            Some(encoded) => headers.insert(name, encoded),
            None => headers.remove(name),
        };
    }
}

/// Returns the headers that the schema declares with `x-mcp-header`, and their arguments.
fn mirrored<'j, 'a>(arguments: &'j Json<'a>, schema: &Value) -> Vec<(HeaderName, &'j Json<'a>)> {
    let mut found = Vec::new();
    for (key, property) in schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        let (value, suffix) = (
            &arguments[key.as_str()],
            property.get("x-mcp-header").and_then(Value::as_str),
        );
        let name = suffix.and_then(|suffix| HeaderName::try_from(format!("{PARAM_PREFIX}{suffix}")).ok());
        found.extend(name.map(|name| (name, value)));
        found.extend(mirrored(value, property));
    }
    found
}

fn check(headers: &HeaderMap, name: &str, is_expected: impl Fn(&str) -> bool) -> Option<String> {
    let mut values = headers.get_all(name).into_iter();
    values
        .any(|value| !decode(value).is_some_and(|sent| is_expected(&sent)))
        .then(|| {
            format!("Haltgate did not forward the request, because the header {name} contradicts its body.")
        })
}

fn decode(value: &HeaderValue) -> Option<String> {
    let text = value.to_str().ok()?;
    match text.strip_circumfix("=?base64?", "?=") {
        Some(encoded) => String::from_utf8(Base64::decode_vec(encoded).ok()?).ok(),
        None => Some(text.to_owned()),
    }
}

fn encode(text: &str) -> Option<HeaderValue> {
    let encoded = match text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.starts_with("=?") {
        true => text.to_owned(),
        false => format!("=?base64?{}?=", Base64::encode_string(text.as_bytes())),
    };
    HeaderValue::try_from(encoded).ok()
}
