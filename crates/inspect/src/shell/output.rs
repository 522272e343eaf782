//! Computes what a command prints, for cases such as `echo … | base64 -d | sh`.
//!
//! Only text that a command passes on unchanged is known. Programs differ in how they decode and
//! format text, so such output is [partly unknown](partly_unknown).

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
        let input = || {
            input.cloned().unwrap_or_else(|| Value {
                origin: Origin::COMPUTED,
                ..Value::unknown()
            })
        };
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
                if joined.text.contains('\\') {
                    partly_unknown(&joined)
                } else {
                    joined.with_text(format!("{}{end}", joined.text))
                }
            }
            (Some(Output::Format), [format, arguments @ ..]) => self.format(format, arguments),
            (Some(Output::Input), []) => input(),
            (Some(Output::Input), [file]) => self.contents(file)?,
            (Some(Output::Base64), []) => {
                let input = input();
                partly_unknown(&input.with_text(decode_base64(&input.text).unwrap_or_default()))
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

    /// Checks a `printf` format. `%n` assigns to a variable, and zsh evaluates the arguments of
    /// numeric conversions as arithmetic, which can assign variables and run commands.
    fn format(&mut self, format: &Value, arguments: &[&Value]) -> Value {
        let text = format.text.replace(r"\n", "\n");
        self.inexact_if(!format.is_literal() || text.replace(r"\t", "").contains('\\'));
        if !text.contains(['%', '\\']) {
            return format.with_text(text);
        }
        for conversion in unescape(&format.text).replace("%%", "").split('%').skip(1) {
            let is_modifier = |c: char| !c.is_ascii_alphabetic() || "hjlLtz".contains(c);
            self.unresolved_if(conversion.trim_start_matches(is_modifier).starts_with('n'));
            let is_width = |c: char| c.is_ascii_digit() || c == '-';
            self.inexact_if(!conversion.trim_start_matches(is_width).starts_with('s'));
        }
        let mut parts = Value::default();
        for part in arguments.iter().chain([&format]) {
            parts.add_alternative(part);
        }
        partly_unknown(&parts)
    }
}

/// Returns output that is only approximately `text`. The text is searched for risks, and an added
/// unknown line prevents it from being trusted.
fn partly_unknown(text: &Value) -> Value {
    let mut output = text.with_text(unescape(&text.text));
    output.add_alternative(&Value::unknown());
    output.origin.add(Origin::COMPUTED);
    output.origin.add(Origin::ENCODED);
    output
}

pub(super) fn decode_base64(text: &str) -> Option<String> {
    String::from_utf8(Base64::decode_vec(&text.replace('\n', "")).ok()?).ok()
}
