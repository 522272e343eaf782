//! What a call's arguments do (docs/cookbook.md). An inspector answers with bad signs, a proof, or that it cannot tell.
//!
//! INVARIANT: what is not understood, or is over a bound, is `unresolved` and never proven.

mod lookup;
mod mail;
mod path;
mod secrets;
mod shell;
mod sql;
mod url;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::catalogue::{Dialect, Inspect, Kind};
use crate::fuel::Fuel;
use crate::params::json::{Value, is_key};
use crate::signal::{Signal, Signals};

/// Recorded beside the signals. Raised by every change that gives other signals for some text.
pub const INSPECTORS_VERSION: u32 = 1;
/// Strings of one call that are read as shell, SQL, path, URL or mail.
pub const STRINGS_MAX: usize = 256;
/// Bytes of one of them.
const STRING_BYTES_MAX: usize = 64 << 10;

/// The inspectors of a node.
#[derive(Debug, Default)]
pub struct Inspectors {
    /// How often one of them panicked.
    pub faults: u32,
}

impl Inspectors {
    /// Begins with a call: searches all its strings.
    pub fn read<'v>(&'v mut self, params: &'v Value<'v>) -> Inspection<'v> {
        let mut reading = Inspection {
            params,
            faults: &mut self.faults,
            steps: Fuel::default(),
            folding: secrets::Folding::default(),
            found: Signals::NONE,
            strings: 0,
            urls: Vec::new(),
            recipients: None,
            has_recipient: false,
            is_partial: false,
        };
        reading.is_partial = !reading.caught(Kind::Url, |it, found| it.search(params, found));
        // Padding in one place hides nothing in another.
        reading.steps = Fuel::default();
        reading
    }

    /// The signals of arguments: of those that are to be inspected, and of every string.
    pub fn arguments<'i>(
        &mut self,
        inspections: impl IntoIterator<Item = &'i Inspect>,
        params: &Value<'_>,
    ) -> Signals {
        self.read(params).with(inspections)
    }
}

/// One call as far as it has been inspected. Nothing is read twice, however many guards ask.
#[derive(Debug)]
pub struct Inspection<'v> {
    params: &'v Value<'v>,
    faults: &'v mut u32,
    steps: Fuel,
    folding: secrets::Folding,
    found: Signals,
    /// How many were inspected.
    strings: usize,
    /// URLs that no inspection has been about, with their signals.
    urls: Vec<(&'v Value<'v>, Signals)>,
    /// The same of what may be recipients; unset where the tool sends no mail.
    recipients: Option<Vec<&'v Value<'v>>>,
    has_recipient: bool,
    /// Not every string was searched.
    pub is_partial: bool,
}

impl<'v> Inspection<'v> {
    /// Makes further inspections; gives the signals of all so far.
    pub fn with<'i>(&mut self, inspections: impl IntoIterator<Item = &'i Inspect>) -> Signals {
        inspections.into_iter().for_each(|inspect| self.inspect(inspect));
        let mut found = self.found | self.urls.iter().map(|(_, signs)| *signs).collect::<Signals>();
        if let Some(others) = &self.recipients {
            found.note(Signal::MailUnresolved, !others.is_empty());
            found.note(
                Signal::MailNone,
                !self.has_recipient && !found.has(Signal::MailUnresolved),
            );
        }
        settled(found)
    }

    fn inspect(&mut self, inspect: &Inspect) {
        let is_mail = inspect.kind == Kind::Mail;
        let mut items = Vec::new();
        let is_whole = self
            .gather(inspect, &inspect.path, self.params, &mut items)
            .is_some();
        // Nobody misses a `cc`. Where a command is missing, the tool may take it from somewhere else.
        let is_missing = items.is_empty() && !is_mail && !inspect.optional;
        self.found.note(unresolved(inspect.kind), !is_whole || is_missing);
        for value in &items {
            self.caught(inspect.kind, |it, found| it.item(inspect, value, found));
        }
        if is_mail && self.recipients.is_none() {
            self.caught(Kind::Mail, |it, found| {
                mail::search(
                    it.params,
                    false,
                    it.recipients.insert(Vec::new()),
                    &mut it.steps,
                    found,
                )
            });
        }
        self.has_recipient |= is_mail && !items.is_empty();
        for value in items {
            match (inspect.kind, &mut self.recipients) {
                (Kind::Url, _) => self.urls.retain(|(url, _)| !std::ptr::eq(*url, value)),
                (Kind::Mail, Some(others)) => others.retain(|other| !std::ptr::eq(*other, value)),
                _ => {}
            }
        }
    }

    /// Finds what an inspection is about. Keys count in any case, as they do for some tools.
    fn gather(
        &mut self,
        inspect: &Inspect,
        keys: &[String],
        value: &'v Value<'v>,
        items: &mut Vec<&'v Value<'v>>,
    ) -> Option<()> {
        self.steps.take(1)?;
        match (keys.split_first(), value) {
            (_, Value::Null) => Some(()),
            (_, Value::Array(list)) if !keys.is_empty() || inspect.kind != Kind::Shell => list
                .iter()
                .try_for_each(|item| self.gather(inspect, keys, item, items)),
            (Some((key, rest)), Value::Object(fields)) => {
                self.steps.take(fields.len() * (8 + key.len() / 4))?;
                let mut named = fields.iter().filter(|(name, _)| is_key(name, key));
                named.try_for_each(|(_, field)| self.gather(inspect, rest, field, items))
            }
            (Some(_), _) => None,
            (None, Value::String(text)) if text.is_empty() && inspect.kind == Kind::Mail => Some(()),
            (None, _) => {
                self.strings += 1;
                (self.strings <= STRINGS_MAX).then(|| items.push(value))
            }
        }
    }

    /// Runs an inspector; says whether it came to its end. What it found before it gave up, or panicked, stands.
    fn caught(&mut self, kind: Kind, inspector: impl FnOnce(&mut Self, &mut Signals) -> Option<()>) -> bool {
        let mut found = Signals::NONE;
        let ended = catch_unwind(AssertUnwindSafe(|| inspector(self, &mut found)));
        *self.faults += u32::from(ended.is_err());
        let is_whole = matches!(ended, Ok(Some(())));
        found.note(unresolved(kind), !is_whole);
        self.found |= found;
        is_whole
    }

    fn item(&mut self, inspect: &Inspect, value: &Value<'_>, found: &mut Signals) -> Option<()> {
        let Value::Array(list) = value else {
            return self.both_forms(inspect, value.as_str()?, found);
        };
        // A list is a program with its arguments, or several commands: unless the row says which, it is read as both.
        self.steps.take(list.len() * 48)?;
        let words: Vec<_> = list.iter().map(Value::as_str).collect::<Option<_>>()?;
        self.steps.take(words.iter().map(|word| word.len() / 2).sum())?;
        let quoted: Vec<_> = words
            .iter()
            .map(|word| format!("'{}'", word.replace('\'', r"'\''")))
            .collect();
        self.both_forms(inspect, &quoted.join(" "), found)?;
        if inspect.dialect == Dialect::Argv {
            return Some(());
        }
        *found = *found - Signal::ShellUnlisted;
        words
            .iter()
            .try_for_each(|script| self.both_forms(inspect, script, found))
    }

    fn both_forms(&mut self, inspect: &Inspect, text: &str, found: &mut Signals) -> Option<()> {
        let inspector = match inspect.kind {
            _ if text.len() > STRING_BYTES_MAX => return None,
            Kind::Shell => shell::inspect,
            Kind::Sql => sql::inspect,
            Kind::Path => path::inspect,
            Kind::Url => url::inspect,
            Kind::Mail => mail::inspect,
        };
        let as_written = inspector(text, inspect, &mut self.steps, found);
        if self.found.has(Signal::TextDisguised)
            && let Some(plain) = self.folding.undisguised(text, &mut self.steps)?
        {
            inspector(&plain, inspect, &mut self.steps, found)?;
        }
        as_written
    }

    /// Looks at every string, keys included.
    fn search(&mut self, value: &'v Value<'v>, found: &mut Signals) -> Option<()> {
        self.steps.take(1)?;
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => Some(()),
            Value::String(text) => {
                if url::begins(text) {
                    self.steps.take(32)?;
                    match self.urls.len() < STRINGS_MAX {
                        true => self.urls.push((value, url::undeclared(text))),
                        false => *found = *found | Signal::UrlOutside | Signal::UrlUnresolved,
                    }
                }
                self.any_text(text, found)
            }
            Value::Array(list) => list.iter().try_for_each(|item| self.search(item, found)),
            Value::Object(fields) => fields.iter().try_for_each(|(key, field)| {
                self.any_text(key, found)?;
                self.search(field, found)
            }),
        }
    }

    fn any_text(&mut self, text: &str, found: &mut Signals) -> Option<()> {
        // Files begin with a byte order mark.
        let text = text
            .strip_prefix('\u{feff}')
            .filter(|file| file.contains('\n'))
            .unwrap_or(text);
        let plain = self.folding.undisguised(text, &mut self.steps)?;
        found.note(Signal::TextDisguised, plain.is_some());
        for form in std::iter::once(text).chain(plain.as_deref()) {
            self.steps.take(form.len() / 2 + 4)?;
            *found |= secrets::secrets(form);
            url::within(form, &mut self.steps, found)?;
        }
        Some(())
    }
}

/// What an inspector says where it cannot tell.
const fn unresolved(kind: Kind) -> Signal {
    match kind {
        Kind::Shell => Signal::ShellUnresolved,
        Kind::Sql => Signal::SqlUnresolved,
        Kind::Path => Signal::PathUnresolved,
        Kind::Url => Signal::UrlUnresolved,
        Kind::Mail => Signal::MailUnresolved,
    }
}

/// Takes back each proof that some item speaks against.
fn settled(found: Signals) -> Signals {
    use Signal as S;
    // Those of the shell come first.
    let of_shell = Signals((1 << S::SqlDropTable.number()) - 1) - S::ShellListed;
    // Whoever lists `git pull` knows that it uses the network.
    let everyday = Signals::of(&[S::ShellEgress, S::ShellDownload, S::ShellRunFile]);
    let against = [
        (S::ShellListed, of_shell - everyday),
        (S::ShellUnlisted, of_shell - S::ShellUnlisted),
        (S::SqlReadOnly, Signals::of(&[S::SqlWrite, S::SqlUnresolved])),
        (S::PathInside, Signals::of(&[S::PathOutside, S::PathUnresolved])),
        (S::UrlInside, Signals::of(&[S::UrlOutside, S::UrlUnresolved])),
        // What a mail loads from elsewhere tells that host what its address carries.
        (
            S::MailInside,
            Signals::of(&[S::MailOutside, S::MailUnresolved, S::UrlOutside, S::UrlUnresolved]),
        ),
    ];
    let refuted = against.into_iter().filter(|(_, by)| found.has(*by));
    found - refuted.map(|(proof, _)| proof).collect::<Signals>()
}

#[cfg(test)]
mod tests {
    use super::{Inspectors, Kind, Signal, Value};

    #[test]
    fn a_panic_is_unresolved_counted_and_proves_nothing() {
        let mut inspectors = Inspectors::default();
        let mut reading = inspectors.read(&Value::Null);
        reading.caught(Kind::Shell, |_, found| {
            *found = *found | Signal::ShellListed | Signal::ShellEgress;
            panic!("planted")
        });
        assert!(reading.caught(Kind::Sql, |_, _| Some(())));
        assert_eq!(reading.with([]).to_string(), "shell.egress shell.unresolved");
        assert_eq!(inspectors.faults, 1);
    }
}
