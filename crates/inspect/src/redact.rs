//! Prepares the arguments of a call for long-term storage.
//!
//! Secrets are removed first, and the result is shortened afterward. In the opposite order, a secret
//! that was cut in half would no longer be recognized.

mod credentials;

use std::borrow::Cow;

use haltgate_decision::params::json::Value;
use haltgate_decision::params::secret::{MASK_PREFIX, MarkedParams};
use haltgate_decision::params::{DEPTH_MAX, RECORDED_BYTES_MAX, exact_json};

use crate::secrets;

/// The text that replaces a detected secret.
const REDACTED: &str = "[redacted]";
/// The text that ends a shortened string or list.
const ELLIPSIS: &str = "…";
/// The limits that are tried in turn until the arguments fit: the bytes of a string, and the items
/// of a list.
const LIMITS: [(usize, usize); 5] = [(7_000, 512), (3_000, 128), (1_000, 32), (250, 8), (60, 2)];

/// The arguments of a call in the form in which they are recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redacted {
    /// A JSON object of at most [`RECORDED_BYTES_MAX`] bytes.
    pub json: String,
    /// Whether the arguments were shortened to fit the size limit.
    pub truncated: bool,
}

/// Masks the values that the agent marked, redacts detected secrets and enforces the size limit.
/// Returns `None` if the arguments are not a JSON object, because they cannot be redacted then.
pub fn redact(params: &MarkedParams) -> Option<Redacted> {
    let masked = params.masked();
    let mut value = Value::parse(&masked, DEPTH_MAX).ok()?;
    if !matches!(value, Value::Object(_)) {
        return None;
    }
    remove_secrets(&mut value);
    let mut json = exact_json(&value);
    let truncated = json.len() > RECORDED_BYTES_MAX;
    for (text_max, items_max) in LIMITS {
        if json.len() > RECORDED_BYTES_MAX {
            shorten(&mut value, text_max, items_max);
            json = exact_json(&value);
        }
    }
    if json.len() > RECORDED_BYTES_MAX {
        keep_smallest_fields(&mut value);
        json = exact_json(&value);
    }
    Some(Redacted { json, truncated })
}

/// Redacts the detected secrets in free text, and then shortens it to at most `bytes_max` bytes.
pub fn redact_text(text: &str, bytes_max: usize) -> String {
    let mut text = Cow::Borrowed(text);
    remove_from_text(&mut text);
    let mut text = text.into_owned();
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max.saturating_sub(ELLIPSIS.len())));
        text.push_str(ELLIPSIS);
    }
    text
}

/// Returns whether [`redact`] would remove anything from an argument with this name and text.
pub fn has_secret(name: &str, text: &str) -> bool {
    let original = Value::Object(vec![(name.into(), Value::String(text.into()))]);
    let mut redacted = original.clone();
    remove_secrets(&mut redacted);
    redacted != original
}

fn remove_secrets(value: &mut Value<'_>) {
    match value {
        Value::String(text) => remove_from_text(text),
        Value::Array(items) => {
            // A name precedes its value in `["--password", "a"]` and in `["Authorization", "a"]`.
            let (is_pair, mut follows_name) = (items.len() == 2, false);
            for item in items {
                if follows_name {
                    remove_named_value(item);
                }
                follows_name = credential_name(item).is_some_and(|name| is_pair || name.starts_with("--"));
                remove_secrets(item);
            }
        }
        Value::Object(fields) => {
            // This is the form of `{"name": "DB_PASSWORD", "value": "a"}`.
            let is_named = fields
                .iter()
                .any(|(name, field)| name.eq_ignore_ascii_case("name") && credential_name(field).is_some());
            for (name, field) in fields.iter_mut() {
                if credentials::is_credential_name(name, matches!(field, Value::Number(_))) {
                    remove_values(field);
                } else if is_named && name.eq_ignore_ascii_case("value") {
                    remove_named_value(field);
                }
                remove_secrets(field);
                remove_from_text(name);
            }
            // Two names can be equal after their redaction.
            fields.sort_by(|(one, _), (other, _)| one.cmp(other));
            fields.dedup_by(|(one, _), (other, _)| one == other);
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns the text of `value` if it is a single word that is the name of a credential.
fn credential_name<'a>(value: &'a Value<'_>) -> Option<&'a str> {
    let Value::String(text) = value else {
        return None;
    };
    let text: &str = text;
    let is_word = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
    (is_word && credentials::is_credential_name(text, false)).then_some(text)
}

/// Redacts a string that follows the name of a credential, unless it is a mask or another option.
/// The string can be part of a command line, so the redaction ends at shell syntax.
fn remove_named_value(value: &mut Value<'_>) {
    if let Value::String(text) = value
        && !text.starts_with(MASK_PREFIX)
        && !text.starts_with('-')
    {
        let length = secrets::value_length(text, |_| false);
        if length > 0 {
            *text = format!("{REDACTED}{}", text.get(length..).unwrap_or_default()).into();
        }
    }
}

/// Replaces all strings and numbers in `value`, except for masks.
fn remove_values(value: &mut Value<'_>) {
    match value {
        Value::String(text) if text.starts_with(MASK_PREFIX) => {}
        Value::String(_) | Value::Number(_) => *value = Value::String(REDACTED.into()),
        Value::Array(items) => items.iter_mut().for_each(remove_values),
        Value::Object(fields) => fields.iter_mut().for_each(|(_, field)| remove_values(field)),
        Value::Null | Value::Bool(_) => {}
    }
}

fn remove_from_text(text: &mut Cow<'_, str>) {
    let mut ranges = secrets::positions(text);
    ranges.extend(credentials::positions(text));
    if ranges.is_empty() {
        return;
    }
    ranges.sort_by_key(|range| range.start);
    let (mut result, mut copied) = (String::new(), 0);
    for range in ranges {
        // A range that overlaps the previous one only extends it.
        if let Some(before) = text.get(copied..range.start) {
            result.extend([before, REDACTED]);
        }
        copied = copied.max(range.end);
    }
    result.push_str(text.get(copied..).unwrap_or_default());
    *text = result.into();
}

fn shorten(value: &mut Value<'_>, text_max: usize, items_max: usize) {
    match value {
        Value::String(text) if text.len() > text_max => {
            let kept = text.get(..text.floor_char_boundary(text_max)).unwrap_or_default();
            *text = format!("{kept}{ELLIPSIS}").into();
        }
        Value::Array(items) => {
            if items.len() > items_max {
                items.truncate(items_max);
                items.push(Value::String(ELLIPSIS.into()));
            }
            for item in items {
                shorten(item, text_max, items_max);
            }
        }
        Value::Object(fields) => {
            for (_, field) in fields {
                shorten(field, text_max, items_max);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Removes the largest top-level fields until the object fits. Small fields, such as amounts and
/// IDs, are the most useful ones.
fn keep_smallest_fields(value: &mut Value<'_>) {
    let Value::Object(fields) = value else {
        return;
    };
    // The size of an object with only this field covers the field's separator too.
    let size = |field: &(Cow<'_, str>, Value<'_>)| exact_json(&Value::Object(vec![field.clone()])).len();
    fields.sort_by_cached_key(size);
    let mut total = 0_usize;
    fields.retain(|field| {
        total = total.saturating_add(size(field));
        total <= RECORDED_BYTES_MAX
    });
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
}
