//! The request IDs, error codes and responses of JSON-RPC 2.0.

use std::fmt;

use haltgate_model_api::Json;
use serde_json::{Value, json};

pub const PARSE_ERROR: i32 = -32700;
pub const INVALID_REQUEST: i32 = -32600;
pub const METHOD_NOT_FOUND: i32 = -32601;
pub const INVALID_PARAMS: i32 = -32602;
pub const INTERNAL_ERROR: i32 = -32603;

const ID_BYTES_MAX: usize = 256;

/// A request ID, which is a string or an integer, as normalized JSON text.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Id(String);

impl Id {
    pub fn parse(json: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(json).ok()?;
        let is_valid = value.is_string() || value.is_i64() || value.is_u64();
        (is_valid && json.len() <= ID_BYTES_MAX).then(|| Self(value.to_string()))
    }

    /// Returns an ID for a request of the proxy's own. No client can guess it.
    pub fn random() -> Self {
        Self(format!("\"haltgate-{}\"", haltgate_client::attempt_token()))
    }

    pub fn from_json(value: &Json<'_>) -> Option<Self> {
        Self::parse(&value.to_string())
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub fn error(id: Option<&Id>, code: i32, message: &str) -> String {
    response(id, "error", &json!({ "code": code, "message": message }))
}

pub fn response(id: Option<&Id>, member: &str, value: &Value) -> String {
    let id = id.map_or_else(|| "null".to_owned(), Id::to_string);
    format!(r#"{{"jsonrpc":"2.0","id":{id},"{member}":{value}}}"#)
}
