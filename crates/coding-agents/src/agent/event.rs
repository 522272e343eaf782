//! The parts of an event that several coding agents read (docs/reference/hooks.md).

use std::collections::BTreeMap;

use haltgate_http_api::parse_object;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// The fields that only some agents send. They are read from every event, because an agent can
/// run a hook that was written for another one.
#[derive(Default, Deserialize)]
pub struct AgentFields {
    pub permission_mode: Option<String>,
    /// Only Codex has this field.
    pub turn_id: Option<IgnoredAny>,
    pub mcp_context: Option<McpContext>,
}

/// Gemini CLI's description of an MCP tool.
#[derive(Deserialize)]
pub struct McpContext {
    pub server_name: String,
    pub tool_name: String,
}

/// Returns the member of a JSON object, unless it is missing or null.
pub fn member(object: Option<&RawValue>, name: &str) -> Option<Box<RawValue>> {
    let mut members: BTreeMap<String, Option<Box<RawValue>>> = parse_object(object?.get()).ok()?;
    members.remove(name).flatten()
}
