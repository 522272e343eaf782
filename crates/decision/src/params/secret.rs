//! Masking of secret arguments for display.
//!
//! An agent can mark values in a call's arguments as secret by listing their JSON Pointers (RFC
//! 6901). Policy rules, digests and approvals always use the real values. Masking affects only the
//! copy that is shown to users and sent to notification channels: each secret value is replaced by
//! a *mask*, which is a string such as `[masked: /auth/token]`.
//!
//! A mask contains its pointer. If an approver reorders a list while editing a call, the masks no
//! longer match their positions, and the edit is rejected instead of receiving the wrong secrets.

use std::borrow::Cow;

use crate::params::json::Value;
use crate::params::{DEPTH_MAX, exact_json};

/// The maximum number of pointers in one call.
pub const POINTERS_MAX: usize = 256;
/// The maximum length of a pointer, in bytes.
pub const POINTER_BYTES_MAX: usize = 512;

/// The start of every mask.
pub const MASK_PREFIX: &str = "[masked: ";

/// The arguments of a call, together with the positions of their secret values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MarkedParams {
    /// The arguments as a JSON object with the real values, or empty if they are unavailable.
    pub json: Vec<u8>,
    /// The JSON Pointers of the secret values.
    pub secrets: Vec<String>,
    /// The working directory of the call, or an empty string. It gives relative paths in the
    /// arguments their meaning.
    pub directory: String,
}

impl MarkedParams {
    /// Returns the arguments with each secret value replaced by its mask. Arguments without secrets
    /// are returned unchanged. Invalid JSON cannot be masked, so the result is then empty.
    pub fn masked(&self) -> Vec<u8> {
        if self.secrets.is_empty() {
            return self.json.clone();
        }
        let Ok(mut params) = Value::parse(&self.json, DEPTH_MAX) else {
            return Vec::new();
        };
        for pointer in &self.secrets {
            // A pointer selects nothing if it leads into a value that is already masked.
            if let Some(value) = find_mut(&mut params, pointer) {
                *value = Value::String(mask(pointer).into());
            }
        }
        exact_json(&params).into_bytes()
    }

    /// Applies an approver's edit, and replaces each unchanged mask with the real value.
    ///
    /// A value that the approver typed in place of a mask is also treated as secret. An edit that
    /// is not valid JSON is returned unchanged, and the caller must reject it.
    ///
    /// # Errors
    /// Fails if the edit contains a mask that does not belong at its position, because the tool
    /// would receive the text of the mask.
    pub fn edit(&self, edited_json: &[u8]) -> Result<Self, MisplacedMask> {
        let mut result = Self {
            json: edited_json.to_vec(),
            ..Self::default()
        };
        let Ok(mut edited) = Value::parse(edited_json, DEPTH_MAX) else {
            return Ok(result);
        };
        let original = Value::parse(&self.json, DEPTH_MAX).ok();
        let mut is_restored = false;
        for pointer in &self.secrets {
            let Some(value) = find_mut(&mut edited, pointer) else {
                continue;
            };
            result.secrets.push(pointer.clone());
            if value.as_str() == Some(&mask(pointer))
                && let Some(real) = original.as_ref().and_then(|original| find(original, pointer))
            {
                (*value, is_restored) = (real.clone(), true);
            }
        }
        if let Some(mask) = find_new_mask(&edited, original.as_ref()) {
            return Err(MisplacedMask(mask.chars().take(POINTER_BYTES_MAX).collect()));
        }
        if is_restored {
            result.json = exact_json(&edited).into_bytes();
        }
        Ok(result)
    }

    /// Encodes the arguments for storage. If there are secrets, the arguments are preceded by the
    /// pointers as a JSON array and by a zero byte, which valid JSON never contains. If there is a
    /// directory, it precedes the pointers and is also followed by a zero byte.
    ///
    /// The pointers come first, so that a truncated copy never has intact arguments without them.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.secrets.is_empty() && self.directory.is_empty() {
            return self.json.clone();
        }
        let pointers = self.secrets.iter().map(|pointer| Value::String(pointer.into()));
        let pointers = exact_json(&Value::Array(pointers.collect()));
        match self.directory.as_bytes() {
            [] => [pointers.as_bytes(), &self.json].join(&0),
            directory => [directory, pointers.as_bytes(), &self.json].join(&0),
        }
    }

    /// Decodes the result of [`Self::to_bytes`]. Returns `None` if the pointers are damaged.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.rsplitn(3, |byte| *byte == 0);
        let json = parts.next()?.to_vec();
        let pointers = Value::parse(parts.next().unwrap_or(b"[]"), 1).ok()?;
        let pointers = pointers.as_array()?.iter();
        let secrets = pointers.map(|pointer| pointer.as_str().map(str::to_owned));
        Some(Self {
            json,
            secrets: secrets.collect::<Option<_>>()?,
            directory: String::from_utf8(parts.next().unwrap_or_default().to_vec()).ok()?,
        })
    }
}

/// An edit contains a mask for which there is no secret value at that position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "contains the mask {0:?} at a position where no secret value is available; leave each mask where it was, \
     or replace it with the real value"
)]
pub struct MisplacedMask(String);

/// Returns the value that a JSON Pointer selects. The empty pointer, which would select all of the
/// arguments, selects nothing.
pub fn find<'v, 'a>(params: &'v Value<'a>, pointer: &str) -> Option<&'v Value<'a>> {
    tokens(pointer)?.try_fold(params, |value, token| child(value, &token))
}

fn find_mut<'v, 'a>(params: &'v mut Value<'a>, pointer: &str) -> Option<&'v mut Value<'a>> {
    tokens(pointer)?.try_fold(params, |value, token| {
        let index = position(value, &token)?;
        match value {
            Value::Array(items) => items.get_mut(index),
            Value::Object(fields) => fields.get_mut(index).map(|(_, field)| field),
            _ => None,
        }
    })
}

fn child<'v, 'a>(parent: &'v Value<'a>, token: &str) -> Option<&'v Value<'a>> {
    let index = position(parent, token)?;
    match parent {
        Value::Array(items) => items.get(index),
        Value::Object(fields) => fields.get(index).map(|(_, field)| field),
        _ => None,
    }
}

/// Returns the index of the list item or object field that one token of a pointer names.
fn position(parent: &Value<'_>, token: &str) -> Option<usize> {
    match parent {
        // An index has no sign and no leading zeros.
        Value::Array(_) => token
            .parse()
            .ok()
            .filter(|index: &usize| index.to_string() == token),
        Value::Object(fields) => fields.binary_search_by(|(key, _)| key.as_ref().cmp(token)).ok(),
        _ => None,
    }
}

/// Splits a pointer into its unescaped tokens. Returns `None` if it does not start with a slash.
fn tokens(pointer: &str) -> Option<impl Iterator<Item = Cow<'_, str>>> {
    let tokens = pointer.strip_prefix('/')?.split('/');
    Some(tokens.map(|token| match token.contains('~') {
        true => token.replace("~1", "/").replace("~0", "~").into(),
        false => token.into(),
    }))
}

fn mask(pointer: &str) -> String {
    format!("{MASK_PREFIX}{pointer}]")
}

/// Returns the first string in `edited` that contains a mask and differs from the original value at
/// the same position.
fn find_new_mask<'v>(edited: &'v Value<'_>, original: Option<&Value<'_>>) -> Option<&'v str> {
    let original_child = |token: &str| child(original?, token);
    match edited {
        Value::String(text) => {
            let is_new = original.and_then(Value::as_str) != Some(text);
            (is_new && text.contains(&format!("{MASK_PREFIX}/"))).then_some(text)
        }
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(index, item)| find_new_mask(item, original_child(&index.to_string()))),
        Value::Object(fields) => fields
            .iter()
            .find_map(|(key, field)| find_new_mask(field, original_child(key))),
        Value::Null | Value::Bool(_) | Value::Number(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::MarkedParams;

    fn marked(json: &str, secrets: &[&str]) -> MarkedParams {
        MarkedParams {
            json: json.into(),
            secrets: secrets.iter().map(|pointer| (*pointer).to_owned()).collect(),
            ..MarkedParams::default()
        }
    }

    #[test]
    fn directory_is_stored_with_and_without_secrets() {
        for secrets in [&[][..], &["/a"]] {
            let params = MarkedParams {
                directory: "/srv/\0[\"/b\"]".to_owned(),
                ..marked(r#"{"a":1}"#, secrets)
            };
            assert_eq!(MarkedParams::from_bytes(&params.to_bytes()), Some(params));
        }
    }

    #[test]
    fn masking_replaces_only_the_marked_values() {
        let json = r#"{"a/b~":1,"keys":[{"pin":12},"open"],"n":0.10000000000000000001}"#;
        for secrets in [
            ["/a~1b~0", "/keys/0", "/keys/0/pin"],
            ["/keys/0/pin", "/keys/0", "/a~1b~0"],
        ] {
            assert_eq!(
                String::from_utf8(marked(json, &secrets).masked()).unwrap(),
                r#"{"a/b~":"[masked: /a~1b~0]","keys":["[masked: /keys/0]","open"],"n":0.10000000000000000001}"#
            );
        }
        assert_eq!(marked(r#"{ "a": 1 }"#, &[]).masked(), br#"{ "a": 1 }"#);
        assert_eq!(marked(r#"{"a":"secret"#, &["/a"]).masked(), b"");
    }

    #[test]
    fn edit_restores_unchanged_masks_and_keeps_new_values_secret() {
        let call = marked(
            r#"{"a":{"x":1.50},"b":"old","c":"gone","n":1}"#,
            &["/a", "/b", "/c"],
        );
        let edited = call.edit(br#"{"a":"[masked: /a]","b":"new","n":2}"#).unwrap();
        assert_eq!(
            edited,
            marked(r#"{"a":{"x":1.50},"b":"new","n":2}"#, &["/a", "/b"])
        );
    }

    #[test]
    fn edit_rejects_masks_that_it_cannot_restore() {
        let call = marked(
            r#"{"keys":["k0","k1"],"text":"[masked: /x]"}"#,
            &["/keys/0", "/keys/1"],
        );
        for edit in [
            r#"{"keys":["[masked: /keys/1]"]}"#,
            r#"{"other":"[masked: /keys/0]"}"#,
            r#"{"keys":["Bearer [masked: /keys/0]"]}"#,
        ] {
            assert!(call.edit(edit.as_bytes()).is_err(), "{edit}");
        }
        // The agent's own text may look like a mask.
        assert!(call.edit(br#"{"text":"[masked: /x]"}"#).is_ok());
        assert!(MarkedParams::default().edit(br#"{"a":"[masked: /a]"}"#).is_err());
    }

    #[test]
    fn stored_form_round_trips_and_detects_damaged_pointers() {
        for params in [marked("{}", &[]), marked(r#"{"\u0000":1}"#, &["/\0"])] {
            assert_eq!(MarkedParams::from_bytes(&params.to_bytes()), Some(params));
        }
        assert_eq!(MarkedParams::from_bytes(b"[\"/a\0{}"), None);
    }
}
