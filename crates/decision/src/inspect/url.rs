//! URLs: which host is meant. Names are not resolved, and what parsers read differently is unresolved.

use core::net::{Ipv4Addr, Ipv6Addr};

use super::lookup::is_known;
use crate::catalogue::Inspect;
use crate::fuel::Fuel;
use crate::signal::{Signal, Signals};
use crate::value::pattern::Pattern;

/// What is said of a URL that only stands in a text: nobody knows whether it is opened.
const OF_A_MENTION: Signals = Signals::of(&[Signal::UrlPrivate, Signal::UrlMetadata, Signal::UrlCredentials]);

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    steps.take(text.len() + 96)?;
    let (signs, host) = read(text);
    *found |= signs;
    // A tool that splits at blanks would open the second one too.
    let has_more = text.contains(char::is_whitespace);
    found.note(Signal::UrlUnresolved, has_more);
    // Without a scheme it may be taken for a path, or an option.
    let is_plain = !has_more
        && scheme(text).is_some_and(|(scheme, _)| is_http(scheme))
        && !signs.has(Signals::of(&[Signal::UrlUnresolved, Signal::UrlNotHttp]));
    *found |= match is_plain && is_known(&inspect.allowlist, &host, Pattern::matches_any_case, steps)? {
        true => Signal::UrlInside,
        false => Signal::UrlOutside,
    };
    Some(())
}

/// Says whether a string begins as URLs do.
pub(super) fn begins(text: &str) -> bool {
    let text = text.trim_start_matches(|c| c <= ' ');
    // Browsers drop tabs and line ends.
    let starts = |with: &str| {
        text.bytes()
            .filter(|byte| *byte >= b' ')
            .map(|byte| byte.to_ascii_lowercase())
            .take(with.len())
            .eq(with.bytes())
    };
    ["www.", "http:/", "https:/"].into_iter().any(starts)
        || starts("//") && text.contains('.') && !text.contains([' ', '\n'])
        || scheme(text)
            .is_some_and(|(scheme, rest)| rest.starts_with("//") || is_http(scheme) && !rest.starts_with(' '))
}

/// Of a string that is a URL, though no row says so: no host is known for it.
pub(super) fn undeclared(text: &str) -> Signals {
    read(text.split_whitespace().next().unwrap_or(text)).0 | Signal::UrlOutside
}

/// Of a word that a program may take for an address.
pub(super) fn mentioned(word: &str) -> Signals {
    read(word).0 & OF_A_MENTION
}

/// Looks at the URLs somewhere in a text.
pub(super) fn within(text: &str, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    if !text.contains("://") {
        return Some(());
    }
    for rest in text
        .match_indices(':')
        .filter_map(|(at, _)| text.get(at..)?.strip_prefix("://"))
    {
        let ends = |c: char| {
            c <= ' '
                || matches!(
                    c,
                    '/' | '?' | '#' | '\\' | '"' | '\'' | '`' | '<' | '>' | ')' | ',' | ';' | '|'
                )
        };
        let named = rest.split(ends).next().unwrap_or(rest);
        steps.take(named.len() + 48)?;
        *found |= authority(named).0 & OF_A_MENTION;
    }
    Some(())
}

fn scheme(text: &str) -> Option<(&str, &str)> {
    let length = text
        .bytes()
        .take(32)
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        .count();
    let (scheme, rest) = text.split_at_checked(length)?;
    Some((scheme, rest.strip_prefix(':')?)).filter(|_| length > 1)
}

fn begins_with_port(text: &str) -> bool {
    text.split(['/', '?', '#'])
        .next()
        .is_some_and(|port| port.parse::<u16>().is_ok())
}

fn is_http(scheme: &str) -> bool {
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Gives the signs of a URL, and its host. Without a scheme it begins with the host.
fn read(written: &str) -> (Signals, String) {
    let mut found = Signals::NONE;
    // Browsers drop these; others do not.
    let mut text = written.trim_matches(|c| c <= ' ').to_owned();
    if text.bytes().any(|byte| byte.is_ascii_control()) {
        text.retain(|c| !c.is_ascii_control());
    }
    found.note(Signal::UrlUnresolved, text.len() != written.len());
    let (rest, slashes) = match scheme(&text) {
        Some((scheme, rest)) if is_http(scheme) => (rest, "//"),
        Some((_, rest)) if !begins_with_port(rest) => {
            let named = rest.strip_prefix("//").and_then(|rest| rest.split('/').next());
            let signs = named.map_or(Signals::NONE, |named| authority(named).0 & OF_A_MENTION);
            return (found | signs | Signal::UrlNotHttp, String::new());
        }
        Some(_) | None => (text.as_str(), ""),
    };
    let bare = rest.trim_start_matches(['/', '\\']);
    found.note(Signal::UrlUnresolved, rest.strip_suffix(bare) != Some(slashes));
    let named = bare.split(['/', '?', '#']).next().unwrap_or(bare);
    if let Some((for_browsers, _)) = named.split_once('\\') {
        found |= authority(for_browsers).0 | Signal::UrlUnresolved;
    }
    let (signs, host) = authority(named);
    (found | signs, host)
}

/// Reads `user@host:port`.
fn authority(text: &str) -> (Signals, String) {
    let mut found = Signals::NONE;
    let (user, rest) = text.rsplit_once('@').unwrap_or(("", text));
    found.note(Signal::UrlCredentials, rest.len() < text.len());
    let is_of = |part: &str, more: &[u8]| {
        part.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || more.contains(&byte))
    };
    found.note(Signal::UrlUnresolved, !is_of(user, b":._-%"));
    let (host, port) = rest
        .rsplit_once(':')
        .filter(|_| !rest.ends_with(']'))
        .unwrap_or((rest, ""));
    found.note(
        Signal::UrlUnresolved,
        !port.is_empty() && port.parse::<u16>().is_err(),
    );
    if host.len() > 1024 {
        return (found | Signal::UrlUnresolved, String::new());
    }
    if let Some(inner) = host.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')) {
        return match inner.parse() {
            Ok(address) => (found | of_v6(address), format!("[{address}]")),
            Err(_) => (found | Signal::UrlUnresolved, String::new()),
        };
    }
    found.note(Signal::UrlUnresolved, !is_of(host, b"._-"));
    let host = decoded(host.strip_suffix('.').unwrap_or(host));
    if let Some(address) = v4(&host) {
        // As it was written: not every program reads `010` as 8.
        return (found | of_v4(address), host);
    }
    let last = host.rsplit('.').next().unwrap_or_default();
    found.note(
        Signal::UrlUnresolved,
        host.split('.').any(str::is_empty) || last.starts_with(|c: char| c.is_ascii_digit()),
    );
    let is_metadata = matches!(
        host.as_str(),
        "metadata" | "metadata.google.internal" | "metadata.goog" | "instance-data"
    );
    found.note(Signal::UrlMetadata, is_metadata);
    found.note(
        Signal::UrlPrivate,
        is_metadata
            || matches!(
                last,
                "localhost" | "localdomain" | "local" | "internal" | "svc" | "lan"
            ),
    );
    (found, host)
}

/// A host in small letters, with `%31` put in.
fn decoded(host: &str) -> String {
    let mut pieces = host.split('%');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2).unwrap_or((piece, ""));
        plain.push(u8::from_str_radix(digits, 16).map_or('%', char::from));
        plain.push_str(rest);
    }
    plain.make_ascii_lowercase();
    plain
}

/// Reads an address as `inet_aton` does: one to four numbers in any base, of which the last fills what is left.
fn v4(host: &str) -> Option<Ipv4Addr> {
    host.starts_with(|c: char| c.is_ascii_digit()).then_some(())?;
    let number = |part: &str| match part.strip_prefix("0x") {
        Some("") => Some(0),
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => u32::from_str_radix(part, if part.starts_with('0') { 8 } else { 10 }).ok(),
    };
    let numbers: Vec<u32> = host.split('.').take(5).map(number).collect::<Option<_>>()?;
    let (last, leading) = numbers.split_last().filter(|_| numbers.len() <= 4)?;
    let mut bytes = last.to_be_bytes();
    for (byte, number) in bytes.iter_mut().zip(leading) {
        *byte = u8::try_from(*number).ok().filter(|_| *byte == 0)?;
    }
    Some(bytes.into())
}

fn of_v4(address: Ipv4Addr) -> Signals {
    match address.octets() {
        [169, 254, 169, 254]
        | [169, 254, 170, 2 | 23]
        | [100, 100, 100, 200]
        | [168, 63, 129, 16]
        | [192, 0, 0, 192] => Signals::of(&[Signal::UrlPrivate, Signal::UrlMetadata]),
        [0 | 10 | 127 | 224..=255, ..]
        | [100, 64..=127, ..]
        | [169, 254, ..]
        | [172, 16..=31, ..]
        | [192, 168, ..]
        | [198, 18 | 19, ..] => Signal::UrlPrivate.into(),
        _ => Signals::NONE,
    }
}

fn of_v6(address: Ipv6Addr) -> Signals {
    match address.segments() {
        // Those that carry an IPv4 address; `::1` is 0.0.0.1.
        [0, 0, 0, 0, 0 | 0xffff, 0 | 0xffff, high, low]
        | [0x64, 0xff9b, .., high, low]
        | [0x2002, high, low, ..] => of_v4((u32::from(high) << 16 | u32::from(low)).into()),
        [0xfd00, 0xec2, ..] => Signals::of(&[Signal::UrlPrivate, Signal::UrlMetadata]),
        [0xfc00..=0xffff, ..] => Signal::UrlPrivate.into(),
        _ => Signals::NONE,
    }
}
