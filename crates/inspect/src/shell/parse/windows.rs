//! Rewrites a script for PowerShell or `cmd.exe` so that the POSIX parser finds its commands.
//!
//! The result is an approximation. It is good enough to find risks, and never gets an assurance.

use crate::shell::syntax::{is_name, is_name_character};

/// The variables that name well-known paths, in lowercase, and their usual values.
const PATHS: [(&str, &str); 12] = [
    ("home", "~"),
    ("userprofile", "~"),
    ("homepath", "~"),
    ("homedrive", "C:"),
    ("systemdrive", "C:"),
    ("systemroot", "C:/Windows"),
    ("windir", "C:/Windows"),
    ("appdata", "~/AppData/Roaming"),
    ("temp", "/tmp"),
    ("tmp", "/tmp"),
    ("pwd", "${PWD}"),
    ("profile", "~/.config/powershell/profile.ps1"),
];

/// The .NET methods that use files, and the equivalent commands.
const METHODS: [(&str, &str); 9] = [
    ("::Delete(", "\nrm -r "),
    (".Delete(", "\nremove-item\n"),
    ("::ReadAllBytes(", "\nget-content "),
    ("::ReadAllLines(", "\nget-content "),
    ("::ReadAllText(", "\nget-content "),
    ("::AppendAllText(", "\nset-content "),
    ("::WriteAllBytes(", "\nset-content "),
    ("::WriteAllLines(", "\nset-content "),
    ("::WriteAllText(", "\nset-content "),
];

/// The starts of commands that a POSIX shell reads differently, and their replacements.
const COMMANDS: [(&str, &str); 5] = [
    ("type ", "get-content "),
    ("return ", "\n"),
    ("del/", "del /"),
    ("rd/", "rd /"),
    ("rmdir/", "rd /"),
];

pub fn from_windows(mut rest: &str) -> String {
    let (mut script, mut quote) = (String::new(), None);
    loop {
        if quote != Some('\'')
            && let Some((name, after)) = variable(rest)
        {
            let name = name.to_ascii_lowercase();
            let assigned = after
                .trim_start_matches(' ')
                .strip_prefix('=')
                .filter(|_| quote.is_none());
            rest = assigned.map_or(after, str::trim_start);
            script += &match (assigned, PATHS.iter().find(|(known, _)| *known == name)) {
                (Some(_), _) if rest.starts_with(['"', '\'', '$']) => format!("{name}="),
                // The right side is a command.
                (Some(_), _) => format!("{name}=$_;"),
                (None, Some((_, path))) => (*path).to_owned(),
                (None, None) => format!("${{{name}}}"),
            };
            continue;
        }
        let starts_command = || {
            matches!(
                script.trim_end_matches([' ', '\t']).chars().next_back(),
                None | Some('\n' | ';' | '&' | '|')
            )
        };
        let rewritten = rewrite(rest, &COMMANDS)
            .filter(|_| starts_command())
            .or_else(|| rewrite(rest, &METHODS));
        if let Some((command, after)) = rewritten.filter(|_| quote.is_none()) {
            script += command;
            rest = after;
            continue;
        }
        let mut characters = rest.chars();
        let Some(c) = characters.next() else { return script };
        rest = characters.as_str();
        match (c, quote) {
            ('\\', _) => script.push('/'),
            ('"' | '\'', _) if quote.is_none_or(|open| open == c) => {
                quote = quote.xor(Some(c));
                script.push(c);
            }
            ('`', None | Some('"')) | ('^', None) => {
                characters = rest.trim_start_matches('\r').chars();
                script.extend(['\\', characters.next().unwrap_or(' ')]);
                rest = characters.as_str();
            }
            (_, Some(_)) => script.push(c),
            ('<', _) if rest.starts_with('#') => rest = rest.split_once("#>").unwrap_or_default().1,
            ('#', _) if script.is_empty() || script.ends_with(char::is_whitespace) => {
                rest = rest.trim_start_matches(|c| c != '\n' && c != '\r');
            }
            ('{' | '}' | '(' | ')' | '\r', _) => script.push('\n'),
            (',', _) => script.push(' '),
            ('@', _) if script.is_empty() || script.ends_with(char::is_whitespace) => {}
            // PowerShell accepts typographic dashes, and `-Name:value`.
            ('-' | '–' | '—', _) if script.ends_with(' ') => {
                let length = rest.find(|c| !is_name_character(c)).unwrap_or(rest.len());
                let (name, after) = rest.split_at_checked(length).unwrap_or_default();
                rest = after;
                if !["argumentlist", "args"]
                    .iter()
                    .any(|list| name.eq_ignore_ascii_case(list))
                {
                    script.extend(["-", name]);
                }
                if let Some(value) = after.strip_prefix(':') {
                    script.push(' ');
                    let switch = variable(value).filter(|(name, _)| {
                        ["true", "false"]
                            .iter()
                            .any(|word| name.eq_ignore_ascii_case(word))
                    });
                    rest = switch.map_or(value, |(_, after)| after);
                }
            }
            _ => script.push(c),
        }
    }
}

/// Looks up the start of `text` regardless of case, and returns its replacement and the rest.
fn rewrite<'t>(text: &'t str, table: &[(&str, &'static str)]) -> Option<(&'static str, &'t str)> {
    table.iter().find_map(|&(pattern, replacement)| {
        let (start, rest) = text.split_at_checked(pattern.len())?;
        start.eq_ignore_ascii_case(pattern).then_some((replacement, rest))
    })
}

/// Splits text that starts with `$name`, `$env:name`, `${name}` or `%name%` into the name and the
/// rest.
fn variable(text: &str) -> Option<(&str, &str)> {
    let mut forms = [("${", "}"), ("$", ""), ("%", "%")].into_iter();
    let (text, end) = forms.find_map(|(start, end)| Some((text.strip_prefix(start)?, end)))?;
    let scoped = text
        .split_at_checked(4)
        .filter(|(scope, _)| scope.eq_ignore_ascii_case("env:"));
    let text = scoped.map_or(text, |(_, text)| text);
    let (name, after) = text.split_at_checked(text.find(|c| !is_name_character(c)).unwrap_or(text.len()))?;
    is_name(name).then_some((name, after.strip_prefix(end)?))
}
