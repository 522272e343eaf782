//! Generates tool catalog entries for a server's read-only tools.
//!
//! A catalog entry removes the signal `tool.unlisted`, so the preset `team` stops asking about the
//! tool. These entries can take effect without a review.
//! A tool is therefore included only if nothing in its definition suggests a side effect.

use haltgate_decision::mcp_names::{is_code_argument, words};
use haltgate_protocol::proto::shackle::v1::{Inspect, ToolFact};
use serde_json::Value;

use crate::pins::Pins;

/// A tool without `readOnlyHint` counts as read-only if its name starts with one of these words.
const READING_VERBS: [&str; 3] = ["describe", "list", "read"];
/// Words that suggest a side effect or a confidential result. A tool whose name contains one of
/// them is excluded, even if it declares `readOnlyHint`.
const EXCLUDED_WORDS: &str = "add and append apply clear create credential delete destroy drop edit env \
    environment eval exec execute insert key kill move or password pop purge push remove reset secret send \
    set then token truncate update wipe write";

/// Returns an entry for each read-only tool of `server`, based on its accepted definition.
pub fn catalog_entries(server: &str, pins: &Pins) -> Vec<ToolFact> {
    let accepted = pins.iter().filter(|(_, pin)| !pin.is_new());
    Vec::from_iter(accepted.filter_map(|(name, pin)| entry(server, name, &pin.accepted)))
}

fn entry(server: &str, name: &str, definition: &Value) -> Option<ToolFact> {
    let hint = |name: &str| definition.get("annotations")?.get(name);
    let is_declared = |name: &str, value: bool| hint(name) == Some(&Value::Bool(value));
    let name_words = words(name);
    let is_read_only = match hint("readOnlyHint") {
        Some(_) => is_declared("readOnlyHint", true),
        None => READING_VERBS.contains(&name_words.first()?.as_str()),
    };
    let arguments = definition
        .pointer("/inputSchema/properties")
        .and_then(Value::as_object);
    let runs_code = definition.get("inputSchema").is_some_and(has_code_argument);
    let is_excluded = EXCLUDED_WORDS
        .split(' ')
        .any(|excluded| name_words.iter().any(|word| word == excluded));
    // A `*` would be a wildcard in the catalog.
    let has_valid_name = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_read_only || !has_valid_name || runs_code || is_excluded || is_declared("destructiveHint", true) {
        return None;
    }
    Some(ToolFact {
        tool: format!("mcp.{server}.{name}"),
        adds_labels: Vec::from_iter((!is_declared("openWorldHint", false)).then(|| "untrusted".to_owned())),
        inspect: Vec::from_iter(
            arguments
                .into_iter()
                .flatten()
                .filter_map(|(key, schema)| inspection(key, schema)),
        ),
        ..ToolFact::default()
    })
}

/// Returns whether a schema, including its nested schemas, accepts code or a command.
fn has_code_argument(schema: &Value) -> bool {
    match schema {
        Value::Array(items) => items.iter().any(has_code_argument),
        Value::Object(members) => members
            .iter()
            .any(|(key, value)| is_code_argument(key) || has_code_argument(value)),
        _ => false,
    }
}

/// Returns how to inspect an argument, if its name suggests a file or a URL.
fn inspection(key: &str, schema: &Value) -> Option<Inspect> {
    let is_text = !matches!(
        schema.get("type").and_then(Value::as_str),
        Some("boolean" | "integer" | "number")
    );
    let (kind, access, dialect) = match words(key).last().filter(|_| is_text)?.as_str() {
        // The presets already inspect these.
        _ if ["path", "paths"].contains(&key) => return None,
        "dir" | "directory" | "file" | "filename" | "filepath" | "folder" | "path" => {
            ("path", "read", "literal")
        }
        "uri" | "url" => ("url", "", ""),
        _ => return None,
    };
    Some(Inspect {
        path: vec![key.to_owned()],
        r#as: kind.to_owned(),
        access: access.to_owned(),
        dialect: dialect.to_owned(),
        optional: true,
        ..Inspect::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{catalog_entries, entry};
    use crate::pins::{Pin, Pins};

    #[test]
    fn only_read_only_tools_get_an_entry() {
        let declared = json!({ "annotations": { "readOnlyHint": true } });
        for (name, definition, is_listed) in [
            ("git_status", declared.clone(), true),
            ("listTables", json!({}), true),
            ("git_status", json!({}), false),
            ("listen", json!({}), false),
            ("read_and_archive", json!({}), false),
            (
                "read_mail",
                json!({ "annotations": { "readOnlyHint": false } }),
                false,
            ),
            (
                "read_mail",
                json!({ "annotations": { "destructiveHint": true } }),
                false,
            ),
            (
                "read_page",
                json!({ "inputSchema": { "properties": { "a": { "properties": { "jsCode": {} } } } } }),
                false,
            ),
            ("delete_all", declared.clone(), false),
            ("getSecrets", declared.clone(), false),
            ("*", declared, false),
        ] {
            assert_eq!(
                entry("a", name, &definition).is_some(),
                is_listed,
                "{name} {definition}"
            );
        }
    }

    #[test]
    fn new_tool_gets_no_entry_before_its_review() {
        let pin = Pin {
            accepted: json!(null),
            changed: Some(json!({})),
        };
        assert!(catalog_entries("a", &Pins::from([("list_notes".to_owned(), pin)])).is_empty());
    }

    #[test]
    fn entry_inspects_files_and_urls() {
        let properties = json!({ "inputFile": {}, "max_files": { "type": "integer" }, "url": {} });
        let entry = entry(
            "a",
            "read",
            &json!({ "inputSchema": { "properties": properties } }),
        )
        .unwrap();
        let kinds = Vec::from_iter(entry.inspect.iter().map(|inspect| inspect.r#as.as_str()));
        assert_eq!(kinds, ["path", "url"]);
        assert_eq!(entry.adds_labels, ["untrusted"]);
    }
}
