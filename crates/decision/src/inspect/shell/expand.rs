//! From a word as it is written to the arguments that a program gets: braces, variables, splitting.

use std::collections::BTreeMap;

use super::lex::{Part, Word};
use crate::fuel::Fuel;

/// The variables of one script, as far as its text says them.
#[derive(Default)]
pub(super) struct Scope {
    pub variables: BTreeMap<String, String>,
    /// Some assignment may not have been made, or be made again.
    pub is_unsure: bool,
    /// Something was put in that the shell may know better.
    pub has_guessed: bool,
}

/// One argument.
#[derive(Default)]
pub(super) struct Field {
    pub text: String,
    /// The shell puts the names of files in its place.
    pub is_wild: bool,
}

impl Field {
    /// Says whether all that its wildcards stand for begins as a path does, and so is no option, verb or script.
    pub fn stays_a_path(&self) -> bool {
        let start = self.text.split(['*', '?', '[']).next().unwrap_or_default();
        start.contains(['/', '.']) && !start.contains([' ', '\t', '\n', '='])
    }
}

impl Scope {
    /// The arguments that a word comes to; none where the steps run out.
    pub fn fields(&mut self, word: &Word<'_>, fields: &mut Vec<Field>, steps: &mut Fuel) -> Option<()> {
        let mut open = vec![word.iter().collect::<Vec<_>>()];
        while let Some(parts) = open.pop() {
            let Some((before, inner, after)) = self.braces(&parts) else {
                self.split(&parts, true, fields, steps)?;
                continue;
            };
            for choice in inner.rsplit(|part| **part == Part::Bare(",")) {
                steps.take(parts.len() * 2 + 16)?;
                open.push([before, choice, after].concat());
            }
        }
        Some(())
    }

    /// A word as one text: of an assignment, or a here-document.
    pub fn text(&mut self, word: &Word<'_>, steps: &mut Fuel) -> Option<String> {
        let mut fields = Vec::new();
        self.split(&word.iter().collect::<Vec<_>>(), false, &mut fields, steps)?;
        Some(fields.pop().unwrap_or_default().text)
    }

    /// Finds the first `{a,b}`. Ranges, and braces in braces, are left to the shell.
    fn braces<'w, 'p>(
        &mut self,
        parts: Parts<'w, 'p>,
    ) -> Option<(Parts<'w, 'p>, Parts<'w, 'p>, Parts<'w, 'p>)> {
        let cut = |parts: Parts<'w, 'p>, sign| {
            let (before, rest) =
                parts.split_at_checked(parts.iter().position(|part| **part == Part::Bare(sign))?)?;
            Some((before, rest.get(1..)?))
        };
        let (before, rest) = cut(parts, "{")?;
        let (inner, after) = cut(rest, "}")?;
        if cut(inner, ",").is_none() || cut(inner, "{").is_some() {
            self.has_guessed |= rest
                .iter()
                .rev()
                .skip_while(|part| ***part != Part::Bare("}"))
                .any(|part| matches!(part, Part::Bare(text) if *text == "," || text.contains("..")));
            return None;
        }
        // `$a{b,c}` names `$ab`.
        self.has_guessed |= parts.iter().any(|part| matches!(part, Part::Variable { .. }));
        Some((before, inner, after))
    }

    fn split(
        &mut self,
        parts: Parts<'_, '_>,
        splits: bool,
        fields: &mut Vec<Field>,
        steps: &mut Fuel,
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
                    self.has_guessed |= value.is_none() || self.is_unsure;
                    // As a shell takes one that is not set, but `$BUILD/` shall not pass for the root.
                    let guess = match *name {
                        "HOME" => "~",
                        _ if field.as_ref().is_none_or(|field| field.text.is_empty()) => "$",
                        _ => "",
                    };
                    (value.unwrap_or(guess), *is_quoted)
                }
                Part::Output(_) | Part::Unknown => {
                    self.has_guessed = true;
                    (
                        if fields.is_empty() && field.is_some() {
                            ""
                        } else {
                            "$"
                        },
                        true,
                    )
                }
            };
            steps.take(text.len() / 4 + 8)?;
            if is_quoted || !splits {
                field.get_or_insert_default().text.push_str(text);
                continue;
            }
            for (place, piece) in text.split([' ', '\t', '\n']).enumerate() {
                steps.take(piece.len() + 8)?;
                if place > 0 {
                    fields.extend(field.take());
                }
                if !piece.is_empty() {
                    let field = field.get_or_insert_default();
                    field.text.push_str(piece);
                    field.is_wild |= piece.contains(['*', '?', '[']);
                }
            }
        }
        fields.extend(field);
        Some(())
    }
}

type Parts<'w, 'p> = &'w [&'p Part<'p>];
