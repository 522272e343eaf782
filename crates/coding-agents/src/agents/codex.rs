//! Points Codex at the proxy with `-c` options, because it ignores `OPENAI_BASE_URL`.

use std::ffi::OsString;
use std::path::Path;

use haltgate_proxy::Proxy;
use haltgate_model_api::Provider;
use serde_json::json;
use toml::{Table, Value};

use super::base_urls::{Route, Upstreams, base_url};
use crate::args::{CodingAgent, HookOrigin};
use crate::command::agent_connection::variable;
use crate::command::agent_settings::hook_command::HookCommand;
use crate::command::agent_settings::installed_hooks::handlers;
use crate::command::agent_settings::options::option_values;
use crate::command::agent_settings::{codex_trust, user_dir};

/// The provider that replaces the built-in one, which tries WebSocket connections for several
/// seconds and cannot be reconfigured.
const PROVIDER_ID: &str = "haltgate";
/// The base URL that Codex uses with a ChatGPT login.
const CHATGPT_URL: &str = "https://chatgpt.com/backend-api/codex";

/// The options that redirect Codex.
pub struct Codex {
    provider_id: String,
    route: Route,
    /// Further settings, in the form `KEY=VALUE`.
    settings: Vec<String>,
}

impl Codex {
    /// Finds the provider that Codex would use, and adds it as an upstream. Returns `None` for a
    /// provider without a base URL in the configuration, such as Amazon Bedrock.
    pub fn read(arguments: &[OsString], upstreams: &mut Upstreams) -> Option<Self> {
        let home = user_dir(CodingAgent::Codex);
        let read = |name: &str| std::fs::read_to_string(home.join(name)).unwrap_or_default();
        let (overrides, _) = option_values(arguments, Some("-c"), "--config");
        let (profiles, _) = option_values(arguments, Some("-p"), "--profile");
        let files = profiles.iter().map(|profile| format!("{profile}.config.toml"));
        let files = std::iter::once("config.toml".to_owned()).chain(files);
        let mut layers = Vec::from_iter(files.filter_map(|name| read(&name).parse::<Table>().ok()));
        layers.extend(overrides.into_iter().filter_map(parse_override));
        let setting = |path: &[&str]| {
            layers.iter().rev().find_map(|layer| {
                let (first, rest) = path.split_first()?;
                rest.iter()
                    .try_fold(layer.get(*first)?, |value, key| value.get(*key))?
                    .as_str()
            })
        };

        if let Some(id) = setting(&["model_provider"]).filter(|id| *id != "openai") {
            let url = setting(&["model_providers", id, "base_url"])?;
            return Some(Self {
                provider_id: id.to_owned(),
                route: upstreams.add(Provider::OpenAi, url),
                settings: vec![format!("model_providers.{id}.supports_websockets=false")],
            });
        }
        let login: serde_json::Value = serde_json::from_str(&read("auth.json")).unwrap_or_default();
        let has_own_key = variable("CODEX_API_KEY").is_some();
        let has_login = has_own_key || !login.is_null() || setting(&["cli_auth_credentials_store"]).is_some();
        let uses_chatgpt = !has_own_key
            && login.get("tokens").is_some_and(serde_json::Value::is_object)
            && !login
                .get("OPENAI_API_KEY")
                .is_some_and(serde_json::Value::is_string);
        let url = match setting(&["openai_base_url"]) {
            Some(url) => url.to_owned(),
            None if uses_chatgpt => CHATGPT_URL.to_owned(),
            None => base_url(Provider::OpenAi, &variable),
        };
        let credential = match !has_login && variable("OPENAI_API_KEY").is_some() {
            true => r#"env_key="OPENAI_API_KEY""#,
            false => "requires_openai_auth=true",
        };
        let definition = [r#"name="Haltgate""#, r#"wire_api="responses""#, credential];
        let mut settings =
            Vec::from(definition.map(|setting| format!("model_providers.{PROVIDER_ID}.{setting}")));
        settings.push(format!(r#"model_provider="{PROVIDER_ID}""#));
        Some(Self {
            provider_id: PROVIDER_ID.to_owned(),
            route: upstreams.add(Provider::OpenAi, &url),
            settings,
        })
    }

    pub fn arguments(self, proxy: &Proxy) -> impl Iterator<Item = OsString> + use<> {
        let url = format!(
            r#"model_providers.{}.base_url="{}""#,
            self.provider_id,
            self.route.url(proxy)
        );
        let settings = self.settings.into_iter().chain([url]);
        settings.flat_map(|setting| ["-c".into(), setting.into()])
    }
}

/// Returns the options that add hooks and trust them. Codex's option to bypass trust is not used,
/// because it would also run the hooks of an untrusted repository.
pub fn hook_arguments(command: &HookCommand) -> Result<Vec<OsString>, toml::ser::Error> {
    let mut hooks = command.hooks(HookOrigin::Run);
    let settings = json!({ "hooks": hooks });
    let trust = handlers(&settings).into_iter().map(|handler| {
        let key = codex_trust::key(Path::new(codex_trust::OPTIONS_FILE), &handler);
        (key, json!({ "trusted_hash": codex_trust::hash(&handler) }))
    });
    hooks.insert("state".to_owned(), trust.collect());
    let mut arguments = Vec::new();
    for (name, value) in hooks {
        arguments.extend([
            "-c".into(),
            format!("hooks.{name}={}", Value::try_from(value)?).into(),
        ]);
    }
    Ok(arguments)
}

/// Parses `KEY=VALUE`. As in Codex, a value that is not valid TOML is a string.
fn parse_override(text: &str) -> Option<Table> {
    let (key, value) = text.split_once('=')?;
    let as_string = || format!("{key}={}", Value::from(value.trim())).parse().ok();
    text.parse().ok().or_else(as_string)
}
