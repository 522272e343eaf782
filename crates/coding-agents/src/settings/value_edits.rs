//! Sets or removes one value in a JSON or TOML file, and keeps the rest of its text.

use jsonc_parser::cst::{CstNode, CstObject};
use serde_json::Value;
use toml_edit::{DocumentMut, Item, Table, TableLike};

use super::file_change::FileChange;
use super::json::{self, Syntax};
use super::{SettingsError, invalid_file, is_toml, parse, with_line_endings_of};

/// Returns the value that a file has at a path of keys after `change`.
pub fn get(change: &FileChange, keys: &[impl AsRef<str>]) -> Option<Value> {
    json::nested(&parse(&change.path, change.after.as_deref()?)?, keys).cloned()
}

/// Extends `change` so that it sets the value at a path of keys. `None` removes the value.
pub fn set(change: &mut FileChange, keys: &[String], value: Option<&Value>) -> Result<(), SettingsError> {
    if get(change, keys).as_ref() == value {
        return Ok(());
    }
    let text = change.after.as_deref().unwrap_or_default();
    let edited = match is_toml(&change.path) {
        true => edit_toml(text, keys, value),
        false => edit_json(text, keys, value),
    };
    if edited.is_some() {
        change.after = edited;
    }
    if get(change, keys).as_ref() != value {
        let problem = format!("`{}` has a repeated key or an invalid value", keys.join("."));
        return Err(invalid_file(&change.path, &problem));
    }
    Ok(())
}

fn edit_json(text: &str, keys: &[String], value: Option<&Value>) -> Option<String> {
    let document = json::document(Syntax::CommentsAndTrailingCommas, text).ok()?;
    edit_object(&document.object_value_or_create()?, keys, value)?;
    Some(document.to_string())
}

/// Edits a value below `object`, and removes the objects that this empties.
fn edit_object(object: &CstObject, keys: &[String], value: Option<&Value>) -> Option<()> {
    let (key, rest) = keys.split_first()?;
    if rest.is_empty() {
        match (object.get(key), value) {
            (Some(property), Some(value)) => property.set_value(json::to_syntax(value)),
            (None, Some(value)) => drop(object.append(key, json::to_syntax(value))),
            (property, None) => property?.remove(),
        }
    } else {
        let inner = object.object_value_or_create(key)?;
        edit_object(&inner, rest, value)?;
        if inner.properties().is_empty() && !inner.children().iter().any(CstNode::is_comment) {
            object.get(key)?.remove();
        }
    }
    Some(())
}

fn edit_toml(text: &str, keys: &[String], value: Option<&Value>) -> Option<String> {
    let mut document: DocumentMut = text.parse().ok()?;
    let (key, parents) = keys.split_last()?;
    let mut parent: &mut dyn TableLike = document.as_table_mut();
    for name in parents {
        parent = table(parent, name)?;
    }
    if let Some(value) = value {
        let mut new: toml_edit::Value = toml::Value::try_from(value).ok()?.to_string().parse().ok()?;
        if let Some(old) = parent.get_mut(key).and_then(Item::as_value_mut) {
            new.decor_mut().clone_from(old.decor());
            *old = new;
        } else {
            parent.insert(key, Item::Value(new));
        }
    } else {
        parent.remove(key);
        // An implicit table has no header if it is empty.
        if parent.is_empty()
            && let [name] = parents
            && let Some(emptied) = document.get_mut(name).and_then(Item::as_table_mut)
        {
            emptied.set_implicit(true);
        }
    }
    Some(with_line_endings_of(text, document.to_string()))
}

/// Returns a subtable. If it is missing, it is added without a header.
pub fn table<'a>(parent: &'a mut dyn TableLike, name: &str) -> Option<&'a mut dyn TableLike> {
    if !parent.contains_key(name) {
        let mut table = Table::new();
        table.set_implicit(true);
        parent.insert(name, Item::Table(table));
    }
    parent.get_mut(name)?.as_table_like_mut()
}
