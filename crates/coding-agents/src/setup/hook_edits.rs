//! Computes the text of an agent's settings with or without Haltgate's hooks.
//!
//! The edits work on syntax trees that include comments and whitespace, so the rest of a file stays
//! as its author wrote it.

use std::fmt::Display;
use std::path::Path;

use jsonc_parser::cst::{CstInputValue, CstNode, CstObject};
use serde_json::{Map, Value, json};
use toml_edit::{DocumentMut, Item, Table, TableLike};

use super::file_change::FileChange;
use crate::args::{CodingAgent, HookOrigin};
use crate::command::agent_settings::hook_command::{HookCommand, runs_other_commands};
use crate::command::agent_settings::installed_hooks::{Handler, edit_command, handlers};
use crate::command::agent_settings::{codex_trust, json};
use crate::error::{CliError, file_error};

/// The text by which the generated OpenCode plugin is recognized, even if it has been altered.
const PLUGIN_TITLE: &str = "The Haltgate plugin for OpenCode.";

/// Returns the changes that leave `file` with the hooks of `command`, or with none of Haltgate's.
/// For one agent, it always returns the same files in the same order.
pub fn plan(
    agent: CodingAgent,
    file: &Path,
    command: Option<&HookCommand>,
) -> Result<Vec<FileChange>, CliError> {
    let mut change = FileChange::read(file)?;
    if agent == CodingAgent::OpenCode {
        if change
            .before
            .as_ref()
            .is_some_and(|text| !text.is_empty() && !text.contains(PLUGIN_TITLE))
        {
            let error = file_error(file)("the file is not Haltgate's plugin");
            return Err(error.with_hint("nothing was changed; rename the file, and try again"));
        }
        change.after = command.map(|command| command.plugin(HookOrigin::Settings));
        return Ok(vec![change]);
    }
    let hooks = command
        .map(|command| command.hooks(HookOrigin::Settings))
        .unwrap_or_default();
    edit_hooks(agent, &mut change, &hooks)?;
    if agent != CodingAgent::Codex {
        return Ok(vec![change]);
    }
    let trust = edit_codex_trust(&change)?;
    Ok(vec![change, trust])
}

/// Replaces Haltgate's hooks in a JSON file with `wanted`.
fn edit_hooks(
    agent: CodingAgent,
    change: &mut FileChange,
    wanted: &Map<String, Value>,
) -> Result<(), CliError> {
    let invalid = |reason: &dyn Display| invalid_file(&change.path, reason);
    let text = change.before.as_deref().unwrap_or_default();
    let document = json::document(agent, text).map_err(|error| invalid(&error))?;
    let root = document
        .object_value_or_create()
        .ok_or_else(|| invalid(&"the file is not a JSON object"))?;
    let wanted_settings = json!({ "hooks": wanted });
    let current = root.to_serde_value().unwrap_or_default();
    if has_same_hooks(&current, &wanted_settings) {
        return Ok(());
    }
    let is_combined = |handler: &&Handler<'_>| handler.runs_haltgate() && runs_other_commands(handler.value);
    if let Some(Handler { event, .. }) = handlers(&current).iter().find(is_combined) {
        return Err(invalid(&format!(
            "a hook for `{event}` runs both Haltgate and another command, which needs a hook of its own"
        )));
    }
    remove_hooks(&root, wanted);
    if agent == CodingAgent::Copilot && root.get("version").is_none() {
        root.append("version", 1_u32.into());
    }
    for (event, entries) in wanted {
        let hooks = root
            .object_value_or_create("hooks")
            .ok_or_else(|| invalid(&"`hooks` is not an object"))?;
        let list = hooks.array_value_or_create(event);
        let list = list.ok_or_else(|| invalid(&format!("`hooks.{event}` is not a list")))?;
        for entry in json::items(Some(entries)) {
            list.append(to_syntax(entry));
        }
    }
    let text = document.to_string();
    let settings = json::parse(&text).ok_or_else(|| invalid(&"the change would make the file invalid"))?;
    // The edits use the first of two equal keys, but the agent would use the last.
    if !has_same_hooks(&settings, &wanted_settings) {
        return Err(invalid(&"`hooks` or one of its keys occurs twice"));
    }
    let is_unused = agent == CodingAgent::Copilot && settings == json!({ "version": 1 });
    change.after = (!is_unused).then_some(text);
    Ok(())
}

/// Returns whether two settings have the same hooks of Haltgate, whatever their positions.
fn has_same_hooks(first: &Value, second: &Value) -> bool {
    fn own(settings: &Value) -> Vec<(&str, Option<&str>, &Value)> {
        let own = handlers(settings).into_iter().filter(Handler::runs_haltgate);
        let mut own = Vec::from_iter(own.map(|handler| (handler.event, handler.matcher, handler.value)));
        own.sort_by_key(|(event, ..)| *event);
        own
    }
    own(first) == own(second)
}

/// Removes Haltgate's hooks, and the lists and objects that this empties unless `wanted` needs them.
fn remove_hooks(root: &CstObject, wanted: &Map<String, Value>) {
    let Some(hooks) = root.object_value("hooks") else {
        return;
    };
    let mut has_removed_event = false;
    for event in hooks.properties() {
        let is_emptied = event
            .array_value()
            .is_some_and(|list| remove_from_list(list.elements()));
        if is_emptied && !wanted.contains_key(&event.decoded_name().unwrap_or_default()) {
            event.remove();
            has_removed_event = true;
        }
    }
    let has_comment = hooks.children().iter().any(CstNode::is_comment);
    if has_removed_event
        && wanted.is_empty()
        && hooks.properties().is_empty()
        && !has_comment
        && let Some(property) = root.get("hooks")
    {
        property.remove();
    }
}

/// Removes Haltgate's hooks from a list of hooks or groups. Returns whether that emptied the list.
fn remove_from_list(items: Vec<CstNode>) -> bool {
    let mut is_emptied = !items.is_empty();
    for item in items {
        let is_removed = match item.as_object().and_then(|group| group.array_value("hooks")) {
            Some(members) => remove_from_list(members.elements()),
            None => HookCommand::from_handler(&item.to_serde_value().unwrap_or_default()).is_some(),
        };
        if is_removed {
            item.remove();
        }
        is_emptied &= is_removed;
    }
    is_emptied
}

fn to_syntax(value: &Value) -> CstInputValue {
    match value {
        Value::Null => CstInputValue::Null,
        Value::Bool(value) => CstInputValue::Bool(*value),
        Value::Number(number) => CstInputValue::Number(number.to_string()),
        Value::String(text) => CstInputValue::String(text.clone()),
        Value::Array(items) => CstInputValue::Array(items.iter().map(to_syntax).collect()),
        Value::Object(fields) => CstInputValue::Object(
            fields
                .iter()
                .map(|(name, value)| (name.clone(), to_syntax(value)))
                .collect(),
        ),
    }
}

/// Makes Codex trust exactly those of Haltgate's hooks that remain after a change. Trust belongs to
/// a position, so this also moves the entries of the user's hooks whose positions have changed.
fn edit_codex_trust(hooks: &FileChange) -> Result<FileChange, CliError> {
    let mut change = FileChange::read(&codex_trust::config_file())?;
    let text = change.before.clone().unwrap_or_default();
    let mut config: DocumentMut = text.parse().map_err(|error| invalid_file(&change.path, &error))?;
    let unchanged = config.to_string();
    let parse = |text: &Option<String>| text.as_deref().and_then(json::parse).unwrap_or_default();
    let (before, after) = (parse(&hooks.before), parse(&hooks.after));
    let (own_before, others_before): (Vec<_>, Vec<_>) =
        handlers(&before).into_iter().partition(Handler::runs_haltgate);
    let (own_after, others_after): (Vec<_>, Vec<_>) =
        handlers(&after).into_iter().partition(Handler::runs_haltgate);
    let key = |handler: &Handler<'_>| codex_trust::key(&hooks.path, handler);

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
        let (key, hash) = (key(handler), codex_trust::hash(handler));
        let field = |name| state.get(&key).and_then(|entry| entry.get(name));
        let is_trusted = field("trusted_hash").and_then(Item::as_str) == Some(&hash);
        if !is_trusted || field("enabled").and_then(Item::as_bool) == Some(false) {
            state.insert(&key, Item::Table(Table::from_iter([("trusted_hash", hash)])));
        }
    }
    let edited = config.to_string();
    if edited != unchanged && (hooks.has_effect() || !own_after.is_empty()) {
        // The TOML library ends every line with a line feed.
        let has_carriage_returns = text.contains("\r\n");
        change.after = Some(match has_carriage_returns {
            true => edited.replace("\r\n", "\n").replace('\n', "\r\n"),
            false => edited,
        });
    }
    Ok(change)
}

/// Returns a subtable. If it is missing, it is added, but it has no header of its own.
fn table<'a>(parent: &'a mut dyn TableLike, name: &str) -> Option<&'a mut dyn TableLike> {
    if !parent.contains_key(name) {
        let mut table = Table::new();
        table.set_implicit(true);
        parent.insert(name, Item::Table(table));
    }
    parent.get_mut(name)?.as_table_like_mut()
}

fn invalid_file(path: &Path, reason: &dyn Display) -> CliError {
    let hint = format!(
        "nothing was changed; correct the file with `{}`, and try again",
        edit_command(path)
    );
    file_error(path)(reason).with_hint(hint)
}
