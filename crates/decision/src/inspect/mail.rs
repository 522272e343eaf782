//! Who gets a mail. Whatever a mail server might route elsewhere is unresolved.

use super::lookup::{among, is_known};
use crate::catalogue::Inspect;
use crate::fuel::Fuel;
use crate::params::json::{Value, is_key};
use crate::signal::{Signal, Signals};
use crate::value::pattern::Pattern;

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    for mailbox in text.split(',') {
        steps.take(mailbox.len() + 48)?;
        *found |= match is_known(
            &inspect.allowlist,
            address(mailbox)?,
            Pattern::matches_any_case,
            steps,
        )? {
            true => Signal::MailInside,
            false => Signal::MailOutside,
        };
    }
    Some(())
}

/// Looks through all arguments for what the tool may take for recipients, and for what a reader's program would load.
pub(super) fn search<'v>(
    value: &'v Value<'v>,
    is_recipient: bool,
    recipients: &mut Vec<&'v Value<'v>>,
    steps: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    steps.take(8)?;
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::Number(_) => found.note(Signal::MailUnresolved, is_recipient),
        Value::String(text) => {
            steps.take(text.len())?;
            found.note(Signal::UrlOutside, may_load(text));
            if is_recipient && !text.is_empty() || text.contains('@') {
                // It is compared with each string that is inspected.
                steps.take(256)?;
                recipients.push(value);
            }
        }
        Value::Array(list) => {
            for item in list {
                search(item, is_recipient, recipients, steps, found)?;
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                steps.take(key.len() * 3 + 96)?;
                found.note(Signal::MailUnresolved, key.contains('@'));
                match field.as_str() {
                    Some(text) if !is_recipient && only_mentions(key, text) => {
                        steps.take(text.len())?;
                        found.note(Signal::UrlOutside, may_load(text));
                    }
                    // Beside an address stands its owner's name.
                    text => search(
                        field,
                        is_recipient && text.is_none() || names_recipients(key),
                        recipients,
                        steps,
                        found,
                    )?,
                }
            }
        }
    }
    Some(())
}

/// Says whether a text, shown as Markdown or HTML, may fetch something without a click.
fn may_load(text: &str) -> bool {
    let loads = |piece: &str| piece.split_once('<').is_some_and(|(_, tag)| !is_inert(tag));
    // A tag that is left open goes on in whatever the tool puts behind it.
    text.contains("![") || text.contains('<') && (text.to_ascii_lowercase() + "x=").split('>').any(loads)
}

/// Of what stands between `<` and `>`. Tags load by their attributes, but for two.
fn is_inert(tag: &str) -> bool {
    if tag
        .split('<')
        .all(|name| !name.starts_with(|c: char| c.is_ascii_alphabetic()))
    {
        return true;
    }
    let mut rest = tag;
    while let Some((before, after)) = rest.split_once('=') {
        let Some((value, after)) = after.strip_prefix('"').and_then(|after| after.split_once('"')) else {
            return false;
        };
        let (_, name) = before.rsplit_once(' ').unwrap_or_default();
        let is_look =
            among(name, "style class align width border colspan") && !value.contains(['(', '\\', '&']);
        if !(is_look || name == "href" && tag.starts_with("a ")) {
            return false;
        }
        rest = after;
    }
    !(tag.contains('<') || tag.starts_with("style") || tag.starts_with("script"))
}

/// Of `ann@acme.example` or `Ann Lee <ann@acme.example>`, where no reader can take the name for an address.
fn address(mailbox: &str) -> Option<&str> {
    let mailbox = mailbox.trim_matches(' ');
    let named = mailbox.strip_suffix('>').and_then(|named| named.split_once('<'));
    let (name, address) = named.unwrap_or(("", mailbox));
    let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix("\" "));
    let is_of_name = |c: char| c.is_alphanumeric() || matches!(c, ' ' | '.' | '-' | '\'');
    let is_name = unquoted.unwrap_or(name).chars().all(is_of_name) && !name.starts_with('-');
    (is_name && is_address(address)).then_some(address)
}

fn is_address(text: &str) -> bool {
    let is_of = |part: &str, more: &[u8]| {
        let is_plain = part
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || more.contains(&byte));
        is_plain && !part.is_empty() && !part.starts_with('-')
    };
    text.len() <= 254
        && text.split_once('@').is_some_and(|(local, domain)| {
            is_of(local, b"._+-'") && domain.split('.').all(|label| is_of(label, b"-"))
        })
}

/// Says whether a key is one that tools take recipients from.
fn names_recipients(key: &str) -> bool {
    let is_camel = key
        .split(char::is_uppercase)
        .next()
        .is_some_and(|first| matches!(first, "to" | "cc"))
        || key.contains("Cc");
    let key = key.to_ascii_lowercase();
    let mut words = key.split(['_', '-']);
    let is_of_a_reply = key.starts_with("in");
    is_camel
        || words.any(|word| word == "cc" || word == "to" && !is_of_a_reply)
        || ["bcc", "recipient", "participant", "attendee", "address"]
            .iter()
            .any(|word| key.contains(word))
}

/// Says whether addresses in an argument receive nothing. A line's end in a header begins another.
fn only_mentions(key: &str, text: &str) -> bool {
    let key = key.to_ascii_lowercase().replace(['_', '-'], "");
    let is_raw = || {
        text.lines()
            .take_while(|line| !line.is_empty())
            .flat_map(|line| line.split('\r'))
            .filter_map(|line| line.split_once(':'))
            .any(|(name, _)| {
                ["to", "cc", "bcc", "resent-to", "resent-cc", "resent-bcc"]
                    .iter()
                    .any(|header| is_key(name.trim(), header))
            })
    };
    among(&key, "from sender subject title inreplyto references messageid") && !text.contains(['\r', '\n'])
        || among(
            &key,
            "body text html content message htmlbody textbody description",
        ) && !is_raw()
}
