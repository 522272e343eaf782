//! Converts the definition of a remote MCP server into one that starts the proxy, and back.
//!
//! A URL or a header can contain a secret, and other users can read a command line. These settings
//! therefore move, as a JSON object, into a variable in the proxy's environment.
//!
//! A value such as `Bearer ${TOKEN}` gets a separate variable, and the object contains that
//! variable's name. The agent can then expand the value without corrupting the JSON.

use serde_json::{Map, Value, json};

use crate::settings::json;

/// The variable from which `haltgate mcp` reads the settings of a remote server.
pub const REMOTE_SERVER_VARIABLE: &str = "HALTGATE_MCP_SERVER";
/// The prefix of the variables for values that the agent expands.
const VALUE_PREFIX: &str = "HALTGATE_MCP_VALUE_";

/// The settings that move into the variable.
const CONNECTION_KEYS: [&str; 8] = [
    "bearer_token_env_var",
    "env_http_headers",
    "headers",
    "httpUrl",
    "http_headers",
    "oauth",
    "type",
    "url",
];
/// The settings that start the proxy.
const PROXY_KEYS: [&str; 6] = ["args", "command", "env", "env_vars", "environment", "type"];
/// The settings that mean the same for every transport, and stay where they are.
const COMMON_KEYS: [&str; 16] = [
    "alwaysLoad",
    "default_tools_approval_mode",
    "description",
    "disabled",
    "disabled_tools",
    "enabled",
    "enabled_tools",
    "excludeTools",
    "includeTools",
    "required",
    "startup_timeout_ms",
    "startup_timeout_sec",
    "timeout",
    "tool_timeout_sec",
    "tools",
    "trust",
];
/// The variables that configure the proxy's HTTP client.
const NETWORK_VARIABLES: [&str; 8] = [
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

/// Returns the reason if the settings of a remote server show that the proxy cannot connect to it.
pub fn unsupported_reason(definition: &Value) -> Option<String> {
    if definition
        .get("oauth")
        .is_some_and(|oauth| oauth.as_bool() != Some(false))
    {
        return Some("it needs OAuth".to_owned());
    }
    if !["", "http", "remote", "streamable-http"].contains(&json::text(definition, "type")) {
        return Some("it does not use streamable HTTP".to_owned());
    }
    let mut keys = definition.as_object()?.keys().map(String::as_str);
    let unknown = keys.find(|key| !CONNECTION_KEYS.contains(key) && !COMMON_KEYS.contains(key))?;
    Some(format!(
        "the proxy does not support its setting `{}`",
        unknown.escape_debug()
    ))
}

/// Returns the original connection settings, if this is a wrapped remote server.
pub fn wrapped_settings(definition: &Value) -> Option<Value> {
    let variables = definition.get("env").or_else(|| definition.get("environment"))?;
    settings_from_variables(|name| Some(variables.get(name)?.as_str()?.to_owned()))
}

/// Reads the connection settings from the proxy's variables.
pub fn settings_from_variables(lookup: impl Fn(&str) -> Option<String>) -> Option<Value> {
    let mut settings = json::parse(&lookup(REMOTE_SERVER_VARIABLE)?)?;
    for text in strings_mut(&mut settings) {
        if text.starts_with(VALUE_PREFIX) {
            *text = lookup(text).unwrap_or_default();
        }
    }
    Some(settings)
}

fn settings_to_variables(mut settings: Value) -> Value {
    let mut variables = Map::new();
    for text in strings_mut(&mut settings) {
        if text.contains(['$', '{']) {
            let name = format!("{VALUE_PREFIX}{}", variables.len());
            variables.insert(name.clone(), std::mem::replace(text, name).into());
        }
    }
    variables.insert(REMOTE_SERVER_VARIABLE.to_owned(), settings.to_string().into());
    variables.into()
}

/// Returns the strings in an object and in its nested objects.
pub fn strings_mut(value: &mut Value) -> Vec<&mut String> {
    match value {
        Value::String(text) => vec![text],
        Value::Object(members) => members.values_mut().flat_map(strings_mut).collect(),
        _ => Vec::new(),
    }
}

/// Returns the definition without the proxy. This removes all variables, because a remote server
/// has no environment.
pub fn unwrapped(definition: &Value) -> Value {
    let mut members = definition.as_object().cloned().unwrap_or_default();
    if let Some(Value::Object(settings)) = wrapped_settings(definition) {
        members.retain(|key, _| !PROXY_KEYS.contains(&key.as_str()));
        members.extend(settings);
    }
    members.into()
}

/// Returns the definition that starts `proxy` for a remote server, which may already be wrapped.
pub fn wrapped(definition: &Value, proxy: &[String], is_codex: bool) -> Value {
    let mut members = definition.as_object().cloned().unwrap_or_default();
    let is_opencode = matches!(json::text(definition, "type"), "local" | "remote");
    if wrapped_settings(definition).is_none() {
        let take = |key: &str| members.remove_entry(key);
        let settings = Value::Object(Map::from_iter(CONNECTION_KEYS.into_iter().filter_map(take)));
        let (kind, key) = if is_opencode {
            ("local", "environment")
        } else {
            ("stdio", "env")
        };
        members.insert(key.to_owned(), settings_to_variables(settings.clone()));
        if is_codex {
            // Codex passes a variable to a server only if the definition lists it.
            let headers = json::strings(settings.get("env_http_headers")).map(|(_, name)| name);
            let token = settings.get("bearer_token_env_var").and_then(Value::as_str);
            members.insert(
                "env_vars".to_owned(),
                headers.chain(token).chain(NETWORK_VARIABLES).collect(),
            );
        } else if settings.get("type").is_some() {
            members.insert("type".to_owned(), kind.into());
        }
    }
    if is_opencode {
        members.insert("command".to_owned(), json!(proxy));
    } else if let Some((program, arguments)) = proxy.split_first() {
        members.insert("command".to_owned(), json!(program));
        members.insert("args".to_owned(), json!(arguments));
    }
    members.into()
}
