//! Shell word expansion: brace expansion, variable substitution and field splitting.
//!
//! The shell inspector uses this module to predict the arguments of a command without running it.
//! If a value is not known statically, the expansion substitutes the placeholder `$` or an empty
//! string and sets `Scope::has_guessed`. The inspector then reports the command as unresolved,
//! which means that its analysis was inconclusive. The guess still lets the inspector report risks
//! in the rest of the command.
//!
//! The work is limited by *fuel*, a step counter. The amounts passed to `fuel.take` are rough
//! estimates of the cost.

use std::collections::BTreeMap;

use super::lex::{Part, Word};
use crate::work_limit::Fuel;

/// A sequence of parts from one word.
type Parts<'w, 'p> = &'w [&'p Part<'p>];

/// The variables that a script has assigned so far.
#[derive(Default)]
pub(super) struct Scope {
    /// The value of each variable, by name.
    pub variables: BTreeMap<String, String>,
    /// Whether the values in `variables` are unreliable, because an assignment might have been
    /// skipped or repeated. Substituting such a value sets `has_guessed`.
    pub is_uncertain: bool,
    /// Whether an expansion may differ from the one that the real shell would perform.
    pub has_guessed: bool,
}

/// One argument after expansion.
#[derive(Default)]
pub(super) struct Field {
    pub text: String,
    /// Whether it has an unquoted wildcard, which the shell replaces with file names.
    pub has_wildcard: bool,
}

impl Field {
    /// Returns whether the text before the first wildcard looks like a path. It must contain `/` or
    /// `.`, and must not contain whitespace (as in inline code) or `=` (as in an option's value).
    ///
    /// For example, this is true for `src/*.rs`. It is false for `--file=./*`, and for `*`, which
    /// could match a file named `-rf`.
    pub fn expands_to_paths(&self) -> bool {
        let start = self.text.split(['*', '?', '[']).next().unwrap_or_default();
        start.contains(['/', '.']) && !start.contains([' ', '\t', '\n', '='])
    }
}

impl Scope {
    /// Expands `word` and appends the resulting arguments to `fields`. Returns `None` if the fuel
    /// runs out.
    pub fn fields(&mut self, word: &Word<'_>, fields: &mut Vec<Field>, fuel: &mut Fuel) -> Option<()> {
        // This stack holds the words that may still contain braces. For example, `a{b,c}` is
        // replaced with `ab` and `ac`. The choices are pushed in reverse, so that they are popped
        // in order.
        let mut unexpanded = vec![word.iter().collect::<Vec<_>>()];
        while let Some(parts) = unexpanded.pop() {
            let Some((before, inner, after)) = self.find_braces(&parts) else {
                self.substitute(&parts, true, fields, fuel)?;
                continue;
            };
            for choice in inner.rsplit(|part| **part == Part::Bare(",")) {
                fuel.take(parts.len() * 2 + 16)?;
                unexpanded.push([before, choice, after].concat());
            }
        }
        Some(())
    }

    /// Expands `word` without field splitting, as for an assignment or a here-document. Returns
    /// `None` if the fuel runs out.
    pub fn text(&mut self, word: &Word<'_>, fuel: &mut Fuel) -> Option<String> {
        let mut fields = Vec::new();
        self.substitute(&word.iter().collect::<Vec<_>>(), false, &mut fields, fuel)?;
        Some(fields.pop().unwrap_or_default().text)
    }

    /// Finds the first `{a,b}` and returns the parts before, inside and after it. Returns `None` if
    /// there is nothing to expand. Ranges and nested braces are not expanded, and count as a guess.
    fn find_braces<'w, 'p>(
        &mut self,
        parts: Parts<'w, 'p>,
    ) -> Option<(Parts<'w, 'p>, Parts<'w, 'p>, Parts<'w, 'p>)> {
        // Returns the parts before and after the first unquoted `delimiter`.
        let split_at = |parts: Parts<'w, 'p>, delimiter| {
            let (before, rest) =
                parts.split_at_checked(parts.iter().position(|part| **part == Part::Bare(delimiter))?)?;
            Some((before, rest.get(1..)?))
        };
        let (before, rest) = split_at(parts, "{")?;
        let (inner, after) = split_at(rest, "}")?;
        if split_at(inner, ",").is_none() || split_at(inner, "{").is_some() {
            // These braces are not a simple list. A real shell might still expand something if a
            // `,` or `..` occurs before the last `}`, as in `{1..3}` or `{a,{b,c}}`.
            self.has_guessed |= rest
                .iter()
                .rev()
                .skip_while(|part| ***part != Part::Bare("}"))
                .any(|part| matches!(part, Part::Bare(text) if *text == "," || text.contains("..")));
            return None;
        }
        // Brace expansion comes first, so `$a{b,c}` refers to the variables `$ab` and `$ac`.
        self.has_guessed |= parts.iter().any(|part| matches!(part, Part::Variable { .. }));
        Some((before, inner, after))
    }

    /// Substitutes the variables in `parts` and appends the result to `fields`. If `split_fields`
    /// is true, unquoted whitespace starts a new field. Returns `None` if the fuel runs out.
    fn substitute(
        &mut self,
        parts: Parts<'_, '_>,
        split_fields: bool,
        fields: &mut Vec<Field>,
        fuel: &mut Fuel,
    ) -> Option<()> {
        // The field that is being built, or `None` between fields. An empty field, as produced by
        // `""`, is still an argument.
        let mut field: Option<Field> = None;
        for part in parts {
            let (text, is_quoted) = match part {
                Part::Bare(text) => (*text, false),
                Part::Quoted(text) => (text.as_ref(), true),
                // `$IFS` contains whitespace by default, so `rm${IFS}-rf` is two words.
                Part::Variable {
                    name: "IFS",
                    is_quoted,
                } => (" \t\n", *is_quoted),
                Part::Variable { name, is_quoted } => {
                    let value = self.variables.get(*name).map(String::as_str);
                    self.has_guessed |= value.is_none() || self.is_uncertain;
                    // An unset variable expands to nothing. At the start of a word, use a
                    // placeholder instead, so that `$BUILD/` is not reported as the root directory.
                    let guess = match *name {
                        "HOME" => "~",
                        _ if field.as_ref().is_none_or(|field| field.text.is_empty()) => "$",
                        _ => "",
                    };
                    (value.unwrap_or(guess), *is_quoted)
                }
                Part::Substitution(_) | Part::Unknown => {
                    self.has_guessed = true;
                    // Use no placeholder inside the command name, so that `r$(true)m` is still
                    // recognized as `rm`.
                    let is_in_command_name = fields.is_empty() && field.is_some();
                    (if is_in_command_name { "" } else { "$" }, true)
                }
            };
            fuel.take(text.len() / 4 + 8)?;
            if is_quoted || !split_fields {
                field.get_or_insert_default().text.push_str(text);
                continue;
            }
            for (index, piece) in text.split([' ', '\t', '\n']).enumerate() {
                fuel.take(piece.len() + 8)?;
                if index > 0 {
                    fields.extend(field.take());
                }
                if !piece.is_empty() {
                    let field = field.get_or_insert_default();
                    field.text.push_str(piece);
                    field.has_wildcard |= piece.contains(['*', '?', '[']);
                }
            }
        }
        fields.extend(field);
        Some(())
    }
}
