//! Changes the definition of an MCP server in a JSON or TOML file, and keeps the rest of its text.

use jsonc_parser::cst::{CstInputValue, CstObject, CstRootNode};
use serde_json::Value;
use toml_edit::{Array, DocumentMut, Item, TableLike};

use crate::mcp_servers::ProxyCommand;
use crate::settings::file_change::FileChange;
use crate::settings::json::{self, Syntax};
use crate::settings::mcp::{Location, command_words};
use crate::settings::{SettingsError, invalid_file, is_same_file, is_toml, parse, with_line_endings_of};

/// Adds a change that wraps the server at `location` in `proxy`, replacing any earlier proxy. An
/// empty `proxy` unwraps the server. Returns whether the server exists.
pub fn set_proxy(
    changes: &mut Vec<FileChange>,
    location: &Location,
    proxy: &[String],
) -> Result<bool, SettingsError> {
    let Location { file, keys } = location;
    if !changes.iter().any(|change| is_same_file(&change.path, file)) {
        changes.push(FileChange::read(file)?);
    }
    let Some(change) = changes.iter_mut().find(|change| is_same_file(&change.path, file)) else {
        return Ok(false);
    };
    let Some(text) = change.after.as_deref() else {
        return Ok(false);
    };
    let settings = parse(file, text).ok_or_else(|| invalid_file(file, &"the file has a syntax error"))?;
    let Some(old) = json::nested(&settings, keys) else {
        return Ok(false);
    };
    let edited = replace_proxy(location, text, &command_words(old), proxy);
    let problem = format!("`{}` has a repeated key or an invalid value", keys.join("."));
    change.after = Some(edited.ok_or_else(|| invalid_file(file, &problem))?);
    Ok(true)
}

/// Returns `text` with `proxy` at the start of the command `old`.
fn replace_proxy(location: &Location, text: &str, old: &[&str], proxy: &[String]) -> Option<String> {
    let Location { file, keys } = location;
    let server = ProxyCommand::parse(old).map_or(old, |command| command.server);
    let new = Vec::from_iter(proxy.iter().map(String::as_str).chain(server.iter().copied()));
    if new == old {
        return Some(text.to_owned());
    }
    // The server's own arguments are not rewritten, so they keep their comments and quotes.
    let (start, kept) = (new.get(..=proxy.len())?, server.len().checked_sub(1)?);
    let edited = match is_toml(file) {
        true => edit_toml(text, keys, start, kept)?,
        false => edit_json(text, keys, start, kept)?,
    };
    (command_words(&read_back(location, &edited)?) == new).then_some(edited)
}

/// Returns the definition that the agent would read after an edit. If a key is repeated, the edit
/// changes its first occurrence, but the agent uses the last.
fn read_back(location: &Location, text: &str) -> Option<Value> {
    json::nested(&parse(&location.file, text)?, &location.keys).cloned()
}

/// Replaces the beginning of a command with `start`, and keeps its last `kept` words.
fn edit_json(text: &str, keys: &[String], start: &[&str], kept: usize) -> Option<String> {
    let string = |word: &str| CstInputValue::String(word.to_owned());
    let (document, server) = json_object(text, keys)?;
    let (list, added) = match server.array_value("command") {
        Some(list) => (list, start),
        None => {
            let (program, arguments) = start.split_first()?;
            server.get("command")?.set_value(string(program));
            (server.array_value_or_create("args")?, arguments)
        }
    };
    for word in list.elements().into_iter().rev().skip(kept) {
        word.remove();
    }
    for (index, word) in added.iter().enumerate() {
        list.insert(index, string(word));
    }
    Some(document.to_string())
}

/// Works like [`edit_json`].
fn edit_toml(text: &str, keys: &[String], start: &[&str], kept: usize) -> Option<String> {
    let mut document: DocumentMut = text.parse().ok()?;
    let server = toml_table(&mut document, keys)?;
    let (program, added) = start.split_first()?;
    let command = server.get_mut("command")?.as_value_mut()?;
    let comments = command.decor().clone();
    *command = (*program).into();
    *command.decor_mut() = comments;
    let list = server
        .entry("args")
        .or_insert(Item::Value(Array::new().into()))
        .as_array_mut()?;
    while list.len() > kept {
        list.remove(0);
    }
    for (index, word) in added.iter().enumerate() {
        list.insert(index, *word);
    }
    Some(with_line_endings_of(text, document.to_string()))
}

fn json_object(text: &str, keys: &[String]) -> Option<(CstRootNode, CstObject)> {
    let document = json::document(Syntax::CommentsAndTrailingCommas, text).ok()?;
    let object = keys
        .iter()
        .try_fold(document.object_value()?, |object, key| object.object_value(key))?;
    Some((document, object))
}

fn toml_table<'a>(document: &'a mut DocumentMut, keys: &[String]) -> Option<&'a mut dyn TableLike> {
    let mut table: &mut dyn TableLike = document.as_table_mut();
    for key in keys {
        table = table.get_mut(key)?.as_table_like_mut()?;
    }
    Some(table)
}
