//! A JSON tree that can be edited without changing the parts that were not edited.
//!
//! `serde_json::Value` sorts keys and rounds numbers, which would change tool arguments and the
//! order of fields in a schema. This tree keeps the order of keys and the text of every scalar. It
//! rejects duplicate keys, because parsers disagree about which one counts.

use std::borrow::Cow;
use std::fmt;
use std::ops::Index;

use indexmap::IndexMap;
use serde::de::{self, Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The deepest nesting. It bounds the stack and the time, because each level scans its text again.
const DEPTH_MAX: usize = 64;
/// The most values in one document. It bounds the memory of a tree.
const VALUES_MAX: usize = 2_000_000;
/// The memory of an object with one member.
const OBJECT_BYTES: usize = 448;
/// The memory of an element or a further member, including the spare capacity of its container.
const ELEMENT_BYTES: usize = 160;

static NULL: Json<'static> = Json::Null;

/// A JSON value that borrows from the text that it was parsed from.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Json<'a> {
    /// `null`, or a missing member.
    #[default]
    Null,
    /// The valid JSON text of a scalar, or of a value below the levels that were parsed.
    Raw(Cow<'a, str>),
    /// An array.
    Array(Vec<Json<'a>>),
    /// An object, with its members in their original order.
    Object(Box<IndexMap<String, Json<'a>>>),
}

/// Why a document was rejected. It never contains a part of the document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidJson {
    /// The syntax is wrong.
    #[error("is not valid JSON")]
    Syntax,
    /// The top-level value is not an object.
    #[error("is not a JSON object")]
    NotAnObject,
    /// An object has a duplicate key.
    #[error("has an object with a duplicate key")]
    DuplicateKey,
    /// The document exceeds a limit.
    #[error("has more than {DEPTH_MAX} levels of nesting or more than {VALUES_MAX} values")]
    TooComplex,
}

impl<'a> Json<'a> {
    /// Parses a JSON object.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, InvalidJson> {
        Self::parse_levels(bytes, usize::MAX)
    }

    /// Parses a JSON object, and keeps the values below the first `levels` levels as text.
    pub fn parse_levels(bytes: &'a [u8], levels: usize) -> Result<Self, InvalidJson> {
        let text = str::from_utf8(bytes).map_err(|_| InvalidJson::Syntax)?;
        let text = text.trim_start_matches([' ', '\t', '\r', '\n']);
        if !text.starts_with('{') {
            return Err(InvalidJson::NotAnObject);
        }
        let mut parser = Parser {
            levels,
            depth: 0,
            values: 0,
            error: None,
        };
        parser
            .value(text)
            .map_err(|_| parser.error.unwrap_or(InvalidJson::Syntax))
    }

    /// Returns an upper estimate of the memory that parsing `bytes` takes, without allocating any.
    pub fn parsed_size(bytes: &[u8]) -> usize {
        // An uploaded file or form never becomes a tree, however many commas it has.
        if !matches!(bytes.trim_ascii_start().first(), Some(b'{' | b'[')) {
            return bytes.len();
        }
        // The tree copies the keys, and its users copy the strings.
        let (mut size, mut rest) = (bytes.len(), bytes);
        while let Some(byte) = rest.split_off_first() {
            match byte {
                b'"' => rest = after_string(rest),
                b'{' => size += OBJECT_BYTES,
                b'[' | b',' => size += ELEMENT_BYTES,
                _ => {}
            }
        }
        size
    }

    /// Creates an empty object.
    pub fn object() -> Self {
        Json::Object(Box::default())
    }

    /// Creates a string from text that is already escaped.
    pub fn from_escaped(escaped: &str) -> Self {
        Json::Raw(format!("\"{escaped}\"").into())
    }

    /// Returns whether the value is `null` or missing.
    pub fn is_null(&self) -> bool {
        matches!(self, Json::Null)
    }

    /// Returns whether the value is an object that has been parsed.
    pub fn is_object(&self) -> bool {
        matches!(self, Json::Object(_))
    }

    /// Returns whether an object has a member `key` that is not `null`.
    pub fn has(&self, key: &str) -> bool {
        !self[key].is_null()
    }

    fn raw(&self) -> Option<&str> {
        match self {
            Json::Raw(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        self.raw()?.parse().ok()
    }

    /// Returns the value of a nonnegative integer.
    pub fn as_u64(&self) -> Option<u64> {
        self.raw()?.parse().ok()
    }

    /// Returns the text between the quotes of a string. Fragments are joined in this form, because
    /// a fragment can end between the two halves of a surrogate pair.
    pub fn escaped(&self) -> Option<&str> {
        self.raw()?.strip_circumfix('"', '"')
    }

    /// Returns the value of a string, unless it has an unpaired surrogate.
    pub fn as_str(&self) -> Option<Cow<'_, str>> {
        let escaped = self.escaped()?;
        if escaped.contains('\\') {
            serde_json::from_str(self.raw()?).ok().map(Cow::Owned)
        } else {
            Some(escaped.into())
        }
    }

    /// Returns a copy of the value of a string.
    pub fn as_string(&self) -> Option<String> {
        self.as_str().map(Cow::into_owned)
    }

    /// Returns the value of a string, or an empty string for any other value.
    pub fn text(&self) -> Cow<'_, str> {
        self.as_str().unwrap_or_default()
    }

    /// Returns the elements of an array, or nothing for any other value.
    pub fn items(&self) -> &[Json<'a>] {
        match self {
            Json::Array(items) => items,
            _ => &[],
        }
    }

    /// Returns the elements of an array or of `null`, and `None` for any other value.
    pub fn as_list(&self) -> Option<&[Json<'a>]> {
        matches!(self, Json::Null | Json::Array(_)).then(|| self.items())
    }

    /// Returns the elements of the array at `key`, or nothing if there is no such array.
    pub fn items_mut(&mut self, key: &str) -> &mut [Json<'a>] {
        match self.get_mut(key) {
            Some(Json::Array(items)) => items,
            _ => &mut [],
        }
    }

    /// Returns the members of an object, or nothing for any other value.
    pub fn members(&self) -> impl Iterator<Item = (&str, &Json<'a>)> {
        let members = match self {
            Json::Object(members) => Some(members.iter()),
            _ => None,
        };
        members
            .into_iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value))
    }

    /// Returns a member of an object.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut Json<'a>> {
        match self {
            Json::Object(members) => members.get_mut(key),
            _ => None,
        }
    }

    /// Sets a member of an object, and treats `null` as an empty object.
    pub fn set(&mut self, key: &str, value: impl Into<Json<'a>>) {
        if self.is_null() {
            *self = Json::object();
        }
        if let Json::Object(members) = self {
            members.insert(key.to_owned(), value.into());
        }
    }

    /// Sets a member of an object, and returns the object.
    pub fn with(mut self, key: &str, value: impl Into<Json<'a>>) -> Self {
        self.set(key, value);
        self
    }

    /// Removes a member from an object, and returns it or `null`.
    pub fn remove(&mut self, key: &str) -> Json<'a> {
        match self {
            Json::Object(members) => members.shift_remove(key).unwrap_or_default(),
            _ => Json::Null,
        }
    }

    /// Returns a copy that owns its text.
    pub fn to_static(&self) -> Json<'static> {
        match self {
            Json::Null => Json::Null,
            Json::Raw(text) => Json::Raw(text.to_string().into()),
            Json::Array(items) => Json::Array(items.iter().map(Json::to_static).collect()),
            Json::Object(members) => {
                let members = members
                    .iter()
                    .map(|(key, value)| (key.clone(), value.to_static()));
                Json::Object(Box::new(members.collect()))
            }
        }
    }
}

/// A missing member is `null`, so that lookups can be chained.
impl<'a> Index<&str> for Json<'a> {
    type Output = Json<'a>;

    fn index(&self, key: &str) -> &Json<'a> {
        match self {
            Json::Object(members) => members.get(key).unwrap_or(&NULL),
            _ => &NULL,
        }
    }
}

impl From<serde_json::Value> for Json<'_> {
    fn from(value: serde_json::Value) -> Self {
        Json::Raw(value.to_string().into())
    }
}

impl From<&str> for Json<'_> {
    fn from(text: &str) -> Self {
        serde_json::Value::from(text).into()
    }
}

impl From<u64> for Json<'_> {
    fn from(number: u64) -> Self {
        Json::Raw(number.to_string().into())
    }
}

impl fmt::Display for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = |position| if position == 0 { "" } else { "," };
        match self {
            Json::Null => f.write_str("null"),
            Json::Raw(text) => f.write_str(text),
            Json::Array(items) => {
                f.write_str("[")?;
                for (position, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", separator(position))?;
                }
                f.write_str("]")
            }
            Json::Object(members) => {
                f.write_str("{")?;
                for (position, (key, value)) in members.iter().enumerate() {
                    write!(f, "{}{}:{value}", separator(position), Json::from(key.as_str()))?;
                }
                f.write_str("}")
            }
        }
    }
}

struct Parser {
    levels: usize,
    depth: usize,
    values: usize,
    /// The reason for a failure, which serde's error type cannot carry.
    error: Option<InvalidJson>,
}

impl Parser {
    fn value<'a>(&mut self, text: &'a str) -> serde_json::Result<Json<'a>> {
        self.values += 1;
        if self.values > VALUES_MAX || self.depth > DEPTH_MAX {
            return Err(self.fail(InvalidJson::TooComplex));
        }
        if text == "null" {
            return Ok(Json::Null);
        }
        if self.depth >= self.levels || !text.starts_with(['{', '[']) {
            return Ok(Json::Raw(text.into()));
        }
        self.depth += 1;
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let value = deserializer.deserialize_any(&mut *self)?;
        deserializer.end()?;
        self.depth -= 1;
        Ok(value)
    }

    fn fail<E: de::Error>(&mut self, error: InvalidJson) -> E {
        self.error = Some(error);
        E::custom(error)
    }
}

impl<'a> Visitor<'a> for &mut Parser {
    type Value = Json<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut access: A) -> Result<Json<'a>, A::Error> {
        let mut items = Vec::new();
        while let Some(raw) = access.next_element::<&RawValue>()? {
            items.push(self.value(raw.get()).map_err(de::Error::custom)?);
        }
        Ok(Json::Array(items))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut access: A) -> Result<Json<'a>, A::Error> {
        let mut members = IndexMap::new();
        while let Some((key, raw)) = access.next_entry::<String, &RawValue>()? {
            let value = self.value(raw.get()).map_err(de::Error::custom)?;
            if members.insert(key, value).is_some() {
                return Err(self.fail(InvalidJson::DuplicateKey));
            }
        }
        Ok(Json::Object(Box::new(members)))
    }
}

/// Returns the bytes after the closing quote of a string, which can be an image of many megabytes.
fn after_string(mut rest: &[u8]) -> &[u8] {
    while let Some(end) = memchr::memchr2(b'"', b'\\', rest) {
        match rest.get(end..) {
            Some([b'"', after @ ..]) => return after,
            Some([_backslash, _escaped, after @ ..]) => rest = after,
            _ => break,
        }
    }
    &[]
}
