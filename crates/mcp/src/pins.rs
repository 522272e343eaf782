//! Stores the definition that each tool had when it was first listed.
//!
//! A model follows the descriptions of its tools, so a server that changes one can redirect an
//! agent that its user already trusts. The pins of each server are a JSON file, which all proxies
//! with the same server name share. The file also holds the changed definitions, so that an
//! operator can review a change and accept it by its digest. A tool that was missing from the
//! server's first list also needs a review, because it could be a changed tool under a new name.
//!
//! Pins are local, because they describe one machine's server and listing tools must work without
//! the cluster. They are keyed by name, so a new version in the server's command keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use haltgate_decision::Digest;
use haltgate_model_api::Json;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The members of a tool that affect the model or the verdict.
const PINNED_MEMBERS: [&str; 5] = [
    "title",
    "description",
    "inputSchema",
    "outputSchema",
    "annotations",
];
/// The size limit of one server's file, which is enough for several thousand tools.
const FILE_BYTES_MAX: usize = 16 << 20;

/// The name of a tool, and its pinned members as an object.
pub(crate) type Definition = (String, Value);
/// The pins of one server, by tool name.
pub type Pins = BTreeMap<String, Pin>;

/// The accepted definition of one tool, and any change that awaits review.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Pin {
    /// The definition that was first listed or last accepted, or `null` for a new tool.
    pub accepted: Value,
    /// The definition that the server last listed, if it is a different one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<Value>,
}

impl Pin {
    /// Returns whether the tool appeared after the server's first list, and has not been accepted.
    pub fn is_new(&self) -> bool {
        self.accepted.is_null()
    }

    /// Returns 16 hexadecimal digits that identify the changed definition, if there is one.
    pub fn change_digest(&self) -> Option<String> {
        let digest = Digest::sha256(self.changed.as_ref()?.to_string().as_bytes());
        Some(digest.to_string().chars().take(16).collect())
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Contents {
    tools: Pins,
    /// Whether the server's first list, which can have several pages, has ended.
    has_first_list: bool,
}

/// The file of pins cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {}: {cause}", .path.display())]
pub struct PinError {
    path: PathBuf,
    cause: io::Error,
}

/// The file with the pins of one server.
#[derive(Debug, Clone)]
pub struct PinFile(PathBuf);

impl PinFile {
    /// Returns the file for the server `name`, which must be valid as a file name.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self(dir.join(format!("{name}.json")))
    }

    /// Reads the pins. A missing file has none.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged.
    pub fn read(&self) -> Result<Pins, PinError> {
        Ok(self.contents()?.tools)
    }

    fn contents(&self) -> Result<Contents, PinError> {
        let pins = match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contents::default()),
            bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        pins.map_err(|cause| self.error(cause))
    }

    /// Accepts the changes that match `tool` and `digest`, and returns the names of their tools. A
    /// filter that is `None` matches every change.
    ///
    /// # Errors
    /// Fails if the file cannot be read or replaced.
    pub fn accept(&self, tool: Option<&str>, digest: Option<&str>) -> Result<Vec<String>, PinError> {
        self.update(|pins| {
            let mut accepted = Vec::new();
            for (name, pin) in &mut pins.tools {
                if tool.is_none_or(|tool| tool == name)
                    && digest.is_none_or(|digest| pin.change_digest().as_deref() == Some(digest))
                    && let Some(changed) = pin.changed.take()
                {
                    pin.accepted = changed;
                    accepted.push(name.clone());
                }
            }
            accepted
        })
    }

    /// Applies `change` to the pins while other processes are locked out, and stores the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or replaced. It is then unchanged.
    fn update<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> Result<T, PinError> {
        let _lock = self.lock().map_err(|cause| self.error(cause))?;
        let before = self.contents()?;
        let mut pins = before.clone();
        let output = change(&mut pins);
        if pins != before {
            self.write(&pins).map_err(|cause| self.error(cause))?;
        }
        Ok(output)
    }

    /// Pins the tools of the first list, and returns the names of the tools that await review.
    pub(crate) fn compare(
        &self,
        definitions: &[Definition],
        ends_list: bool,
    ) -> Result<Vec<String>, PinError> {
        self.update(|pins| {
            let mut changed = BTreeSet::new();
            for (name, definition) in definitions {
                let pin = pins.tools.entry(name.clone()).or_insert_with(|| Pin {
                    accepted: if pins.has_first_list {
                        Value::Null
                    } else {
                        definition.clone()
                    },
                    changed: None,
                });
                if pin.accepted != *definition {
                    pin.changed = Some(definition.clone());
                    changed.insert(name.clone());
                } else if !changed.contains(name) {
                    pin.changed = None;
                }
            }
            // Some servers list no tools until they have finished starting.
            pins.has_first_list |= ends_list && !pins.tools.is_empty();
            Vec::from_iter(changed)
        })
    }

    fn dir(&self) -> &Path {
        self.0.parent().unwrap_or(Path::new("."))
    }

    fn lock(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.dir())?;
        let lock = File::create(self.0.with_extension("lock"))?;
        lock.lock()?;
        Ok(lock)
    }

    fn write(&self, pins: &Contents) -> io::Result<()> {
        let bytes = serde_json::to_vec(pins)?;
        if bytes.len() > FILE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it would exceed {} MiB",
                FILE_BYTES_MAX >> 20
            )));
        }
        let mut file = tempfile::NamedTempFile::new_in(self.dir())?;
        file.write_all(&bytes)?;
        file.as_file().sync_all()?;
        file.persist(&self.0)?;
        Ok(())
    }

    fn error(&self, cause: io::Error) -> PinError {
        PinError {
            path: self.0.clone(),
            cause,
        }
    }
}

/// Returns the part of a listed tool that is pinned, or `None` if the tool has no name.
pub(crate) fn definition(tool: &Json<'_>) -> Option<Definition> {
    let mut members = Map::new();
    for key in PINNED_MEMBERS.into_iter().filter(|key| tool.has(key)) {
        members.insert(key.to_owned(), to_value(&tool[key]));
    }
    Some((tool["name"].as_string()?, Value::Object(members)))
}

/// Converts a value into one that is the same after it has been stored and read back. Fractions are
/// kept as text, because parsing one can change its last digit.
fn to_value(json: &Json<'_>) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Array(items) => items.iter().map(to_value).collect(),
        Json::Object(_) => json
            .members()
            .map(|(key, value)| (key, to_value(value)))
            .collect(),
        Json::Raw(text) => match serde_json::from_str::<Value>(text) {
            Ok(value) if !value.is_f64() => value,
            _ => Value::String(text.to_string()),
        },
    }
}
