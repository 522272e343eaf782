//! Finds the commands that need approval only because they are unknown.
//!
//! This module acts only if [`Context::subjects`](crate::Context::subjects) is set. It then trusts
//! such a command and records its subjects, which `docs/reference/signals.md` defines. The rest of
//! the script is inspected as usual, and no risk is removed.

use core::net::Ipv4Addr;
use std::collections::BTreeSet;

use haltgate_decision::inspector_signal::Signal;

use super::data::{Effect, Role, Trust};
use super::program::Call;
use super::value::{Certainty, Origin, Value};
use super::{Analyzer, specific_risks};
use crate::list_lookup::{in_word_list, is_alphanumeric_or};

/// The arguments after which many programs take a command.
const COMMAND_MARKERS: &str = "-- exec -exec --exec --command --cmd";
/// The arguments after which many programs take code.
const CODE_MARKERS: &str = "-c -e -E -r -x eval exec run -eval --eval --exec --execute --expr --code \
    --command --cmd --script --run";
/// The endings of the names of options and variables that select a host.
const HOST_SETTING_SUFFIXES: &str = "host hosts hostname domain domains server servers endpoint url urls \
    addr address proxy registry remote service dsn";
/// The extensions of files that a wrapper could run.
const SCRIPT_EXTENSIONS: &str = "sh bash zsh py js mjs ts rb pl php";
/// Further extensions with which `NAME:NUMBER` is a line of a file, and not a host and a port.
const TEXT_EXTENSIONS: &str =
    "c cc cpp cs css ex exs go h html java json jsx kt md rs swift toml tsx txt yaml yml";
/// The two-letter extensions that often follow another one, as in `app.test.ts`.
const COMPOUND_EXTENSIONS: &str = "cs db ex go gz js kt md py rb so tf ts xz";
/// Common top-level domains that are not also common file extensions.
const DOMAINS: &str = "com net org io dev ai co cloud info biz xyz me us uk de fr eu ru cn jp edu gov \
    app site online top tech internal corp lan invalid example";

impl Analyzer<'_> {
    /// Trusts a command whose only problem is an unknown program, and records its subjects.
    pub(super) fn assume_known(&mut self, call: &mut Call<'_>, line: &[Value]) -> Option<()> {
        let Some(subjects) = self
            .context
            .subjects
            .filter(|_| call.trust == Trust::None && !self.is_remote)
        else {
            return Some(());
        };
        self.fuel.take(line.len() * line.len() + self.state.size() * 32)?;
        let is_in_workspace = self.is_in_workspace(&Value::new(".", Certainty::Exact))?;
        if call.invocation.entry.is_remote {
            match self.container_subject(call, line).filter(|_| is_in_workspace) {
                Some(subject) => {
                    subjects.borrow_mut().insert(subject);
                    call.trust = Trust::Workspace;
                }
                // The inner command was trusted on the assumption that it would have a subject.
                None => self.record(Trust::None, false),
            }
            return Some(());
        }
        let is_unresolved = |word: &Value| word.is_unknown() && !self.is_token_for_localhost(call, word);
        if line.iter().any(is_unresolved) || !is_only_unknown(call, line) {
            return Some(());
        }
        let (Some(name), Some(hosts)) = (command_name(call, line), self.hosts(call, line)) else {
            return Some(());
        };
        let mut own = Vec::from_iter(hosts.iter().map(|host| format!("{name} at {host}")));
        // An option that the table omits could make a program do something else entirely.
        let options = call.invocation.options.iter();
        let unlisted = options.filter(|option| call.has_entry && option.trust == Trust::None);
        own.extend(unlisted.map(|option| format!("{name} {}", option.name)));
        if own.is_empty() || hosts.is_empty() && (call.is_untrusted() || possible_subcommand(call).is_some())
        {
            own.push(name.clone());
        }
        let earlier = subjects.take();
        self.check_possible_commands(call, line)?;
        let inner = subjects.replace(earlier);
        own.extend(inner.iter().map(|inner| format!("{inner} through {name}")));
        // Test this last: the hook's workspace may be narrower, and it must still look up the arguments.
        if is_in_workspace {
            subjects.borrow_mut().extend(own);
            call.trust = Trust::Workspace;
        }
        Some(())
    }

    /// Returns the subject of a command that runs in an existing container or on an attached device.
    /// It is the whole command line, because the files and scripts there cannot be checked.
    fn container_subject(&self, call: &Call<'_>, line: &[Value]) -> Option<String> {
        let (invocation, project) = (call.invocation, self.context.project_dir?);
        // An assignment can contain a secret.
        let is_assignment = |text: &str| text.matches('=').count() > usize::from(text.starts_with("--"));
        let may_select_other_target = self.state.variables.values().any(|variable| variable.is_exported)
            || self
                .state
                .directories
                .iter()
                .any(|directory| directory.as_deref() != Some(project));
        let can_be_remembered = in_word_list(&invocation.subcommands().last()?.text, "exec shell")
            && !call.behavior.risks.has(Signal::ShellEgress)
            && !may_select_other_target
            && !self.has_sourced_settings
            && call.input.is_none()
            && invocation
                .doubtful_word
                .is_none_or(|index| index < invocation.subcommand_count())
            && command_name(call, line).is_some()
            && line
                .iter()
                .all(|word| word.is_literal() && is_plain(&word.text) && !is_assignment(&word.text));
        can_be_remembered.then(|| Value::join(line).text)
    }

    /// Inspects the arguments that would be a command if the program were a wrapper.
    fn check_possible_commands(&mut self, call: &Call<'_>, line: &[Value]) -> Option<()> {
        if call.invocation.entries().any(|entry| entry.stops_processes) {
            return Some(());
        }
        let data = self.data;
        let is_program = |text: &str| {
            let is_script = text
                .rsplit_once('.')
                .is_some_and(|(_, end)| in_word_list(end, SCRIPT_EXTENSIONS));
            text.starts_with(char::is_alphabetic) && data.program(text).is_some()
                || (text.starts_with(['/', '~']) || text.contains("../"))
                    && (is_script || text.contains("bin/"))
        };
        let may_be_wrapper = call.behavior.operands.is_none() || possible_subcommand(call).is_some();
        let (mut is_wrapper, mut expects_command) = (false, false);
        for (previous, (index, word)) in line.iter().zip(line.iter().enumerate().skip(1)) {
            let attached = word.text.split_once('=').filter(|_| word.text.starts_with('-'));
            let (name, text) = attached.unwrap_or((&word.text, &word.text));
            is_wrapper |= may_be_wrapper && in_word_list(name, COMMAND_MARKERS);
            if name == "run" || in_word_list(name, COMMAND_MARKERS) {
                expects_command = may_be_wrapper;
                if attached.is_none() {
                    continue;
                }
            }
            if text.starts_with('-') || is_described(call, word) {
                continue;
            }
            // A text can have a command in more places than those that are recognized below.
            self.fuel.take(text.len())?;
            for (space, _) in text.match_indices(' ') {
                let rest = text.get(space + 1..)?;
                if rest.split(' ').next().is_some_and(is_program) {
                    self.search_for(specific_risks(), |this| this.script(rest, None))?;
                }
            }
            let unquoted = text
                .replace(['\\', '\'', '"'], "")
                .replace(")/", "/")
                .replace("}/", "/");
            let mut names_program = false;
            for word in first_words(&unquoted).chain([text]) {
                names_program |= is_program(word) || may_be_wrapper && self.may_be_executable(call, word)?;
            }
            let is_named =
                previous.text == "-c" && text.starts_with(char::is_alphabetic) && !text.contains('.');
            if expects_command || is_named || names_program {
                // A word such as `sync` may be only a subcommand, so it can become a subject.
                // An unambiguous inner command must already be trusted.
                let subjects = self.context.subjects;
                self.context.subjects = subjects.filter(|_| !is_wrapper && is_plain(text));
                self.in_subshell(|this| match attached.is_none() && is_plain(text) {
                    true => this.run(line.get(index..)?, call.input, false),
                    false => this.script(text, call.input),
                })?;
                self.context.subjects = subjects;
            }
            // If this word was the value of an option, the command is still to come.
            expects_command &= attached.is_some() || previous.text.starts_with('-') && previous.text != "--";
        }
        Some(())
    }

    /// Returns whether a word names an installed program, a download or a file outside the workspace.
    fn may_be_executable(&mut self, call: &Call<'_>, word: &str) -> Option<bool> {
        let file = Value::new(word, Certainty::Exact);
        let contents = self.written.get(file.file_name());
        if contents.is_some_and(|contents| contents.origin.has(Origin::NETWORK)) {
            return Some(true);
        }
        if word.contains('/') {
            // In a known program, such an argument is often not a file, as in `gh api /user`.
            let may_be_outside = !call.has_entry && (word.starts_with(['/', '~']) || word.contains("../"));
            return Some(may_be_outside && word != "/dev/null" && !self.is_in_workspace(&file)?);
        }
        self.fuel.take(word.len() + 64)?;
        let is_program = self.context.machine.and_then(|machine| machine.is_program(word));
        // The hook skips the lookup for common commands, which have entries and are not wrappers.
        self.unresolved_if(is_program.is_none() && !call.has_entry);
        Some(is_program == Some(true))
    }

    /// Returns the hosts that a command or its environment names, or `None` if one is not clear.
    fn hosts(&self, call: &Call<'_>, line: &[Value]) -> Option<BTreeSet<String>> {
        let mut addresses = Vec::from_iter(call.values_with(&Role::Url).map(|url| url.text.as_str()));
        let copied = call
            .values_with(&Role::Source)
            .chain(call.values_with(&Role::Target));
        addresses.extend(
            copied
                .map(|path| path.text.as_str())
                .filter(|path| path.contains(':')),
        );
        if call.behavior.risks.has(Signal::ShellEgress)
            && call.behavior.operands.is_none()
            && !call.invocation.entries().any(|entry| entry.has_subcommands())
        {
            addresses.extend(call.invocation.operands().iter().map(|word| word.text.as_str()));
        }
        for option in &call.invocation.options {
            let selects_host = match option.spec {
                Some(spec) => spec
                    .names
                    .iter()
                    .any(|name| name == "-h" || is_host_setting(name)),
                None => {
                    is_host_setting(&option.name)
                        || option.name.eq_ignore_ascii_case("-h")
                            && option.word.text.starts_with(&option.name)
                }
            };
            addresses.extend(
                option
                    .values
                    .iter()
                    .filter(|_| selects_host)
                    .map(|value| value.text.as_str()),
            );
        }
        for (name, variable) in self.state.variables.iter() {
            if variable.is_exported || !name.contains(char::is_lowercase) {
                for value in variable.values.iter().flatten() {
                    addresses.extend(is_host_setting(name).then_some(value.text.as_str()));
                    addresses.extend(mentioned_addresses(&value.text));
                }
            }
        }
        let words = line.iter().skip(1).chain(call.input);
        addresses.extend(words.flat_map(|word| mentioned_addresses(&word.text)));
        if !call.has_entry {
            addresses.extend(line.iter().filter_map(|word| host_of_relative_path(&word.text)));
        }
        if self.has_sourced_settings && (!call.has_entry || call.behavior.risks.has(Signal::ShellEgress)) {
            return None;
        }
        addresses.into_iter().map(host).collect()
    }
}

/// Returns the host in a word that could be a relative path on another host, such as `db1:backups`.
fn host_of_relative_path(word: &str) -> Option<&str> {
    let (host, path) = word.split_once(':')?;
    let host = host.rsplit('=').next()?;
    let is_name = host.starts_with(char::is_alphabetic) && is_alphanumeric_or(host, b"-_");
    (is_name && is_plain(word) && !path.starts_with(|c: char| c.is_ascii_digit() || "/:".contains(c)))
        .then_some(host)
}

/// Iterates over the words that would name programs if the text were shell code.
fn first_words(text: &str) -> impl Iterator<Item = &str> {
    let is_name = |word: &&str| {
        let start = word.split('/').next().unwrap_or_default();
        !start.contains(['=', '>']) && !in_word_list(word, ". do then")
    };
    text.split(|c: char| ";|&\n(){}`!".contains(c))
        .filter_map(move |command| command.split_whitespace().find(is_name))
}

/// Returns whether a command has no code, and the table has no specific reason to distrust it.
fn is_only_unknown(call: &Call<'_>, line: &[Value]) -> bool {
    let (invocation, entry) = (call.invocation, call.invocation.entry);
    // SQL, sed and awk are parsed, so their risks are already known.
    let is_excluded = |role: &Role| {
        role.is_command()
            || role.is_code() && !matches!(role, Role::Sql | Role::Sed | Role::Awk)
            || matches!(role, Role::Execute | Role::Alias | Role::OneOf(_))
    };
    let has_excluded_operand = call
        .groups
        .iter()
        .any(|group| !group.values.is_empty() && group.role.map_or(!entry.has_subcommands(), is_excluded));
    let has_excluded_option = invocation.options.iter().any(|option| {
        option
            .spec
            .is_some_and(|spec| option.trust == Trust::None || spec.values.iter().any(is_excluded))
    });
    let rule_removed_trust = call.is_untrusted() && entry.behavior.trust > Some(Trust::None);
    let has_excluded_part =
        has_excluded_operand || has_excluded_option || call.behavior.stdin.iter().any(is_excluded);
    !(has_excluded_part
        || rule_removed_trust
        || call
            .behavior
            .effect
            .is_some_and(|effect| effect != Effect::Fetch && !effect.concerns_machine_facts())
        || may_have_code(call, line))
}

/// Returns whether an argument or the input would be code if the program were an interpreter.
fn may_have_code(call: &Call<'_>, line: &[Value]) -> bool {
    let is_script = |input: &Value| {
        let text = input.text.trim();
        input.is_unknown() || !(is_plain(text) || text.starts_with("{\""))
    };
    may_have_code_argument(call, line)
        || call.behavior.stdin.is_none()
            && call.behavior.operands.is_none()
            && call.input.is_some_and(is_script)
}

/// Returns whether an argument that the table does not describe looks like code.
pub(super) fn may_have_code_argument(call: &Call<'_>, line: &[Value]) -> bool {
    let is_code = |(previous, word): (&Value, &Value)| {
        let text = word.text.as_str();
        let markers = [
            Some(previous.text.as_str()),
            text.split('=').next(),
            text.get(..2),
        ];
        let is_marked = markers
            .into_iter()
            .flatten()
            .any(|marker| in_word_list(marker, CODE_MARKERS));
        (is_marked && !is_plain(text) || text.contains("(\"") || text.contains("('"))
            && !is_described(call, word)
    };
    line.iter().zip(line.iter().skip(1)).any(is_code)
}

/// Returns whether a word is a subcommand, or the value of an option that the table lists.
fn is_described(call: &Call<'_>, word: &Value) -> bool {
    let mut names = call
        .invocation
        .subcommands()
        .iter()
        .copied()
        .chain(possible_subcommand(call));
    let is_operand = call
        .invocation
        .operands()
        .iter()
        .any(|operand| std::ptr::eq(*operand, word));
    let mut listed = call
        .invocation
        .options
        .iter()
        .filter(|option| option.spec.is_some());
    names.any(|name| std::ptr::eq(name, word))
        || !is_operand && listed.any(|option| std::ptr::eq(option.word, word) || option.values.contains(word))
}

/// Returns the first operand of a program in the table, if it may be a subcommand.
fn possible_subcommand<'c>(call: &Call<'c>) -> Option<&'c Value> {
    let entry = call.invocation.entry;
    let trust_depends_on_operand = call.has_entry
        && !entry.stops_processes
        && call.is_untrusted()
        && call.behavior.operands.is_none()
        && entry.rules.iter().any(|rule| rule.behavior.trust.is_some());
    let first = call.invocation.operands().first().copied();
    first.filter(|_| entry.has_subcommands() || trust_depends_on_operand)
}

/// Returns the program and its subcommands, unless that text could mean different things.
fn command_name(call: &Call<'_>, line: &[Value]) -> Option<String> {
    let program = line.first()?;
    // A file in any other directory is probably an unreviewed script.
    let is_installed = program.text.rsplit_once('/').is_none_or(|(directory, file)| {
        directory.starts_with(['/', '~'])
            && (directory.ends_with("/bin") || directory.ends_with("/sbin"))
            && file
                .rsplit_once('.')
                .is_none_or(|(_, end)| !in_word_list(end, SCRIPT_EXTENSIONS))
    });
    // After an unlisted option, the first operand may be that option's value.
    let is_doubtful = possible_subcommand(call).is_some()
        && call.invocation.doubtful_word == Some(call.invocation.subcommand_count());
    let subcommands = call
        .invocation
        .subcommands()
        .iter()
        .copied()
        .chain(possible_subcommand(call));
    let words = Vec::from_iter(
        std::iter::once(program)
            .chain(subcommands)
            .map(|word| word.text.as_str()),
    );
    (is_installed && !is_doubtful && words.iter().all(|word| !word.is_empty() && is_plain(word)))
        .then(|| words.join(" "))
}

fn is_plain(text: &str) -> bool {
    is_alphanumeric_or(text, b"._-+/~:=@,")
}

fn is_host_setting(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name == "--context"
        || HOST_SETTING_SUFFIXES
            .split(' ')
            .any(|ending| name.ends_with(ending))
}

/// Returns whether an argument of a tool appears to name a host.
pub fn argument_names_host(name: &str, text: &str) -> bool {
    is_host_setting(name) || mentioned_addresses(text).next().is_some()
}

/// Iterates over the parts of a text that look like network addresses.
fn mentioned_addresses(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.split(|c: char| c.is_whitespace() || "\"'`,;()<>?&".contains(c));
    parts.filter_map(|part| {
        let assignment = part.split_once('=').filter(|(name, _)| !name.contains('/'));
        let (name, value) = assignment.unwrap_or(("", part));
        let authority = value.split('/').next()?;
        let (user, server) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (server, port) = server.split_once(':').unwrap_or((server, ""));
        let is_host = match server.trim_end_matches('.').rsplit_once('.') {
            Some((start, domain)) => {
                let is_file =
                    in_word_list(domain, SCRIPT_EXTENSIONS) || in_word_list(domain, TEXT_EXTENSIONS);
                let has_port_or_path = port.parse::<u16>().is_ok() || value.contains('/');
                // Country codes such as `sh` are also extensions, but few such files have two dots.
                let has_country_code = start.contains('.')
                    && domain.len() == 2
                    && domain.bytes().all(|byte| byte.is_ascii_alphabetic())
                    && !in_word_list(domain, COMPOUND_EXTENSIONS);
                start.starts_with(char::is_alphanumeric)
                    && (in_word_list(&domain.to_ascii_lowercase(), DOMAINS)
                        || has_country_code
                        || has_port_or_path && !is_file)
                    || server.parse::<Ipv4Addr>().is_ok()
            }
            None if server.starts_with('[') => port.contains(':'),
            None => {
                server.starts_with(char::is_alphabetic)
                    && (port.parse::<u16>().is_ok() || value.contains(":/"))
            }
        };
        let is_login = !user.is_empty() && server.starts_with(char::is_alphabetic) && server != "latest";
        (is_host_setting(name) || value.contains("://") || is_host || is_login).then_some(value)
    })
}

/// Returns the host of an address with its port, or `None` if programs could disagree about it.
fn host(address: &str) -> Option<String> {
    let url = address
        .split_once("://")
        .filter(|(scheme, _)| is_alphanumeric_or(scheme, b"+-"));
    let authority = url.map_or(address, |(_, rest)| rest).split('/').next()?;
    // Without a scheme, `a:b@c` can also be the path `b@c` on the host `a`.
    let is_clear = is_alphanumeric_or(authority, b".-_:@[]")
        && authority.matches('@').count() <= 1
        && (url.is_some()
            || authority
                .split_once('@')
                .is_none_or(|(user, _)| !user.contains(':')));
    let server = authority.rsplit('@').next()?.trim_end_matches(':');
    let hides_url = url.is_none() && address.contains("://");
    (is_clear && !hides_url && !server.is_empty()).then(|| server.to_ascii_lowercase())
}
