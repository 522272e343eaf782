//! Points Claude Code at the proxy with `--settings`.
//!
//! Variables in the `env` object of Claude Code's settings override its environment. Only managed
//! settings take precedence over `--settings`, so a base URL in those prevents the run.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::Path;

use haltgate_model_api::Provider;
use haltgate_proxy::Proxy;
use haltgate_terminal::output;
use serde_json::{Value, json};

use super::base_urls::{Route, Upstreams, Variables, base_url};
use super::hooks::is_claude_source;
use crate::args::{CodingAgent, HookOrigin};
use crate::command::agent_connection::variable;
use crate::command::agent_settings::hook_command::HookCommand;
use crate::command::agent_settings::json::{items, merge, parse};
use crate::command::agent_settings::options::option_values;
use crate::command::agent_settings::{CLAUDE_MANAGED_DIR, Level, claude_state_file, read, settings_files};
use crate::error::CliError;

const BASE_URL: &str = "ANTHROPIC_BASE_URL";
/// The variables that select a cloud provider, for which Claude Code does not use the base URL.
const CLOUD_VARIABLES: [&str; 6] = [
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_VERTEX",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
];

/// The settings that redirect Claude Code.
pub struct ClaudeCode {
    /// The contents of the user's own `--settings`.
    settings: Value,
    route: Route,
}

impl ClaudeCode {
    /// Finds the base URL that Claude Code would use, and adds it as an upstream. Fails if the
    /// requests of Claude Code cannot be redirected.
    pub fn read(arguments: &[OsString], upstreams: &mut Upstreams) -> Result<Self, CliError> {
        let (values, _) = option_values(arguments, None, "--settings");
        let settings = values.last().map_or(Some(json!({})), |value| {
            parse(value).or_else(|| read(Path::new(value)))
        });
        let settings = settings.ok_or_else(|| {
            CliError::usage("the value of --settings is neither a JSON object nor a file that contains one")
        })?;
        let layers = Layers::read(arguments, settings.clone());
        if let Some(name) = cloud_variable(&|name| layers.variable(name)) {
            let hint = format!("remove {name} from the environment and from Claude Code's settings");
            return Err(CliError::usage(bypass_message(name)).with_hint(hint));
        }
        match layers.find(BASE_URL) {
            Some((Level::Managed, _)) => {
                let message = format!(
                    "the managed settings in {CLAUDE_MANAGED_DIR} set {BASE_URL}, so Claude Code would bypass the proxy"
                );
                return Err(CliError::usage(message)
                    .with_hint("ask your administrator to remove it, or to point it at `haltgate proxy`"));
            }
            // The proxy must not send the user's key to a project's URL sooner than Claude Code would.
            Some((Level::Project, _)) if !trusts_project(arguments) => {
                let message =
                    format!("this project's settings set {BASE_URL}, but you have not trusted it yet");
                return Err(CliError::usage(message)
                    .with_hint("check the files in .claude, and run `claude` once to trust the project"));
            }
            Some(_) | None => {}
        }
        let url = layers.variable(BASE_URL).filter(|url| !url.trim().is_empty());
        let url = url.unwrap_or_else(|| base_url(Provider::Anthropic, &variable));
        Ok(Self {
            settings,
            route: upstreams.add(Provider::Anthropic, &url),
        })
    }

    /// Writes the settings to `dir`, which must be private because they can contain the user's key.
    /// Returns the arguments that select the file.
    pub fn write(
        mut self,
        proxy: &Proxy,
        hook: Option<&HookCommand>,
        dir: &Path,
    ) -> io::Result<[OsString; 2]> {
        merge(
            &mut self.settings,
            json!({ "env": { BASE_URL: self.route.url(proxy) } }),
        );
        if let Some(hook) = hook {
            add_hooks(&mut self.settings, hook);
        }
        let path = dir.join("settings.json");
        fs::write(&path, self.settings.to_string())?;
        Ok(["--settings".into(), path.into()])
    }
}

/// Appends the hooks of a run to settings that have the layout of Claude Code's.
pub fn add_hooks(settings: &mut Value, hook: &HookCommand) {
    for (event, added) in hook.hooks(HookOrigin::Run) {
        let existing = items(settings.get("hooks").and_then(|hooks| hooks.get(&event)));
        let list = [existing, items(Some(&added))].concat();
        merge(settings, json!({ "hooks": { event: list } }));
    }
}

/// Warns if a Claude Code process that the command starts would use a cloud provider.
pub fn warn_about_cloud_provider() {
    if let Some(name) = cloud_variable(&variable) {
        output::warning(&bypass_message(name));
    }
}

fn cloud_variable(variable: Variables<'_>) -> Option<&'static str> {
    let is_true = |value: String| ["1", "true", "yes", "on"].contains(&value.trim().to_lowercase().as_str());
    CLOUD_VARIABLES
        .into_iter()
        .find(|name| variable(name).is_some_and(is_true))
}

fn bypass_message(name: &str) -> String {
    format!("{name} is set, so Claude Code would bypass the proxy, and no limit would apply to it")
}

/// Claude Code's settings, in increasing order of precedence.
struct Layers(Vec<(Level, Value)>);

impl Layers {
    fn read(arguments: &[OsString], from_option: Value) -> Self {
        let current = std::env::current_dir().unwrap_or_default();
        let mut files = settings_files(CodingAgent::ClaudeCode, &current);
        if let Some(sources) = option_values(arguments, None, "--setting-sources").0.last() {
            files.retain(|(level, file)| is_claude_source(sources, *level, file));
        }
        files.insert(0, (Level::User, claude_state_file()));
        let mut layers = Vec::from_iter(
            files
                .iter()
                .filter_map(|(level, file)| Some((*level, read(file)?))),
        );
        let managed_start = layers.partition_point(|(level, _)| *level != Level::Managed);
        layers.insert(managed_start, (Level::User, from_option));
        Self(layers)
    }

    /// Returns the value that a variable has in Claude Code.
    fn variable(&self, name: &str) -> Option<String> {
        self.find(name).map(|(_, value)| value).or_else(|| variable(name))
    }

    /// Returns the value that the settings give a variable, and its source.
    fn find(&self, name: &str) -> Option<(Level, String)> {
        self.0.iter().rev().find_map(|(source, settings)| {
            let value = settings.get("env")?.get(name)?;
            Some((
                *source,
                value.as_str().map_or_else(|| value.to_string(), str::to_owned),
            ))
        })
    }
}

/// Returns whether Claude Code would apply the project's settings without asking the user.
fn trusts_project(arguments: &[OsString]) -> bool {
    let state = read(&claude_state_file()).unwrap_or_default();
    let is_trusted = |dir: &Path| {
        state
            .get("projects")?
            .get(dir.to_str()?)?
            .get("hasTrustDialogAccepted")?
            .as_bool()
    };
    let current = std::env::current_dir().unwrap_or_default();
    arguments
        .iter()
        .any(|argument| argument == "-p" || argument == "--print")
        || current.ancestors().any(|dir| is_trusted(dir) == Some(true))
}
