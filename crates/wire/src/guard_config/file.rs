//! Reads and writes the TOML of a guard file.
//!
//! TOML allows no top-level key after a table. So that text can be appended to a file, the keys of
//! a `[settings]` table, or of several `[[settings]]` tables, also count as top-level keys.

use serde::de::Error as _;
use toml::de::Error;
use toml::{Table, Value};

use crate::proto::shackle::v1::GuardConfig;

/// Parses a guard file, and validates it as a node would.
///
/// # Errors
/// Fails if the file is empty, malformed or invalid.
pub fn parse_and_validate(text: &str) -> Result<GuardConfig, GuardFileError> {
    if text.trim().is_empty() {
        return Err(GuardFileError::Empty);
    }
    let config = parse(text)?;
    super::guard(&config)?;
    Ok(config)
}

/// The reason that the text of a guard file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum GuardFileError {
    /// The file contains only whitespace.
    #[error("the file is empty; add at least one setting, or remove the guard with `haltgate guard delete`")]
    Empty,
    /// The file is not valid TOML, or has an unknown or repeated key.
    #[error(transparent)]
    Syntax(#[from] Error),
    /// A setting is invalid.
    #[error(transparent)]
    Invalid(#[from] crate::ValidationError),
}

/// Parses a guard file without validating its settings or resolving its presets.
///
/// # Errors
/// Fails if the text is not valid TOML, has an unknown key, or sets a key other than `extends` and
/// `tools` twice.
pub fn parse(text: &str) -> Result<GuardConfig, Error> {
    let mut file: Table = toml::from_str(text)?;
    let tables: Vec<Table> = match file.remove("settings") {
        Some(Value::Table(table)) => vec![table],
        Some(tables @ Value::Array(_)) => tables.try_into()?,
        // Parsing the text again gives errors a line number.
        _ => return toml::from_str(text),
    };
    for (key, value) in tables.into_iter().flatten() {
        match (file.get_mut(&key), value) {
            (None, value) => drop(file.insert(key, value)),
            (Some(Value::Array(list)), Value::Array(more)) if key == "extends" || key == "tools" => {
                list.extend(more);
            }
            (Some(_), _) => {
                return Err(Error::custom(format!(
                    "`{key}` is set both at the top of the file and under `[settings]`; remove one of them"
                )));
            }
        }
    }
    file.try_into()
}

/// Formats a guard as text that can be appended to any guard file.
///
/// # Errors
/// Fails if a number is too large for TOML.
pub fn appendable(config: GuardConfig) -> Result<String, toml::ser::Error> {
    #[derive(serde::Serialize)]
    struct Settings {
        settings: [GuardConfig; 1],
    }
    // The tools stay in the settings, because `[[tools]]` cannot follow `tools = [...]`.
    let mut settings = config;
    let tables = GuardConfig {
        rules: std::mem::take(&mut settings.rules),
        ..GuardConfig::default()
    };
    let settings = toml::to_string(&Settings { settings: [settings] })?;
    Ok(format!("{settings}\n{}", toml::to_string(&tables)?))
}
