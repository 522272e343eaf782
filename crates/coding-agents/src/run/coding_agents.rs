//! Points coding agents at the proxy if the SDKs' base URL variables are not enough, and adds hooks
//! to them. The user's own files are read, but never changed.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use haltgate_proxy::Proxy;
use haltgate_model_api::Provider;
use serde_json::json;
use tempfile::TempDir;

use super::base_urls::{Redirect, Upstreams, Variables, base_url};
use super::claude_code::{self, ClaudeCode};
use super::codex::{self, Codex};
use super::hooks;
use super::opencode::OpenCode;
use crate::args::{CodingAgent, HookOrigin};
use crate::command::agent_connection::variable;
use crate::command::agent_settings::hook_command::HookCommand;
use crate::command::agent_settings::options::option_values;
use crate::command::agent_settings::{self, directory, json};
use crate::error::CliError;

/// Programs that run the package or script in their first argument that is not an option.
const LAUNCHERS: [&str; 5] = ["npx", "bunx", "pnpx", "node", "bun"];

/// The coding agent that the command starts.
pub struct Agent {
    kind: CodingAgent,
    /// The position of the agent's first argument in the command.
    start: usize,
    claude_code: Option<ClaudeCode>,
    codex: Option<Codex>,
    hook: Option<HookCommand>,
}

impl Agent {
    /// Recognizes a coding agent by the name of the command, and adds the upstreams that it needs.
    pub fn detect(words: &[OsString], upstreams: &mut Upstreams) -> Result<Option<Self>, CliError> {
        let names = words.iter().map(|word| {
            // A package can have a version, as in `@openai/codex@latest`.
            let name = Path::new(word)
                .file_name()
                .unwrap_or_default()
                .to_str()
                .unwrap_or_default();
            name.split('@').next().unwrap_or_default().trim_end_matches(".js")
        });
        let program = names
            .zip(1..)
            .find(|(name, _)| !LAUNCHERS.contains(name) && !name.starts_with('-'));
        let (name, start) = program.unwrap_or_default();
        let kind = match name {
            "claude" | "claude-code" => Some(CodingAgent::ClaudeCode),
            "codex" => Some(CodingAgent::Codex),
            "gemini" | "gemini-cli" => Some(CodingAgent::Gemini),
            "copilot" => Some(CodingAgent::Copilot),
            "opencode" | "opencode-ai" => Some(CodingAgent::OpenCode),
            _ => None,
        };
        let arguments = words.get(start..).unwrap_or_default();
        let (mut claude_code, mut codex) = (None, None);
        match kind {
            Some(CodingAgent::ClaudeCode) => claude_code = Some(ClaudeCode::read(arguments, upstreams)?),
            Some(CodingAgent::Codex) => codex = Codex::read(arguments, upstreams),
            _ => {}
        }
        if claude_code.is_none() {
            claude_code::warn_about_cloud_provider();
        }
        Ok(kind.map(|kind| Self {
            kind,
            start,
            claude_code,
            codex,
            hook: None,
        }))
    }

    /// Makes [`Self::configure`] add hooks, if the agent needs and accepts them.
    pub fn add_hooks(&mut self, words: &[OsString], dir: &Path) -> Result<(), CliError> {
        self.hook = hooks::hook_to_add(self.kind, words.get(self.start..).unwrap_or_default(), dir)?;
        Ok(())
    }

    /// Adds arguments and variables to the command. Returns a private directory that must exist
    /// while the command runs.
    pub fn configure(
        self,
        proxy: &Proxy,
        words: &mut Vec<OsString>,
        variables: &mut Vec<(&'static str, String)>,
        opencode: &mut OpenCode,
    ) -> Result<TempDir, CliError> {
        let title = self.kind.title();
        let configure = || -> io::Result<TempDir> {
            let private = Permissions::from_mode(0o700);
            let dir = tempfile::Builder::new()
                .prefix("haltgate-run-")
                .permissions(private)
                .tempdir()?;
            let (arguments, hook) = (words.get(self.start..).unwrap_or_default(), self.hook.as_ref());
            // Claude Code and Codex use the last of several options, so ours follow the user's.
            let (mut added, mut offset) = (Vec::new(), 0);
            if let Some(claude) = self.claude_code {
                added.extend(claude.write(proxy, hook, dir.path())?);
                offset = option_values(arguments, None, "--settings").1;
            }
            match (self.kind, hook) {
                (CodingAgent::Codex, _) => {
                    let hooks = hook.map(codex::hook_arguments).transpose();
                    added.extend(hooks.map_err(io::Error::other)?.unwrap_or_default());
                    added.extend(self.codex.into_iter().flat_map(|codex| codex.arguments(proxy)));
                    offset = option_values(arguments, Some("-c"), "--config").1;
                }
                (CodingAgent::Gemini, _) => variables.extend(configure_gemini(arguments, hook, dir.path())?),
                (CodingAgent::Copilot, Some(hook)) => {
                    let plugin = json!({ "name": "haltgate", "hooks": "hooks.json" });
                    fs::write(dir.path().join("plugin.json"), plugin.to_string())?;
                    let hooks = json!({ "version": 1, "hooks": hook.hooks(HookOrigin::Run) });
                    fs::write(dir.path().join("hooks.json"), hooks.to_string())?;
                    added.extend(["--plugin-dir".into(), dir.path().into()]);
                }
                (CodingAgent::OpenCode, Some(hook)) => {
                    let file = dir.path().join("haltgate.js");
                    fs::write(&file, hook.plugin(HookOrigin::Run))?;
                    opencode.add_plugin(&file);
                }
                (CodingAgent::ClaudeCode | CodingAgent::Copilot | CodingAgent::OpenCode, _) => {}
            }
            let position = self.start + offset;
            words.splice(position..position, added);
            Ok(dir)
        };
        configure()
            .map_err(|error| CliError::failure(error).context(format!("cannot write settings for {title}")))
    }
}

/// Adds hooks to Gemini CLI, and makes it sign in with `GEMINI_API_KEY` if the user has never
/// selected a method. Returns the variable to set, if any.
///
/// Gemini CLI normally infers the method from that variable. With a base URL, it asks instead, and
/// fails if it is not interactive. Only its settings can select the method or add hooks, so `home`
/// becomes a home directory that has a modified copy of them, and links to its other files. An
/// interactive session gets no copy, because the user's changes to the settings would be lost.
fn configure_gemini(
    arguments: &[OsString],
    hook: Option<&HookCommand>,
    home: &Path,
) -> io::Result<Option<(&'static str, String)>> {
    const HOME_VARIABLE: &str = "GEMINI_CLI_HOME";
    const SETTINGS_FILE: &str = "settings.json";
    let own_home = directory(HOME_VARIABLE, "");
    let (own, copy) = (own_home.join(".gemini"), home.join(".gemini"));
    let mut settings = agent_settings::read(&own.join(SETTINGS_FILE)).unwrap_or_default();
    let other_methods = ["GOOGLE_GENAI_USE_GCA", "GOOGLE_GENAI_USE_VERTEXAI"];
    let needs_method = !hooks::is_gemini_interactive(arguments)
        && settings.pointer("/security/auth/selectedType").is_none()
        && !other_methods
            .iter()
            .any(|name| variable(name).is_some_and(|value| value == "true"))
        && variable("GEMINI_API_KEY").is_some();
    if needs_method {
        json::merge(
            &mut settings,
            json!({ "security": { "auth": { "selectedType": "gemini-api-key" } } }),
        );
    }
    match hook {
        Some(hook) => claude_code::add_hooks(&mut settings, hook),
        None if !needs_method => return Ok(None),
        None => {}
    }
    fs::create_dir(&copy)?;
    let entries = fs::read_dir(&own).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name() != SETTINGS_FILE) {
        symlink(entry.path(), copy.join(entry.file_name()))?;
    }
    for name in [".agents", ".env"]
        .into_iter()
        .filter(|name| own_home.join(name).exists())
    {
        symlink(own_home.join(name), home.join(name))?;
    }
    fs::write(copy.join(SETTINGS_FILE), settings.to_string())?;
    Ok(Some((HOME_VARIABLE, home.display().to_string())))
}

/// Redirects Copilot CLI if it is set up for the user's own provider. Otherwise, the variable must
/// stay unset, because it would switch Copilot CLI away from its GitHub subscription.
pub fn copilot(upstreams: &mut Upstreams, variable: Variables<'_>) -> Option<Redirect> {
    const BASE_URL: &str = "COPILOT_PROVIDER_BASE_URL";
    let provider = match variable("COPILOT_PROVIDER_TYPE").as_deref() {
        None | Some("openai") => Provider::OpenAi,
        Some("anthropic") => Provider::Anthropic,
        Some(_) => return None,
    };
    let has_own_provider = variable("COPILOT_PROVIDER_API_KEY").is_some()
        || variable("COPILOT_OFFLINE").is_some_and(|value| value == "true");
    let url = variable(BASE_URL).or_else(|| has_own_provider.then(|| base_url(provider, variable)))?;
    Some(Redirect(BASE_URL, upstreams.add(provider, &url)))
}
