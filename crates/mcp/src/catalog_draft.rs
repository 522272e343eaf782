//! Drafts tool catalog entries from a server's `tools/list` response.
//!
//! The tool catalog is the part of a guard that describes tools. An entry lists:
//! - the labels that the tool adds to a session, such as `untrusted` after reading external data;
//! - its sinks, which are its kinds of side effects: `egress`, `write` and `destroy` here;
//! - the inspectors that analyze its parameters, for example as a shell command or as a URL.

use std::collections::BTreeMap;

use haltgate_wire::guard_config::file;
use haltgate_wire::proto::shackle::v1::{Inspect, ToolFact};
use serde_json::Value;

/// The reason that a `tools/list` response cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The response is not valid JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The response has no list of tools.
    #[error("the MCP tools/list response has no `tools` array")]
    MissingTools,
    /// A tool's name is missing or contains a wildcard.
    #[error("every tool must have a `name` that does not contain `*`")]
    InvalidName,
    /// TOML cannot represent an entry.
    #[error(transparent)]
    Toml(#[from] toml::ser::Error),
    /// The entries are not a valid guard file.
    #[error(transparent)]
    Guard(#[from] file::GuardFileError),
}

/// Returns the catalog entries as TOML. Accepts a JSON-RPC response or just its `result`.
///
/// # Errors
/// Fails if the response is malformed, or if the entries would not be a valid guard file.
pub fn draft(json: &str, prefix: &str) -> Result<String, ImportError> {
    let response: Value = serde_json::from_str(json)?;
    let result = response.get("result").unwrap_or(&response);
    let tools = result.get("tools").and_then(Value::as_array);
    let mut entries = Vec::new();
    for tool in tools.ok_or(ImportError::MissingTools)? {
        entries.push(catalog_entry(tool, prefix)?);
    }
    let draft = toml::to_string(&BTreeMap::from([("tools", entries)]))?;
    // Check that the draft is a valid guard file.
    file::parse_and_validate(&draft)?;
    Ok(draft)
}

/// Converts one tool. A missing annotation gets its most dangerous value, as MCP specifies.
fn catalog_entry(tool: &Value, prefix: &str) -> Result<ToolFact, ImportError> {
    // A `*` is a wildcard in the catalog, so the entry would also match other servers' tools.
    let name = tool.get("name").and_then(Value::as_str);
    let name = name.filter(|name| !name.contains('*'));
    let hint = |name: &str| tool.get("annotations")?.get(name)?.as_bool();
    let read_only = hint("readOnlyHint") == Some(true);
    let destroys = !read_only && hint("destructiveHint") != Some(false);
    let is_open_world = hint("openWorldHint") != Some(false);
    // Returns the names whose condition is true.
    let selected = |candidates: &[(&str, bool)]| {
        let applicable = candidates.iter().filter(|(_, applies)| *applies);
        applicable.map(|(name, _)| (*name).to_owned()).collect()
    };
    let arguments = tool.pointer("/inputSchema/properties").and_then(Value::as_object);
    let required = tool.pointer("/inputSchema/required").and_then(Value::as_array);
    let is_required = |key: &str| required.is_some_and(|keys| keys.iter().any(|name| name == key));
    let keys = arguments.into_iter().flat_map(|arguments| arguments.keys());
    Ok(ToolFact {
        tool: format!("{prefix}{}", name.ok_or(ImportError::InvalidName)?),
        adds_labels: selected(&[("untrusted", is_open_world)]),
        sinks: selected(&[
            ("egress", is_open_world && !read_only),
            ("write", !read_only),
            ("destroy", destroys),
        ]),
        irreversible: destroys,
        read_only,
        inspect: Vec::from_iter(keys.filter_map(|key| guess_inspector(key, is_required(key)))),
        ..ToolFact::default()
    })
}

/// Selects an inspector for a parameter based on its name.
fn guess_inspector(key: &str, is_required: bool) -> Option<Inspect> {
    let kind = match key {
        "command" | "cmd" => "shell",
        "sql" => "sql",
        "path" | "paths" | "file_path" => "path",
        "url" | "urls" => "url",
        "to" | "cc" | "bcc" | "recipients" => "mail",
        _ => return None,
    };
    Some(Inspect {
        path: vec![key.to_owned()],
        r#as: kind.to_owned(),
        // A command, statement or recipient is never optional, because a tool that is called
        // without one must get it from a source that is not inspected.
        optional: !is_required && matches!(kind, "path" | "url"),
        ..Inspect::default()
    })
}

#[cfg(test)]
mod tests {
    use super::{draft, file};

    #[test]
    fn missing_annotations_default_to_the_most_dangerous() {
        let listed = r#"{"result": {"tools": [
            {"name": "run", "inputSchema": {"properties": {"command": {}, "path": {}, "url": {}, "why": {}}, "required": ["url"]}},
            {"name": "look", "annotations": {"readOnlyHint": true, "openWorldHint": false}},
            {"name": "add", "annotations": {"readOnlyHint": "true", "destructiveHint": false, "openWorldHint": false}}]}}"#;
        let expected = r#"tools = [
            { tool = "x.run", adds_labels = ["untrusted"], sinks = ["egress", "write", "destroy"], irreversible = true, inspect = [{ path = ["command"], as = "shell" },
                { path = ["path"], as = "path", optional = true }, { path = ["url"], as = "url" }] },
            { tool = "x.look", read_only = true },
            { tool = "x.add", sinks = ["write"] }]"#;
        assert_eq!(
            file::parse_and_validate(&draft(listed, "x.").unwrap()).unwrap(),
            file::parse_and_validate(expected).unwrap()
        );
        for invalid in [
            r#"{"tools": [{"name": "*"}]}"#,
            r#"{"tools": [{"name": "a\nb"}]}"#,
            "{}",
        ] {
            assert!(draft(invalid, "").is_err(), "{invalid}");
        }
    }
}
