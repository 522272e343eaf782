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
    /// Whether anything other than secrets was left out.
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

#[cfg(test)]
mod tests {
    use super::{MarkedParams, RECORDED_BYTES_MAX, Redacted, redact};
    use crate::params::inspect;

    fn redacted(json: &str, secrets: &[&str]) -> Option<Redacted> {
        redact(&MarkedParams {
            json: json.into(),
            secrets: secrets.iter().map(|pointer| (*pointer).to_owned()).collect(),
        })
    }

    #[test]
    fn secrets_are_removed_and_other_values_are_kept() {
        let token = format!("ghp_{}", "7hQ2".repeat(9));
        let rows = [
            (
                r#"{"amount":1250.00,"max_tokens":5,"to":"4711"}"#,
                r#"{"amount":1250.00,"max_tokens":5,"to":"[masked: /to]"}"#,
            ),
            (r#"{"a":["use TOKEN now"]}"#, r#"{"a":["use [redacted] now"]}"#),
            (r#"{"TOKEN1":1,"TOKEN2":2}"#, r#"{"[redacted]":1}"#),
            (
                r#"{"a":"-H 'Authorization: Bearer 7hQ27hQ27hQ27hQ2.body.signature' -v"}"#,
                r#"{"a":"-H 'Authorization: Bearer [redacted]' -v"}"#,
            ),
            (
                r#"{"a":"-----BEGIN PRIVATE KEY-----\nMIIE\n-----END PRIVATE KEY----- and"}"#,
                r#"{"a":"-----BEGIN PRIVATE KEY-----[redacted]-----END PRIVATE KEY----- and"}"#,
            ),
            (
                r#"{"a":"-----BEGIN RSA PRIVATE KEY-----\nMIIE"}"#,
                r#"{"a":"-----BEGIN RSA PRIVATE KEY-----[redacted]"}"#,
            ),
            (
                r#"{"a":"psql postgres://app:p@ss@db:5432/x http://host:80/a@b"}"#,
                r#"{"a":"psql postgres://app:[redacted]@db:5432/x http://host:80/a@b"}"#,
            ),
            (
                r#"{"db":{"DB_PASSWORD":1234,"X-Api-Key":"k"},"is_secret":true}"#,
                r#"{"db":{"DB_PASSWORD":"[redacted]","X-Api-Key":"[redacted]"},"is_secret":true}"#,
            ),
        ];
        for (json, expected) in rows {
            let result = redacted(&json.replace("TOKEN", &token), &["/to"]).unwrap();
            assert_eq!((result.json.as_str(), result.truncated), (expected, false));
        }
    }

    #[test]
    fn malformed_arguments_are_not_recorded() {
        for json in ["", "[1]", r#"{"a":"secret"#] {
            assert_eq!(redacted(json, &[]), None);
        }
    }

    #[test]
    fn large_arguments_stay_valid_and_keep_their_small_fields() {
        let fields = Vec::from_iter((0..5_000).map(|number| format!(r#""field-{number}":1000000"#)));
        for large in [
            format!(r#""a":"{}""#, "é".repeat(50_000)),
            format!(r#""a":"{}""#, "\\u0001".repeat(5_000)),
            format!(r#""a":[{}1]"#, "[1,2,3],".repeat(9_000)),
            format!(r#""a":{{{}}}"#, fields.join(",")),
            format!(r#""{}":1"#, "a".repeat(9_000)),
            fields.join(","),
        ] {
            let result = redacted(&format!(r#"{{{large},"total":1250}}"#), &[]).unwrap();
            assert!(result.truncated && result.json.len() <= RECORDED_BYTES_MAX);
            assert!(result.json.contains(r#""total":1250"#), "{}", result.json);
            assert!(inspect(result.json.as_bytes()).digest.is_some());
        }
    }

    #[test]
    fn secret_at_the_cut_is_redacted() {
        let (start, end) = (" ".repeat(6_985), " ".repeat(9_000));
        let json = format!(r#"{{"a":"{start}ghp_{}{end}"}}"#, "7hQ2".repeat(9));
        assert!(!redacted(&json, &[]).unwrap().json.contains("7hQ2"));
    }
}
