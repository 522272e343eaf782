//! Overrides settings with environment variables of the form `HALTGATE_<SECTION>_<KEY>`.

use haltgate_conversions::guard_config;
use haltgate_protocol::guard_config::file;
use toml::{Table, Value};

const PREFIX: &str = "HALTGATE_";

/// The name of a section and its keys. The flag is true for keys whose value is plain text.
pub(crate) type Keys = (&'static str, &'static [(&'static str, bool)]);

/// The section whose keys are those of a guard file.
pub(crate) const GUARD: &str = "guard";

/// An environment variable with an unknown key or an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("environment variable {variable}: {message}")]
pub struct InvalidVariable {
    variable: String,
    message: String,
}

/// Applies the variables to `table`. Returns whether any variable applied.
///
/// # Errors
/// Fails if a variable names an unknown key of a known section, or if its value is not valid TOML.
pub(crate) fn overlay(
    table: &mut Table,
    sections: &[Keys],
    variables: impl Iterator<Item = (String, String)>,
) -> Result<bool, InvalidVariable> {
    let mut overlaid = false;
    for (variable, text) in variables {
        let Some(name) = variable.strip_prefix(PREFIX).map(str::to_ascii_lowercase) else {
            continue;
        };
        // A variable that names no section belongs to the CLI and is ignored. An unknown key in a
        // known section is a typo.
        let match_section = |(section, keys): &Keys| {
            let key = name.strip_prefix(*section)?.strip_prefix('_')?;
            Some((*section, *keys, key))
        };
        let Some((section, keys, key)) = sections.iter().find_map(match_section) else {
            continue;
        };
        let invalid = |message: String| InvalidVariable {
            variable: variable.clone(),
            message,
        };
        let (key, is_text) = match section {
            GUARD => guard_key(key).map_err(invalid)?,
            _ => (
                key.to_owned(),
                keys.iter()
                    .find_map(|&(name, is_text)| (name == key).then_some(is_text)),
            ),
        };
        let value = match is_text {
            Some(true) => Value::String(text),
            Some(false) => literal(&text)
                .ok_or_else(|| invalid(format!("{text:?} is not a valid value for {section}.{key}")))?,
            None => return Err(invalid(format!("unknown setting {section}.{key}"))),
        };
        let not_a_table = || invalid(format!("{section} is not a table in the configuration file"));
        let mut target = &mut *table;
        let mut parts = section.split('.').chain(key.split('.'));
        let last = parts.next_back().unwrap_or_default();
        for part in parts {
            let entry = target.entry(part).or_insert_with(|| Value::Table(Table::new()));
            target = entry.as_table_mut().ok_or_else(not_a_table)?;
        }
        match (target.get_mut(last), value) {
            // Other variables can set single keys of this table, and their order is arbitrary.
            (Some(Value::Table(breakers)), Value::Table(more)) if key == "breakers" => breakers.extend(more),
            (_, value) => drop(target.insert(last.to_owned(), value)),
        }
        overlaid = true;
    }
    Ok(overlaid)
}

/// Converts a name such as `approvals_hitl_mode` to its path in a guard file. Also returns whether
/// the value is plain text, or `None` if the name is unknown.
fn guard_key(name: &str) -> Result<(String, Option<bool>), String> {
    for (field, is_text) in guard_config::keys() {
        let path = file::key_path(&field);
        let expected = path.replace('.', "_");
        if name == expected {
            return Ok((path, Some(is_text)));
        }
        if name == field {
            return Err(format!(
                "the setting is {GUARD}.{path}; use {PREFIX}GUARD_{}",
                expected.to_ascii_uppercase()
            ));
        }
    }
    Ok((name.to_owned(), None))
}

/// Parses a single TOML value, such as a number, a Boolean, an array or an inline table.
fn literal(text: &str) -> Option<Value> {
    let mut line: Table = format!("value = {text}").parse().ok()?;
    line.remove("value").filter(|_| line.is_empty())
}
