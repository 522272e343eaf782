//! Tool calls in responses, their verdicts, and their results in requests.

use sha2::{Digest as _, Sha256};

use crate::invalid_response::InvalidResponse;
use crate::json::Json;

/// The most tool calls in one response. Each one needs a verdict from the cluster.
pub(crate) const CALLS_MAX: usize = 256;
/// The longest error of a tool result, in bytes.
const ERROR_MAX: usize = 4096;

const NO_VERDICT: &str = "Haltgate denied a tool call because it received no verdict.";
const INVALID_EDIT: &str =
    "Haltgate denied a tool call because the approver's changes do not fit this kind of tool.";

/// A call that the model asks the client to run.
#[derive(Debug, Clone)]
pub struct ToolCall {
    /// The ID with which the client reports the result, if the call has one.
    pub id: Option<String>,
    /// The name of the tool, after its namespace if it has one.
    pub name: String,
    /// JSON text, exactly as the client would parse it. It may be malformed. The free-form input of
    /// a custom tool is presented as `{"input": "..."}`.
    pub arguments: Vec<u8>,
}

/// The action that the proxy takes on a tool call.
#[derive(Debug, Clone)]
pub enum ToolVerdict {
    /// The client receives the call unchanged.
    Allow,
    /// An approver changed the arguments.
    Edit(Vec<u8>),
    /// The text that replaces the call.
    Deny(String),
}

/// The result of an earlier tool call, which the client sends to the model.
#[derive(Debug, Clone)]
pub struct ToolResult {
    /// The ID of the call, if the API has one.
    pub call_id: Option<String>,
    /// The name of the tool, if the request shows it.
    pub tool: Option<String>,
    /// The message of a result that is marked as an error, at most 4 KiB.
    pub error: Option<String>,
    /// The SHA-256 digest of the content, which does not depend on the ID of the call.
    pub hash: [u8; 32],
}

impl ToolResult {
    pub(crate) fn new(call_id: &Json, tool: Option<String>, content: &Json, is_error: bool) -> Self {
        // Clients move their cache markers between requests, so the markers are not content.
        let part = |part: &Json| {
            part["text"]
                .as_string()
                .or_else(|| part.as_string())
                .unwrap_or_else(|| {
                    let mut part = part.clone();
                    part.remove("cache_control");
                    part.to_string()
                })
        };
        let text = match content {
            Json::Array(parts) => parts.iter().map(part).collect::<Vec<_>>().join("\n"),
            _ => content.as_string().unwrap_or_else(|| content.to_string()),
        };
        ToolResult {
            call_id: call_id.as_string(),
            tool,
            error: is_error.then(|| text.split_at(text.floor_char_boundary(ERROR_MAX)).0.to_owned()),
            hash: Sha256::digest(&text).into(),
        }
    }
}

/// Splits a conversation into the last entry of the model and the entries that follow it.
pub(crate) fn last_turn<'a>(
    entries: &'a [Json<'a>],
    is_from_model: impl Fn(&Json) -> bool,
) -> (&'a Json<'a>, &'a [Json<'a>]) {
    let position = entries.iter().rposition(is_from_model);
    let turn = position.and_then(|position| entries.get(position..)?.split_first());
    turn.unwrap_or((&Json::Null, entries))
}

/// Joins a namespace and a name. MCP tools get the names that the hooks of coding agents report.
pub(crate) fn qualified_name(namespace: &Json, name: &str) -> String {
    match &*namespace.text() {
        "" | "functions" => name.to_owned(),
        server if server.starts_with("mcp__") => format!("{}__{name}", server.trim_end_matches("__")),
        namespace => format!("{namespace}.{name}"),
    }
}

/// How a format stores the arguments of a call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Encoding {
    /// A string that contains JSON text.
    JsonText,
    /// Like `JsonText`, but the provider runs its own copy, so an approver cannot change it.
    ProviderText,
    /// A string that contains arbitrary text.
    FreeText,
    /// A JSON object.
    Object,
    /// The arguments are collected from several fields, so an approver cannot change them.
    ReadOnly,
}

/// Lists the calls of a response and applies their verdicts.
///
/// The filter reviews a response twice with the same code, first to list the calls and then to
/// apply the verdicts. The two passes therefore cannot disagree about the calls or their order.
#[derive(Debug)]
pub(crate) struct Review<'a> {
    /// `None` in the first pass, which allows every call.
    verdicts: Option<&'a [ToolVerdict]>,
    pub calls: Vec<ToolCall>,
    pub has_changes: bool,
}

impl<'a> Review<'a> {
    pub fn new(verdicts: Option<&'a [ToolVerdict]>) -> Self {
        Review {
            verdicts,
            calls: Vec::new(),
            has_changes: false,
        }
    }

    /// Reviews the call whose arguments are at `key` in `parent`, and applies an approver's
    /// changes. Returns the text that replaces the call if it is denied.
    pub fn call(
        &mut self,
        id: Option<String>,
        name: String,
        parent: &mut Json,
        key: &str,
        encoding: Encoding,
    ) -> Result<Option<String>, InvalidResponse> {
        if self.calls.len() >= CALLS_MAX {
            return Err(InvalidResponse::TooLarge);
        }
        if name.is_empty() {
            return Err(InvalidResponse::Malformed("a tool call has no name"));
        }
        let value = &parent[key];
        let arguments = match (encoding, value.escaped()) {
            (Encoding::FreeText, _) => Json::object().with("input", value.clone()).to_string(),
            (Encoding::JsonText | Encoding::ProviderText, Some("")) => "{}".to_owned(),
            (Encoding::JsonText | Encoding::ProviderText, Some(_)) => value.as_string().ok_or(
                InvalidResponse::Malformed("the arguments of a tool call are not valid Unicode"),
            )?,
            _ if value.is_null() => "{}".to_owned(),
            _ => value.to_string(),
        };
        let verdict = self
            .verdicts
            .map_or(Some(&ToolVerdict::Allow), |all| all.get(self.calls.len()));
        self.calls.push(ToolCall {
            id,
            name,
            arguments: arguments.into_bytes(),
        });
        self.has_changes |= !matches!(verdict, Some(ToolVerdict::Allow));
        Ok(match verdict {
            Some(ToolVerdict::Allow) => None,
            Some(ToolVerdict::Edit(arguments)) => match encode(arguments, encoding) {
                Some(arguments) => {
                    parent.set(key, arguments);
                    None
                }
                None => Some(INVALID_EDIT.to_owned()),
            },
            Some(ToolVerdict::Deny(text)) => Some(text.clone()),
            None => Some(NO_VERDICT.to_owned()),
        })
    }

    /// Reviews a call that has no single field for its arguments, so that an approver cannot change
    /// them. Returns the text that replaces the call if it is denied.
    pub fn read_only_call(
        &mut self,
        id: Option<String>,
        name: String,
        arguments: Json,
    ) -> Result<Option<String>, InvalidResponse> {
        let mut parent = Json::object().with("arguments", arguments);
        self.call(id, name, &mut parent, "arguments", Encoding::ReadOnly)
    }
}

fn encode(arguments: &[u8], encoding: Encoding) -> Option<Json<'static>> {
    let arguments = Json::parse(arguments).ok()?;
    match encoding {
        Encoding::JsonText => Some(arguments.to_string().as_str().into()),
        Encoding::FreeText => arguments["input"].escaped().map(Json::from_escaped),
        Encoding::Object => Some(arguments.to_static()),
        Encoding::ProviderText | Encoding::ReadOnly => None,
    }
}
