//! Points OpenCode at the proxy with inline configuration, which overrides its files.
//!
//! OpenCode takes the base URL of a provider from its configuration. It has no variable for Gemini,
//! and expects a different form of `ANTHROPIC_BASE_URL` than Anthropic's SDKs do. Every command
//! gets the inline configuration, because any command can start OpenCode.

use std::collections::BTreeMap;
use std::path::Path;

use haltgate_proxy::Proxy;
use haltgate_model_api::Provider;
use serde_json::{Map, Value, json};

use super::base_urls::{Route, Upstreams, base_url};
use crate::command::agent_connection::variable;
use crate::command::agent_settings::json::{items, merge, parse};
use crate::command::agent_settings::{directory, opencode_files, read};
use crate::error::CliError;

const CONTENT_VARIABLE: &str = "OPENCODE_CONFIG_CONTENT";
/// Each built-in provider's ID, its API, the path after the SDK's base URL, and its key variables.
const BUILT_IN: [(&str, Provider, &str, &[&str]); 3] = [
    ("openai", Provider::OpenAi, "", &["OPENAI_API_KEY"]),
    ("anthropic", Provider::Anthropic, "/v1", &["ANTHROPIC_API_KEY"]),
    (
        "google",
        Provider::Gemini,
        "/v1beta",
        &["GEMINI_API_KEY", "GOOGLE_API_KEY", "GOOGLE_GENERATIVE_AI_API_KEY"],
    ),
];

/// The inline configuration that redirects OpenCode.
pub struct OpenCode {
    /// The user's own inline configuration.
    content: Value,
    /// The route of each provider, by ID.
    routes: BTreeMap<String, Route>,
}

impl OpenCode {
    /// Finds the providers that the user has set up, and adds them as upstreams. The others are
    /// left out, because OpenCode offers the models of every provider that its configuration names.
    pub fn read(upstreams: &mut Upstreams) -> Result<Self, CliError> {
        let content = variable(CONTENT_VARIABLE).map_or(Some(json!({})), |text| parse(&text));
        let content =
            content.ok_or_else(|| CliError::usage(format!("{CONTENT_VARIABLE} is not a JSON object")))?;
        let mut config = json!({});
        for layer in opencode_files(&std::env::current_dir().unwrap_or_default())
            .iter()
            .filter_map(|path| read(path))
            .chain([content.clone()])
        {
            merge(&mut config, layer);
        }
        let logins = read(&directory("XDG_DATA_HOME", ".local/share").join("opencode/auth.json"));
        let empty = Map::new();
        let providers = config
            .get("provider")
            .and_then(Value::as_object)
            .unwrap_or(&empty);
        let mut routes = BTreeMap::new();
        for (id, settings) in providers {
            if let (Some(api), Some(url)) = (api(id, settings), configured_url(settings)) {
                routes.insert(id.clone(), upstreams.add(api, &url));
            }
        }
        for (id, api, suffix, keys) in BUILT_IN {
            let is_set_up = providers.contains_key(id)
                || logins.as_ref().is_some_and(|logins| logins.get(id).is_some())
                || keys.iter().any(|name| variable(name).is_some());
            let has_own_url = providers
                .get(id)
                .is_some_and(|settings| settings.pointer("/options/baseURL").is_some());
            if is_set_up && !has_own_url {
                routes.insert(
                    id.to_owned(),
                    upstreams.add(api, &(base_url(api, &variable) + suffix)),
                );
            }
        }
        Ok(Self { content, routes })
    }

    pub fn add_plugin(&mut self, file: &Path) {
        let mut plugins = items(self.content.get("plugin")).to_vec();
        plugins.push(format!("file://{}", file.display()).into());
        merge(&mut self.content, json!({ "plugin": plugins }));
    }

    pub fn variable(mut self, proxy: &Proxy) -> (&'static str, String) {
        for (id, route) in self.routes {
            let layer = json!({ "provider": { id: { "options": { "baseURL": route.url(proxy) } } } });
            merge(&mut self.content, layer);
        }
        (CONTENT_VARIABLE, self.content.to_string())
    }
}

/// Returns the API of a configured provider, or `None` if the proxy does not serve it.
fn api(id: &str, settings: &Value) -> Option<Provider> {
    match settings.get("npm").and_then(Value::as_str) {
        Some("@ai-sdk/openai" | "@ai-sdk/openai-compatible") => Some(Provider::OpenAi),
        Some("@ai-sdk/anthropic") => Some(Provider::Anthropic),
        Some("@ai-sdk/google") => Some(Provider::Gemini),
        Some(_) => None,
        None => BUILT_IN
            .iter()
            .find(|(known, ..)| *known == id)
            .map(|(_, api, ..)| *api),
    }
}

/// Returns a provider's base URL, in which `{env:NAME}` refers to an environment variable.
fn configured_url(settings: &Value) -> Option<String> {
    let mut url = settings.pointer("/options/baseURL")?.as_str()?.to_owned();
    if let Some((before, rest)) = url.split_once("{env:") {
        let (name, after) = rest.split_once('}')?;
        url = format!("{before}{}{after}", variable(name)?);
    }
    (url.starts_with("http") && !url.contains('{')).then_some(url)
}
