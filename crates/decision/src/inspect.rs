//! What a call's arguments do (docs/GUARDS.md). An inspector answers with bad signs, a proof, or that it cannot tell.
//!
//! INVARIANT: what is not understood, or is over a bound, is `unresolved` and never proven.

mod lists;
mod mail;
mod path;
mod shell;
mod sql;
mod text;
mod url;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::catalogue::{Dialect, Inspect, Kind, Tool};
use crate::json::Value;
use crate::signal::{Signal, Signals};
use crate::steps::Steps;

/// Recorded beside the signals. Raised by every change that gives other signals for some text.
pub const INSPECTORS_VERSION: u32 = 1;
/// Strings of one call that are read as shell, SQL, path, URL or mail.
pub const STRINGS_MAX: usize = 256;
/// Bytes of one of them.
const STRING_BYTES_MAX: usize = 64 << 10;

/// Looks at one call that each have all the steps; further guards with rows about its tool share what the last one left.
const LOOKS_MAX: u32 = 4;

/// The inspectors at work on one call.
#[derive(Debug, Default)]
pub struct Inspectors {
    steps: Steps,
    /// Those of the search through every string: padding in one place hides nothing in another.
    search: Steps,
    looks: u32,
    is_disguised: bool,
    /// The last search ran out of steps.
    pub is_partial: bool,
    folding: text::Folding,
    /// How often one of them panicked.
    pub faults: u32,
}

impl Inspectors {
    /// The signals of a call, by what these rows say of its tool.
    pub fn signals(&mut self, tool: &Tool<'_>, params: Option<&Value<'_>>) -> Signals {
        let mut found = Signals::NONE;
        found.note(Signal::ToolUnlisted, !tool.is_listed);
        let inspections = tool.inspect.iter().copied();
        params.map_or(found, |params| found | self.arguments(inspections, params))
    }

    /// The signals of arguments: of those that are to be inspected, and of every string.
    pub fn arguments<'i>(
        &mut self,
        inspections: impl IntoIterator<Item = &'i Inspect>,
        params: &Value<'_>,
    ) -> Signals {
        let mut found = Signals::NONE;
        self.looks += 1;
        if self.looks <= LOOKS_MAX {
            (self.steps, self.search) = Default::default();
        }
        let mut items = Vec::new();
        let mut is_mail = false;
        for inspect in inspections {
            let before = items.len();
            let is_whole = self.gather(inspect, &inspect.path, params, &mut items).is_some();
            // Nobody misses a `cc`. Where a command is missing, the tool may take it from somewhere else.
            let is_missing = items.len() == before && inspect.kind != Kind::Mail;
            found.note(unresolved(inspect.kind), !is_whole || is_missing);
            is_mail |= inspect.kind == Kind::Mail;
        }
        let declared = |kind| {
            items
                .iter()
                .filter(move |(inspect, _)| inspect.kind == kind)
                .map(|(_, value)| *value)
        };
        let everywhere = Everywhere {
            urls: declared(Kind::Url).collect(),
            recipients: is_mail.then(|| declared(Kind::Mail).collect()),
        };
        let is_to_nobody = everywhere.recipients.as_ref().is_some_and(Vec::is_empty);
        found |= self.caught(Kind::Url, |it, found| it.walk(&everywhere, params, false, found));
        self.is_partial = self.search.take(0).is_none();
        self.is_disguised = found.has(Signal::TextDisguised);
        found.note(
            Signal::MailNone,
            is_to_nobody && !found.has(Signal::MailUnresolved),
        );
        for (inspect, value) in items {
            found |= self.caught(inspect.kind, |it, found| it.item(inspect, value, found));
        }
        settled(found)
    }

    /// Finds what an inspection is about. Keys count in any case, as they do for some tools.
    fn gather<'i, 'v>(
        &mut self,
        inspect: &'i Inspect,
        keys: &[String],
        value: &'v Value<'v>,
        items: &mut Vec<(&'i Inspect, &'v Value<'v>)>,
    ) -> Option<()> {
        self.steps.take(1)?;
        match (keys.split_first(), value) {
            (_, Value::Null) => Some(()),
            (_, Value::Array(list)) if !keys.is_empty() || inspect.kind != Kind::Shell => list
                .iter()
                .try_for_each(|item| self.gather(inspect, keys, item, items)),
            (Some((key, rest)), Value::Object(fields)) => {
                self.steps.take(fields.len())?;
                let mut named = fields.iter().filter(|(name, _)| lists::is_key(name, key));
                named.try_for_each(|(_, field)| self.gather(inspect, rest, field, items))
            }
            (Some(_), _) => None,
            (None, Value::String(text)) if text.is_empty() && inspect.kind == Kind::Mail => Some(()),
            (None, _) => (items.len() < STRINGS_MAX).then(|| items.push((inspect, value))),
        }
    }

    /// Runs an inspector. What it found before it gave up, or panicked, stands.
    fn caught(
        &mut self,
        kind: Kind,
        inspector: impl FnOnce(&mut Self, &mut Signals) -> Option<()>,
    ) -> Signals {
        let mut found = Signals::NONE;
        let ended = catch_unwind(AssertUnwindSafe(|| inspector(self, &mut found)));
        self.faults += u32::from(ended.is_err());
        found.note(unresolved(kind), !matches!(ended, Ok(Some(()))));
        found
    }

    fn item(&mut self, inspect: &Inspect, value: &Value<'_>, found: &mut Signals) -> Option<()> {
        let Value::Array(list) = value else {
            return self.both_forms(inspect, value.as_str()?, found);
        };
        // A list is a program with its arguments, or several commands: unless the row says which, it is read as both.
        self.steps.take(list.len() * 8)?;
        let words: Vec<_> = list.iter().map(Value::as_str).collect::<Option<_>>()?;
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
        if self.is_disguised
            && let Some(plain) = self.folding.undisguised(text, &mut self.steps)?
        {
            inspector(&plain, inspect, &mut self.steps, found)?;
        }
        as_written
    }

    /// Looks at every string, keys included.
    fn walk(
        &mut self,
        with: &Everywhere<'_>,
        value: &Value<'_>,
        is_recipient: bool,
        found: &mut Signals,
    ) -> Option<()> {
        self.search.take(1)?;
        match value {
            Value::Null | Value::Bool(_) => Some(()),
            Value::Number(_) => {
                found.note(Signal::MailUnresolved, is_recipient);
                Some(())
            }
            Value::String(text) => {
                let is_among = |declared: &[&Value<'_>]| declared.iter().any(|it| std::ptr::eq(*it, value));
                if let Some(declared) = &with.recipients
                    && !found.has(Signal::MailUnresolved)
                    && (is_recipient && !text.is_empty() || mail::is_address(text))
                {
                    found.note(Signal::MailUnresolved, !is_among(declared));
                }
                if url::begins(text) && !is_among(&with.urls) {
                    self.search.take(32)?;
                    *found |= url::undeclared(text);
                }
                self.any_text(text, found)
            }
            Value::Array(list) => list
                .iter()
                .try_for_each(|item| self.walk(with, item, is_recipient, found)),
            Value::Object(fields) => fields.iter().try_for_each(|(key, field)| {
                self.any_text(key, found)?;
                match with.recipients {
                    Some(_)
                        if mail::names_sender(key)
                            && let Value::String(text) = field =>
                    {
                        self.any_text(text, found)
                    }
                    Some(_) => {
                        found.note(Signal::MailUnresolved, key.contains('@'));
                        // Beside an address stands its owner's name.
                        let is_plain = field.as_str().is_some_and(|text| !text.contains('@'));
                        self.walk(
                            with,
                            field,
                            is_recipient && !is_plain || mail::names_recipients(key),
                            found,
                        )
                    }
                    None => self.walk(with, field, false, found),
                }
            }),
        }
    }

    fn any_text(&mut self, text: &str, found: &mut Signals) -> Option<()> {
        let plain = self.folding.undisguised(text, &mut self.search)?;
        found.note(Signal::TextDisguised, plain.is_some());
        for form in std::iter::once(text).chain(plain.as_deref()) {
            self.search.take(form.len() / 2 + 4)?;
            *found |= text::secrets(form);
            url::within(form, &mut self.search, found)?;
        }
        Some(())
    }
}

/// The strings that inspections have been declared for.
struct Everywhere<'v> {
    urls: Vec<&'v Value<'v>>,
    /// Unset where the tool sends no mail.
    recipients: Option<Vec<&'v Value<'v>>>,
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
    let of_shell = found
        .iter()
        .filter(|signal| signal.word().starts_with("shell."))
        .collect::<Signals>()
        - S::ShellListed;
    // Whoever lists `git pull` knows that it uses the network.
    let everyday = Signals::of(&[S::ShellEgress, S::ShellDownload, S::ShellRunFile]);
    let against = [
        (S::ShellListed, of_shell - everyday),
        (S::ShellUnlisted, of_shell - S::ShellUnlisted),
        (S::SqlReadOnly, Signals::of(&[S::SqlWrite, S::SqlUnresolved])),
        (S::PathInside, Signals::of(&[S::PathOutside, S::PathUnresolved])),
        (S::UrlInside, Signals::of(&[S::UrlOutside, S::UrlUnresolved])),
        // A walk that was cut short may have missed a recipient.
        (
            S::MailInside,
            Signals::of(&[S::MailOutside, S::MailUnresolved, S::UrlUnresolved]),
        ),
    ];
    let refuted = against.into_iter().filter(|(_, by)| found.has(*by));
    found - refuted.map(|(proof, _)| proof).collect::<Signals>()
}

#[cfg(test)]
mod tests {
    use super::{Inspectors, Kind, Signal, settled};

    #[test]
    fn a_panic_is_unresolved_counted_and_proves_nothing() {
        let mut inspectors = Inspectors::default();
        let found = inspectors.caught(Kind::Shell, |_, found| {
            *found = *found | Signal::ShellListed | Signal::ShellEgress;
            panic!("planted")
        });
        assert_eq!(settled(found).to_string(), "shell.egress shell.unresolved");
        assert_eq!(inspectors.caught(Kind::Sql, |_, _| Some(())).to_string(), "");
        assert_eq!(inspectors.faults, 1);
    }
}
