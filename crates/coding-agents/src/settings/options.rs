//! Reads the command-line options of coding agents and of the commands in their settings.

use std::ffi::{OsStr, OsString};

/// Returns the values of an option, and the index that follows its last occurrence.
pub fn option_values<'a>(
    arguments: &'a [impl AsRef<OsStr>],
    short: Option<&str>,
    long: &str,
) -> (Vec<&'a str>, usize) {
    let arguments = arguments
        .iter()
        .map(|argument| argument.as_ref().to_str().unwrap_or_default());
    let mut arguments = arguments.take_while(|argument| *argument != "--").zip(1..);
    let (mut values, mut end) = (Vec::new(), 0);
    while let Some((argument, next)) = arguments.next() {
        let attached = argument
            .strip_prefix(long)
            .and_then(|rest| rest.strip_prefix('='));
        let found = match attached.or_else(|| argument.strip_prefix(short?)) {
            _ if Some(argument) == short || argument == long => arguments.next(),
            value => value.map(|value| (value.trim_start_matches('='), next)),
        };
        if let Some((value, next)) = found {
            values.push(value);
            end = next;
        }
    }
    (values, end)
}

/// Returns whether `flag` occurs before any `--`.
pub fn has_flag(arguments: &[OsString], flag: &str) -> bool {
    arguments
        .iter()
        .take_while(|word| *word != "--")
        .any(|word| word == flag)
}
