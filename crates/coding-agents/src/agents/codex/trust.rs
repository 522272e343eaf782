//! Computes the entries with which Codex trusts a hook.
//!
//! Codex runs a hook only if the user's `config.toml` has a hash of it, and silently skips it
//! otherwise. The entry is `hooks.state.KEY.trusted_hash`, and its key contains the hook's
//! position.

use std::path::{Path, PathBuf};

use haltgate_connection::agent_connection::variable;
use haltgate_decision::Digest;
use serde_json::{Value, json};
use toml_edit::{DocumentMut, Item, Table};

use super::user_dir;
use crate::agent::SkipReason;
use crate::settings::file_change::FileChange;
use crate::settings::handlers::{Handler, HandlerTest, handlers};
use crate::settings::value_edits::table;
use crate::settings::{
    Level, SettingsError, invalid_file, json, read, repository_root, with_line_endings_of,
};

/// The file name that Codex gives to settings from `-c` options.
pub const OPTIONS_FILE: &str = "/<session-flags>/config.toml";
const DEFAULT_TIMEOUT_SECONDS: u64 = 600;

pub fn config_file() -> PathBuf {
    user_dir().join("config.toml")
}

/// Returns the key of the trust entry for a hook in `file`.
pub fn key(file: &Path, handler: &Handler<'_>) -> String {
    // Codex resolves the symbolic links in CODEX_HOME, but not in the default directory.
    let home = user_dir();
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
    json::merge(&mut normalized, handler.value.clone());
    let mut identity = json!({ "event_name": snake_case(handler.event), "hooks": [normalized] });
    if let Some(matcher) = handler.matcher {
        json::merge(&mut identity, json!({ "matcher": matcher }));
    }
    identity.sort_all_objects();
    format!("sha256:{}", Digest::sha256(identity.to_string().as_bytes()))
}

/// Returns the reason if Codex skips a hook in `file` when it starts in `dir`.
pub fn missing(level: Level, file: &Path, dir: &Path, handler: &Handler<'_>) -> Option<SkipReason> {
    let config = read(&config_file()).unwrap_or_default();
    let entry = entry(&config, file, handler).unwrap_or(&Value::Null);
    let trusts = |dir: &Path| {
        let project = config
            .get("projects")
            .and_then(|projects| projects.get(dir.to_str()?));
        project.is_some_and(|project| json::text(project, "trust_level") == "trusted")
    };
    if json::text(entry, "trusted_hash") != hash(handler) {
        Some(SkipReason {
            problem: "the hook fails open, because Codex has not trusted it and skips it",
            fix: None,
        })
    } else if entry.get("enabled") == Some(&Value::Bool(false)) {
        Some(SkipReason {
            problem: "the hook is disabled in Codex, so tools run unchecked",
            fix: None,
        })
    } else if level == Level::Project && !trusts(dir) && !trusts(repository_root(dir)) {
        Some(SkipReason {
            problem: "Codex skips the hook, because you have not trusted this project",
            fix: Some("trust the project when you start `codex`"),
        })
    } else {
        None
    }
}

/// Makes Codex trust exactly those of Haltgate's hooks that remain after a change. Trust belongs to
/// a position, so this also moves the entries of the user's hooks whose positions have changed.
pub fn edit(hooks: &FileChange, runs_haltgate: HandlerTest) -> Result<FileChange, SettingsError> {
    let mut change = FileChange::read(&config_file())?;
    let text = change.before.clone().unwrap_or_default();
    let mut config: DocumentMut = text.parse().map_err(|error: toml_edit::TomlError| {
        // The library's own text quotes the line, which can contain a secret.
        let before = text
            .get(..error.span().unwrap_or_default().start)
            .unwrap_or_default();
        let line = before.split('\n').count();
        invalid_file(&change.path, &format!("{} on line {line}", error.message()))
    })?;
    let unchanged = config.to_string();
    let parse = |text: &Option<String>| text.as_deref().and_then(json::parse).unwrap_or_default();
    let (before, after) = (parse(&hooks.before), parse(&hooks.after));
    let (own_before, others_before): (Vec<_>, Vec<_>) =
        handlers(&before).into_iter().partition(runs_haltgate);
    let (own_after, others_after): (Vec<_>, Vec<_>) = handlers(&after).into_iter().partition(runs_haltgate);
    let key = |handler: &Handler<'_>| key(&hooks.path, handler);

    let state = table(config.as_table_mut(), "hooks").and_then(|hooks| table(hooks, "state"));
    let state = state.ok_or_else(|| invalid_file(&change.path, &"`hooks.state` is not a table"))?;
    if hooks.has_effect() {
        for handler in &own_before {
            state.remove(&key(handler));
        }
        let moves = others_before
            .iter()
            .zip(&others_after)
            .filter(|(old, new)| old.position != new.position);
        let moves = Vec::from_iter(moves.filter_map(|(old, new)| Some((key(new), state.remove(&key(old))?))));
        for (key, entry) in moves {
            state.insert(&key, entry);
        }
    }
    for handler in &own_after {
        let (key, hash) = (key(handler), hash(handler));
        let field = |name| state.get(&key).and_then(|entry| entry.get(name));
        let is_trusted = field("trusted_hash").and_then(Item::as_str) == Some(&hash);
        if !is_trusted || field("enabled").and_then(Item::as_bool) == Some(false) {
            state.insert(&key, Item::Table(Table::from_iter([("trusted_hash", hash)])));
        }
    }
    let edited = config.to_string();
    if edited != unchanged && (hooks.has_effect() || !own_after.is_empty()) {
        change.after = Some(with_line_endings_of(&text, edited));
    }
    Ok(change)
}

/// Returns the trust entry of a hook from the contents of `config.toml`.
fn entry<'a>(config: &'a Value, file: &Path, handler: &Handler<'_>) -> Option<&'a Value> {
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

    use crate::settings::handlers::handlers;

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
