//! Checks commands, assignments and write targets against the operator's allowlist.
//!
//! A wildcard in a pattern stands only for arguments that are known to be harmless. For example,
//! `go test *` does not permit `-exec`. The operator can still permit any argument by spelling it
//! out in the pattern.

use haltgate_decision::value::wildcard_pattern::Pattern;

use super::Analyzer;
use super::data::Trust;
use super::value::Value;

impl Analyzer<'_> {
    /// Returns whether a pattern matches the command line and names each word of `spelled`, or at
    /// least its beginning.
    pub(super) fn is_command_listed(&mut self, line: &[Value], spelled: &[&str]) -> Option<bool> {
        let words = line.iter().map(|word| word.text.as_str());
        self.is_listed(words, |pattern| {
            let parts = || pattern.split(' ').filter(|part| !part.starts_with('*'));
            spelled
                .iter()
                .all(|word| parts().any(|part| Pattern::parse(part).is_ok_and(|part| part.matches(word))))
        })
    }

    /// Returns whether `name=value` is listed, alone or as an argument of a command. A variable that
    /// can affect other programs must be named in the pattern.
    pub(super) fn is_assignment_listed(&mut self, name: &str, text: &str, trust: Trust) -> Option<bool> {
        let has_name = |pattern: &str| pattern.split([' ', '=']).any(|part| part == name);
        let is_named_argument = self.allowlist.iter().any(|pattern| {
            let last = pattern.as_str().rsplit(' ').next().unwrap_or_default();
            has_name(last) && Pattern::parse(last).is_ok_and(|last| last.matches(text))
        });
        self.fuel.take(self.allowlist.len() * 4)?;
        Some(is_named_argument || trust == Trust::ReadOnly && self.is_listed([text], |_| true)?)
    }

    /// Returns whether a pattern such as `> logs/*` permits writing to `path`. Outside the
    /// workspace, only a pattern that starts with an absolute directory does.
    pub(super) fn is_target_listed(&mut self, path: &str, is_outside: bool) -> Option<bool> {
        let is_anchored = |pattern: &str| {
            pattern.starts_with("> /") && !pattern.starts_with("> /*") || pattern.starts_with("> ~")
        };
        self.is_listed([">", path], |pattern| !is_outside || is_anchored(pattern))
    }

    fn is_listed<'w>(
        &mut self,
        words: impl IntoIterator<Item = &'w str>,
        accepts: impl Fn(&str) -> bool,
    ) -> Option<bool> {
        if self.allowlist.is_empty() {
            return Some(false);
        }
        // Spaces inside an argument become tabs, so that they cannot match a separator.
        let words: Vec<_> = words.into_iter().map(|word| word.replace(' ', "\t")).collect();
        let line = words.join(" ");
        for pattern in self.allowlist {
            let may_match =
                pattern.as_str().starts_with('*') || pattern.as_str().bytes().next() == line.bytes().next();
            self.fuel
                .take(if may_match { pattern.fuel_cost(&line) } else { 1 })?;
            if may_match && matches_command(pattern, &line) && accepts(pattern.as_str()) {
                return Some(true);
            }
        }
        Some(false)
    }
}

/// Returns whether a command line matches an allowlist pattern.
///
/// A `*` that is a word of its own matches any number of arguments. A `*` inside a word matches
/// within one argument, which must not contain `..`. For example, `git log *` matches `git log` and
/// `git log -n 3`, but `cat logs/*` matches neither `cat logs/a /etc/passwd` nor
/// `cat logs/../.env`.
fn matches_command(pattern: &Pattern, line: &str) -> bool {
    let has_inner_wildcard = |word: &str| word != "*" && word.contains('*');
    let prefix = pattern.as_str().strip_suffix(" *");
    let matches_as_text = pattern.matches(line) || prefix == Some(line);
    if !matches_as_text || !pattern.as_str().split(' ').any(has_inner_wildcard) {
        return matches_as_text;
    }
    // Matching as text lets an inner `*` span several arguments, so also compare word by word.
    let mut words = line.split(' ');
    let all_words_match = prefix.unwrap_or(pattern.as_str()).split(' ').all(|expected| {
        let word = words
            .next()
            .filter(|word| !has_inner_wildcard(expected) || !word.contains(".."));
        word.zip(Pattern::parse(expected).ok())
            .is_some_and(|(word, expected)| expected.matches(word))
    });
    all_words_match && (prefix.is_some() || words.next().is_none())
}
