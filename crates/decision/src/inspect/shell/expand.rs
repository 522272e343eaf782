//! Shell word expansion: brace expansion, variable substitution and field splitting.
//!
//! If a value is not known statically, the expansion substitutes a placeholder and records that it
//! guessed, which makes the command unresolved.

use std::collections::BTreeMap;

use super::lex::{Part, Word};
use crate::fuel::Fuel;

/// The variables that a script has assigned so far.
#[derive(Default)]
pub(super) struct Scope {
    pub variables: BTreeMap<String, String>,
    /// Whether an assignment might have been skipped or repeated, so that the values are
    /// unreliable.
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
    /// Returns whether every expansion of the wildcards starts like a path, and so cannot be taken
    /// for an option, a subcommand or a script.
    pub fn expands_to_paths(&self) -> bool {
        let start = self.text.split(['*', '?', '[']).next().unwrap_or_default();
        start.contains(['/', '.']) && !start.contains([' ', '\t', '\n', '='])
    }
}

impl Scope {
    /// Expands `word` and appends the resulting arguments to `fields`. Returns `None` if the fuel
    /// runs out.
    pub fn fields(&mut self, word: &Word<'_>, fields: &mut Vec<Field>, fuel: &mut Fuel) -> Option<()> {
        let mut pending = vec![word.iter().collect::<Vec<_>>()];
        while let Some(parts) = pending.pop() {
            let Some((before, inner, after)) = self.find_braces(&parts) else {
                self.substitute(&parts, true, fields, fuel)?;
                continue;
            };
            for choice in inner.rsplit(|part| **part == Part::Bare(",")) {
                fuel.take(parts.len() * 2 + 16)?;
                pending.push([before, choice, after].concat());
            }
        }
        Some(())
    }

    /// Expands `word` without field splitting, as for an assignment or a here-document.
    pub fn text(&mut self, word: &Word<'_>, fuel: &mut Fuel) -> Option<String> {
        let mut fields = Vec::new();
        self.substitute(&word.iter().collect::<Vec<_>>(), false, &mut fields, fuel)?;
        Some(fields.pop().unwrap_or_default().text)
    }

    /// Finds the first `{a,b}` and returns the parts before, inside and after it. Ranges and nested
    /// braces are not expanded.
    fn find_braces<'w, 'p>(
        &mut self,
        parts: Parts<'w, 'p>,
    ) -> Option<(Parts<'w, 'p>, Parts<'w, 'p>, Parts<'w, 'p>)> {
        let split_at = |parts: Parts<'w, 'p>, delimiter| {
            let (before, rest) =
                parts.split_at_checked(parts.iter().position(|part| **part == Part::Bare(delimiter))?)?;
            Some((before, rest.get(1..)?))
        };
        let (before, rest) = split_at(parts, "{")?;
        let (inner, after) = split_at(rest, "}")?;
        if split_at(inner, ",").is_none() || split_at(inner, "{").is_some() {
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
    /// is true, unquoted whitespace starts a new field.
    fn substitute(
        &mut self,
        parts: Parts<'_, '_>,
        split_fields: bool,
        fields: &mut Vec<Field>,
        fuel: &mut Fuel,
    ) -> Option<()> {
        let mut field: Option<Field> = None;
        for part in parts {
            let (text, is_quoted) = match part {
                Part::Bare(text) => (*text, false),
                Part::Quoted(text) => (text.as_ref(), true),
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

/// A sequence of parts from one word.
type Parts<'w, 'p> = &'w [&'p Part<'p>];
