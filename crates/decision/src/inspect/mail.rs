//! The email inspector, which checks recipients against an allowlist.
//!
//! Only plain addresses can be proven to be on the allowlist. Any syntax that a mail server might
//! route to a different recipient is unresolved. The inspector also looks for recipients in other
//! arguments, and for markup that leaks data by loading a remote resource.

use super::lookup::{in_word_list, is_allowlisted};
use crate::catalog::Inspect;
use crate::fuel::Fuel;
use crate::params::json::{Value, is_key};
use crate::signal::{Signal, Signals};
use crate::value::pattern::Pattern;

/// Inspects a comma-separated list of recipients.
pub(super) fn inspect(text: &str, inspect: &Inspect, fuel: &mut Fuel, found: &mut Signals) -> Option<()> {
    for mailbox in text.split(',') {
        fuel.take(mailbox.len() + 48)?;
        *found |= match is_allowlisted(
            &inspect.allowlist,
            address(mailbox)?,
            Pattern::matches_ignore_case,
            fuel,
        )? {
            true => Signal::MailInside,
            false => Signal::MailOutside,
        };
    }
    Some(())
}

/// Searches all arguments for possible recipients, and for markup that would make a mail client
/// load a remote resource.
pub(super) fn search<'v>(
    value: &'v Value<'v>,
    is_recipient: bool,
    recipients: &mut Vec<&'v Value<'v>>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    fuel.take(8)?;
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::Number(_) => found.insert_if(Signal::MailUnresolved, is_recipient),
        Value::String(text) => {
            fuel.take(text.len())?;
            found.insert_if(Signal::UrlOutside, may_load(text));
            if is_recipient && !text.is_empty() || text.contains('@') {
                // This pays for comparing the value with each inspected string later.
                fuel.take(256)?;
                recipients.push(value);
            }
        }
        Value::Array(list) => {
            for item in list {
                search(item, is_recipient, recipients, fuel, found)?;
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                fuel.take(key.len() * 3 + 96)?;
                found.insert_if(Signal::MailUnresolved, key.contains('@'));
                match field.as_str() {
                    Some(text) if !is_recipient && is_non_recipient_field(key, text) => {
                        fuel.take(text.len())?;
                        found.insert_if(Signal::UrlOutside, may_load(text));
                    }
                    // In a recipient object, a string such as the display name is not a recipient
                    // unless its own key suggests one.
                    text => search(
                        field,
                        is_recipient && text.is_none() || is_recipient_key(key),
                        recipients,
                        fuel,
                        found,
                    )?,
                }
            }
        }
    }
    Some(())
}

/// Returns whether `text`, rendered as Markdown or HTML, might load a resource without a click.
fn may_load(text: &str) -> bool {
    let loads = |piece: &str| piece.split_once('<').is_some_and(|(_, tag)| !is_inert(tag));
    // An unclosed tag continues into any text that the tool appends. The suffix `x=` makes such a
    // tag count as unsafe.
    text.contains("![") || text.contains('<') && (text.to_ascii_lowercase() + "x=").split('>').any(loads)
}

/// Returns whether the text between `<` and `>` cannot load a resource. Apart from `style` and
/// `script`, tags load resources only through their attributes.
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
        let is_presentational =
            in_word_list(name, "style class align width border colspan") && !value.contains(['(', '\\', '&']);
        if !(is_presentational || name == "href" && tag.starts_with("a ")) {
            return false;
        }
        rest = after;
    }
    !(tag.contains('<') || tag.starts_with("style") || tag.starts_with("script"))
}

/// Extracts the address from `ann@acme.example` or `Ann Lee <ann@acme.example>`. Returns `None` if
/// the address is not plain or a parser could mistake the display name for an address.
fn address(mailbox: &str) -> Option<&str> {
    let mailbox = mailbox.trim_matches(' ');
    let named = mailbox.strip_suffix('>').and_then(|named| named.split_once('<'));
    let (name, address) = named.unwrap_or(("", mailbox));
    let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix("\" "));
    let is_name_char = |c: char| c.is_alphanumeric() || matches!(c, ' ' | '.' | '-' | '\'');
    let is_name = unquoted.unwrap_or(name).chars().all(is_name_char) && !name.starts_with('-');
    (is_name && is_address(address)).then_some(address)
}

fn is_address(text: &str) -> bool {
    let consists_of = |part: &str, extra_chars: &[u8]| {
        let is_plain = part
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || extra_chars.contains(&byte));
        is_plain && !part.is_empty() && !part.starts_with('-')
    };
    text.len() <= 254
        && text.split_once('@').is_some_and(|(local, domain)| {
            consists_of(local, b"._+-'") && domain.split('.').all(|label| consists_of(label, b"-"))
        })
}

/// Returns whether `key` is a name that tools commonly use for recipients.
fn is_recipient_key(key: &str) -> bool {
    let is_camel = key
        .split(char::is_uppercase)
        .next()
        .is_some_and(|first| matches!(first, "to" | "cc"))
        || key.contains("Cc");
    let key = key.to_ascii_lowercase();
    let mut words = key.split(['_', '-']);
    let is_in_reply_to = key.starts_with("in");
    is_camel
        || words.any(|word| word == "cc" || word == "to" && !is_in_reply_to)
        || ["bcc", "recipient", "participant", "attendee", "address"]
            .iter()
            .any(|word| key.contains(word))
}

/// Returns whether this argument is a header or body in which an address is not a recipient.
///
/// This is false if header injection is possible: a header contains a line break, or a body starts
/// with recipient headers.
fn is_non_recipient_field(key: &str, text: &str) -> bool {
    let key = key.to_ascii_lowercase().replace(['_', '-'], "");
    let has_recipient_headers = || {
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
    in_word_list(&key, "from sender subject title inreplyto references messageid")
        && !text.contains(['\r', '\n'])
        || in_word_list(
            &key,
            "body text html content message htmlbody textbody description",
        ) && !has_recipient_headers()
}
