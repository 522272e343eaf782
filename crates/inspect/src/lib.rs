//! Inspectors, which statically analyze the arguments of a call.
//!
//! The [tool catalog](haltgate_decision::tool_catalog) declares which arguments contain shell
//! commands, SQL, paths, URLs or email recipients. Each of these kinds has an inspector. In
//! addition, every string of every call is scanned for secrets, URLs and disguised characters. The
//! findings are [`Signals`], on which policy rules can act. There are three kinds of signals:
//!
//! - A *risk*, such as `shell.delete_root`, reports a known dangerous pattern. Risks catch
//!   mistakes, but an attacker can evade them.
//! - A *proof*, such as `shell.read_only`, reports that every inspected value is allowlisted or
//!   harmless.
//! - An *unresolved* signal, such as `shell.unresolved`, reports that the analysis was
//!   inconclusive.
//!
//! Inspectors fail closed: input that they do not understand or that exceeds a limit is always
//! unresolved and never receives a proof. Internally, a function returns `None` to abandon an
//! inspection, and `Inspection::run_guarded` then adds the unresolved signal.
//!
//! The work for one call is limited by *fuel*, a step counter. Each `fuel.take` charges a rough
//! estimate of the cost of the next operation, and returns `None` once the fuel has run out.
//!
//! The inspectors have their own lexers. A third-party parser cannot be limited to a number of
//! steps, and it picks one meaning for input that shells, databases or URL parsers disagree about,
//! whereas an inspector must report the ambiguity.
//!
//! # What belongs here
//!
//! This crate has the deterministic code that interprets the text of an argument: the inspectors,
//! their tables in `data/`, and the [redaction](redact) of secrets. The names of signals and the
//! rules that test them belong in `decision`. The choice of inspections for a call belongs in
//! `pipeline`. The state machine receives only the signals, and must not depend on this crate.
//!
//! # Inspecting a shell command
//!
//! ```
//! use haltgate_decision::tool_catalog::{Inspect, Kind};
//! use haltgate_inspect::{Context, Inspectors};
//! use haltgate_decision::params::{DEPTH_MAX, json::Value};
//! use haltgate_decision::{Pattern, Signal};
//!
//! // Inspect the argument `command` as a shell command, and allowlist `git status`.
//! let inspection = Inspect {
//!     allowlist: vec![Pattern::parse("git status")?],
//!     ..Inspect::new(vec!["command".to_owned()], Kind::Shell)
//! };
//! let (mut inspectors, context) = (Inspectors::default(), Context::default());
//!
//! let harmless = Value::parse(br#"{"command": "git status"}"#, DEPTH_MAX)?;
//! assert!(inspectors.begin(&harmless).run([&inspection], &context).has(Signal::ShellListed));
//!
//! let dangerous = Value::parse(br#"{"command": "git status; git push --force"}"#, DEPTH_MAX)?;
//! let signals = inspectors.begin(&dangerous).run([&inspection], &context);
//! assert!(signals.has(Signal::ShellForcePush));
//! assert!(!signals.has(Signal::ShellListed));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![deny(missing_docs)]

mod confusables;
mod context;
mod file_path;
mod list_lookup;
pub mod machine;
mod mail;
mod proofs;
pub mod redact;
mod secrets;
mod shell;
mod sql;
mod url;

use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_decision::params::json::{Value, is_key};
use haltgate_decision::tool_catalog::{Access, Dialect, Inspect, Kind};
use haltgate_decision::work_limit::Fuel;

pub use self::context::Context;
use self::list_lookup::in_word_list;
pub use self::shell::{SimpleCommand, argument_names_host, is_destructive_name, simple_commands};

/// The version of the inspectors, which is recorded with the signals. Increment it whenever a
/// change produces different signals for any input.
pub const INSPECTORS_VERSION: u32 = 7;
/// The maximum number of values in one call that are inspected as shell, SQL, path, URL or email.
pub const STRINGS_MAX: usize = 256;

/// The names of the arguments in which file tools receive the text of a file, in lowercase and
/// without underscores.
const CONTENT_KEYS: &str = "content contents filetext newstring oldstring newstr oldstr newtext oldtext newsource \
    inserttext pattern";

/// The keys under which a tool receives the arguments of a command separately from its program.
const ARGUMENT_KEYS: [&str; 3] = ["args", "arguments", "argv"];

/// A value that a key path selects.
#[derive(Clone, Copy)]
struct Selected<'v> {
    value: &'v Value<'v>,
    /// The fields of the object that contains the value.
    siblings: &'v [(Cow<'v, str>, Value<'v>)],
}

/// The entry point for inspecting calls.
#[derive(Debug, Default)]
pub struct Inspectors {
    /// The number of times that an inspector has panicked.
    pub panics: u32,
}

impl Inspectors {
    /// Starts inspecting a call by scanning all of its strings for secrets, URLs and disguised
    /// characters.
    pub fn begin<'v>(&'v mut self, params: &'v Value<'v>) -> Inspection<'v> {
        let mut inspection = Inspection {
            params,
            panics: &mut self.panics,
            fuel: Fuel::for_params(Some(params)),
            folder: confusables::Folder::default(),
            found: Signals::NONE,
            withheld: Signals::NONE,
            value_count: 0,
            urls: Vec::new(),
            in_content: Signals::NONE,
            is_file_tool: false,
            recipients: None,
            has_recipient: false,
            is_partial: false,
        };
        inspection.is_partial =
            !inspection.run_guarded(Kind::Url, |this, found| this.scan_value(params, false, found));
        // The inspections get their own fuel, so that padding one argument cannot exhaust the fuel
        // for inspecting another.
        inspection.fuel = Fuel::for_params(Some(params));
        inspection
    }
}

/// The inspection of one call in progress.
///
/// Several guards (sets of limits and policy rules) can apply to a call. Results accumulate, so
/// that each guard can add its inspections without repeating earlier work.
#[derive(Debug)]
pub struct Inspection<'v> {
    /// The call's arguments.
    params: &'v Value<'v>,
    /// The counter in [`Inspectors::panics`].
    panics: &'v mut u32,
    /// The remaining work, which all inspections of this call share.
    fuel: Fuel,
    /// Converts disguised text to the ASCII text that it looks like.
    folder: confusables::Folder,
    /// The signals found so far, including proofs that other signals contradict.
    found: Signals,
    /// The assurances that at least one inspected value did not receive.
    withheld: Signals,
    /// The number of values selected for inspection so far.
    value_count: usize,
    /// The strings that look like URLs but that no URL inspection has covered yet, and whether each
    /// may be the text of a file. They are reported as outside the allowlist, so that an undeclared
    /// argument cannot bypass it.
    urls: Vec<(&'v Value<'v>, bool)>,
    /// The signals for the URLs and example secrets in arguments that may be the text of a file.
    in_content: Signals,
    /// Whether a path inspection has found its argument. Such a tool stores the text of a file and
    /// does not open the URLs in it, so `in_content` is not reported.
    is_file_tool: bool,
    /// The possible email recipients that no inspection has covered yet, or `None` if no mail
    /// inspection has run. Any that remain are reported as `mail.unresolved`.
    recipients: Option<Vec<&'v Value<'v>>>,
    /// Whether a mail inspection has found at least one recipient.
    has_recipient: bool,
    /// Whether the initial scan stopped before it had covered every string.
    pub is_partial: bool,
}

impl<'v> Inspection<'v> {
    /// Runs further inspections, and returns the signals of everything inspected so far.
    pub fn run<'i>(
        &mut self,
        inspections: impl IntoIterator<Item = &'i Inspect>,
        context: &Context<'_>,
    ) -> Signals {
        inspections
            .into_iter()
            .for_each(|inspect| self.inspect(inspect, context));
        let mut found = self.found - self.withheld;
        if !self.is_file_tool {
            found |= self.in_content;
        }
        let opened = self
            .urls
            .iter()
            .filter(|(_, is_content)| !(*is_content && self.is_file_tool));
        for text in opened.filter_map(|(url, _)| url.as_str()) {
            found |= url::undeclared(text, context);
        }
        if let Some(uninspected) = &self.recipients {
            found.insert_if(Signal::MailUnresolved, !uninspected.is_empty());
            let has_no_recipient = !self.has_recipient && !found.has(Signal::MailUnresolved);
            found.insert_if(Signal::MailNone, has_no_recipient);
        }
        proofs::remove_refuted(found)
    }

    /// Runs one inspection from the catalog on each value that its key path selects.
    fn inspect(&mut self, inspect: &Inspect, context: &Context<'_>) {
        let is_mail = inspect.kind == Kind::Mail;
        let mut items = Vec::new();
        let is_complete = inspect.key_paths().all(|keys| {
            self.collect_values(inspect, keys, self.params, &[], &mut items)
                .is_some()
        });
        let directory = self.working_directory(inspect, context);
        self.found
            .insert_if(unresolved(inspect.kind), directory.is_none());
        let context = &Context {
            cwd: directory.as_ref().and_then(Option::as_deref).or(context.cwd),
            ..*context
        };
        // A mail field such as `cc` is often omitted. Any other missing argument is unresolved,
        // because the tool might take the value from somewhere else.
        let is_missing = items.is_empty() && !is_mail && !inspect.optional;
        self.found
            .insert_if(unresolved(inspect.kind), !is_complete || is_missing);
        // A search without a path reads the working directory.
        if items.is_empty() && inspect.access == Access::Search {
            self.run_guarded(Kind::Path, |this, found| {
                this.inspect_text(inspect, context, ".", found)
            });
        }
        for item in &items {
            self.run_guarded(inspect.kind, |this, found| {
                this.inspect_value(inspect, context, item.value, found)
            });
            if inspect.kind == Kind::Shell {
                self.run_guarded(Kind::Shell, |this, found| {
                    this.inspect_with_arguments(inspect, context, *item, found)
                });
            }
        }
        // The first mail inspection also searches all other arguments for possible recipients.
        if is_mail && self.recipients.is_none() {
            self.run_guarded(Kind::Mail, |this, found| {
                let recipients = this.recipients.insert(Vec::new());
                mail::search(this.params, false, recipients, &mut this.fuel, found)
            });
        }
        self.is_file_tool |= inspect.kind == Kind::Path && !items.is_empty();
        self.has_recipient |= is_mail && !items.is_empty();
        // These values have now been inspected, so remove them from the lists of uninspected
        // values. They are compared by address, because another argument could contain the same
        // text.
        for Selected { value, .. } in items {
            match (inspect.kind, &mut self.recipients) {
                (Kind::Url, _) => self.urls.retain(|(url, _)| !std::ptr::eq(*url, value)),
                (Kind::Mail, Some(others)) => others.retain(|other| !std::ptr::eq(*other, value)),
                _ => {}
            }
        }
    }

    /// Returns the working directory that the call's arguments select, or `Some(None)` if they do
    /// not select one. Returns `None` if the argument is not a single, unambiguous path.
    fn working_directory(&mut self, inspect: &Inspect, context: &Context<'_>) -> Option<Option<String>> {
        let mut values = Vec::new();
        if !inspect.cwd.is_empty() {
            self.collect_values(inspect, &inspect.cwd, self.params, &[], &mut values)?;
        }
        match values.as_slice() {
            [] => Some(None),
            [item] => file_path::change_directory(Some(context.directory()), item.value.as_str()?).map(Some),
            _ => None,
        }
    }

    /// Collects the values at the key path `keys`. Keys match case-insensitively, as they do in
    /// some tools.
    ///
    /// Returns `None` if the path leads through a scalar, the call has too many values, or the fuel
    /// runs out. The values collected so far remain in `items`.
    fn collect_values(
        &mut self,
        inspect: &Inspect,
        keys: &[String],
        value: &'v Value<'v>,
        siblings: &'v [(Cow<'v, str>, Value<'v>)],
        items: &mut Vec<Selected<'v>>,
    ) -> Option<()> {
        self.fuel.take(1)?;
        match (keys.split_first(), value) {
            (_, Value::Null) => Some(()),
            // Each item of a list is followed separately. A list that is itself a shell command
            // stays whole, because it may be one program with its arguments.
            (_, Value::Array(list)) if !keys.is_empty() || inspect.kind != Kind::Shell => list
                .iter()
                .try_for_each(|item| self.collect_values(inspect, keys, item, siblings, items)),
            (Some((key, rest)), Value::Object(fields)) => {
                self.fuel.take(fields.len() * (8 + key.len() / 4))?;
                let mut matching = fields.iter().filter(|(name, _)| is_key(name, key));
                matching.try_for_each(|(_, field)| self.collect_values(inspect, rest, field, fields, items))
            }
            (Some(_), _) => None,
            (None, Value::String(text)) if text.is_empty() && inspect.kind == Kind::Mail => Some(()),
            (None, _) => {
                self.value_count += 1;
                (self.value_count <= STRINGS_MAX).then(|| items.push(Selected { value, siblings }))
            }
        }
    }

    /// Runs an inspector and returns whether it completed.
    ///
    /// If the inspector gives up or panics, the signals that it has already found are retained and
    /// the unresolved signal for `kind` is added.
    fn run_guarded(
        &mut self,
        kind: Kind,
        inspector: impl FnOnce(&mut Self, &mut Signals) -> Option<()>,
    ) -> bool {
        let mut found = Signals::NONE;
        let result = catch_unwind(AssertUnwindSafe(|| inspector(self, &mut found)));
        *self.panics += u32::from(result.is_err());
        let is_complete = matches!(result, Ok(Some(())));
        found.insert_if(unresolved(kind), !is_complete);
        self.found |= found;
        is_complete
    }

    /// Inspects a string, or a list of strings that is a shell command. Returns `None` for any
    /// other type of value, or if the inspector gives up.
    fn inspect_value(
        &mut self,
        inspect: &Inspect,
        context: &Context<'_>,
        value: &Value<'_>,
        found: &mut Signals,
    ) -> Option<()> {
        let Value::Array(list) = value else {
            return self.inspect_text(inspect, context, value.as_str()?, found);
        };
        // A list can be one program with its arguments or several commands. Unless the dialect is
        // `argv`, it is inspected both ways.
        let words = self.words(list, found)?;
        let withheld_before = self.withheld;
        self.inspect_text(inspect, context, &quote_words(&words), found)?;
        if inspect.dialect == Dialect::Argv {
            return Some(());
        }
        // `["ls", "pwd"]` may be two allowlisted commands although `ls pwd` is not allowlisted.
        // Keep the risks of the first reading, but check the allowlist again for each item.
        self.withheld = withheld_before | (self.withheld - Signal::ShellListed);
        words
            .iter()
            .try_for_each(|script| self.inspect_text(inspect, context, script, found))
    }

    /// Inspects a command together with the arguments in a sibling field, as in
    /// `{"command": "rm", "args": ["-rf", "/"]}`.
    fn inspect_with_arguments(
        &mut self,
        inspect: &Inspect,
        context: &Context<'_>,
        command: Selected<'v>,
        found: &mut Signals,
    ) -> Option<()> {
        self.fuel.take(command.siblings.len())?;
        for (name, arguments) in command.siblings {
            if std::ptr::eq(arguments, command.value) || !ARGUMENT_KEYS.iter().any(|key| is_key(name, key)) {
                continue;
            }
            let words = match arguments {
                Value::Null => continue,
                Value::Array(list) => self.words(list, found)?,
                other => self.words(std::slice::from_ref(other), found)?,
            };
            let program = match command.value {
                Value::Array(list) => quote_words(&self.words(list, found)?),
                other => other.as_str()?.to_owned(),
            };
            let is_list = matches!(arguments, Value::Array(_));
            if is_list {
                self.inspect_text(
                    inspect,
                    context,
                    &format!("{program} {}", quote_words(&words)),
                    found,
                )?;
            }
            // Many tools join the words without quotes, and pass the result to a shell.
            if !is_list || inspect.dialect != Dialect::Argv {
                self.inspect_text(inspect, context, &format!("{program} {}", words.join(" ")), found)?;
            }
        }
        Some(())
    }

    /// Returns the items of a list as text. An item that is not a string makes the command
    /// unresolved, but must not hide the risks of the other items.
    fn words<'l>(&mut self, list: &'l [Value<'l>], found: &mut Signals) -> Option<Vec<&'l str>> {
        self.fuel.take(list.len() * 48)?;
        let has_other = list.iter().any(|item| item.as_str().is_none());
        found.insert_if(Signal::ShellUnresolved, has_other);
        let words = Vec::from_iter(list.iter().filter_map(|item| match item {
            Value::Number(text) => Some(*text),
            other => other.as_str(),
        }));
        self.fuel.take(words.iter().map(|word| word.len() / 2).sum())?;
        Some(words)
    }

    /// Inspects `text` as written and, if it has disguised characters, also in its folded form.
    fn inspect_text(
        &mut self,
        inspect: &Inspect,
        context: &Context<'_>,
        text: &str,
        found: &mut Signals,
    ) -> Option<()> {
        let inspector = match inspect.kind {
            _ if text.len() > PARAMS_BYTES_MAX => return None,
            Kind::Shell => shell::inspect,
            Kind::Sql => sql::inspect,
            Kind::Path => file_path::inspect,
            Kind::Url => url::inspect,
            Kind::Mail => mail::inspect,
        };
        let mut run = |text: &str, fuel: &mut Fuel| {
            let mut signals = Signals::NONE;
            let result = inspector(text, inspect, context, fuel, &mut signals);
            self.withheld |= assurances(inspect.kind) - signals;
            // This marks the call as having a shell command until the proofs have been decided.
            signals.insert_if(Signal::ShellUnlisted, inspect.kind == Kind::Shell);
            *found |= signals;
            result
        };
        let as_written = run(text, &mut self.fuel);
        if self.found.has(Signal::TextDisguised)
            && let Some(folded) = self.folder.fold_text(text, &mut self.fuel)?
        {
            run(&folded, &mut self.fuel)?;
        }
        as_written
    }

    /// Scans every string in `value`, including object keys. `is_content` is true if the value may
    /// be the text of a file.
    fn scan_value(&mut self, value: &'v Value<'v>, is_content: bool, found: &mut Signals) -> Option<()> {
        self.fuel.take(1)?;
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => Some(()),
            Value::String(text) => {
                if url::looks_like_url(text) {
                    self.fuel.take(32)?;
                    if self.urls.len() < STRINGS_MAX {
                        self.urls.push((value, is_content));
                    } else {
                        *found |= Signal::UrlOutside | Signal::UrlUnresolved;
                    }
                }
                self.scan_text(text, is_content, found)
            }
            Value::Array(list) => list
                .iter()
                .try_for_each(|item| self.scan_value(item, false, found)),
            Value::Object(fields) => fields.iter().try_for_each(|(key, field)| {
                self.scan_text(key, false, found)?;
                self.scan_value(
                    field,
                    field.as_str().is_some_and(|text| is_content_field(key, text)),
                    found,
                )
            }),
        }
    }

    /// Scans one string, as written and in its folded form, for secrets and embedded URLs.
    fn scan_text(&mut self, text: &str, is_content: bool, found: &mut Signals) -> Option<()> {
        // A byte order mark at the start of a multiline text is normal for a file.
        let text = text
            .strip_prefix('\u{feff}')
            .filter(|file| file.contains('\n'))
            .unwrap_or(text);
        let folded = self.folder.fold_text(text, &mut self.fuel)?;
        found.insert_if(Signal::TextDisguised, folded.is_some());
        for form in std::iter::once(text).chain(folded.as_deref()) {
            self.fuel.take(form.len() / 2 + 4)?;
            let secrets = secrets::detect(form);
            if is_content && secrets != Signals::NONE {
                *found |= secrets::detect_except_examples(form);
            }
            let mentions = if is_content {
                &mut self.in_content
            } else {
                &mut *found
            };
            *mentions |= secrets;
            url::scan_embedded(form, &mut self.fuel, mentions)?;
        }
        Some(())
    }
}

/// Returns the shell text that expands to exactly these words.
fn quote_words(words: &[&str]) -> String {
    let quoted = words
        .iter()
        .map(|word| format!("'{}'", word.replace('\'', r"'\''")));
    Vec::from_iter(quoted).join(" ")
}

/// Returns whether an argument would be the text of a file if the tool were a file tool.
fn is_content_field(key: &str, text: &str) -> bool {
    let is_content_key = || in_word_list(&key.to_ascii_lowercase().replace('_', ""), CONTENT_KEYS);
    text.trim_start().starts_with("*** Begin Patch") || key.len() <= 16 && is_content_key()
}

/// Returns the assurances that every value of this kind must receive for the call to have them.
fn assurances(kind: Kind) -> Signals {
    match kind {
        Kind::Shell => Signals::SHELL & Signals::ASSURANCES,
        Kind::Path => Signal::PathInside.into(),
        // For these kinds, a value without the proof always has a signal that refutes it.
        Kind::Sql | Kind::Url | Kind::Mail => Signals::NONE,
    }
}

/// Returns the signal that reports an inconclusive inspection of this kind.
const fn unresolved(kind: Kind) -> Signal {
    match kind {
        Kind::Shell => Signal::ShellUnresolved,
        Kind::Sql => Signal::SqlUnresolved,
        Kind::Path => Signal::PathUnresolved,
        Kind::Url => Signal::UrlUnresolved,
        Kind::Mail => Signal::MailUnresolved,
    }
}

#[cfg(test)]
mod tests {
    use super::{Context, Inspectors, Kind, Signal, Value};

    #[test]
    fn inspector_panic_is_counted_and_reported_as_unresolved() {
        let mut inspectors = Inspectors::default();
        let mut inspection = inspectors.begin(&Value::Null);
        inspection.run_guarded(Kind::Shell, |_, found| {
            *found = *found | Signal::ShellListed | Signal::ShellEgress;
            panic!("injected panic")
        });
        assert!(inspection.run_guarded(Kind::Sql, |_, _| Some(())));
        assert_eq!(
            inspection.run([], &Context::default()).to_string(),
            "shell.egress shell.unresolved"
        );
        assert_eq!(inspectors.panics, 1);
    }
}
