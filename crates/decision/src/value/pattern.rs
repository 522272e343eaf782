//! Texts in which `*` stands for anything, for tool names, tags and arguments.

use std::fmt;

use minicbor::{Decode, Encode};

use crate::value::id::ToolName;

/// Holds a text in which each `*` stands for any number of characters, none included.
///
/// Every other character stands for itself, in its case. A text with `*` can only be matched by one.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cbor(transparent)]
pub struct Pattern(#[n(0)] String);

impl Pattern {
    /// The longest pattern, in bytes.
    pub const LEN_MAX: usize = 256;

    /// Takes 1 to 256 bytes without control characters.
    pub fn parse(text: &str) -> Result<Pattern, InvalidPattern> {
        if text.is_empty() || text.len() > Self::LEN_MAX {
            return Err(InvalidPattern::Length);
        }
        checked(text)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Tells whether the whole text fits, in time linear in both lengths.
    ///
    /// Each piece between two stars is taken where it is found first: a later place can only leave less
    /// text for the pieces after it, so there is nothing to go back to.
    pub fn matches(&self, text: &str) -> bool {
        let Some((head, rest)) = self.0.split_once('*') else {
            return self.0 == text;
        };
        let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
        let Some(inner) = text.strip_prefix(head).and_then(|left| left.strip_suffix(tail)) else {
            return false;
        };
        middle
            .split('*')
            .try_fold(inner, |left, piece| {
                left.split_once(piece).map(|(_, behind)| behind)
            })
            .is_some()
    }

    /// The same, whatever the case of ASCII letters.
    pub fn matches_any_case(&self, text: &str) -> bool {
        let (head, _) = self.0.split_once('*').unwrap_or((&self.0, ""));
        if head.len() == self.0.len() {
            return head.eq_ignore_ascii_case(text);
        }
        text.get(..head.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(head))
            && Pattern(self.0.to_ascii_lowercase()).matches(&text.to_ascii_lowercase())
    }

    /// What it takes to match a text: only what stands between two stars is searched for.
    pub(crate) fn steps(&self, text: &str) -> usize {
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

/// A tool as it was called, and whether what limits it ignores case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Called<'t> {
    pub tool: &'t ToolName,
    pub any_case: bool,
}

/// Names tools: one by its exact name, or all whose name fits a pattern with `*`.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cbor(transparent)]
pub struct ToolPattern(#[n(0)] Pattern);

impl ToolPattern {
    /// Takes what a tool may be called, with or without `*`.
    pub fn parse(text: &str) -> Result<ToolPattern, InvalidPattern> {
        // A tool's name counts characters, so every name is a pattern too.
        if text.is_empty() || text.chars().count() > ToolName::LEN_MAX {
            return Err(InvalidPattern::Length);
        }
        checked(text).map(ToolPattern)
    }

    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Tells whether the tool is one of those named.
    pub fn matches(&self, tool: &ToolName) -> bool {
        self.0.matches(tool.as_str())
    }

    /// Tells whether what limits these tools limits this call. Where case is ignored, that is of ASCII letters: `Pay` does
    /// not escape a rule on `pay`. Other letters are compared as they are.
    pub fn limits(&self, called: Called<'_>) -> bool {
        let Called { tool, any_case } = called;
        if !any_case {
            return self.matches(tool);
        }
        self.0.matches_any_case(tool.as_str())
    }
}

impl fmt::Display for ToolPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn checked(text: &str) -> Result<Pattern, InvalidPattern> {
    if text.chars().any(char::is_control) {
        return Err(InvalidPattern::Control);
    }
    Ok(Pattern(text.to_owned()))
}

/// Says why a text is not a pattern; the caller fixes the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPattern {
    #[error("a pattern is 1 to 256 bytes, that of a tool 1 to 128 characters")]
    Length,
    #[error("a pattern has no control characters")]
    Control,
}
