//! A client's statement that its hooks check its tool calls, so that the proxy need not.
//!
//! It is a suffix of the API key, because the key is the only part of a request that a coding agent
//! obtains from a command, and that command can check whether the hooks are enabled.

const MARKER: &str = "~hooks";

/// Returns the key suffix which states that hooks check all tools other than `exceptions`.
pub fn hook_suffix(exceptions: &[&str]) -> String {
    [[MARKER].as_slice(), exceptions].concat().join("~")
}

/// Splits a credential into the key and, if it has the suffix, the tools that have no hook.
pub fn split(credential: &str) -> (&str, Option<Vec<String>>) {
    match credential.split_once(MARKER) {
        Some((key, rest)) => (key, Some(rest.split('~').skip(1).map(str::to_owned).collect())),
        None => (credential, None),
    }
}
