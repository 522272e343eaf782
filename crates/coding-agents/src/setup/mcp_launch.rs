//! Reads from a server's definition how the coding agent would start it or connect to it.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use haltgate_local_node::agent_connection::variable;
use haltgate_mcp::http::HttpError;
use haltgate_mcp::stdio::{Endpoint, RemoteServer};
use serde_json::Value;

use super::mcp_remote;
use crate::mcp_servers::ProxyCommand;
use crate::settings::mcp::{Server, command_words, is_remote};
use crate::settings::{is_toml, json};

/// The variables that every agent passes to its servers.
const BASIC_VARIABLES: [&str; 9] = [
    "HOME", "LANG", "LC_ALL", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER",
];

/// Returns the endpoint of the server itself, without any proxy.
pub fn endpoint(server: &Server, dir: &Path, passes_all_variables: bool) -> Result<Endpoint, HttpError> {
    let definition = &server.definition;
    // Codex, which is the only agent with TOML settings, expands nothing.
    let expanded = |text: &str| match is_toml(&server.location.file) {
        true => text.to_owned(),
        false => expand(text, variable),
    };
    let remote = is_remote(definition).then(|| definition.clone());
    if let Some(mut settings) = remote.or_else(|| mcp_remote::wrapped_settings(definition)) {
        for text in mcp_remote::strings_mut(&mut settings) {
            *text = expanded(text);
        }
        return remote_endpoint(&settings);
    }
    let expanded = |text: &str| OsString::from(expanded(text));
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
    Ok(Endpoint::Command {
        words: words.iter().copied().map(expanded).collect(),
        variables,
        dir: dir.join(expanded(json::text(definition, "cwd"))),
    })
}

/// Returns the remote MCP server that this process's variables describe, if there is one.
pub fn endpoint_from_environment() -> Option<Result<Endpoint, HttpError>> {
    mcp_remote::settings_from_variables(variable)
        .as_ref()
        .map(remote_endpoint)
}

/// Returns the endpoint of a remote MCP server, whose settings can have the format of any agent.
fn remote_endpoint(settings: &Value) -> Result<Endpoint, HttpError> {
    let members = |key: &str| json::strings(settings.get(key));
    let literal = members("headers")
        .chain(members("http_headers"))
        .map(|(name, value)| (name, value.to_owned()));
    let indirect = members("env_http_headers").filter_map(|(name, value)| Some((name, variable(value)?)));
    let token = settings
        .get("bearer_token_env_var")
        .and_then(Value::as_str)
        .and_then(variable);
    let authorization = token.map(|token| ("authorization", format!("Bearer {token}")));
    let headers = literal.chain(indirect).chain(authorization);
    let headers = Vec::from_iter(headers.map(|(name, value)| (name.to_owned(), value)));
    let url = settings
        .get("httpUrl")
        .or_else(|| settings.get("url"))
        .and_then(Value::as_str);
    let server = RemoteServer::new(url.unwrap_or_default(), &headers)?;
    Ok(Endpoint::Remote(Arc::new(server)))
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
