//! The checks of a command's arguments that do not depend on what their roles do: whether the
//! options are permitted, and whether an argument that is not literal could change the meaning of
//! the command.

use haltgate_decision::inspector_signal::{Signal, Signals};

use super::Analyzer;
use super::arguments::{GivenOption, Invocation};
use super::data::{self, Entry, OptionSpec, Output, Role, Syntax, Trust};
use super::flow::hides_command;
use super::program::Call;
use super::value::{Origin, Value};
use crate::file_path::Location;
use crate::list_lookup::is_alphanumeric_or;
use crate::secrets;

impl Analyzer<'_> {
    pub(super) fn check_arguments(&mut self, call: &mut Call<'_>, arguments: &[Value]) -> Option<()> {
        let invocation = call.invocation;
        self.inexact_if(invocation.is_inexact);
        let only_prints = call.behavior.output == Some(Output::Arguments);
        for word in arguments {
            self.risks |= secrets::detect(&word.text);
            self.unresolved_if(!only_prints && word.is_exact() && hides_command(&word.text));
            call.origin.add(word.origin);
            call.origin
                .add_if(Origin::HALTGATE, self.names_haltgate(&word.text));
        }
        let stops_processes = invocation.entries().any(|entry| entry.stops_processes);
        // The output of a program such as `pgrep` can select the processes for a later command.
        let may_select_processes = call.trust == Trust::ReadOnly
            && call.behavior.operands.is_none()
            && call.behavior.output.is_none();
        if stops_processes || may_select_processes {
            let mut patterns = invocation.operands().iter();
            call.origin.add_if(
                Origin::HALTGATE,
                patterns.any(|word| matches_haltgate(&word.text)),
            );
        }
        self.search_for_sql(call)?;
        self.risks.insert_if(
            Signal::HaltgateCommand,
            stops_processes && call.origin.has(Origin::HALTGATE),
        );
        if call.trust == Trust::None || !call.has_entry {
            require_spelling(call);
        }
        invocation
            .options
            .iter()
            .try_for_each(|option| self.check_option(call, option))?;
        self.check_operands(call);
        Some(())
    }

    /// Searches for destructive SQL in arguments and input that the program data does not describe.
    fn search_for_sql(&mut self, call: &Call<'_>) -> Option<()> {
        if call.behavior.trust == Some(Trust::ReadOnly) || call.has_role(&Role::Read) {
            return Some(());
        }
        let options = call.invocation.options.iter();
        let unknown_options = options.filter(|option| option.spec.is_none());
        let operands = call.groups.iter().filter(|group| group.role == Some(&Role::Text));
        operands
            .flat_map(|group| group.values.iter().copied())
            .chain(unknown_options.flat_map(|option| &option.values))
            .chain(call.input.filter(|_| !call.has_entry))
            .try_for_each(|value| self.possible_sql(&value.text))
    }

    fn check_option<'c>(&mut self, call: &mut Call<'c>, option: &'c GivenOption<'c>) -> Option<()> {
        let word = option.word;
        if call.has_entry {
            call.trust = call.trust.min(option.trust);
        }
        if option.trust == Trust::None || option.trust == Trust::Workspace && option.spec.is_none() {
            call.spelled.push(&word.text);
        }
        self.unresolved_if(option.name.contains(['*', '?', '$']) && !word.is_literal());
        let is_tested = || call.invocation.tests_value_of(option);
        let is_unknown = |value: &Value| value.is_unknown() && !self.is_token_for_localhost(call, value);
        let has_unknown_value = option.values.iter().any(is_unknown);
        self.unresolved_if(has_unknown_value && is_tested());
        let Some(spec) = option.spec else {
            self.inexact_if(!word.is_exact() || word.has_wildcard && !word.text.contains('='));
            return self.mention(&word.text, call.is_untrusted());
        };
        // A trusted tool runs the code in its working directory, so a wildcard on the allowlist
        // must not match a directory outside the workspace.
        if spec.values == [Role::Cwd] && call.behavior.trust != Some(Trust::ReadOnly) {
            for directory in &option.values {
                if self.location(directory)? != Location::Workspace {
                    call.spelled.push(&word.text);
                }
            }
        }
        // A proof permits an inexact value only if it is plain text and remains one argument. A
        // wildcard after `=` can only repeat the option.
        let is_text = !spec.values.is_empty() && spec.values.iter().all(|role| *role == Role::Text);
        let may_split = |value: &Value| value.may_split || value.has_wildcard && !word.text.contains('=');
        let mut inexact = option
            .values
            .iter()
            .chain([word])
            .filter(|value| !value.is_literal());
        self.inexact_if(inexact.any(|value| may_split(value) || !is_text || is_tested()));
        Some(())
    }

    /// Checks operands that are not literal, because they could turn out to be options or
    /// subcommands, or shift other operands to different roles.
    fn check_operands(&mut self, call: &Call<'_>) {
        let (invocation, entry) = (call.invocation, call.invocation.entry);
        for word in invocation.subcommands() {
            self.unresolved_if(word.has_wildcard || word.is_unknown());
            self.inexact_if(!word.is_exact());
        }
        let first = invocation.subcommand_count();
        let operands = call
            .groups
            .iter()
            .flat_map(|group| group.values.iter().map(move |word| (group, word)));
        // An inner command judges its own arguments.
        let mut inexact = (first..)
            .zip(operands)
            .filter(|(_, (group, word))| !word.is_literal() && !group.role.is_some_and(Role::is_command))
            .peekable();
        let is_strict = inexact.peek().is_some() && !accepts_any_argument(invocation);
        for (index, (group, word)) in inexact {
            let is_text = matches!(group.role, Some(Role::Text | Role::OneOf(_)));
            let may_start_with_dash = !word.is_exact() || word.text.starts_with(['*', '?', '[']);
            let may_be_option = may_start_with_dash && invocation.options_end.is_none_or(|end| index < end);
            let may_match_rule = is_text && !entry.rules.is_empty();
            let may_shift = !group.is_repeated && (word.has_wildcard || word.may_split);
            self.inexact_if(may_shift || is_strict && (may_be_option || may_match_rule));
            let is_hidden = word.is_unknown() && word.text.starts_with("${");
            // An encoded operand can be a secret file or a dangerous option.
            let is_sensitive =
                group.role == Some(&Role::Read) || call.trust < Trust::ReadOnly || has_risk_rules(entry);
            self.risks.insert_if(
                Signal::ShellTooComplex,
                is_sensitive && word.has_unknown_code_from(Origin::ENCODED),
            );
            self.unresolved_if(
                is_hidden && may_be_option && is_text && call.has_entry && has_risk_rules(entry),
            );
            self.unresolved_if(index == first && entry.has_subcommands() && (is_hidden || word.has_wildcard));
        }
    }
}

/// Returns whether a regular expression, such as `halt.*`, is likely to match Haltgate's name.
fn matches_haltgate(expression: &str) -> bool {
    let matches = |alternative: &str| {
        // A bracket expression matches one character.
        let mut parts = alternative.split('[');
        let mut pattern = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            pattern.push('.');
            pattern.push_str(part.split_once(']').map_or(part, |(_, after)| after));
        }
        let pattern = pattern.replace(['^', '$', '(', ')'], "").replace(".+", "*");
        let pattern = pattern.replace(".*", "*").replace('.', "?");
        pattern.bytes().filter(u8::is_ascii_alphabetic).count() >= 3
            && data::matches_ignore_case(&format!("*{pattern}*"), "haltgate")
    };
    expression.len() <= 64 && expression.split('|').any(matches)
}

/// Limits what a wildcard on the allowlist stands for in a command that the data does not trust:
/// only addresses, and plain words after the subcommand.
fn require_spelling(call: &mut Call<'_>) {
    let (invocation, entry) = (call.invocation, call.invocation.entry);
    let trust_depends_on_arguments = entry.rules.iter().any(|rule| rule.behavior.trust.is_some());
    // Unless an option names the output file, a download takes the name from its address.
    let names_output =
        |option: &GivenOption<'_>| option.spec.is_some_and(|spec| spec.values == [Role::Write]);
    let address_names_file =
        call.behavior.risks.has(Signal::ShellDownload) && !invocation.options.iter().any(names_output);
    let groups = call
        .groups
        .iter()
        .filter(|group| address_names_file || group.role != Some(&Role::Url));
    let operands = groups
        .flat_map(|group| group.values)
        .enumerate()
        .filter(|(index, word)| {
            let is_plain = is_alphanumeric_or(&word.text, b"._-/");
            let is_outside = word.text.starts_with('/') || word.text.contains("..");
            let may_be_subcommand = *index == 0 && entry.has_subcommands();
            address_names_file || trust_depends_on_arguments || may_be_subcommand || !is_plain || is_outside
        });
    let options = invocation
        .options
        .iter()
        .filter(|option| invocation.removes_trust(option));
    let words = invocation
        .subcommands()
        .iter()
        .chain(operands.map(|(_, word)| word));
    let words = words.chain(options.map(|option| &option.word));
    call.spelled.extend(words.map(|word| word.text.as_str()));
}

/// Returns whether no argument can make the command do more than list files, as with `ls`.
fn accepts_any_argument(invocation: &Invocation<'_>) -> bool {
    let entry = invocation.entry;
    let is_harmless = |spec: &OptionSpec| {
        spec.trust == Trust::ReadOnly
            && spec
                .values
                .iter()
                .all(|role| matches!(role, Role::Text | Role::List))
    };
    let mut options = entry.options.iter().flat_map(|options| options.values());
    let accepts_options = invocation.syntax() == Syntax::Plain
        || entry.other_options == Some(Trust::ReadOnly) && options.all(|spec| is_harmless(spec));
    accepts_options && !entry.has_subcommands() && entry.rules.is_empty()
}

fn has_risk_rules(entry: &Entry) -> bool {
    entry
        .rules
        .iter()
        .any(|rule| rule.behavior.risks != Signals::NONE)
}
