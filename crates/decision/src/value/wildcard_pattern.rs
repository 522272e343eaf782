//! Wildcard patterns for tool names, tags and arguments.
//!
//! The only special character is `*`. Matching takes linear time, so untrusted input cannot cause
//! excessive backtracking.

use std::fmt;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::value::id::ToolName;

/// A pattern in which `*` matches zero or more characters.
///
/// All other characters match literally and case-sensitively. There is no escape syntax, so a
/// literal `*` can only be matched by a wildcard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern {
    text: Arc<str>,
    /// The text in ASCII lowercase, if that differs.
    lowercase: Option<Arc<str>>,
    wildcards: usize,
    /// The positions of the first and the last wildcard.
    outer_wildcards: Option<(usize, usize)>,
}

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

    fn new(text: &str) -> Self {
        let has_uppercase = text.bytes().any(|byte| byte.is_ascii_uppercase());
        Self {
            text: text.into(),
            lowercase: has_uppercase.then(|| text.to_ascii_lowercase().into()),
            wildcards: text.bytes().filter(|byte| *byte == b'*').count(),
            outer_wildcards: text.find('*').zip(text.rfind('*')),
        }
    }

    /// Returns the pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the entire text matches, in time linear in the lengths of text and pattern.
    ///
    /// Each segment between two wildcards is matched at its first occurrence. A later occurrence
    /// would only leave less text for the remaining segments, so no backtracking is needed.
    pub fn matches(&self, text: &str) -> bool {
        self.match_as(&self.text, text).is_some()
    }

    /// Returns whether a text that is already in ASCII lowercase matches, ignoring ASCII case.
    pub fn matches_lowercase(&self, text: &str) -> bool {
        self.match_as(self.lowercase.as_ref().unwrap_or(&self.text), text)
            .is_some()
    }

    /// Returns whether the entire text matches, ignoring ASCII case.
    pub fn matches_ignore_case(&self, text: &str) -> bool {
        match text.bytes().any(|byte| byte.is_ascii_uppercase()) {
            true => self.matches_lowercase(&text.to_ascii_lowercase()),
            false => self.matches_lowercase(text),
        }
    }

    /// Matches `pattern`, which is this pattern's text in either case.
    fn match_as(&self, pattern: &str, text: &str) -> Option<()> {
        let Some((first, last)) = self.outer_wildcards else {
            return (pattern == text).then_some(());
        };
        let mut remaining = text
            .strip_prefix(pattern.get(..first)?)?
            .strip_suffix(pattern.get(last + 1..)?)?;
        if let Some(middle) = pattern.get(first + 1..last) {
            for segment in middle.split('*').filter(|segment| !segment.is_empty()) {
                remaining = remaining.split_once(segment)?.1;
            }
        }
        Some(())
    }

    /// Returns the cost of one match. Only segments between two wildcards require a search, so a
    /// pattern with fewer wildcards is much cheaper.
    pub fn cost(&self) -> MatchCost {
        match self.wildcards {
            0 | 1 => MatchCost {
                fixed: 4 + self.text.len() / 16,
                searches: 0,
            },
            wildcards => MatchCost {
                fixed: wildcards * 8 + self.text.len() / 2,
                searches: 1,
            },
        }
    }

    /// Estimates the number of [steps](crate::work_limit) needed to match `text`.
    pub fn fuel_cost(&self, text: &str) -> usize {
        self.cost().steps(text.len()) + text.len() / 256
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pattern").field(&self.text).finish()
    }
}

impl<C> Encode<C> for Pattern {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        e.str(&self.text)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for Pattern {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        d.str().map(Self::new)
    }
}

/// The cost of matching some patterns against a text, as a function of the text's length.
#[derive(Debug, Clone, Copy, Default)]
pub struct MatchCost {
    fixed: usize,
    /// The number of times that the whole text is searched.
    searches: usize,
}

impl MatchCost {
    /// Returns the [steps](crate::work_limit) for a text of this many bytes.
    pub const fn steps(self, bytes: usize) -> usize {
        self.fixed.saturating_add(self.searches.saturating_mul(bytes) / 4)
    }

    /// Returns the cost of matching the same patterns `count` times.
    #[must_use]
    pub const fn times(self, count: usize) -> Self {
        Self {
            fixed: self.fixed.saturating_mul(count),
            searches: self.searches.saturating_mul(count),
        }
    }
}

impl std::iter::Sum for MatchCost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), |sum, cost| Self {
            fixed: sum.fixed.saturating_add(cost.fixed),
            searches: sum.searches.saturating_add(cost.searches),
        })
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
                .is_some_and(|spelling| self.0.matches(spelling))
        };
        !tool.is_model_call() && (self.0.matches(tool.as_str()) || matches_spelling())
    }

    /// Returns whether a restriction on the matching tools applies to a call.
    ///
    /// Ignoring ASCII case prevents a call to `Pay` from bypassing a rule for `pay`. Non-ASCII
    /// letters are always compared exactly. The name of an MCP tool matches in every spelling.
    pub fn matches_ignore_case(&self, tool: &ToolName) -> bool {
        !tool.is_model_call()
            && tool
                .lowercase_spellings()
                .iter()
                .any(|spelling| self.0.matches_lowercase(spelling))
    }

    /// Returns the cost of matching one spelling of a name.
    pub fn cost(&self) -> MatchCost {
        self.0.cost()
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
    Ok(Pattern::new(text))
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
