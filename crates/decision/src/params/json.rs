//! A strict JSON parser for call arguments.
//!
//! Unlike most parsers, it preserves the original text of numbers, which the canonical form needs.
//! It also rejects duplicate keys and unpaired surrogates, which a tool might interpret differently
//! than Haltgate does.

use std::borrow::Cow;

/// The maximum number of digits in an integer. Python rejects longer integers, so the reference
/// implementation defines no digest for them.
const INTEGER_DIGITS_MAX: usize = 4300;

/// A JSON value that borrows from the parsed text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number, as it was written.
    Number(&'a str),
    /// A string, with its escape sequences decoded.
    String(Cow<'a, str>),
    /// An array.
    Array(Vec<Value<'a>>),
    /// An object. Its keys are unique and sorted by code point.
    Object(Vec<(Cow<'a, str>, Value<'a>)>),
}

impl<'a> Value<'a> {
    /// Parses a JSON document.
    ///
    /// # Errors
    /// Fails if `text` is not strict JSON, or if values are nested more than `depth_max` levels
    /// below the top-level value.
    pub fn parse(text: &'a [u8], depth_max: u32) -> Result<Value<'a>, JsonError> {
        let text = std::str::from_utf8(text).map_err(|_| JsonError::NotUtf8)?;
        let mut parser = Parser { text, offset: 0 };
        let value = parser.value(depth_max)?;
        parser.skip_space();
        match parser.peek() {
            None => Ok(value),
            Some(_) => Err(parser.syntax_error()),
        }
    }

    /// Returns the value of a field, or `None` if this is not an object with that key.
    pub fn field(&self, key: &str) -> Option<&Value<'a>> {
        let Value::Object(fields) = self else {
            return None;
        };
        let (_, value) = fields.iter().find(|(name, _)| name == key)?;
        Some(value)
    }

    /// Returns the contents if this is a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the items if this is an array.
    pub fn as_array(&self) -> Option<&[Value<'a>]> {
        match self {
            Value::Array(items) => Some(items),
            _ => None,
        }
    }
}

/// Returns whether a tool might treat the field `name` as `key`.
///
/// Go's JSON decoder matches keys case-insensitively, and also folds the long s (`ſ`) and the
/// Kelvin sign.
pub fn is_key(name: &str, key: &str) -> bool {
    let fold = |c: char| match c {
        'ſ' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    name.chars().map(fold).eq(key.chars().map(fold))
}

/// The reason why a document is not strict JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The document is not valid UTF-8.
    #[error("invalid JSON: the input is not valid UTF-8")]
    NotUtf8,
    /// The document violates the JSON grammar.
    #[error("invalid JSON: syntax error at byte {at}")]
    Syntax {
        /// The byte offset of the error.
        at: usize,
    },
    /// The document exceeds the nesting limit.
    #[error("invalid JSON: values are nested too deeply")]
    TooDeep,
    /// An object contains the same key more than once.
    #[error("invalid JSON: an object contains a duplicate key")]
    DuplicateKey,
    /// A `\u` escape encodes only half of a UTF-16 surrogate pair.
    #[error("invalid JSON: a Unicode escape in a string is an unpaired UTF-16 surrogate")]
    LoneSurrogate,
    /// An integer exceeds the length limit.
    #[error("invalid JSON: an integer has more than {INTEGER_DIGITS_MAX} digits")]
    LongInteger,
}

/// A recursive descent parser. `offset` is the position of the next character in `text`, in bytes.
struct Parser<'a> {
    text: &'a str,
    offset: usize,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth_left: u32) -> Result<Value<'a>, JsonError> {
        self.skip_space();
        match self.peek() {
            Some(b'{') => self.object(depth_left),
            Some(b'[') => self.items("]", depth_left, Self::value).map(Value::Array),
            Some(b'"') => self.string().map(Value::String),
            Some(b'-' | b'0'..=b'9') => self.number().map(Value::Number),
            _ if self.take("null") => Ok(Value::Null),
            _ if self.take("true") => Ok(Value::Bool(true)),
            _ if self.take("false") => Ok(Value::Bool(false)),
            _ => Err(self.syntax_error()),
        }
    }

    fn object(&mut self, depth_left: u32) -> Result<Value<'a>, JsonError> {
        let mut fields = self.items("}", depth_left, Self::field)?;
        fields.sort_by(|(left, _), (right, _)| left.cmp(right));
        // After sorting, the keys are strictly increasing unless one of them is duplicated.
        if !fields.is_sorted_by(|(left, _), (right, _)| left < right) {
            return Err(JsonError::DuplicateKey);
        }
        Ok(Value::Object(fields))
    }

    fn field(&mut self, depth_left: u32) -> Result<(Cow<'a, str>, Value<'a>), JsonError> {
        self.skip_space();
        let key = self.string()?;
        self.skip_space();
        self.expect(":")?;
        Ok((key, self.value(depth_left)?))
    }

    /// Skips an opening bracket, and parses comma-separated items up to the bracket `close`.
    fn items<T>(
        &mut self,
        close: &str,
        depth_left: u32,
        parse_item: impl Fn(&mut Self, u32) -> Result<T, JsonError>,
    ) -> Result<Vec<T>, JsonError> {
        let mut items = Vec::new();
        self.offset += 1;
        self.skip_space();
        while !self.take(close) {
            if !items.is_empty() {
                self.expect(",")?;
            }
            let item_depth = depth_left.checked_sub(1).ok_or(JsonError::TooDeep)?;
            items.push(parse_item(self, item_depth)?);
            self.skip_space();
        }
        Ok(items)
    }

    /// Parses a string, and borrows it from the input if it has no escape sequences.
    fn string(&mut self) -> Result<Cow<'a, str>, JsonError> {
        self.expect("\"")?;
        let mut decoded = Cow::Borrowed(self.unescaped_text());
        while !self.take("\"") {
            self.expect("\\")?;
            let escaped = self.escape()?;
            let owned = decoded.to_mut();
            owned.push(escaped);
            owned.push_str(self.unescaped_text());
        }
        Ok(decoded)
    }

    /// Consumes characters up to the next quote, backslash or control character.
    fn unescaped_text(&mut self) -> &'a str {
        let rest = self.rest();
        let length = rest
            .find(|c| c == '"' || c == '\\' || c < ' ')
            .unwrap_or(rest.len());
        self.offset += length;
        rest.get(..length).unwrap_or_default()
    }

    fn escape(&mut self) -> Result<char, JsonError> {
        let escaped = match self.peek() {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => return self.unicode_escape(),
            _ => return Err(self.syntax_error()),
        };
        self.offset += 1;
        Ok(escaped)
    }

    /// Parses `uXXXX`, and the following escape if this one starts a surrogate pair.
    fn unicode_escape(&mut self) -> Result<char, JsonError> {
        let mut units = vec![self.code_unit()?];
        if units.first().is_some_and(|unit| (0xD800..0xDC00).contains(unit)) && self.take("\\") {
            if self.peek() != Some(b'u') {
                return Err(JsonError::LoneSurrogate);
            }
            units.push(self.code_unit()?);
        }
        let mut characters = char::decode_utf16(units);
        match (characters.next(), characters.next()) {
            (Some(Ok(character)), None) => Ok(character),
            _ => Err(JsonError::LoneSurrogate),
        }
    }

    fn code_unit(&mut self) -> Result<u16, JsonError> {
        self.expect("u")?;
        let is_hexadecimal = |digits: &&str| digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        let digits = self.rest().get(..4).filter(is_hexadecimal);
        let unit = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok());
        let unit = unit.ok_or(self.syntax_error())?;
        self.offset += 4;
        Ok(unit)
    }

    fn number(&mut self) -> Result<&'a str, JsonError> {
        let start = self.offset;
        let rest = self.rest();
        let _negative = self.take("-");
        let integer_start = self.offset;
        if !self.take("0") {
            self.digits()?;
        }
        let integer_end = self.offset;
        if self.take(".") {
            self.digits()?;
        }
        if self.take("e") || self.take("E") {
            let _signed = self.take("+") || self.take("-");
            self.digits()?;
        }
        if self.offset == integer_end && integer_end - integer_start > INTEGER_DIGITS_MAX {
            return Err(JsonError::LongInteger);
        }
        rest.get(..self.offset - start).ok_or(self.syntax_error())
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let count = self.rest().bytes().take_while(u8::is_ascii_digit).count();
        self.offset += count;
        if count == 0 {
            Err(self.syntax_error())
        } else {
            Ok(())
        }
    }

    fn skip_space(&mut self) {
        let remaining = self.rest().trim_start_matches([' ', '\t', '\n', '\r']);
        self.offset = self.text.len() - remaining.len();
    }

    fn expect(&mut self, token: &str) -> Result<(), JsonError> {
        self.take(token).ok_or(self.syntax_error())
    }

    fn take(&mut self, token: &str) -> bool {
        let found = self.rest().starts_with(token);
        if found {
            self.offset += token.len();
        }
        found
    }

    fn peek(&self) -> Option<u8> {
        self.rest().bytes().next()
    }

    fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or_default()
    }

    fn syntax_error(&self) -> JsonError {
        JsonError::Syntax { at: self.offset }
    }
}
