//! Wildcard patterns for tool names, tags and arguments.
//!
//! The only special character is `*`. Matching takes linear time, so untrusted input cannot cause
//! excessive backtracking.

use std::fmt;

use minicbor::{Decode, Encode};

use crate::value::id::ToolName;

/// A pattern in which `*` matches zero or more characters.
///
/// All other characters match literally and case-sensitively. There is no escape syntax, so a
/// literal `*` can only be matched by a wildcard.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cbor(transparent)]
pub struct Pattern(#[n(0)] String);

impl Pattern {
    /// The maximum length, in bytes.
    pub const LEN_MAX: usize = 256;

    /// Validates and copies a pattern.
    ///
    /// # Errors
    /// Fails unless `text` is 1 to 256 bytes long and has no control characters.
    pub fn parse(text: &str) -> Result<Pattern, PatternError> {
        if text.is_empty() || text.len() > Self::LEN_MAX {
            return Err(PatternError::Length);
        }
        without_control_characters(text)
    }

    /// Returns the pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the entire text matches, in time linear in the lengths of text and pattern.
    ///
    /// Each segment between two wildcards is matched at its first occurrence. A later occurrence
    /// would only leave less text for the remaining segments, so no backtracking is needed.
    pub fn matches(&self, text: &str) -> bool {
        let Some((head, rest)) = self.0.split_once('*') else {
            return self.0 == text;
        };
        let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
        let Some(mut remaining) = text.strip_prefix(head).and_then(|rest| rest.strip_suffix(tail)) else {
            return false;
        };
        for segment in middle.split('*') {
            match remaining.split_once(segment) {
                Some((_, after)) => remaining = after,
                None => return false,
            }
        }
        true
    }

    /// Returns whether the entire text matches, ignoring ASCII case.
    pub fn matches_ignore_case(&self, text: &str) -> bool {
        let Some((head, _)) = self.0.split_once('*') else {
            return self.0.eq_ignore_ascii_case(text);
        };
        text.get(..head.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(head))
            && Pattern(self.0.to_ascii_lowercase()).matches(&text.to_ascii_lowercase())
    }

    /// Estimates the number of steps needed to match `text`, which the caller charges to the work
    /// limit (fuel) of the call. Only segments between two wildcards require a search, so a pattern
    /// with fewer wildcards is much cheaper.
    pub(crate) fn fuel_cost(&self, text: &str) -> usize {
        match self.0.bytes().filter(|byte| *byte == b'*').count() {
            0 | 1 => 4 + self.0.len() / 16 + text.len() / 256,
            stars => stars * 8 + text.len() / 4,
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An exact tool name, or a pattern with `*` that matches several tools. It never matches a model
/// call.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cbor(transparent)]
pub struct ToolPattern(#[n(0)] Pattern);

impl ToolPattern {
    /// Validates and copies a tool pattern.
    ///
    /// # Errors
    /// Fails unless `text` is 1 to 128 characters long and has no control characters.
    pub fn parse(text: &str) -> Result<ToolPattern, PatternError> {
        // The limit is in characters, as for `ToolName`, so that every tool name is a valid
        // pattern.
        if text.is_empty() || text.chars().count() > ToolName::LEN_MAX {
            return Err(PatternError::Length);
        }
        without_control_characters(text).map(ToolPattern)
    }

    /// Returns the pattern as it was written.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns whether the tool name matches, case-sensitively. The name of an MCP tool also
    /// matches in its other spelling, unless that spelling could refer to a different tool.
    pub fn matches(&self, tool: &ToolName) -> bool {
        let matches_spelling = || {
            tool.unambiguous_spelling()
                .is_some_and(|spelling| self.0.matches(&spelling))
        };
        !tool.is_model_call() && (self.0.matches(tool.as_str()) || matches_spelling())
    }

    /// Returns whether a restriction on the matching tools applies to a call.
    ///
    /// Ignoring ASCII case prevents a call to `Pay` from bypassing a rule for `pay`. Non-ASCII
    /// letters are always compared exactly. The name of an MCP tool matches in every spelling.
    pub fn matches_ignore_case(&self, tool: &ToolName) -> bool {
        !tool.is_model_call() && tool.any_spelling(|spelling| self.0.matches_ignore_case(spelling))
    }
}

impl fmt::Display for ToolPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn without_control_characters(text: &str) -> Result<Pattern, PatternError> {
    if text.chars().any(char::is_control) {
        return Err(PatternError::Control);
    }
    Ok(Pattern(text.to_owned()))
}

/// The reason why a string is not a valid pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The pattern is empty or too long.
    #[error("a pattern must be 1 to 256 bytes long (1 to 128 characters if the pattern is for tool names)")]
    Length,
    /// The pattern contains a control character.
    #[error("a pattern must not contain control characters")]
    Control,
}
