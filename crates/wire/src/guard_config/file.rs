//! Reads the TOML of a guard file.

use serde::de::Error as _;
use toml::de::Error;

use crate::proto::shackle::v1::GuardConfig;

/// Parses a guard file without validating its settings.
///
/// The keys of the table `[settings]` count as top-level keys. TOML allows no top-level key after a
/// table, so a preset that is appended to a file needs that table.
///
/// # Errors
/// Fails if the text is not valid TOML, has an unknown key, or sets a key twice.
pub fn parse(text: &str) -> Result<GuardConfig, Error> {
    let mut file: toml::Table = toml::from_str(text)?;
    let Some(toml::Value::Table(settings)) = file.remove("settings") else {
        // Parsing the text again gives errors a line number.
        return toml::from_str(text);
    };
    for (key, value) in settings {
        if file.insert(key.clone(), value).is_some() {
            return Err(Error::custom(format!(
                "`{key}` is set both at the top of the file and under `[settings]`; remove one of them"
            )));
        }
    }
    file.try_into()
}
