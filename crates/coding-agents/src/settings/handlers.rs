//! Reads and writes the entries in the `hooks` object of a settings file.

use std::time::Duration;

use serde_json::{Value, json};

use super::json;

const STATUS_MESSAGE: &str =
    "Haltgate is checking this call. If it waits, an approver must answer in `haltgate approvals watch`";

/// A hook of any program in a settings file.
pub struct Handler<'a> {
    pub event: &'a str,
    /// The index of its group in the event's list, and its index in that group.
    pub position: (usize, usize),
    pub matcher: Option<&'a str>,
    pub value: &'a Value,
}

/// Selects some of the hooks in a file.
pub type HandlerTest = fn(&Handler<'_>) -> bool;

/// Returns all hooks in the contents of a settings file.
pub fn handlers(settings: &Value) -> Vec<Handler<'_>> {
    let mut found = Vec::new();
    for (event, groups) in settings
        .get("hooks")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        for (group_index, group) in json::items(Some(groups)).iter().enumerate() {
            // Copilot CLI lists its hooks without groups.
            let members = group
                .get("hooks")
                .map_or(std::slice::from_ref(group), |list| json::items(Some(list)));
            found.extend(members.iter().enumerate().map(|(index, value)| Handler {
                event,
                position: (group_index, index),
                matcher: group.get("matcher").and_then(Value::as_str),
                value,
            }));
        }
    }
    found
}

/// Returns the shell command of a hook. Copilot CLI calls it `bash`.
pub fn shell_text(handler: &Value) -> &str {
    let command = handler.get("bash").or_else(|| handler.get("command"));
    command.and_then(Value::as_str).unwrap_or_default()
}

/// Returns whether a hook's shell command does more than run one program and set the exit status.
pub fn runs_other_commands(handler: &Value) -> bool {
    let words = shlex::split(shell_text(handler)).unwrap_or_default();
    let is_operator = |word: &&str| word.starts_with(['|', '&', ';']) || word.ends_with(';');
    let rest = Vec::from_iter(
        words
            .iter()
            .map(String::as_str)
            .skip_while(|word| !is_operator(word)),
    );
    !matches!(rest.as_slice(), [] | ["||", "true"] | ["||", "exit", _])
}

/// Returns a group with one command hook, in the layout that most agents use.
pub fn command_group(command: &str, timeout: Duration, must_block: bool) -> Value {
    let mut handler = json!({ "type": "command", "command": command, "timeout": timeout.as_secs() });
    if must_block {
        json::merge(
            &mut handler,
            json!({ "onFailure": "block", "statusMessage": STATUS_MESSAGE }),
        );
    }
    json!({ "hooks": [handler] })
}

/// Returns whether a hook has the field `"onFailure": "block"`.
pub fn has_on_failure_block(handler: &Value) -> bool {
    json::text(handler, "onFailure") == "block"
}
