//! Computes the text of an agent's settings with or without Haltgate's hooks.
//!
//! The edits work on syntax trees that include comments and whitespace, so the rest of a file stays
//! as its author wrote it.

use std::fmt::Display;
use std::path::Path;

use jsonc_parser::cst::{CstNode, CstObject};
use serde_json::{Map, Value, json};

use crate::agent::{AgentRef, HookCommand, HookOrigin};
use crate::installed_hooks::{command_of, runs_haltgate};
use crate::settings::file_change::FileChange;
use crate::settings::handlers::{Handler, handlers, runs_other_commands};
use crate::settings::{SettingsError, invalid_file, json};

/// Returns the changes that leave `file` with the hooks of `command`, or with none of Haltgate's.
/// For one agent, it always returns the same files.
pub fn plan(
    agent: AgentRef,
    file: &Path,
    command: Option<&HookCommand>,
) -> Result<Vec<FileChange>, SettingsError> {
    let mut change = FileChange::read(file)?;
    if let Some(plugin) = agent.plugin() {
        if change
            .before
            .as_ref()
            .is_some_and(|text| !text.is_empty() && !text.contains(plugin.title))
        {
            return Err(SettingsError::ForeignPlugin(file.to_owned()));
        }
        change.after = command.map(|command| (plugin.text)(command, HookOrigin::Settings));
        return Ok(vec![change]);
    }
    let hooks = command
        .map(|command| command.hooks(HookOrigin::Settings))
        .unwrap_or_default();
    edit_hooks(agent, &mut change, &hooks)?;
    let trust = agent.edit_trust(&change, runs_haltgate)?;
    Ok(std::iter::once(change).chain(trust).collect())
}

/// Replaces Haltgate's hooks in a JSON file with `wanted`.
fn edit_hooks(
    agent: AgentRef,
    change: &mut FileChange,
    wanted: &Map<String, Value>,
) -> Result<(), SettingsError> {
    let invalid = |reason: &dyn Display| invalid_file(&change.path, reason);
    let text = change.before.as_deref().unwrap_or_default();
    let document = json::document(agent.profile().syntax, text).map_err(|error| invalid(&error))?;
    let root = document
        .object_value_or_create()
        .ok_or_else(|| invalid(&"the file is not a JSON object"))?;
    let wanted_settings = json!({ "hooks": wanted });
    let current = root.to_serde_value().unwrap_or_default();
    if has_same_hooks(&current, &wanted_settings) {
        return Ok(());
    }
    let is_combined = |handler: &&Handler<'_>| runs_haltgate(handler) && runs_other_commands(handler.value);
    if let Some(Handler { event, .. }) = handlers(&current).iter().find(is_combined) {
        return Err(invalid(&format!(
            "a hook for `{event}` runs both Haltgate and another command, which needs a hook of its own"
        )));
    }
    remove_hooks(&root, wanted);
    if let Some(version) = agent.hook_file_version()
        && root.get("version").is_none()
    {
        root.append("version", version.into());
    }
    for (event, entries) in wanted {
        let hooks = root
            .object_value_or_create("hooks")
            .ok_or_else(|| invalid(&"`hooks` is not an object"))?;
        let list = hooks.array_value_or_create(event);
        let list = list.ok_or_else(|| invalid(&format!("`hooks.{event}` is not a list")))?;
        for entry in json::items(Some(entries)) {
            list.append(json::to_syntax(entry));
        }
    }
    let text = document.to_string();
    let settings = json::parse(&text).ok_or_else(|| invalid(&"the change would make the file invalid"))?;
    // The edits use the first of two equal keys, but the agent would use the last.
    if !has_same_hooks(&settings, &wanted_settings) {
        return Err(invalid(&"`hooks` or one of its keys occurs twice"));
    }
    let is_unused = agent
        .hook_file_version()
        .is_some_and(|version| settings == json!({ "version": version }));
    change.after = (!is_unused).then_some(text);
    Ok(())
}

/// Returns whether two settings have the same hooks of Haltgate, whatever their positions.
fn has_same_hooks(first: &Value, second: &Value) -> bool {
    fn own(settings: &Value) -> Vec<(&str, Option<&str>, &Value)> {
        let own = handlers(settings).into_iter().filter(runs_haltgate);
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
            None => command_of(&item.to_serde_value().unwrap_or_default()).is_some(),
        };
        if is_removed {
            item.remove();
        }
        is_emptied &= is_removed;
    }
    is_emptied
}
