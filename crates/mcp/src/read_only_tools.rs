//! Builds the catalog entries for the pinned tools that only read.
//!
//! An entry removes the signal `tool.unlisted`, and no user reviews it. Unlike a
//! [draft](crate::catalog_draft), this therefore leaves out every tool that is in doubt.

use haltgate_wire::proto::shackle::v1::{Inspect, ToolFact};
use serde_json::Value;

use crate::pins::Pins;

/// A tool without `readOnlyHint` counts as read-only if its name starts with one of these words.
const READING_VERBS: [&str; 3] = ["describe", "list", "read"];
/// Words in a tool's name that suggest an effect or a confidential result, whatever it declares.
const EXCLUDED_WORDS: &str = "add and append apply clear create credential delete destroy drop edit env \
    environment eval exec execute insert key kill move or password pop purge push remove reset secret send \
    set then token truncate update wipe write";
/// Words in the name of an argument that decides what the tool does.
const CODE_WORDS: [&str; 9] = [
    "action",
    "argv",
    "cmd",
    "code",
    "command",
    "expression",
    "function",
    "operation",
    "script",
];

/// Returns an entry for each tool of `server` whose accepted definition only reads.
pub fn catalog_entries(server: &str, pins: &Pins) -> Vec<ToolFact> {
    let accepted = pins.iter().filter(|(_, pin)| !pin.is_new());
    Vec::from_iter(accepted.filter_map(|(name, pin)| entry(server, name, &pin.accepted)))
}

fn entry(server: &str, name: &str, definition: &Value) -> Option<ToolFact> {
    let hint = |name: &str| definition.get("annotations")?.get(name);
    let is_declared = |name: &str, value: bool| hint(name) == Some(&Value::Bool(value));
    let name_words = words(name);
    let only_reads = match hint("readOnlyHint") {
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
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !only_reads || !is_plain || runs_code || is_excluded || is_declared("destructiveHint", true) {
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

/// Returns whether a schema, at any depth, has an argument that decides what the tool does.
fn has_code_argument(schema: &Value) -> bool {
    let is_code = |key: &str| words(key).iter().any(|word| CODE_WORDS.contains(&word.as_str()));
    match schema {
        Value::Array(items) => items.iter().any(has_code_argument),
        Value::Object(members) => members
            .iter()
            .any(|(key, value)| is_code(key) || has_code_argument(value)),
        _ => false,
    }
}

/// Returns the inspection of an argument that names a file or a URL.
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

/// Splits a name such as `list_files` or `listFiles` into lowercase words without a plural ending.
fn words(name: &str) -> Vec<String> {
    let (mut spaced, mut follows_lowercase) = (String::new(), false);
    for character in name.chars() {
        if follows_lowercase && character.is_ascii_uppercase() {
            spaced.push(' ');
        }
        follows_lowercase = character.is_ascii_lowercase();
        spaced.push(character.to_ascii_lowercase());
    }
    let words = spaced.split(|character: char| !character.is_ascii_alphabetic());
    Vec::from_iter(words.map(|word| word.trim_end_matches('s').to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{catalog_entries, entry};
    use crate::pins::{Pin, Pins};

    #[test]
    fn only_tools_that_clearly_read_get_an_entry() {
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
