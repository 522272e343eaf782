//! Parses JSON-RPC messages and decides what to do with them. This module performs no I/O.
//!
//! The server must understand a message in the same way as the proxy. The parser therefore rejects
//! everything that JSON libraries disagree about: duplicate keys, keys that differ from a known one
//! only in case, and messages that are both a request and a response.
//!
//! An MCP library is not used, because it would drop the members that it does not know and tie the
//! proxy to its revisions.

use haltgate_model_api::{InvalidJson, Json};
use serde_json::Value;
use std::collections::HashMap;

use crate::id_scanner::IdScanner;
use crate::json_rpc::{self, INVALID_PARAMS, INVALID_REQUEST, Id, PARSE_ERROR};

/// The size limit of a request, which is the cluster's limit for the parameters of a call.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The size limit of all other messages. Results can contain images.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The number of requests that may be in flight.
pub const REQUESTS_MAX: usize = 1_024;

pub const CALL_TOOL: &str = "tools/call";
pub const LIST_TOOLS: &str = "tools/list";
pub const READ_RESOURCE: &str = "resources/read";
pub const GET_PROMPT: &str = "prompts/get";
pub const CANCELLED: &str = "notifications/cancelled";

/// The members of `_meta` that replace the handshake in revision 2026-07-28.
pub const VERSION_KEY: &str = "io.modelcontextprotocol/protocolVersion";
pub const CAPABILITIES_KEY: &str = "io.modelcontextprotocol/clientCapabilities";
pub const CLIENT_INFO_KEY: &str = "io.modelcontextprotocol/clientInfo";

/// The members of `params` that the proxy evaluates.
pub const EVALUATED_KEYS: [&str; 3] = ["uri", "name", "arguments"];
const ENVELOPE_KEYS: [&str; 6] = ["jsonrpc", "id", "method", "params", "result", "error"];
const CALL_KEYS: [&str; 5] = ["name", "arguments", "uri", "requestState", "inputResponses"];

/// A valid message from the client.
#[derive(Debug)]
pub struct ClientMessage {
    /// The text to forward, on one line.
    pub text: String,
    pub json: Json<'static>,
    pub action: Action,
    /// The tags in the headers of the HTTP request.
    pub tags: HashMap<String, String>,
}

/// What the proxy does with a message from the client.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Forward the request only if it is allowed.
    Evaluate(Id),
    /// Forward the request.
    Forward(Id),
    /// Cancel this request if it is in flight.
    Cancel(Id),
    /// Forward the notification or response, which gets no answer.
    Deliver,
}

/// The reason why a message from the client is not forwarded.
#[derive(Debug)]
pub struct Rejection {
    /// The error response for the client.
    pub response: String,
    pub is_too_large: bool,
}

impl Rejection {
    fn new(scanned: &IdScanner, code: i32, problem: &str) -> Self {
        // The ID of a response belongs to the server, and could match an unrelated client request.
        let id = scanned.id.as_ref().filter(|_| scanned.has_method);
        let message = format!("Haltgate did not forward the message, because it {problem}.");
        Self {
            response: json_rpc::error(id, code, &message),
            is_too_large: false,
        }
    }

    pub fn too_large(scanned: &IdScanner) -> Self {
        let limit = if scanned.has_method {
            REQUEST_BYTES_MAX
        } else {
            MESSAGE_BYTES_MAX
        };
        let problem = format!("is larger than {} MiB", limit >> 20);
        Self {
            is_too_large: true,
            ..Self::new(scanned, INVALID_REQUEST, &problem)
        }
    }
}

impl ClientMessage {
    /// Parses a message from the client, and decides what to do with it.
    pub fn parse(bytes: &[u8]) -> Result<Self, Rejection> {
        let reject = |code, problem: &str| Rejection::new(&IdScanner::scan(bytes), code, problem);
        let is_large = bytes.len() > REQUEST_BYTES_MAX;
        // Only a response may be large, and its content is not evaluated.
        let json = Json::parse_levels(bytes, if is_large { 1 } else { usize::MAX });
        if is_large && !json.as_ref().is_ok_and(|json| !json.has("method")) {
            return Err(Rejection::too_large(&IdScanner::scan(bytes)));
        }
        let json = json.map_err(|error| match error {
            InvalidJson::NotAnObject if serde_json::from_slice::<Value>(bytes).is_ok() => reject(
                INVALID_REQUEST,
                "is not a JSON object (batches are not supported)",
            ),
            InvalidJson::NotAnObject | InvalidJson::Syntax => reject(PARSE_ERROR, "is not valid JSON"),
            error => reject(INVALID_REQUEST, &error.to_string()),
        })?;
        let action = decide(&json).map_err(|error| reject(error.code(), &error.to_string()))?;
        Ok(Self {
            tags: HashMap::new(),
            text: single_line(bytes),
            json: json.to_static(),
            action,
        })
    }

    pub fn method(&self) -> String {
        self.json["method"].text().into_owned()
    }

    pub fn params(&self) -> &Json<'static> {
        &self.json["params"]
    }

    /// Returns the tool or prompt name, or the resource URI, of a request that is evaluated.
    pub fn target(&self) -> String {
        self.params()[target_key(&self.method())].text().into_owned()
    }

    /// Returns an object with the [`EVALUATED_KEYS`] that the request has.
    pub fn evaluated_members(&self) -> Json<'static> {
        let members = self
            .params()
            .members()
            .filter(|(key, _)| EVALUATED_KEYS.contains(key));
        members.fold(Json::object(), |object, (key, value)| {
            object.with(key, value.clone())
        })
    }

    /// Returns the protocol revision that the request declares, as those of 2026-07-28 and later
    /// do.
    pub fn revision(&self) -> Option<String> {
        self.params()["_meta"][VERSION_KEY].as_string()
    }

    /// Returns whether the client can open a URL for its user, if this is the `initialize` request.
    pub fn handshake_allows_links(&self) -> Option<bool> {
        let params = self.params();
        (self.method() == "initialize").then(|| {
            *params["protocolVersion"].text() >= *"2025-11-25"
                && params["capabilities"]["elicitation"].has("url")
        })
    }
}

/// What is wrong with a message. The text continues a sentence that starts with "The message".
#[derive(Debug, thiserror::Error)]
enum InvalidMessage {
    #[error(transparent)]
    EnvelopeKey(MisspelledKey),
    #[error("does not have \"jsonrpc\": \"2.0\"")]
    Version,
    #[error("must have either a method, or a result or an error")]
    AmbiguousKind,
    #[error("has an ID that is neither an integer nor a short string")]
    Id,
    #[error("has a control character in its method")]
    ControlCharacter,
    #[error("must have an ID and exactly the method `{0}`")]
    InexactCall(String),
    #[error(transparent)]
    ParameterKey(MisspelledKey),
    #[error("does not have a string in `params.{0}`")]
    MissingTarget(&'static str),
    #[error("has arguments that are not an object")]
    Arguments,
}

impl InvalidMessage {
    fn code(&self) -> i32 {
        match self {
            Self::ParameterKey(_) | Self::MissingTarget(_) | Self::Arguments => INVALID_PARAMS,
            Self::EnvelopeKey(_)
            | Self::Version
            | Self::AmbiguousKind
            | Self::Id
            | Self::ControlCharacter
            | Self::InexactCall(_) => INVALID_REQUEST,
        }
    }
}

/// A key that [`check_spelling`] rejects.
#[derive(Debug, thiserror::Error)]
#[error("has the key `{0}`, which differs from an expected key only in case")]
pub struct MisspelledKey(String);

/// Returns the action for a message.
fn decide(json: &Json<'_>) -> Result<Action, InvalidMessage> {
    check_spelling(json, &ENVELOPE_KEYS).map_err(InvalidMessage::EnvelopeKey)?;
    if json["jsonrpc"].text() != "2.0" {
        return Err(InvalidMessage::Version);
    }
    let contains = |key| json.members().any(|(name, _)| name == key);
    let is_response = contains("result") || contains("error");
    let method = match json["method"].as_str() {
        Some(method) if !is_response => method,
        None if is_response && !contains("method") => return Ok(Action::Deliver),
        _ => return Err(InvalidMessage::AmbiguousKind),
    };
    let (id, params) = (Id::from_json(&json["id"]), &json["params"]);
    if contains("id") && id.is_none() {
        return Err(InvalidMessage::Id);
    }
    // A server that is written in C would ignore everything after a NUL character.
    if method.contains(char::is_control) {
        return Err(InvalidMessage::ControlCharacter);
    }
    let normalized = fold_case(method.trim());
    if ![CALL_TOOL, READ_RESOURCE, GET_PROMPT].contains(&normalized.as_str()) {
        return Ok(match (id, Id::from_json(&params["requestId"])) {
            (Some(id), _) => Action::Forward(id),
            (None, Some(request)) if method == CANCELLED => Action::Cancel(request),
            (None, _) => Action::Deliver,
        });
    }
    let Some(id) = id.filter(|_| method == normalized) else {
        return Err(InvalidMessage::InexactCall(normalized));
    };
    check_spelling(params, &CALL_KEYS).map_err(InvalidMessage::ParameterKey)?;
    let key = target_key(&method);
    if params[key].as_str().is_none() {
        return Err(InvalidMessage::MissingTarget(key));
    }
    if params.has("arguments") && !params["arguments"].is_object() {
        return Err(InvalidMessage::Arguments);
    }
    Ok(Action::Evaluate(id))
}

fn target_key(method: &str) -> &'static str {
    if method == READ_RESOURCE { "uri" } else { "name" }
}

/// Rejects a key that differs from a known key only in case. Servers that use Go's or .NET's JSON
/// library would take it for the known key.
pub fn check_spelling(object: &Json<'_>, known: &[&str]) -> Result<(), MisspelledKey> {
    let mut unknown = object
        .members()
        .filter(|(key, _)| !known.contains(key))
        .peekable();
    if unknown.peek().is_none() {
        return Ok(());
    }
    let folded = Vec::from_iter(known.iter().map(|key| fold_case(key)));
    match unknown.find(|(key, _)| folded.contains(&fold_case(key))) {
        Some((key, _)) => Err(MisspelledKey(key.to_owned())),
        None => Ok(()),
    }
}

/// Converting in both directions also maps characters such as the long s and the Kelvin sign.
fn fold_case(text: &str) -> String {
    text.to_uppercase().to_lowercase()
}

/// A message from the server.
#[derive(Debug)]
pub enum ServerMessage {
    /// The response to a request.
    Response(Id, String),
    /// A request, a notification, or an error that belongs to no request.
    Other(String),
    /// Text that is not a JSON-RPC message, with the ID of the request that it seems to answer.
    Invalid(Option<Id>),
}

impl ServerMessage {
    pub fn parse(bytes: &[u8]) -> Self {
        let invalid = || Self::invalid(IdScanner::scan(bytes));
        let Ok(json) = Json::parse_levels(bytes, 1) else {
            return invalid();
        };
        let has_result = json.members().any(|(key, _)| key == "result");
        let has_outcome = has_result || json.has("error");
        match (json["method"].as_str(), has_outcome, Id::from_json(&json["id"])) {
            (None, true, Some(id)) => Self::Response(id, single_line(bytes)),
            (None, true, None) if !has_result => Self::Other(single_line(bytes)),
            (Some(_), false, _) => Self::Other(single_line(bytes)),
            _ => invalid(),
        }
    }

    pub fn invalid(scanned: IdScanner) -> Self {
        Self::Invalid(scanned.id.filter(|_| !scanned.has_method))
    }
}

/// Replaces the line breaks in valid JSON, where they can only be white space. A reader that splits
/// its input at a carriage return could otherwise find a second message inside the first.
fn single_line(json: &[u8]) -> String {
    let text = String::from_utf8_lossy(json.trim_ascii());
    match text.contains('\r') || text.contains('\n') {
        true => text.replace(['\r', '\n'], " "),
        false => text.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Action, ClientMessage, Id, Rejection, ServerMessage};

    fn parse(members: &str) -> Result<Action, Rejection> {
        let message = ClientMessage::parse(format!(r#"{{"jsonrpc":"2.0",{members}}}"#).as_bytes());
        message.map(|message| message.action)
    }

    #[test]
    fn calls_are_evaluated_and_other_messages_are_forwarded() {
        let id = || Id::parse("1").unwrap();
        for (members, action) in [
            (
                r#""id":1,"method":"tools\/c\u0061ll","params":{"name":"a"}"#,
                Action::Evaluate(id()),
            ),
            (
                r#""id":1,"method":"resources/read","params":{"uri":"a"}"#,
                Action::Evaluate(id()),
            ),
            (
                r#""id":1,"method":"prompts/get","params":{"name":"a"}"#,
                Action::Evaluate(id()),
            ),
            (
                r#""id":1,"method":"vendor/new","extra":[]"#,
                Action::Forward(id()),
            ),
            (
                r#""method":"notifications/cancelled","params":{"requestId":1}"#,
                Action::Cancel(id()),
            ),
            (r#""method":"notifications/initialized""#, Action::Deliver),
            (r#""id":1,"result":{}"#, Action::Deliver),
        ] {
            assert_eq!(parse(members).ok(), Some(action), "{members}");
        }
    }

    #[test]
    fn message_that_a_server_could_read_as_another_call_is_rejected() {
        for members in [
            r#""method":"tools/call","params":{"name":"a"}"#,
            r#""id":null,"method":"tools/call","params":{"name":"a"}"#,
            r#""id":1,"method":"Tools/Call ","params":{"name":"a"}"#,
            r#""id":1,"method":"tools/call\u0000x","params":{"name":"a"}"#,
            r#""id":1,"method":["tools/call"],"params":{"name":"a"}"#,
            r#""id":1,"method":"ping","method":"tools/call""#,
            r#""id":1,"method":"ping","Method":"tools/call""#,
            r#""id":1,"result":{},"method":"tools/call","params":{"name":"a"}"#,
            r#""id":1,"method":"tools/call","params":["a"]"#,
            r#""id":1,"method":"tools/call","params":{"name":"a","argumentſ":{}}"#,
            r#""id":1,"method":"tools/call","params":{"name":"a","arguments":"{}"}"#,
            r#""id":1,"method":"tools/call","params":{"name":"a","arguments":{"b":1,"\u0062":2}}"#,
        ] {
            assert!(parse(members).is_err(), "{members}");
        }
    }

    #[test]
    fn forwarded_text_has_no_line_breaks() {
        let message = ClientMessage::parse(b"{\"jsonrpc\":\"2.0\",\"method\":\"a\",\"b\":\r{}\n}").unwrap();
        assert_eq!(message.text, r#"{"jsonrpc":"2.0","method":"a","b": {} }"#);
    }

    #[test]
    fn result_is_relayed_only_as_the_response_to_a_request() {
        for text in [
            r#"{"id":1.0,"result":{}}"#,
            r#"{"id":1,"method":"a","result":{}}"#,
            "{}",
        ] {
            let message = ServerMessage::parse(text.as_bytes());
            assert!(matches!(message, ServerMessage::Invalid(None)), "{text}");
        }
    }
}
