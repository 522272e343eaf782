//! The email inspector, which checks recipients against an allowlist.
//!
//! Only plain addresses can be proven to be on the allowlist. Any syntax that a mail server might
//! route to a different recipient, such as `ann%evil.example@acme.example`, is reported as
//! `mail.unresolved`, which means that the analysis was inconclusive.
//!
//! Checking the declared recipient arguments is not enough, so `search` examines all arguments for
//! two other ways to leak data. One is a recipient in an argument that the catalog does not
//! declare, such as `bcc`. The other is markup, such as an image, that makes the mail client
//! request a URL.
//!
//! Findings are added to `found` as *signals*, on which policy rules can act. The work is limited
//! by *fuel*, a step counter. The amounts passed to `fuel.take` are rough estimates of the cost.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::params::json::{Value, is_key};
use haltgate_decision::tool_catalog::Inspect;
use haltgate_decision::value::wildcard_pattern::Pattern;
use haltgate_decision::work_limit::Fuel;

use super::Context;
use super::list_lookup::{in_word_list, is_allowlisted, is_alphanumeric_or};

/// The argument names that tools commonly use for the body of an email.
const BODY_KEYS: &str = "body text html content message htmlbody textbody description";

/// Inspects a comma-separated list of recipients. Returns `None` if an address is not plain or the
/// fuel runs out, and the caller then adds `mail.unresolved`.
pub(super) fn inspect(
    text: &str,
    inspect: &Inspect,
    _: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    for mailbox in text.split(',') {
        fuel.take(mailbox.len() + 48)?;
        let address = parse_address(mailbox)?;
        let is_listed = is_allowlisted(&inspect.allowlist, address, Pattern::matches_ignore_case, fuel)?;
        found.insert_if(Signal::MailInside, is_listed);
        found.insert_if(Signal::MailOutside, !is_listed);
    }
    Some(())
}

/// Searches all arguments for possible recipients, and for markup that would make a mail client
/// load a remote resource. `is_recipient` is true if `value` is under a key such as `to` or `cc`.
///
/// Possible recipients are appended to `recipients`. The caller removes those that `inspect` has
/// checked, and reports `mail.unresolved` if any remain. Returns `None` if the fuel runs out.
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
        // A number could be the ID of a contact, whose address is unknown.
        Value::Number(_) => found.insert_if(Signal::MailUnresolved, is_recipient),
        Value::String(text) => {
            // Markup that loads a resource is reported as a URL outside the allowlist.
            fuel.take(text.len())?;
            found.insert_if(Signal::UrlOutside, may_load_resource(text));
            if is_recipient && !text.is_empty() || text.contains('@') {
                // Charge in advance for comparing this value with each inspected string.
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
                let text = field.as_str();
                if let Some(text) = text.filter(|text| !is_recipient && is_non_recipient_field(key, text)) {
                    fuel.take(text.len())?;
                    found.insert_if(Signal::UrlOutside, may_load_resource(text));
                } else {
                    // In a recipient object, a string such as the display name is not a recipient
                    // unless its own key suggests one.
                    let is_recipient = is_recipient && text.is_none() || is_recipient_key(key);
                    search(field, is_recipient, recipients, fuel, found)?;
                }
            }
        }
    }
    Some(())
}

/// Returns whether `text`, rendered as Markdown or HTML, might load a resource without a click.
fn may_load_resource(text: &str) -> bool {
    let loads = |piece: &str| piece.split_once('<').is_some_and(|(_, tag)| !is_inert_tag(tag));
    // An unclosed tag continues into any text that the tool appends. The suffix `x=` makes such a
    // tag count as unsafe.
    text.contains("![") || text.contains('<') && (text.to_ascii_lowercase() + "x=").split('>').any(loads)
}

/// Returns whether the text between `<` and `>` cannot load a resource. Apart from `style` and
/// `script`, tags load resources only through their attributes.
///
/// Every attribute value must be in double quotes, and must either control presentation or be the
/// target of a link. `tag` must be in lowercase.
fn is_inert_tag(tag: &str) -> bool {
    let is_tag_name = |text: &str| text.starts_with(|c: char| c.is_ascii_alphabetic());
    // Text such as `1 < 2` is not a tag.
    if !tag.split('<').any(is_tag_name) {
        return true;
    }
    let mut rest = tag;
    // Check each `name="value"` attribute in turn.
    while let Some((before, after)) = rest.split_once('=') {
        let Some((value, after)) = after.strip_prefix('"').and_then(|after| after.split_once('"')) else {
            return false;
        };
        let (_, name) = before.rsplit_once(' ').unwrap_or_default();
        // `(` could start `url(…)` in CSS, and `\` or `&` could start an escaped form of it.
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
fn parse_address(mailbox: &str) -> Option<&str> {
    let mailbox = mailbox.trim_matches(' ');
    let named = mailbox.strip_suffix('>').and_then(|named| named.split_once('<'));
    let (name, address) = named.unwrap_or(("", mailbox));
    let unquoted = name.strip_circumfix('"', "\" ");
    let is_name_char = |c: char| c.is_alphanumeric() || matches!(c, ' ' | '.' | '-' | '\'');
    let is_name = unquoted.unwrap_or(name).chars().all(is_name_char) && !name.starts_with('-');
    (is_name && is_address(address)).then_some(address)
}

/// Returns whether `text` is a plain `local@domain` address within the SMTP limit of 254 bytes.
fn is_address(text: &str) -> bool {
    let is_valid_part = |part: &str, punctuation: &[u8]| {
        is_alphanumeric_or(part, punctuation) && !part.is_empty() && !part.starts_with('-')
    };
    text.len() <= 254
        && text.split_once('@').is_some_and(|(local, domain)| {
            is_valid_part(local, b"._+-'") && domain.split('.').all(|label| is_valid_part(label, b"-"))
        })
}

/// Returns whether `key` is a name that tools commonly use for recipients.
fn is_recipient_key(key: &str) -> bool {
    let first_camel_case_word = key.split(char::is_uppercase).next();
    let is_camel_case_key = matches!(first_camel_case_word, Some("to" | "cc")) || key.contains("Cc");
    let key = key.to_ascii_lowercase();
    let mut words = key.split(['_', '-']);
    // The word `to` in `in_reply_to` does not indicate a recipient.
    let is_in_reply_to = key.starts_with("in");
    is_camel_case_key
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
    let is_header = in_word_list(&key, "from sender subject title inreplyto references messageid");
    let is_body = in_word_list(&key, BODY_KEYS);
    is_header && !text.contains(['\r', '\n']) || is_body && !has_recipient_headers()
}
