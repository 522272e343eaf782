//! Changes the command of an MCP server in a JSON or TOML file, and keeps the rest of its text.

use jsonc_parser::cst::CstInputValue;
use toml_edit::{Array, DocumentMut, Item, TableLike};

use crate::mcp_servers::ProxyCommand;
use crate::settings::file_change::FileChange;
use crate::settings::json::{self, Syntax};
use crate::settings::mcp::{Location, command_words};
use crate::settings::{SettingsError, invalid_file, is_same_file, is_toml, parse, with_line_endings_of};

/// Extends `changes` so that the server at `location`, if it still exists, starts with the words
/// `proxy` in place of any earlier proxy. An empty `proxy` unwraps the server. Returns whether the
/// server exists.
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
    let old = json::nested(&settings, keys)
        .map(command_words)
        .unwrap_or_default();
    let server = ProxyCommand::parse(&old).map_or(old.as_slice(), |command| command.server);
    let new = Vec::from_iter(proxy.iter().map(String::as_str).chain(server.iter().copied()));
    if server.is_empty() || new == old {
        return Ok(!server.is_empty());
    }
    // The server's own arguments are not rewritten, so they keep their comments and quotes.
    let kept = server.len() - 1;
    let start = new.get(..=proxy.len()).unwrap_or_default();
    let edited = match is_toml(file) {
        true => edit_toml(text, keys, start, kept),
        false => edit_json(text, keys, start, kept),
    };
    // The edit uses the first of two equal keys, but the agent would use the last.
    let has_new_command = |edited: &String| {
        let settings = parse(file, edited).unwrap_or_default();
        json::nested(&settings, keys).is_some_and(|definition| command_words(definition) == new)
    };
    let problem = format!("`{}` has a repeated key or invalid arguments", keys.join("."));
    let edited = edited
        .filter(has_new_command)
        .ok_or_else(|| invalid_file(file, &problem))?;
    let name = keys.last().map(String::as_str).unwrap_or_default();
    let description = match proxy {
        [] => format!("remove the proxy from the command of `{name}`"),
        _ => format!("put `{}` before the command of `{name}`", proxy.join(" ")),
    };
    change.edit_hidden(edited, &description);
    Ok(true)
}

/// Replaces all words of a command other than the last `kept` ones with `start`.
fn edit_json(text: &str, keys: &[String], start: &[&str], kept: usize) -> Option<String> {
    let string = |word: &str| CstInputValue::String(word.to_owned());
    let document = json::document(Syntax::CommentsAndTrailingCommas, text).ok()?;
    let server = keys
        .iter()
        .try_fold(document.object_value()?, |object, key| object.object_value(key))?;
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
    let mut server: &mut dyn TableLike = document.as_table_mut();
    for key in keys {
        server = server.get_mut(key)?.as_table_like_mut()?;
    }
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
