//! Parses and merges the JSON settings files of coding agents.

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstInputValue, CstRootNode};
use jsonc_parser::errors::ParseError;
use serde_json::Value;

/// What an agent accepts in addition to standard JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    Strict,
    Comments,
    CommentsAndTrailingCommas,
}

/// Parses a JSON object that may have comments and trailing commas.
pub fn parse(text: &str) -> Option<Value> {
    let document = document(Syntax::CommentsAndTrailingCommas, text).ok()?;
    document.to_serde_value().filter(Value::is_object)
}

/// Parses a file as strictly as the agent does, and keeps its comments and formatting.
pub fn document(syntax: Syntax, text: &str) -> Result<CstRootNode, ParseError> {
    let options = ParseOptions {
        allow_comments: syntax != Syntax::Strict,
        allow_trailing_commas: syntax == Syntax::CommentsAndTrailingCommas,
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        allow_single_quoted_strings: false,
        allow_hexadecimal_numbers: false,
        allow_unary_plus_numbers: false,
        allow_bare_decimal_point_numbers: false,
        allow_non_finite_numbers: false,
        allow_extended_string_escapes: false,
    };
    // The parser for syntax trees accepts comments whatever the options say.
    jsonc_parser::parse_to_value(text, &options)?;
    CstRootNode::parse(text, &options)
}

/// Returns the string `name` of an object, or an empty string.
pub fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    object.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the value at a path of keys.
pub fn nested<'a>(object: &'a Value, keys: &[impl AsRef<str>]) -> Option<&'a Value> {
    keys.iter()
        .try_fold(object, |object, key| object.get(key.as_ref()))
}

/// Returns the items of an array, or none if the value is absent or is not an array.
pub fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns the members of an object whose values are strings.
pub fn strings(object: Option<&Value>) -> impl Iterator<Item = (&str, &str)> {
    let members = object.and_then(Value::as_object).into_iter().flatten();
    members.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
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

/// Converts a value so that it can be inserted into a [`document`].
pub fn to_syntax(value: &Value) -> CstInputValue {
    match value {
        Value::Null => CstInputValue::Null,
        Value::Bool(value) => CstInputValue::Bool(*value),
        Value::Number(number) => CstInputValue::Number(number.to_string()),
        Value::String(text) => CstInputValue::String(text.clone()),
        Value::Array(items) => CstInputValue::Array(items.iter().map(to_syntax).collect()),
        Value::Object(fields) => CstInputValue::Object(
            fields
                .iter()
                .map(|(name, value)| (name.clone(), to_syntax(value)))
                .collect(),
        ),
    }
}
