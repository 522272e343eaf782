//! Computes what a command prints, for cases such as `echo … | base64 -d | sh`.

use base64ct::{Base64, Encoding as _};

use super::Analyzer;
use super::data::Output;
use super::parse::unescape;
use super::value::{Certainty, Origin, Value};

/// Stands for the directory in which `which` finds a program.
pub(super) const PROGRAM_DIRECTORY: &str = "/usr/local/bin/";

impl Analyzer<'_> {
    pub(super) fn output(
        &mut self,
        kind: Option<Output>,
        operands: &[&Value],
        input: Option<&Value>,
    ) -> Option<Value> {
        let input = || input.cloned().unwrap_or_else(Value::unknown);
        let mut output = match (kind, operands) {
            (Some(Output::Nothing), _) => Value::default(),
            (Some(Output::Arguments), _) => {
                let is_option = |word: &&Value| {
                    let letters = word.text.strip_prefix('-').unwrap_or_default();
                    !letters.is_empty() && letters.chars().all(|c| "neE".contains(c))
                };
                let joined = Value::join(operands.iter().copied().skip_while(is_option));
                let mut options = operands.iter().copied().take_while(is_option);
                let end = if options.any(|word| word.text.contains('n')) {
                    ""
                } else {
                    "\n"
                };
                let mut output = joined.with_text(unescape(&joined.text) + end);
                // Shells differ in whether they decode escape sequences.
                output.guess_if(joined.text.contains('\\'));
                output
            }
            (Some(Output::Format), [format, arguments @ ..]) => self.format(format, arguments)?,
            (Some(Output::Input), []) => input(),
            (Some(Output::Input), [file]) => self.contents(file)?,
            (Some(Output::Base64), []) => {
                let input = input();
                decode_base64(&input.text).map_or_else(Value::unknown, |text| input.with_text(text))
            }
            (Some(Output::Location), [name]) => name.with_text(format!("{PROGRAM_DIRECTORY}{}", name.text)),
            (Some(Output::Directory), _) => self.working_directory()?,
            (Some(Output::Number), _) => Value::new("12345", Certainty::Likely),
            (Some(Output::Temporary), _) => Value::new("/tmp/tmp.XXXXXXXXXX", Certainty::Likely),
            _ => Value::unknown(),
        };
        self.fuel.take(output.text.len() / 8)?;
        output
            .origin
            .add_if(Origin::SECRET_OUTPUT, kind == Some(Output::Secret));
        output
            .origin
            .add_if(Origin::ENDLESS, kind == Some(Output::Endless));
        output
            .origin
            .add_if(Origin::OLD_FILES, kind == Some(Output::OldFiles));
        Some(output.into_likely())
    }

    /// Applies a `printf` format. `%n` assigns to a variable, and zsh evaluates the arguments of
    /// numeric conversions as arithmetic, which can assign variables and run commands.
    fn format(&mut self, format: &Value, mut arguments: &[&Value]) -> Option<Value> {
        self.inexact_if(!format.is_literal());
        let (template, mut output) = (
            unescape(&format.text).replace("%%", "\u{1}"),
            format.with_text(""),
        );
        let mut is_guess = false;
        let has_only_strings = template.matches('%').count() == template.matches("%s").count();
        loop {
            self.fuel.take(template.len() + 8)?;
            let (remaining, mut segments) = (arguments.len(), template.split('%'));
            output.text.push_str(segments.next()?);
            for segment in segments {
                let rest =
                    segment.trim_start_matches(|c: char| !c.is_ascii_alphabetic() || "hjlLtz".contains(c));
                let modifiers = segment.strip_suffix(rest)?;
                self.unresolved_if(rest.starts_with('n'));
                self.inexact_if(modifiers.contains(['*', '$']));
                if let [argument, more @ ..] = arguments {
                    let is_number = argument.is_literal()
                        && argument.text.bytes().all(|byte| b"0123456789.-".contains(&byte));
                    self.inexact_if(!rest.starts_with(['s', 'b', 'q', 'c']) && !is_number);
                    self.inexact_if(!argument.is_literal() && !has_only_strings);
                    output.append(argument);
                    arguments = more;
                }
                output.text.push_str(rest.get(1..).unwrap_or_default());
                is_guess |= !segment.starts_with('s');
            }
            if arguments.is_empty() || arguments.len() == remaining {
                // A conversion can pad even an empty argument.
                output
                    .text
                    .extend((is_guess && output.text.is_empty()).then_some(' '));
                output.guess_if(is_guess);
                return Some(output.with_text(output.text.replace('\u{1}', "%")));
            }
        }
    }
}

pub(super) fn decode_base64(text: &str) -> Option<String> {
    String::from_utf8(Base64::decode_vec(&text.replace('\n', "")).ok()?).ok()
}
