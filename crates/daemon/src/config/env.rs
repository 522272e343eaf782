//! Settings from the environment: `HALTGATE_<SECTION>_<KEY>`.

use toml::{Table, Value};

const PREFIX: &str = "HALTGATE_";

/// A section's name; its keys, and whether each is text.
pub(crate) type Keys = (&'static str, &'static [(&'static str, bool)]);

/// The section whose keys are the protocol's.
pub(crate) const GUARD: &str = "guard";

/// A variable that cannot be a setting.
#[derive(Debug, thiserror::Error)]
#[error("the variable {variable}: {message}")]
pub struct InvalidVariable {
    variable: String,
    message: String,
}

/// Lays the variables over the table; says whether there was any.
///
/// # Errors
/// A variable of a section that has no such key, or a value that TOML cannot read.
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
        // Variables of other names are the command line's, unless they begin with a section's name: then they are a typo.
        let of_section = |(section, keys): &Keys| {
            let key = name.strip_prefix(&section.replace('.', "_"))?.strip_prefix('_')?;
            Some((*section, *keys, key))
        };
        let Some((section, keys, key)) = sections.iter().find_map(of_section) else {
            continue;
        };
        let wrong = |message: String| InvalidVariable {
            variable: variable.clone(),
            message,
        };
        let is_text = match section {
            GUARD => wire::guard_config::keys().get(key).copied(),
            _ => keys
                .iter()
                .find(|(known, _)| *known == key)
                .map(|(_, is_text)| *is_text),
        };
        let value = match is_text {
            Some(true) => Value::String(text),
            Some(false) => {
                literal(&text).ok_or_else(|| wrong(format!("{section}.{key} cannot be {text:?}")))?
            }
            None => return Err(wrong(format!("there is no setting {section}.{key}"))),
        };
        let mut keys = &mut *table;
        for part in section.split('.') {
            let entry = keys.entry(part).or_insert_with(|| Value::Table(Table::new()));
            let Value::Table(inner) = entry else {
                return Err(wrong(format!("{section} is not a section in the file")));
            };
            keys = inner;
        }
        keys.insert(key.to_owned(), value);
        overlaid = true;
    }
    Ok(overlaid)
}

/// A number, a bool, a list or a table on one line, as in the file.
fn literal(text: &str) -> Option<Value> {
    let line: Table = format!("value = {text}").parse().ok()?;
    match line.len() {
        1 => line.into_iter().next().map(|(_, value)| value),
        _ => None,
    }
}
