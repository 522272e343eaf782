//! Withdraws trust from inline code that is not given in a plain form, such as `node -e CODE`.
//!
//! Every interpreter parses its options in its own way. For example, `node -pe CODE` runs `CODE`,
//! where `getopt` would pass `e` to `-p`. The inspector does not imitate these parsers. Any other
//! form is unresolved, and all of its arguments are searched for risks as if they were code.

use super::arguments::GivenOption;
use super::data::{Role, Trust};
use super::program::Call;
use super::unknown::may_have_code_argument;
use super::value::Value;
use super::{Analyzer, specific_risks};

impl Analyzer<'_> {
    pub(super) fn check_inline_code(&mut self, call: &Call<'_>, line: &[Value]) -> Option<()> {
        let specs = call.invocation.options.iter().filter_map(|option| option.spec);
        let mut roles = (call.behavior.stdin.iter())
            .chain(specs.flat_map(|spec| &spec.values))
            .chain(call.groups.iter().filter_map(|group| group.role));
        let Some(role @ Role::Language(name)) = roles.find(|role| matches!(role, Role::Language(_))) else {
            // A program whose unknown options are trusted may be an unlisted interpreter.
            let is_lenient = call.invocation.entry.other_options == Some(Trust::Workspace);
            self.unresolved_if(
                is_lenient && call.trust == Trust::Workspace && may_have_code_argument(call, line),
            );
            return Some(());
        };
        let language = self.data.languages.get(name)?;
        // Code for database clients and editors is never trusted, so it needs no check.
        if language.spawns.is_empty() || is_plain_form(call, role) {
            return Some(());
        }
        self.unresolved_if(true);
        line.iter().skip(1).chain(call.input).try_for_each(|word| {
            self.search_for(specific_risks(), |this| this.inline_program(language, &word.text))
        })
    }
}

/// Returns whether an interpreter has known options, and runs either a file or one piece of code
/// without arguments.
fn is_plain_form(call: &Call<'_>, language: &Role) -> bool {
    let is_plain_option = |option: &GivenOption<'_>| {
        let word = &option.word.text;
        let takes_code = option.spec.is_some_and(|spec| spec.values.contains(language));
        let is_unclear =
            |value: &Value| value.text.starts_with('-') || takes_code && word.ends_with(&value.text);
        option.trust > Trust::None
            && (word.starts_with("--") || !word.contains(char::is_whitespace))
            && !option.values.first().is_some_and(is_unclear)
    };
    let reads_input = |file: &Value| file.text == "-" || file.text.starts_with("/dev/");
    let code_count = call.values_with(language).count()
        + call
            .values_with(&Role::Execute)
            .filter(|file| reads_input(file))
            .count();
    // Perl runs an input file whose name is a pipeline.
    let mut files = call
        .values_with(&Role::Read)
        .chain(call.values_with(&Role::Write));
    call.invocation.options.iter().all(is_plain_option)
        && !files.any(|file| file.text.contains(['|', '>']))
        && (code_count == 0 || code_count == 1 && call.values_with(&Role::Args).next().is_none())
}
