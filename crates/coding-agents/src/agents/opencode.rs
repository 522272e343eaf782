//! OpenCode, which runs the hook through a plugin. `haltgate run` points it at the proxy with
//! inline configuration, which overrides its files.
//!
//! OpenCode takes the base URL of a provider from its configuration. It has no variable for Gemini,
//! and expects a different form of `ANTHROPIC_BASE_URL` than Anthropic's SDKs do. Every command
//! gets the inline configuration, because any command can start OpenCode.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use haltgate_connection::agent_connection::variable;
use haltgate_model_api::Family;
use haltgate_proxy::ProxyUrls;
use haltgate_terminal::output;
use serde_json::{Map, Value, json};

use crate::agent::{
    Additions, BLOCK_STATUS, CodingAgent, HookCommand, HookOrigin, Launch, ManagedFile, McpNames,
    PendingVariable, Plugin, Profile, RedirectError, RequestMatcher, SafePrompt, SettingsWriter, SkipReason,
};
use crate::base_urls::{Route, Upstreams, base_url};
use crate::settings::json::{Syntax, items, merge, parse};
use crate::settings::mcp::McpSettings;
use crate::settings::options::has_flag;
use crate::settings::{Level, SettingsError, SettingsFiles, directory, project_dirs, read, repository_root};
use crate::tool_event::Event;

const MANAGED_DIR: &str = if cfg!(target_os = "macos") {
    "/Library/Application Support/opencode"
} else {
    "/etc/opencode"
};
const CONTENT_VARIABLE: &str = "OPENCODE_CONFIG_CONTENT";
/// Each built-in provider's ID, its API, the path after the SDK's base URL, and its key variables.
const BUILT_IN: [(&str, Family, &str, &[&str]); 3] = [
    ("openai", Family::OpenAi, "", &["OPENAI_API_KEY"]),
    ("anthropic", Family::Anthropic, "/v1", &["ANTHROPIC_API_KEY"]),
    (
        "google",
        Family::Gemini,
        "/v1beta",
        &["GEMINI_API_KEY", "GOOGLE_API_KEY", "GOOGLE_GENERATIVE_AI_API_KEY"],
    ),
];

const PROFILE: Profile = Profile {
    name: "opencode",
    aliases: &[],
    title: "OpenCode",
    programs: &["opencode", "opencode-ai"],
    syntax: Syntax::CommentsAndTrailingCommas,
    events: &["tool.execute.before", "tool.execute.after"],
    denial_status: BLOCK_STATUS,
    has_user_fields: true,
    // A plugin cannot ask the user.
    safe_prompt: SafePrompt::Never,
    shows_progress: true,
    shell_tool: "bash",
    tools_without_hook: &[],
    mcp_names: McpNames {
        start: "",
        separator: "_",
        allowed_punctuation: "-",
        needs_lookup: true,
        built_in_prefixes: &["apply_patch", "plan_enter", "plan_exit", "list_mcp_", "read_mcp_"],
    },
    session_variable: None,
    request_matcher: RequestMatcher::UserAgent("opencode/"),
    session_header: Some("x-session-id"),
};

pub struct OpenCode;

impl CodingAgent for OpenCode {
    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn user_hook_file(&self) -> PathBuf {
        user_dir().join("plugins/haltgate.js")
    }

    fn project_hook_file(&self, dir: &Path) -> PathBuf {
        repository_root(dir).join(".opencode/plugins/haltgate.js")
    }

    fn other_settings_files(&self, _dir: &Path) -> SettingsFiles {
        SettingsFiles {
            managed: vec![managed_plugin().into()],
            ..SettingsFiles::default()
        }
    }

    fn mcp_settings(&self, dir: &Path) -> McpSettings {
        let (user, project) = config_files(dir)
            .into_iter()
            .partition(|file| file.starts_with(user_dir()));
        let files = SettingsFiles {
            user,
            project,
            managed: Vec::new(),
        };
        McpSettings {
            key: "mcp",
            files: files.existing(),
            inline: variable(CONTENT_VARIABLE).and_then(|text| parse(&text)),
            passes_all_variables: true,
        }
    }

    fn plugin(&self) -> Option<Plugin> {
        Some(Plugin {
            title: "The Haltgate plugin for OpenCode.",
            text: plugin_text,
            command_words: plugin_command,
            skip_reason: plugin_skip_reason,
        })
    }

    fn managed_files(
        &self,
        hook: &HookCommand,
        _models: Option<Value>,
    ) -> Result<Vec<ManagedFile>, SettingsError> {
        let plugin = managed_plugin();
        let config = json!({ "plugin": [format!("file://{plugin}")] });
        Ok(vec![
            ManagedFile::new(&plugin, plugin_text(hook, HookOrigin::Settings)),
            ManagedFile::json(&format!("{MANAGED_DIR}/opencode.json"), &config),
        ])
    }

    fn off_switches(&self, _level: Level) -> &'static [(&'static str, bool)] {
        &[("disableAllHooks", true)]
    }

    fn project_dir(&self, event: &Event) -> Option<String> {
        event.cwd.clone()
    }

    fn decision(&self, name: &str, message: &str) -> Value {
        json!({ "decision": name, "reason": message })
    }

    fn pass_response(&self) -> Option<Value> {
        Some(json!({ "decision": "allow" }))
    }

    fn show_progress(&self, notice: &str) {
        output::note(notice);
        output::respond(&json!({ "type": "progress", "message": notice }));
    }

    fn prepare_run(
        &self,
        _arguments: &[OsString],
        upstreams: &mut Upstreams,
    ) -> Result<SettingsWriter, RedirectError> {
        let mut config = InlineConfig::read(upstreams)?;
        Ok(Box::new(move |launch: &Launch<'_>| {
            if let Some(hook) = launch.hook {
                let file = launch.dir.join("haltgate.js");
                fs::write(&file, plugin_text(hook, HookOrigin::Run))?;
                config.add_plugin(&file);
            }
            Ok(Additions {
                variables: vec![config.variable(launch.proxy)],
                ..Additions::default()
            })
        }))
    }

    fn prepare_indirect_run(
        &self,
        upstreams: &mut Upstreams,
    ) -> Result<Option<PendingVariable>, RedirectError> {
        let config = InlineConfig::read(upstreams)?;
        Ok(Some(Box::new(move |proxy: &ProxyUrls| config.variable(proxy))))
    }

    fn apply_hook_options(
        &self,
        arguments: &[OsString],
        _files: &mut Vec<(Level, PathBuf)>,
    ) -> Option<&'static str> {
        has_flag(arguments, "--pure").then_some("--pure")
    }
}

/// Returns the directory with the user's settings.
fn user_dir() -> PathBuf {
    directory("XDG_CONFIG_HOME", ".config").join("opencode")
}

/// Returns the paths of OpenCode's configuration files for `dir`, in increasing order of
/// precedence.
fn config_files(dir: &Path) -> Vec<PathBuf> {
    let in_dir = |dir: &Path| ["opencode.json", "opencode.jsonc"].map(|name| dir.join(name));
    let (global, project) = (user_dir(), project_dirs(dir));
    let mut files = vec![global.join("config.json")];
    files.extend(in_dir(&global));
    files.extend(variable("OPENCODE_CONFIG").map(PathBuf::from));
    files.extend(project.iter().flat_map(|dir| in_dir(dir)));
    files.extend(project.iter().flat_map(|dir| in_dir(&dir.join(".opencode"))));
    files.extend(
        variable("OPENCODE_CONFIG_DIR")
            .iter()
            .flat_map(|dir| in_dir(Path::new(dir))),
    );
    files
}

fn managed_plugin() -> String {
    format!("{MANAGED_DIR}/haltgate.js")
}

fn plugin_text(command: &HookCommand, origin: HookOrigin) -> String {
    let words = Value::from(command.words()).to_string();
    let line = format!(r#"const ORIGIN = "{}";"#, origin.name());
    include_str!("opencode/plugin.js")
        .replacen(r#"["haltgate", "hook", "opencode"]"#, &words, 1)
        .replacen(r#"const ORIGIN = "settings";"#, &line, 1)
}

fn plugin_command(text: &str) -> Option<Vec<String>> {
    let list = text
        .lines()
        .find_map(|line| line.strip_prefix("const COMMAND = "))?;
    serde_json::from_str(list.trim_end().strip_suffix(';')?).ok()
}

fn plugin_skip_reason() -> Option<SkipReason> {
    let is_pure = variable("OPENCODE_PURE").is_some_and(|value| ["1", "true"].contains(&value.as_str()));
    is_pure.then_some(SkipReason {
        problem: "the plugin is disabled by the variable OPENCODE_PURE, so tools run unchecked",
        fix: Some("remove the variable with `unset OPENCODE_PURE`"),
    })
}

/// The inline configuration that redirects OpenCode.
struct InlineConfig {
    /// The user's own inline configuration.
    content: Value,
    /// The route of each provider, by ID.
    routes: BTreeMap<String, Route>,
}

impl InlineConfig {
    /// Finds the providers that the user has set up, and adds them as upstreams. The others are
    /// left out, because OpenCode offers the models of every provider that its configuration names.
    fn read(upstreams: &mut Upstreams) -> Result<Self, RedirectError> {
        let content = variable(CONTENT_VARIABLE).map_or(Some(json!({})), |text| parse(&text));
        let content =
            content.ok_or_else(|| RedirectError::new(format!("{CONTENT_VARIABLE} is not a JSON object")))?;
        let mut config = json!({});
        for layer in config_files(&std::env::current_dir().unwrap_or_default())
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
                || keys.iter().any(|name| upstreams.has_key(name));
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

    fn add_plugin(&mut self, file: &Path) {
        let mut plugins = items(self.content.get("plugin")).to_vec();
        plugins.push(format!("file://{}", file.display()).into());
        merge(&mut self.content, json!({ "plugin": plugins }));
    }

    fn variable(mut self, proxy: &ProxyUrls) -> (&'static str, String) {
        for (id, route) in self.routes {
            let layer = json!({ "provider": { id: { "options": { "baseURL": route.url(proxy) } } } });
            merge(&mut self.content, layer);
        }
        (CONTENT_VARIABLE, self.content.to_string())
    }
}

/// Returns the API of a configured provider, or `None` if the proxy does not serve it.
fn api(id: &str, settings: &Value) -> Option<Family> {
    match settings.get("npm").and_then(Value::as_str) {
        Some("@ai-sdk/openai" | "@ai-sdk/openai-compatible") => Some(Family::OpenAi),
        Some("@ai-sdk/anthropic") => Some(Family::Anthropic),
        Some("@ai-sdk/google") => Some(Family::Gemini),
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
