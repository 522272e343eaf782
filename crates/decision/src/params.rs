//! Parsing and canonicalization of a call's JSON arguments.
//!
//! Approvals, tickets (signed authorizations for one call) and repeat detection identify arguments
//! by the SHA-256 digest of their canonical form, which section 8 of
//! `docs/internals/specification.md` defines. Haltgate implements the published protocol SP/1.0, so
//! that form must match the protocol's Python reference implementation byte for byte.
//!
//! This module also detects an *opaque context*: an argument such as `"context": "unknown"`, which
//! declares that the call depends on something that cannot be evaluated. Such a call requires
//! approval.

pub(crate) mod float;
pub mod json;
pub mod secret;

use std::borrow::Cow;

use crate::params::float::canonical_float;
use crate::params::json::{JsonError, Value};
use crate::value::digest::Digest;

/// The maximum size of the arguments of one call as JSON, in bytes.
pub const PARAMS_BYTES_MAX: usize = 1 << 20;
/// The maximum size of the recorded arguments of one call as JSON, in bytes. A response with 200
/// calls and their edits then fits into a gRPC message.
pub const RECORDED_BYTES_MAX: usize = 8 << 10;
/// The maximum nesting depth below the top-level object. Deeper arguments are malformed.
pub const DEPTH_MAX: u32 = 64;

/// The argument keys that describe a call's context.
const CONTEXT_KEYS: [&str; 5] = ["ctx", "context", "opaque", "raw_context", "blob"];
/// The values that mark a context as impossible to evaluate.
const MARKERS: [&str; 4] = ["opaque", "unknown", "unevaluable", "untestable"];

/// The parsed arguments of a call. If they are malformed, all fields have their default values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inspected<'a> {
    /// The SHA-256 digest of the canonical form.
    pub digest: Option<Digest>,
    /// Whether the arguments contain an opaque context.
    pub opaque: bool,
    /// The top-level object.
    pub value: Option<Value<'a>>,
}

/// Parses the arguments as a strict JSON object, computes their digest, and searches them for an
/// opaque context at any depth.
pub fn inspect(params_json: &[u8]) -> Inspected<'_> {
    match canonicalize(params_json) {
        Ok((value, canonical)) => Inspected {
            digest: Some(Digest::sha256(canonical.as_bytes())),
            opaque: is_opaque(&value, SearchDepth::Anywhere),
            value: Some(value),
        },
        Err(_) => Inspected::default(),
    }
}

/// Returns the canonical JSON text of the arguments.
///
/// # Errors
/// Fails if the arguments are not a strict JSON object or contain a number that overflows a double.
pub fn canonical_params(params_json: &[u8]) -> Result<String, ParamsError> {
    canonicalize(params_json).map(|(_, canonical)| canonical)
}

/// The reason why arguments cannot be canonicalized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParamsError {
    /// The arguments are not valid JSON.
    #[error(transparent)]
    Json(#[from] JsonError),
    /// The top-level value is not an object.
    #[error("the arguments must be a JSON object")]
    NotAnObject,
    /// A number overflows a double.
    #[error("a number is outside the range of a double-precision float")]
    NotFinite,
}

fn canonicalize(params_json: &[u8]) -> Result<(Value<'_>, String), ParamsError> {
    let value = Value::parse(params_json, DEPTH_MAX)?;
    if !matches!(value, Value::Object(_)) {
        return Err(ParamsError::NotAnObject);
    }
    let canonical = canonical_json(&value).ok_or(ParamsError::NotFinite)?;
    Ok((value, canonical))
}

/// Serializes a value in canonical form: sorted keys, no whitespace, unescaped UTF-8, and numbers
/// formatted as in the reference implementation. Returns `None` if a number is not finite.
pub fn canonical_json(value: &Value<'_>) -> Option<String> {
    let mut out = String::new();
    write_value(&mut out, value, canonical_number)?;
    Some(out)
}

/// Serializes a value like [`canonical_json`], but writes each number as it was written, so that no
/// digits are lost.
pub fn exact_json(value: &Value<'_>) -> String {
    let mut out = String::new();
    // Only the formatting of a number can fail, and this formatter never does.
    write_value(&mut out, value, |text| Some(text.into())).map_or_else(String::new, |()| out)
}

fn write_value(
    out: &mut String,
    value: &Value<'_>,
    format_number: fn(&str) -> Option<Cow<'_, str>>,
) -> Option<()> {
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(true) => out.push_str("true"),
        Value::Bool(false) => out.push_str("false"),
        Value::Number(text) => out.push_str(&format_number(text)?),
        Value::String(text) => write_string(out, text),
        Value::Array(items) => {
            out.push('[');
            let mut separator = "";
            for item in items {
                out.push_str(separator);
                write_value(out, item, format_number)?;
                separator = ",";
            }
            out.push(']');
        }
        Value::Object(fields) => {
            out.push('{');
            let mut separator = "";
            for (key, field) in fields {
                out.push_str(separator);
                write_string(out, key);
                out.push(':');
                write_value(out, field, format_number)?;
                separator = ",";
            }
            out.push('}');
        }
    }
    Some(())
}

/// Returns the canonical text of a number. Integers of any length are unchanged. Other numbers
/// become the shortest text that parses to the same double.
pub(crate) fn canonical_number(text: &str) -> Option<Cow<'_, str>> {
    if text.contains(['.', 'e', 'E']) {
        canonical_float(text).map(Cow::Owned)
    } else {
        // An integer has no negative zero.
        Some(Cow::Borrowed(if text == "-0" { "0" } else { text }))
    }
}

fn write_string(out: &mut String, text: &str) {
    out.push('"');
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            control if control < ' ' => out.push_str(&format!("\\u{:04x}", u32::from(control))),
            other => out.push(other),
        }
    }
    out.push('"');
}

/// How deeply the search for an opaque context descends into lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchDepth {
    /// Searches nested lists at any depth. The server uses this.
    Anywhere,
    /// Searches only objects that are direct items of a list, as the reference implementation does.
    OneListLevel,
}

/// Returns whether a context key, such as `ctx`, has a marker value, such as `unknown`.
pub fn is_opaque(value: &Value<'_>, depth: SearchDepth) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(key, field)| {
            let is_marked = CONTEXT_KEYS.contains(&fold(key).as_str()) && contains_marker(field, depth);
            is_marked || is_opaque(field, depth)
        }),
        Value::Array(items) => items.iter().any(|item| match (item, depth) {
            (Value::Array(_), SearchDepth::OneListLevel) => false,
            _ => is_opaque(item, depth),
        }),
        _ => false,
    }
}

fn contains_marker(value: &Value<'_>, depth: SearchDepth) -> bool {
    match value {
        Value::String(text) => MARKERS.contains(&fold(text).as_str()),
        Value::Array(items) if depth == SearchDepth::Anywhere => {
            items.iter().any(|item| contains_marker(item, depth))
        }
        _ => false,
    }
}

/// Trims and case-folds text in the same way as the reference implementation.
///
/// The folding is exact only for characters that can occur in the context keys and markers.
pub fn fold(text: &str) -> String {
    // Unlike Rust, Python treats these four control characters as whitespace. Its case folding also
    // replaces the long s and the `st` ligatures.
    let separators = '\u{1c}'..='\u{1f}';
    text.trim_matches(|c: char| c.is_whitespace() || separators.contains(&c))
        .to_lowercase()
        .replace('ſ', "s")
        .replace(['ﬅ', 'ﬆ'], "st")
}
