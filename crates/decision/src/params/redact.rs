//! Prepares the arguments of a call for long-term storage.
//!
//! Secrets are removed first, and the result is shortened afterward. In the opposite order, a secret
//! that was cut in half would no longer be recognized.

use std::borrow::Cow;

use crate::inspect::secrets;
use crate::params::json::Value;
use crate::params::secret::{MASK_PREFIX, MarkedParams};
use crate::params::{DEPTH_MAX, exact_json};

/// The maximum size of the recorded arguments of one call as JSON, in bytes. A response with 200
/// calls and their edits then fits into a gRPC message.
pub const RECORDED_BYTES_MAX: usize = 8 << 10;

/// The text that replaces a detected secret.
const REDACTED: &str = "[redacted]";
/// The text that ends a shortened string or list.
const ELLIPSIS: &str = "…";
/// The limits that are tried in turn until the arguments fit: the bytes of a string, and the items
/// of a list.
const LIMITS: [(usize, usize); 5] = [(7_000, 512), (3_000, 128), (1_000, 32), (250, 8), (60, 2)];
/// The endings of field names whose values are credentials, in lowercase and without separators.
const CREDENTIAL_NAMES: [&str; 13] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secretkey",
    "secretaccesskey",
    "privatekey",
    "apikey",
    "accesstoken",
    "refreshtoken",
    "authtoken",
    "authorization",
    "cookie",
];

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

fn remove_secrets(value: &mut Value<'_>) {
    match value {
        Value::String(text) => remove_from_text(text),
        Value::Array(items) => items.iter_mut().for_each(remove_secrets),
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut() {
                let is_plain_value = match field {
                    Value::String(text) => !text.starts_with(MASK_PREFIX),
                    _ => matches!(field, Value::Number(_)),
                };
                if is_plain_value && is_credential_name(name) {
                    *field = Value::String(REDACTED.into());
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

fn remove_from_text(text: &mut Cow<'_, str>) {
    if let Some(redacted) = secrets::replace(text, REDACTED) {
        *text = redacted.into();
    }
}

fn is_credential_name(name: &str) -> bool {
    let name = name.replace(['-', '_'], "").to_ascii_lowercase();
    name == "token" || CREDENTIAL_NAMES.iter().any(|ending| name.ends_with(ending))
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
