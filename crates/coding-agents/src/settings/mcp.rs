//! Reads the definitions of MCP servers in an agent's settings.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Level, json, read, repository_root};

/// Where an agent finds its MCP servers, and how it starts them.
pub struct McpSettings {
    /// The key under which servers are defined.
    pub key: &'static str,
    /// The files that could define a server.
    pub files: Vec<(Level, PathBuf)>,
    /// The settings that come from a variable instead of a file.
    pub inline: Option<Value>,
    /// Whether a server inherits the agent's whole environment.
    pub passes_all_variables: bool,
}

/// The position of a server's definition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Location {
    pub file: PathBuf,
    pub keys: Vec<String>,
}

/// One definition of a server.
pub struct Server {
    pub name: String,
    pub definition: Value,
    /// The owner of the file. Inline settings count as managed, because they cannot be edited.
    pub level: Level,
    pub location: Location,
    /// Whether the definition applies to all projects.
    pub is_global: bool,
    pub is_disabled: bool,
}

impl McpSettings {
    /// Returns every definition of a server that the agent could use in `dir`.
    pub fn servers(&self, dir: &Path) -> Vec<Server> {
        let files = self
            .files
            .iter()
            .filter_map(|(level, file)| Some((*level, file.clone(), read(file)?)));
        let inline = self
            .inline
            .clone()
            .map(|layer| (Level::Managed, PathBuf::new(), layer));
        // Claude Code keeps a project's private servers in the user's file.
        let projects = [repository_root(dir), dir].into_iter().filter_map(Path::to_str);
        let mut scopes = vec![Vec::new()];
        scopes.extend(projects.map(|project| vec!["projects", project]));
        scopes.dedup();
        let (mut servers, mut disabled) = (Vec::new(), Vec::new());
        for (level, file, layer) in files.chain(inline) {
            for scope in &scopes {
                let settings = json::nested(&layer, scope).unwrap_or(&Value::Null);
                for list in ["/disabledMcpServers", "/disabledMcpjsonServers", "/mcp/excluded"] {
                    disabled.extend_from_slice(json::items(settings.pointer(list)));
                }
                for (name, definition) in settings
                    .get(self.key)
                    .and_then(Value::as_object)
                    .into_iter()
                    .flatten()
                {
                    let keys = scope.iter().copied().chain([self.key, name.as_str()]);
                    servers.push(Server {
                        name: name.clone(),
                        definition: definition.clone(),
                        level,
                        location: Location {
                            file: file.clone(),
                            keys: keys.map(str::to_owned).collect(),
                        },
                        is_global: level != Level::Project && scope.is_empty(),
                        is_disabled: definition.get("enabled") == Some(&Value::Bool(false))
                            || definition.get("disabled") == Some(&Value::Bool(true)),
                    });
                }
            }
        }
        for server in &mut servers {
            server.is_disabled |= disabled
                .iter()
                .any(|name| name.as_str() == Some(server.name.as_str()));
        }
        servers
    }
}

/// Returns whether a definition has an address instead of a command.
pub fn is_remote(definition: &Value) -> bool {
    ["url", "httpUrl", "tcp"]
        .iter()
        .any(|key| definition.get(key).is_some())
}

/// Returns the program and the arguments in a definition, or nothing if they are malformed.
pub fn command_words(definition: &Value) -> Vec<&str> {
    let words: Option<Vec<&str>> = match definition.get("command") {
        // OpenCode has one list for the program and its arguments.
        Some(Value::Array(words)) => words.iter().map(Value::as_str).collect(),
        Some(program) => std::iter::once(program)
            .chain(json::items(definition.get("args")))
            .map(Value::as_str)
            .collect(),
        None => None,
    };
    words.unwrap_or_default()
}
