//! What `haltgate setup` and a coding agent's module exchange for a user who has signed in.

use std::path::PathBuf;

use serde::Serialize;
use serde_json::{Value, json};

use crate::settings::json::merge;

/// The LLM proxy that the user's login names.
pub struct CentralProxy {
    /// The URL, without a trailing slash.
    pub url: String,
    /// The program and the arguments that print the agent key.
    pub key_command: Vec<String>,
    /// The file with the cluster's CA, if that is private and the proxy uses HTTPS.
    pub ca_file: Option<String>,
}

/// The settings that send an agent's model calls to a [`CentralProxy`].
pub struct ModelSettings {
    /// The keys that lead to each setting, and its value.
    pub values: Vec<(Vec<&'static str>, Value)>,
    /// The file for these settings, if it is not the one with the hooks.
    pub file: Option<PathBuf>,
    /// The remaining steps for the user.
    pub warning: Option<String>,
}

impl ModelSettings {
    /// Returns the contents of a file that has only these settings.
    pub fn into_object(self) -> Value {
        let mut object = json!({});
        for (keys, value) in self.values {
            merge(
                &mut object,
                keys.into_iter().rfold(value, |inner, key| json!({ key: inner })),
            );
        }
        object
    }
}

/// A file that an administrator distributes to all machines.
#[derive(Debug, Serialize)]
pub struct ManagedFile {
    /// The absolute path.
    pub path: String,
    /// The contents, which include no secret.
    pub text: String,
}

impl ManagedFile {
    pub(crate) fn new(path: &str, text: String) -> Self {
        Self {
            path: path.to_owned(),
            text,
        }
    }

    pub(crate) fn json(path: &str, settings: &Value) -> Self {
        Self::new(path, format!("{settings:#}\n"))
    }
}
