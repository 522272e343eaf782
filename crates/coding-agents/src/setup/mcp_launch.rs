//! Reads from a server's definition how the coding agent would start it.

use std::ffi::OsString;
use std::path::Path;

use haltgate_connection::agent_connection::variable;
use haltgate_mcp::stdio::ServerCommand;
use serde_json::Value;

use crate::mcp_servers::ProxyCommand;
use crate::settings::mcp::{Server, command_words};
use crate::settings::{is_toml, json};

/// The variables that every agent passes to its servers.
const BASIC_VARIABLES: [&str; 9] = [
    "HOME", "LANG", "LC_ALL", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER",
];

/// Returns the command of the server itself, without any proxy.
pub fn command(server: &Server, dir: &Path, passes_all_variables: bool) -> ServerCommand {
    let definition = &server.definition;
    // Codex, which is the only agent with TOML settings, expands nothing.
    let expanded = |text: &str| match is_toml(&server.location.file) {
        true => OsString::from(text),
        false => expand(text, variable).into(),
    };
    let requested = json::items(definition.get("env_vars"))
        .iter()
        .filter_map(Value::as_str);
    let inherited = Vec::from_iter(requested.chain(BASIC_VARIABLES));
    let mut variables = Vec::from_iter(std::env::vars_os());
    variables.retain(|(name, _)| passes_all_variables || inherited.iter().any(|other| name == other));
    let own = definition.get("env").or_else(|| definition.get("environment"));
    variables.extend(json::strings(own).map(|(name, value)| (OsString::from(name), expanded(value))));
    let words = command_words(definition);
    let words = ProxyCommand::parse(&words).map_or(words.as_slice(), |command| command.server);
    ServerCommand {
        words: words.iter().copied().map(expanded).collect(),
        variables,
        dir: dir.join(expanded(json::text(definition, "cwd"))),
    }
}

/// Expands `${NAME}`, `${NAME:-DEFAULT}`, `{env:NAME}`, and a text that is only `$NAME`. A variable
/// without a value stays as it is written.
fn expand(text: &str, lookup: impl Fn(&str) -> Option<String>) -> String {
    let expand_end = |part: &str| {
        let part = part.strip_suffix('}')?;
        let (before, name) = part.rsplit_once("${").or_else(|| part.rsplit_once("{env:"))?;
        let value = match name.split_once(":-") {
            Some((name, default)) => lookup(name).unwrap_or_else(|| default.to_owned()),
            None => lookup(name)?,
        };
        Some(format!("{before}{value}"))
    };
    let parts = text
        .split_inclusive('}')
        .map(|part| expand_end(part).unwrap_or_else(|| part.to_owned()));
    text.strip_prefix('$')
        .and_then(&lookup)
        .unwrap_or_else(|| parts.collect())
}

#[cfg(test)]
mod tests {
    use super::expand;

    #[test]
    fn variables_are_expanded_in_the_syntax_of_each_agent() {
        let lookup = |name: &str| (name == "A").then(|| "1".to_owned());
        assert_eq!(expand("$A", lookup), "1");
        assert_eq!(expand("${A}/{env:A}/${B:-2}/${B}/{}", lookup), "1/1/2/${B}/{}");
    }
}
