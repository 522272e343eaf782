//! The URL inspector, which checks hosts against an allowlist and detects targets of server-side
//! request forgery (SSRF), such as private addresses and cloud metadata services.
//!
//! Host names are not resolved. If different parsers would interpret a URL differently, the tool
//! might contact another host than the one that was checked. Such a URL is reported as
//! `url.unresolved`, which means that the analysis was inconclusive.
//!
//! Findings are reported as *signals*, on which policy rules can act. `UrlInside` and `UrlOutside`
//! say whether the host is on the allowlist. The work is limited by *fuel*, a step counter. The
//! amounts passed to `fuel.take` are rough estimates of the cost.

use core::net::{Ipv4Addr, Ipv6Addr};
use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::tool_catalog::Inspect;
use haltgate_decision::value::wildcard_pattern::Pattern;
use haltgate_decision::work_limit::Fuel;

use super::Context;
use super::list_lookup::{in_word_list, is_allowlisted, is_alphanumeric_or};

/// The signals that are reported for a URL that merely appears in a text and might never be opened.
const MENTION_SIGNALS: Signals =
    Signals::from_slice(&[Signal::UrlPrivate, Signal::UrlMetadata, Signal::UrlCredentials]);

/// The host names of cloud metadata services.
const METADATA_HOSTS: [&str; 6] = [
    "metadata",
    "metadata.tencentyun.com",
    "instance-data.ec2.internal",
    "metadata.google.internal",
    "metadata.goog",
    "instance-data",
];
/// The top-level domains that are used only in private networks.
const PRIVATE_DOMAINS: &str = "localdomain local internal intranet private corp home lan arpa svc default \
    kube-system cluster consul docker";
/// The domains whose names all resolve to the local machine, or to the host of a container.
const LOOPBACK_DOMAINS: &str = "localhost localhost.localdomain localhost4 localhost6 ip6-localhost ip6-loopback \
    localtest.me lvh.me vcap.me lacolhost.com localho.st localhost.direct local.gd \
    host.docker.internal host.containers.internal";
/// The domains whose names resolve to an address that is written in the name.
const WILDCARD_DOMAINS: &str = "nip.io sslip.io xip.io traefik.me backname.io rbndr.us 1u.ms";
/// The start of the names under `.localhost` at which `haltgate console` serves the console. Its
/// port varies, but it rejects requests for any other host name.
const CONSOLE_HOST_PREFIX: &str = "haltgate-console";

/// What is known about the server that a URL names.
#[derive(Default)]
struct Server {
    signals: Signals,
    /// The normalized host. It is empty if it is invalid or the scheme is not HTTP or HTTPS.
    host: String,
    /// The port, if the host may be the local machine.
    local_port: Option<u16>,
}

impl Server {
    /// Returns the signals, with `haltgate.access` if the server is Haltgate itself.
    fn signals_in(&self, context: &Context<'_>) -> Signals {
        let mut found = self.signals;
        let is_protected = |port| context.protected_ports.contains(&port);
        found.insert_if(Signal::HaltgateAccess, self.local_port.is_some_and(is_protected));
        found
    }
}

/// Inspects one URL. Returns `None` if the fuel runs out, and the caller then adds
/// `url.unresolved`.
pub(super) fn inspect(
    text: &str,
    inspect: &Inspect,
    context: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    fuel.take(text.len() + 96)?;
    let server = parse(text);
    *found |= server.signals_in(context) | sign_in_signals(text);
    // A tool that splits its input at whitespace could open a second URL.
    let has_whitespace = text.contains(char::is_whitespace);
    found.insert_if(Signal::UrlUnresolved, has_whitespace);
    for word in text
        .split_whitespace()
        .filter(|word| has_whitespace && word.contains("://"))
    {
        fuel.take(96)?;
        let url = word.trim_matches(|c: char| c.is_ascii_punctuation() && c != ']');
        *found |= address_signals(url, context);
    }
    // Without a scheme, a tool could treat the text as a path or an option.
    let is_inside = !has_whitespace
        && scheme(text).is_some_and(|(scheme, _)| is_http(scheme))
        && !server.signals.has(Signal::UrlUnresolved | Signal::UrlNotHttp)
        && is_allowlisted(
            &inspect.allowlist,
            &server.host,
            Pattern::matches_ignore_case,
            fuel,
        )?;
    found.insert_if(Signal::UrlInside, is_inside);
    found.insert_if(Signal::UrlOutside, !is_inside);
    Some(())
}

/// Returns whether a string starts like a URL.
pub(super) fn looks_like_url(text: &str) -> bool {
    let text = text.trim_start_matches(|c| c <= ' ');
    // Browsers ignore tabs and line breaks in URLs.
    let starts_with = |prefix: &str| {
        text.bytes()
            .filter(|byte| *byte >= b' ')
            .map(|byte| byte.to_ascii_lowercase())
            .take(prefix.len())
            .eq(prefix.bytes())
    };
    ["www.", "http:/", "https:/"].into_iter().any(starts_with)
        || starts_with("//") && text.contains('.') && !text.contains([' ', '\n'])
        || scheme(text)
            .is_some_and(|(scheme, rest)| rest.starts_with("//") || is_http(scheme) && !rest.starts_with(' '))
}

/// Returns the signals of a URL in an argument that is not declared as a URL. No allowlist applies,
/// so they always include `url.outside`.
pub(super) fn undeclared(text: &str, context: &Context<'_>) -> Signals {
    let url = text.split_whitespace().next().unwrap_or(text);
    parse(url).signals_in(context) | sign_in_signals(url) | Signal::UrlOutside
}

/// Returns the signals of an address that a program contacts. The scheme is optional.
pub(super) fn address_signals(word: &str, context: &Context<'_>) -> Signals {
    (parse(word).signals_in(context) & (MENTION_SIGNALS | Signal::HaltgateAccess)) | sign_in_signals(word)
}

/// Returns `haltgate.access` for a page on which the user's browser signs in or confirms an action.
fn sign_in_signals(url: &str) -> Signals {
    let (path, _) = url.split_once('?').unwrap_or((url, ""));
    let mut found = Signals::default();
    found.insert_if(
        Signal::HaltgateAccess,
        path.ends_with("/console/oidc") || path.ends_with("/console/confirm"),
    );
    found
}

/// Inspects the URLs that are embedded in a text. Returns `None` if the fuel runs out.
pub(super) fn scan_embedded(text: &str, fuel: &mut Fuel, found: &mut Signals) -> Option<()> {
    if !text.contains("://") {
        return Some(());
    }
    for (before, authority) in embedded_authorities(text) {
        fuel.take(authority.len() + 48)?;
        let mut signals = parse_authority(authority).signals & MENTION_SIGNALS;
        // A user name alone is a risk only in HTTP, where it can be a token or imitate a host. The
        // password of a local development database does not leave the machine.
        let scheme = before.rsplit(|c: char| !c.is_ascii_alphabetic()).next()?;
        if let Some((user, host)) = authority.rsplit_once('@')
            && !is_http(scheme)
            && (!user.contains(':') || is_localhost(host))
        {
            signals = signals - Signal::UrlCredentials;
        }
        *found |= signals;
    }
    Some(())
}

/// Iterates over the `user@host:port` parts of the URLs in a text, each with the text before `://`.
fn embedded_authorities(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.match_indices("://").filter_map(move |(index, separator)| {
        let rest = text.get(index + separator.len()..)?;
        let ends = |c: char| c <= ' ' || "/?#\\\"'`<>),;|".contains(c);
        Some((text.get(..index)?, rest.split(ends).next()?))
    })
}

/// Returns `url.private_network` if it applies to an address that has these signals. Metadata
/// services and Haltgate have more specific signals.
pub(super) fn private_network(address: &str, signals: Signals) -> Signals {
    let is_other = !signals.has(Signal::UrlMetadata | Signal::HaltgateAccess) && !is_localhost(address);
    let mut found = Signals::NONE;
    found.insert_if(
        Signal::UrlPrivateNetwork,
        signals.has(Signal::UrlPrivate) && is_other,
    );
    found
}

/// Applies [`private_network`] to the URLs in a text. Returns `None` if the fuel runs out.
pub(super) fn embedded_private_network(text: &str, fuel: &mut Fuel) -> Option<Signals> {
    let mut found = Signals::NONE;
    for (_, authority) in embedded_authorities(text) {
        fuel.take(authority.len() + 48)?;
        // The port can be a variable.
        let host = authority.rsplit('@').next()?.split(":$").next()?;
        found |= private_network(host, parse_authority(host).signals);
    }
    Some(found)
}

/// Returns whether an HTTP URL or a host names this machine in a way that all clients agree on.
pub(super) fn is_localhost(address: &str) -> bool {
    let rest = address
        .strip_prefix("http://")
        .or(address.strip_prefix("https://"));
    let authority = rest
        .unwrap_or(address)
        .split(['/', '?'])
        .next()
        .unwrap_or_default();
    let is_port = |text: &str| text.strip_prefix(':').is_some_and(begins_with_port) && !text.contains('#');
    ["localhost", "127.0.0.1", "0.0.0.0", "[::1]"]
        .iter()
        .filter_map(|host| authority.strip_prefix(host))
        .any(|rest| rest.is_empty() || is_port(rest))
}

/// Splits `scheme:rest`. A single letter is a Windows drive and not a scheme.
fn scheme(text: &str) -> Option<(&str, &str)> {
    let length = text
        .bytes()
        .take(32)
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        .count();
    let (scheme, rest) = text.split_at_checked(length)?;
    (length > 1).then_some((scheme, rest.strip_prefix(':')?))
}

fn begins_with_port(text: &str) -> bool {
    text.split(['/', '?', '#'])
        .next()
        .is_some_and(|port| port.parse::<u16>().is_ok())
}

fn is_http(scheme: &str) -> bool {
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Parses a URL. A URL without a scheme is assumed to start with the host.
fn parse(original: &str) -> Server {
    let mut found = Signals::NONE;
    // Browsers remove surrounding whitespace and control characters, but other clients do not.
    let mut text = original.trim_matches(|c| c <= ' ').to_owned();
    text.retain(|c| !c.is_ascii_control());
    found.insert_if(Signal::UrlUnresolved, text.len() != original.len());
    let (rest, expected_slashes) = match scheme(&text) {
        Some((scheme, rest)) if is_http(scheme) => (rest, "//"),
        // In `example.com:8080/x`, the text before the colon is a host and not a scheme.
        Some((_, rest)) if !begins_with_port(rest) => {
            let authority = rest
                .strip_prefix("//")
                .and_then(|rest| rest.split(['/', '?', '#']).next());
            let server = authority.map(parse_authority).unwrap_or_default();
            return Server {
                signals: found | (server.signals & MENTION_SIGNALS) | Signal::UrlNotHttp,
                host: String::new(),
                ..server
            };
        }
        Some(_) | None => (text.as_str(), ""),
    };
    // Browsers accept any number of slashes and backslashes after the scheme, but other clients do
    // not.
    let after_slashes = rest.trim_start_matches(['/', '\\']);
    found.insert_if(
        Signal::UrlUnresolved,
        rest.strip_suffix(after_slashes) != Some(expected_slashes),
    );
    let authority_text = after_slashes
        .split(['/', '?', '#'])
        .next()
        .unwrap_or(after_slashes);
    let mut server = parse_authority(authority_text);
    // Browsers end the host at a backslash, but other clients do not.
    if let Some((browser_authority, _)) = authority_text.split_once('\\') {
        let in_browser = parse_authority(browser_authority);
        found |= in_browser.signals | Signal::UrlUnresolved;
        server.local_port = in_browser.local_port.or(server.local_port);
    }
    // A name without a dot, such as `redis`, can be resolved only in a private network. Without a
    // scheme, such a word is more likely to be something other than a host.
    let is_single_name = !server.host.is_empty()
        && !server.host.starts_with(|c: char| c.is_ascii_digit())
        && is_alphanumeric_or(&server.host, b"_-");
    found.insert_if(Signal::UrlPrivate, is_single_name && !expected_slashes.is_empty());
    server.signals |= found;
    server
}

/// Parses `user@host:port`.
fn parse_authority(text: &str) -> Server {
    let mut found = Signals::NONE;
    let (user, rest) = text.rsplit_once('@').unwrap_or(("", text));
    found.insert_if(Signal::UrlCredentials, rest.len() < text.len());
    found.insert_if(Signal::UrlUnresolved, !is_alphanumeric_or(user, b":._-%"));
    let (host, port) = rest
        .rsplit_once(':')
        .filter(|_| !rest.ends_with(']'))
        .unwrap_or((rest, ""));
    let number = port.parse::<u16>().ok();
    found.insert_if(Signal::UrlUnresolved, !port.is_empty() && number.is_none());
    let (reach, host) = parse_host(host, &mut found).unwrap_or_else(|| {
        found |= Signal::UrlUnresolved;
        (Reach::Public, String::new())
    });
    found.insert_if(Signal::UrlPrivate, reach != Reach::Public);
    found.insert_if(Signal::UrlMetadata, reach == Reach::Metadata);
    let is_console = host.starts_with(CONSOLE_HOST_PREFIX) && host.ends_with(".localhost");
    found.insert_if(Signal::HaltgateAccess, is_console);
    Server {
        signals: found,
        // Many clients connect to the local machine if the host is omitted.
        local_port: number.filter(|_| reach == Reach::Loopback || host.is_empty()),
        host,
    }
}

/// The part of the network in which a host is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Public,
    Private,
    Loopback,
    /// The instance metadata service of a cloud provider.
    Metadata,
}

/// Classifies and normalizes a host. Returns `None` if it is invalid.
fn parse_host(host: &str, found: &mut Signals) -> Option<(Reach, String)> {
    (host.len() <= 1024).then_some(())?;
    if let Some(inner) = host.strip_circumfix('[', ']') {
        // A zone, as in `[fe80::1%25eth0]`, selects a network interface.
        found.insert_if(Signal::UrlUnresolved, inner.contains('%'));
        let address = inner.split('%').next()?.parse().ok()?;
        return Some((ipv6_reach(address), format!("[{address}]")));
    }
    found.insert_if(Signal::UrlUnresolved, !is_alphanumeric_or(host, b"._-"));
    let mut host = normalize_host(host);
    if host.ends_with('.') {
        host.pop();
    }
    if let Some(address) = parse_ipv4(&host) {
        // Return the host in its original notation, because not every program parses `010` as
        // octal.
        return Some((ipv4_reach(address), host));
    }
    let top_level = host.rsplit('.').next()?;
    let has_empty_label = host.split('.').any(str::is_empty);
    // No top-level domain starts with a digit, so this could be an IP address in an unknown
    // notation.
    let looks_numeric = top_level.starts_with(|c: char| c.is_ascii_digit());
    found.insert_if(Signal::UrlUnresolved, has_empty_label || looks_numeric);
    let reach = if METADATA_HOSTS.contains(&host.as_str()) {
        Reach::Metadata
    } else if subdomain(&host, LOOPBACK_DOMAINS).is_some() {
        Reach::Loopback
    } else if let Some(name) = subdomain(&host, WILDCARD_DOMAINS) {
        // These services accept many notations, so assume the worst of an unknown one.
        embedded_address(name).map_or(Reach::Loopback, ipv4_reach)
    } else if in_word_list(top_level, PRIVATE_DOMAINS) {
        Reach::Private
    } else {
        Reach::Public
    };
    Some((reach, host))
}

/// If `host` is in one of the space-separated `domains`, returns the part before that domain.
fn subdomain<'h>(host: &'h str, domains: &str) -> Option<&'h str> {
    let mut prefixes = domains.split(' ').filter_map(|domain| host.strip_suffix(domain));
    prefixes.find(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Returns the address at the end of a name such as `app.10.0.0.1.`, `app-10-0-0-1.` or `0a000001.`.
fn embedded_address(name: &str) -> Option<Ipv4Addr> {
    let labels: Vec<_> = name.split_terminator(['.', '-']).collect();
    match labels.as_slice() {
        [.., hex] if hex.len() == 8 => u32::from_str_radix(hex, 16).ok().map(Ipv4Addr::from),
        [.., a, b, c, d] => format!("{a}.{b}.{c}.{d}").parse().ok(),
        _ => None,
    }
}

/// Percent-decodes a host and converts it to lowercase.
fn normalize_host(host: &str) -> String {
    let mut pieces = host.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2).unwrap_or((piece, ""));
        decoded.push(u8::from_str_radix(digits, 16).map_or('%', char::from));
        decoded.push_str(rest);
    }
    decoded.make_ascii_lowercase();
    decoded
}

/// Parses an IPv4 address as `inet_aton` does: one to four decimal, octal or hexadecimal numbers,
/// of which the last fills the remaining bytes. For example, `127.1`, `0x7f.1` and `2130706433` all
/// mean 127.0.0.1.
fn parse_ipv4(host: &str) -> Option<Ipv4Addr> {
    host.starts_with(|c: char| c.is_ascii_digit()).then_some(())?;
    let number = |part: &str| match part.strip_prefix("0x") {
        Some("") => Some(0),
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => u32::from_str_radix(part, if part.starts_with('0') { 8 } else { 10 }).ok(),
    };
    let numbers: Vec<u32> = host.split('.').take(5).map(number).collect::<Option<_>>()?;
    let (last, leading) = numbers.split_last().filter(|_| numbers.len() <= 4)?;
    let mut bytes = last.to_be_bytes();
    // Each leading number takes one byte, which the last number must have left unused.
    for (byte, number) in bytes.iter_mut().zip(leading) {
        *byte = u8::try_from(*number).ok().filter(|_| *byte == 0)?;
    }
    Some(bytes.into())
}

fn ipv4_reach(address: Ipv4Addr) -> Reach {
    match address.octets() {
        // The addresses of cloud metadata services.
        [169, 254, 169, 254]
        | [169, 254, 170, 2 | 23]
        | [100, 100, 100, 200]
        | [168, 63, 129, 16]
        | [192, 0, 0, 192] => Reach::Metadata,
        // A connection to the unspecified address also reaches the local machine.
        [0 | 127, ..] => Reach::Loopback,
        // The private, multicast, reserved, carrier-grade NAT, link-local and benchmarking ranges.
        [10 | 224..=255, ..]
        | [100, 64..=127, ..]
        | [169, 254, ..]
        | [172, 16..=31, ..]
        | [192, 168, ..]
        | [198, 18 | 19, ..] => Reach::Private,
        _ => Reach::Public,
    }
}

fn ipv6_reach(address: Ipv6Addr) -> Reach {
    match address.segments() {
        // These ranges embed an IPv4 address. `::1` is treated as 0.0.0.1, which is local.
        [0, 0, 0, 0, 0 | 0xffff, 0 | 0xffff, high, low]
        | [0x64, 0xff9b, .., high, low]
        | [0x2002, high, low, ..] => ipv4_reach((u32::from(high) << 16 | u32::from(low)).into()),
        // The metadata services of AWS and Google Cloud.
        [0xfd00, 0xec2, ..] | [0xfd20, 0xce, .., 0x254] => Reach::Metadata,
        // The unique local, link-local and multicast ranges.
        [0xfc00..=0xffff, ..] => Reach::Private,
        _ => Reach::Public,
    }
}
