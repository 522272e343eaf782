//! The two spellings of the name of an MCP (Model Context Protocol) tool.
//!
//! For the tool `read` of the server `files`, Claude Code uses the name `mcp__files__read`. Other
//! clients, and many guards, use `mcp.files.read`. Haltgate never renames a tool. Approvals, loop
//! detection and the audit log use the name that the client sent, so two different names never
//! become one identity. Only patterns and rule expressions also match the other spelling.
//!
//! A name is ambiguous if its server or tool contains a separator. For example, `mcp.a.b.c` can
//! mean either `mcp__a__b.c` or `mcp__a.b__c`. A restriction applies to every reading, but a
//! permission applies only to the one in which the server's name has no separator.

use crate::value::id::ToolName;

/// The start of the name of every MCP tool, before the first separator.
const PREFIX: &str = "mcp";
/// Each separator, together with the one that the other spelling uses.
const SEPARATORS: [(&str, &str); 2] = [("__", "."), (".", "__")];

impl ToolName {
    /// Returns whether this is the name of an MCP tool.
    pub fn is_mcp(&self) -> bool {
        self.spelling_count() > 1
    }

    /// Returns whether `test` accepts this name in any of its spellings. Use this for restrictions.
    pub fn any_spelling(&self, test: impl Fn(&str) -> bool) -> bool {
        test(self.as_str()) || self.other_spellings().any(|(_, spelling)| test(&spelling))
    }

    /// Returns the number of spellings, including this one.
    pub fn spelling_count(&self) -> usize {
        match self.as_str().get(..PREFIX.len()) {
            Some(prefix) if prefix.eq_ignore_ascii_case(PREFIX) => self.lowercase_spellings().len(),
            _ => 1,
        }
    }

    /// Returns all spellings of this name in ASCII lowercase. They are computed on first use.
    pub fn lowercase_spellings(&self) -> &[String] {
        self.1.get().lowercase.get_or_init(|| {
            let others = self
                .other_spellings()
                .map(|(_, spelling)| spelling.to_ascii_lowercase());
            std::iter::once(self.as_str().to_ascii_lowercase())
                .chain(others)
                .collect()
        })
    }

    /// Returns the other spelling that no other name shares, if this is the name of an MCP tool.
    /// Use this for permissions.
    pub(crate) fn unambiguous_spelling(&self) -> Option<&str> {
        let spelling = self.1.get().unambiguous.get_or_init(|| {
            let (server, spelling) = self.other_spellings().next()?;
            // A trailing underscore would become part of the separator `__`.
            let has_separator = server.contains('.') || server.contains("__") || server.ends_with('_');
            (!has_separator).then_some(spelling)
        });
        spelling.as_deref()
    }

    /// Returns the server's name and the other spelling for each way to split this name into a
    /// server and a tool, starting with the shortest server name.
    pub(crate) fn other_spellings(&self) -> impl Iterator<Item = (&str, String)> {
        let split = self.as_str().split_at_checked(PREFIX.len());
        let parts = split.filter(|(prefix, _)| prefix.eq_ignore_ascii_case(PREFIX));
        let parts = parts.and_then(|(prefix, rest)| {
            let mut separators = SEPARATORS.into_iter();
            separators.find_map(|(own, other)| Some((prefix, rest.strip_prefix(own)?, own, other)))
        });
        parts.into_iter().flat_map(|(prefix, rest, own, other)| {
            rest.char_indices().filter_map(move |(index, _)| {
                let (server, tail) = rest.split_at_checked(index)?;
                let tool = tail.strip_prefix(own)?;
                Some((server, format!("{prefix}{other}{server}{other}{tool}")))
            })
        })
    }
}
