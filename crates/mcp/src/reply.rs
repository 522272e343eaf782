//! The messages that the proxy writes itself.

use haltgate_model_api::Json;
use serde_json::json;

use crate::json_rpc::{INTERNAL_ERROR, INVALID_REQUEST, Id, error, response};
use crate::message::{CALL_TOOL, CANCELLED, CAPABILITIES_KEY, CLIENT_INFO_KEY, ClientMessage, VERSION_KEY};

pub const HEADER_MISMATCH: i32 = -32020;
/// This code exists only in revision 2025-11-25.
const URL_ELICITATION_REQUIRED: i32 = -32042;
/// The code for a resource or a prompt that was refused. MCP requires codes of an application to be
/// outside the range that JSON-RPC reserves.
const REFUSED: i32 = -31000;

/// The key of the proxy's request in `inputRequests`.
pub const APPROVAL_INPUT: &str = "haltgate_approval";

/// The notification that completes the handshake.
pub const INITIALIZED: &str = r#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#;

pub fn duplicate_id(id: &Id) -> String {
    let message = format!("Haltgate did not forward the request, because the ID {id} is already in flight.");
    // With the ID, the client would take this error for the response to the first request.
    error(None, INVALID_REQUEST, &message)
}

pub fn overloaded(id: &Id) -> String {
    let message = "Haltgate did not forward the request, because too many requests are in flight.";
    error(Some(id), INTERNAL_ERROR, message)
}

/// Returns the answer to a call that did not run or was stopped. For a tool it is a result, because
/// clients show results to the model and may hide errors from it.
pub fn refusal(id: &Id, request: &ClientMessage, text: &str) -> String {
    if request.method() != CALL_TOOL {
        return error(Some(id), REFUSED, text);
    }
    let content = json!([{ "type": "text", "text": text }]);
    let result = match request.revision() {
        Some(_) => json!({ "resultType": "complete", "content": content, "isError": true }),
        None => json!({ "content": content, "isError": true }),
    };
    response(Some(id), "result", &result)
}

/// Asks a client of revision 2026-07-28 to open `url`, and then to repeat its call with `state`.
pub fn link_result(id: &Id, text: &str, url: &str, state: &str) -> String {
    let params = json!({ "mode": "url", "url": url, "message": text });
    let requests = json!({ APPROVAL_INPUT: { "method": "elicitation/create", "params": params } });
    let result = json!({ "resultType": "input_required", "inputRequests": requests, "requestState": state });
    response(Some(id), "result", &result)
}

/// Asks a client of revision 2025-11-25 to open `url`.
pub fn link_error(id: &Id, text: &str, url: &str, approval_id: &str) -> String {
    let link = json!({ "mode": "url", "url": url, "message": text, "elicitationId": approval_id });
    let error =
        json!({ "code": URL_ELICITATION_REQUIRED, "message": text, "data": { "elicitations": [link] } });
    response(Some(id), "error", &error)
}

/// Returns the progress notification with this number. MCP requires progress to increase, so the
/// value is scaled down to stay below any that the server reports once the call runs.
pub fn progress(token: &Json<'_>, number: u32, text: &str) -> String {
    let params = format!(
        r#"{{"progressToken":{token},"progress":{number}e-6,"message":{}}}"#,
        json!(text)
    );
    format!(r#"{{"jsonrpc":"2.0","method":"notifications/progress","params":{params}}}"#)
}

pub fn cancellation(id: &Id) -> String {
    let params = format!(r#"{{"requestId":{id},"reason":"Haltgate canceled the request."}}"#);
    format!(r#"{{"jsonrpc":"2.0","method":"{CANCELLED}","params":{params}}}"#)
}

/// A request for the server.
#[derive(Debug)]
pub struct Outgoing {
    pub id: Id,
    pub text: String,
    /// The method of a request that the proxy makes itself, or `None` for the client's request.
    pub own_method: Option<&'static str>,
    /// The value of the `Mcp-Name` header of the proxy's own request.
    pub name: Option<String>,
}

impl Outgoing {
    pub fn forwarded(id: &Id, text: String) -> Self {
        Self {
            id: id.clone(),
            text,
            own_method: None,
            name: None,
        }
    }

    /// Creates a request of the proxy's own, in the same revision as the client's request `cause`.
    pub fn own(method: &'static str, mut params: Json<'_>, cause: &ClientMessage) -> Self {
        let mut meta = Json::Null;
        for (key, value) in cause.params()["_meta"].members() {
            if [VERSION_KEY, CAPABILITIES_KEY, CLIENT_INFO_KEY].contains(&key) {
                meta.set(key, value.clone());
            }
        }
        if !meta.is_null() {
            params.set("_meta", meta);
        }
        let id = Id::random();
        Self {
            text: format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"{method}","params":{params}}}"#),
            id,
            own_method: Some(method),
            name: params["taskId"].as_string(),
        }
    }
}
