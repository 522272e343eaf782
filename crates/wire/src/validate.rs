use std::borrow::Cow;

/// A message that says something no domain type can hold; answered as INVALID_REQUEST, nothing written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct ValidationError {
    /// Path of the field, such as `config.budget_usd`.
    pub field: Cow<'static, str>,
    /// What the field must be. Never what it was: messages may hold what nobody else should read.
    pub why: String,
}

impl ValidationError {
    pub fn new(field: &'static str, why: impl Into<String>) -> Self {
        Self {
            field: Cow::Borrowed(field),
            why: why.into(),
        }
    }

    /// The same of a message that is itself a field.
    #[must_use]
    pub fn within(self, parent: &str) -> Self {
        Self {
            field: Cow::Owned(format!("{parent}.{}", self.field)),
            why: self.why,
        }
    }
}

/// Refuses text that is longer than `max` bytes, or empty where `min` is 1.
pub(crate) fn bounded(
    field: &'static str,
    text: &str,
    min: usize,
    max: usize,
) -> Result<(), ValidationError> {
    if (min..=max).contains(&text.len()) {
        Ok(())
    } else {
        Err(ValidationError::new(
            field,
            format!("must be {min} to {max} bytes"),
        ))
    }
}

/// Refuses a name that would deceive who reads it: one with control, format or separator characters other than a space, or
/// with another length than it may have. What people write in sentences may have them, and is made visible when it is shown.
pub(crate) fn label(field: &'static str, text: &str, min: usize, max: usize) -> Result<(), ValidationError> {
    bounded(field, text, min, max)?;
    if text.chars().all(is_visible) {
        Ok(())
    } else {
        Err(ValidationError::new(
            field,
            "is a name: without control, format or separator characters",
        ))
    }
}

/// Tells whether a character shows as itself, a space included, and does nothing else to a terminal or to the text around it.
pub fn is_visible(c: char) -> bool {
    use unicode_properties::{GeneralCategory as Is, UnicodeGeneralCategory as _};
    let hidden = |category| {
        matches!(
            category,
            Is::Control | Is::Format | Is::SpaceSeparator | Is::LineSeparator | Is::ParagraphSeparator
        )
    };
    c == ' ' || !hidden(c.general_category())
}

/// Writes a character that does not show as `\uXXXX`: in UTF-16, as JSON has it.
pub fn escape(c: char) -> String {
    let mut units = [0; 2];
    let units = c.encode_utf16(&mut units).iter();
    units.map(|unit| format!("\\u{unit:04x}")).collect()
}

/// Most pairs of a map (tags, metadata): labels, not a data channel.
pub const PAIRS_MAX: usize = 32;
/// Longest key of a pair, bytes.
pub const PAIR_KEY_BYTES_MAX: usize = 64;
/// Longest value of a pair, bytes.
pub const PAIR_VALUE_BYTES_MAX: usize = 256;

/// Refuses maps that are too large for what they are for (docs/internals/specification.md 18).
pub(crate) fn bounded_pairs<'a>(
    field: &'static str,
    pairs: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> Result<(), ValidationError> {
    if pairs.len() > PAIRS_MAX {
        return Err(ValidationError::new(field, format!("at most {PAIRS_MAX} pairs")));
    }
    for (key, value) in pairs {
        label(field, key, 1, PAIR_KEY_BYTES_MAX)?;
        if value.len() > PAIR_VALUE_BYTES_MAX {
            return Err(ValidationError::new(
                field,
                format!("a value must be at most {PAIR_VALUE_BYTES_MAX} bytes"),
            ));
        }
    }
    Ok(())
}

/// Reads an enum; a number that this version does not know is refused, not taken for 0.
pub(crate) fn known<E: TryFrom<i32>>(field: &'static str, value: i32) -> Result<E, ValidationError> {
    E::try_from(value).map_err(|_| ValidationError::new(field, "is not a value that this version knows"))
}

/// Reads an id that may be left out.
pub(crate) fn optional<T>(
    field: &'static str,
    text: &str,
    parse: impl FnOnce(&str) -> Result<T, decision::InvalidId>,
) -> Result<Option<T>, ValidationError> {
    match text {
        "" => Ok(None),
        named => id(field, parse(named)).map(Some),
    }
}

/// Reads an id, under the name of its field.
pub(crate) fn id<T>(
    field: &'static str,
    parsed: Result<T, decision::InvalidId>,
) -> Result<T, ValidationError> {
    parsed.map_err(|error| ValidationError::new(field, format!("must be {}", error.rule)))
}
