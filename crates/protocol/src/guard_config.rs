//! Guard files, the presets that they extend, and the parsing of tool catalogs and other lists.

pub mod catalog;
pub(crate) mod enum_serde;
pub mod file;
pub mod presets;

use haltgate_decision::policy::LIST_MAX;
use haltgate_decision::{Pattern, ToolPattern};

use crate::validate::{ValidationError, max_items};

/// Parses a list of tool name patterns.
pub fn tools(field: &'static str, texts: &[String]) -> Result<Vec<ToolPattern>, ValidationError> {
    texts.iter().map(|text| tool(field, text)).collect()
}

/// Parses a tool name pattern.
pub fn tool(field: &'static str, text: &str) -> Result<ToolPattern, ValidationError> {
    ToolPattern::parse(text).map_err(|invalid| ValidationError::new(field, invalid.to_string()))
}

/// Parses a wildcard pattern.
pub fn pattern(field: &'static str, text: &str) -> Result<Pattern, ValidationError> {
    Pattern::parse(text).map_err(|invalid| ValidationError::new(field, invalid.to_string()))
}

/// Parses a list of wildcard patterns.
pub fn patterns(field: &'static str, texts: &[String]) -> Result<Vec<Pattern>, ValidationError> {
    check_length(field, texts.len())?;
    texts.iter().map(|text| pattern(field, text)).collect()
}

/// Converts each item of a list to a string.
pub fn texts<'t, T: ToString + 't>(list: impl IntoIterator<Item = &'t T>) -> Vec<String> {
    list.into_iter().map(T::to_string).collect()
}

/// Returns `None` for an empty list.
pub fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Parses each item of a list. An error includes the item's index in its field path.
pub fn parse_list<T, U>(
    field: &str,
    rows: &[T],
    read: impl Fn(&T) -> Result<U, ValidationError>,
) -> Result<Vec<U>, ValidationError> {
    let row = |(index, row)| read(row).map_err(|invalid| invalid.nested_in(&format!("{field}[{index}]")));
    rows.iter().enumerate().map(row).collect()
}

/// Checks that a list in a guard has at most [`LIST_MAX`] items.
pub fn check_length(field: &'static str, length: usize) -> Result<(), ValidationError> {
    max_items(field, length, LIST_MAX)
}

/// Returns `None` for 0, which disables a limit.
pub fn above_zero(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}
