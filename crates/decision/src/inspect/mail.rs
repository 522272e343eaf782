//! Recipients: one bare address a string. Whatever a mail server might route elsewhere is unresolved.

use super::lists::{is_key, is_known};
use crate::catalogue::Inspect;
use crate::pattern::Pattern;
use crate::signal::{Signal, Signals};
use crate::steps::Steps;

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Steps, found: &mut Signals) -> Option<()> {
    is_address(text).then_some(())?;
    *found |= match is_known(&inspect.known, text, Pattern::matches_any_case, steps)? {
        true => Signal::MailInside,
        false => Signal::MailOutside,
    };
    Some(())
}

pub(super) fn is_address(text: &str) -> bool {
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
pub(super) fn names_recipients(key: &str) -> bool {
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

/// Says whether a key names whom the mail is from: that address receives nothing.
pub(super) fn names_sender(key: &str) -> bool {
    is_key(key, "from") || is_key(key, "sender")
}
