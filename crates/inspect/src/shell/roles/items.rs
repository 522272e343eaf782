//! Builds the command lines of programs that run a command for each item of their input or of a
//! search, such as `xargs`, `parallel` and `find -exec`.

use haltgate_decision::inspector_signal::Signal;

use crate::shell::Analyzer;
use crate::shell::data::Role;
use crate::shell::program::{Call, search_results};
use crate::shell::value::{Certainty, Origin, Value};

/// The placeholders of `parallel` for parts of an item. No trusted program has them.
const PARTIAL_PLACEHOLDERS: [&str; 6] = ["{.}", "{/}", "{//}", "{/.}", "{1}", "{2}"];

impl Analyzer<'_> {
    /// Returns the command lines that a wrapper can make of `line`.
    pub(super) fn command_lines(&mut self, call: &Call<'_>, mut line: Vec<Value>) -> Option<Vec<Vec<Value>>> {
        let mut placeholders = Vec::from_iter(
            call.values_with(&Role::Placeholder)
                .map(|value| value.text.as_str()),
        );
        placeholders.retain(|text| !text.is_empty());
        let is_named = !placeholders.is_empty();
        self.unresolved_if(
            placeholders.len() > 1 || call.values_with(&Role::Placeholder).any(Value::is_unknown),
        );
        if !is_named {
            placeholders.push("{}");
            placeholders.extend(PARTIAL_PLACEHOLDERS.into_iter().filter(|_| call.is_untrusted()));
        }
        self.fuel
            .take(placeholders.len() * line.iter().map(|word| 1 + word.text.len() / 32).sum::<usize>())?;
        placeholders.retain(|text| line.iter().any(|word| word.text.contains(text)));
        let reads_input = call.invocation.entry.appends_input;
        let readings = if reads_input {
            self.inexact_if(!placeholders.is_empty());
            self.input_items(call, &mut line, is_named)?
        } else if !placeholders.is_empty() && (call.has_role(&Role::Search) || call.has_role(&Role::Delete)) {
            let mut results = search_results(call);
            for name in call.values_with(&Role::Text) {
                let is_secret = self.mention_risks(&name.text)?.has(Signal::PathSecret);
                results.origin.add_if(Origin::SECRET_SEARCH, is_secret);
            }
            vec![split(&results, |c| c == '\n')]
        } else {
            return Some(vec![line]);
        };
        // The programs differ in whether `{}` is special by default, and another option can cancel
        // the one that names a placeholder.
        let only_replaces = is_named && !has_other_valued_option(call) && !placeholders.is_empty();
        let mut lines = Vec::new();
        for items in readings {
            self.inexact_if(items.is_empty());
            for item in items.iter().filter(|_| !placeholders.is_empty()) {
                let words = line.iter().map(|word| self.substitute(word, &placeholders, item));
                lines.push(words.collect::<Option<_>>()?);
            }
            if reads_input && !only_replaces || items.is_empty() {
                // An option can limit the number of items for each command.
                for item in items.iter().skip(1).filter(|item| item.is_unknown()) {
                    self.fuel
                        .take(line.iter().map(|word| 8 + word.text.len()).sum())?;
                    lines.push([line.as_slice(), std::slice::from_ref(item)].concat());
                }
                lines.push([line.clone(), items].concat());
            }
        }
        Some(lines)
    }

    /// Returns the ways in which a program can divide its input into items.
    fn input_items(
        &mut self,
        call: &Call<'_>,
        line: &mut Vec<Value>,
        is_by_line: bool,
    ) -> Option<Vec<Vec<Value>>> {
        if call.is_untrusted()
            && let Some(start) = line.iter().position(|word| word.text == ":::")
        {
            return Some(vec![
                line.drain(start..)
                    .skip(1)
                    .map(|item| Value {
                        certainty: Certainty::Unknown,
                        ..item
                    })
                    .collect(),
            ]);
        }
        let mut input = call.input.cloned().unwrap_or_else(Value::unknown).into_likely();
        self.fuel.take(input.text.len() * 4)?;
        // Unknown input selects files in the same way as a search does.
        input.origin.add_if(Origin::SEARCH, input.is_unknown());
        let options = &call.invocation.options;
        let is_plain = options.len() == usize::from(is_by_line) && !input.text.contains(['"', '\'', '\\']);
        if !is_plain && !input.origin.has(Origin::SEARCH) {
            input.certainty = Certainty::Unknown;
        }
        let unquoted = input.with_text(input.text.replace(['"', '\'', '\\'], ""));
        let mut readings = vec![split(&unquoted, |c| {
            c == '\n' || c.is_whitespace() && !is_by_line
        })];
        if !is_plain {
            let values = options.iter().flat_map(|option| &option.values);
            let delimiters: String = values
                .filter(|value| value.text.len() == 1)
                .take(8)
                .map(|value| value.text.as_str())
                .collect();
            readings.push(split(&input, |c| {
                matches!(c, '\n' | '\0') || delimiters.contains(c) && !c.is_ascii_digit()
            }));
            readings.push(split(&input, |c| matches!(c, '\n' | '"' | '\'')));
            readings.dedup();
        }
        Some(readings)
    }

    fn substitute(&mut self, word: &Value, placeholders: &[&str], item: &Value) -> Option<Value> {
        let mut word = word.clone();
        for placeholder in placeholders {
            let count = word.text.matches(placeholder).count();
            self.fuel.take(word.text.len() + count * item.text.len() + 16)?;
            if count > 0 {
                word.text = word.text.replace(placeholder, &item.text);
                word.append(&item.with_text(""));
            }
        }
        Some(word)
    }
}

fn has_other_valued_option(call: &Call<'_>) -> bool {
    let mut specs = call.invocation.options.iter().filter_map(|option| option.spec);
    specs.any(|spec| spec.values == [Role::Text])
}

fn split(input: &Value, is_separator: impl Fn(char) -> bool) -> Vec<Value> {
    let texts = input
        .text
        .split(is_separator)
        .map(str::trim)
        .filter(|text| !text.is_empty());
    texts
        .map(|text| Value {
            may_split: true,
            ..input.with_text(text)
        })
        .collect()
}
