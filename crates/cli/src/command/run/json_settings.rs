//! Reads and merges the JSON configuration files of coding agents.

use std::path::Path;

use serde_json::Value;

pub fn read(path: &Path) -> Option<Value> {
    parse(&std::fs::read_to_string(path).ok()?)
}

/// Parses a JSON object that may have comments and trailing commas.
pub fn parse(text: &str) -> Option<Value> {
    let (mut json, mut rest) = (String::new(), text);
    while let Some(next) = rest.chars().next() {
        if let Some(comment) = rest.strip_prefix("//") {
            rest = comment.split_once('\n').map_or("", |(_, after)| after);
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/")?.1;
        } else {
            let mut length = next.len_utf8();
            if next == '"' {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                strings.next()?.ok()?;
                length = strings.byte_offset();
            } else if matches!(next, '}' | ']') {
                json.truncate(json.trim_end().trim_end_matches(',').len());
            }
            let (token, after) = rest.split_at_checked(length)?;
            json.push_str(token);
            rest = after;
        }
    }
    serde_json::from_str(&json).ok().filter(Value::is_object)
}

/// Merges objects recursively. Any other value in `layer` replaces the one in `base`.
pub fn merge(base: &mut Value, layer: Value) {
    match (base, layer) {
        (Value::Object(base), Value::Object(layer)) => {
            for (key, value) in layer {
                merge(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, layer) => *base = layer,
    }
}
