//! Computes the entries with which Codex trusts a hook.
//!
//! Codex runs a hook only if the user's `config.toml` has a hash of it, and silently skips it
//! otherwise. The entry is `hooks.state.KEY.trusted_hash`, and its key contains the hook's
//! position.

use std::path::{Path, PathBuf};

use haltgate_decision::Digest;
use serde_json::{Value, json};

use super::installed_hooks::Handler;
use super::user_dir;
use crate::args::CodingAgent;
use crate::command::agent_connection::variable;

/// The file name that Codex gives to settings from `-c` options.
pub const OPTIONS_FILE: &str = "/<session-flags>/config.toml";
const DEFAULT_TIMEOUT_SECONDS: u64 = 600;

pub fn config_file() -> PathBuf {
    user_dir(CodingAgent::Codex).join("config.toml")
}

/// Returns the key of the trust entry for a hook in `file`.
pub fn key(file: &Path, handler: &Handler<'_>) -> String {
    // Codex resolves the symbolic links in CODEX_HOME, but not in the default directory.
    let home = user_dir(CodingAgent::Codex);
    let resolved = || {
        let name = file.strip_prefix(&home).ok()?;
        let existing = home.ancestors().find(|dir| dir.exists())?;
        Some(
            existing
                .canonicalize()
                .ok()?
                .join(home.strip_prefix(existing).ok()?)
                .join(name),
        )
    };
    let file = variable("CODEX_HOME")
        .and_then(|_| resolved())
        .unwrap_or_else(|| file.to_owned());
    let (group, index) = handler.position;
    format!("{}:{}:{group}:{index}", file.display(), snake_case(handler.event))
}

/// Returns the hash with which Codex identifies a command hook.
pub fn hash(handler: &Handler<'_>) -> String {
    let mut normalized = json!({ "async": false, "timeout": DEFAULT_TIMEOUT_SECONDS });
    super::json::merge(&mut normalized, handler.value.clone());
    let mut identity = json!({ "event_name": snake_case(handler.event), "hooks": [normalized] });
    if let Some(matcher) = handler.matcher {
        super::json::merge(&mut identity, json!({ "matcher": matcher }));
    }
    identity.sort_all_objects();
    format!("sha256:{}", Digest::sha256(identity.to_string().as_bytes()))
}

/// Returns the trust entry of a hook from the contents of `config.toml`.
pub fn entry<'a>(config: &'a Value, file: &Path, handler: &Handler<'_>) -> Option<&'a Value> {
    config.pointer("/hooks/state")?.get(key(file, handler))
}

fn snake_case(event: &str) -> String {
    let mut name = String::new();
    for letter in event.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::command::agent_settings::installed_hooks::handlers;

    /// The expected value comes from the `hooks/list` method of Codex 0.177.3.
    #[test]
    fn hash_equals_the_one_that_codex_computes() {
        let command = "/x/haltgate hook codex || exit 2";
        let handler = json!({ "type": "command", "command": command, "timeout": 330, "onFailure": "block" });
        let settings = json!({ "hooks": { "PreToolUse": [{ "hooks": [handler] }] } });
        assert_eq!(
            super::hash(&handlers(&settings)[0]),
            "sha256:289bacf5f429acf9378c68ba996f0b05c54bc117a7c91bdbb26c490d78edc2c0"
        );
    }
}
