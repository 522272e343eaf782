//! Configures the coding agents for which the SDKs' base URL variables are not enough. The user's
//! own files are read, but never changed.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::Path;

use proxy::Proxy;
use proxy::api::Provider;
use serde_json::json;
use tempfile::TempDir;

use super::base_urls::{Redirect, Upstreams, Variables, base_url, directory, variable};
use super::claude_code::{self, ClaudeCode};
use super::codex::Codex;
use super::json_settings;
use crate::error::CliError;
use crate::output;

/// Programs that run the package or script in their first argument that is not an option.
const LAUNCHERS: [&str; 5] = ["npx", "bunx", "pnpx", "node", "bun"];

/// A coding agent that needs additional arguments or files.
pub enum Agent {
    /// Claude Code, and the position of its first argument in the command.
    ClaudeCode(ClaudeCode, usize),
    /// Codex, and the position of its first argument in the command.
    Codex(Codex, usize),
    Gemini,
}

/// Recognizes a coding agent by the name of the command, and adds the upstreams that it needs.
pub fn detect(words: &[OsString], upstreams: &mut Upstreams) -> Result<Option<Agent>, CliError> {
    let names = words.iter().map(|word| {
        // A package can have a version, as in `@openai/codex@latest`.
        let name = Path::new(word)
            .file_name()
            .unwrap_or_default()
            .to_str()
            .unwrap_or_default();
        name.split('@').next().unwrap_or_default().trim_end_matches(".js")
    });
    let mut names = names.zip(1..);
    let program = names.find(|(name, _)| !LAUNCHERS.contains(name) && !name.starts_with('-'));
    if let Some(("claude" | "claude-code", start)) = program {
        let claude = ClaudeCode::read(words.get(start..).unwrap_or_default(), upstreams)?;
        return Ok(Some(Agent::ClaudeCode(claude, start)));
    }
    claude_code::warn_about_cloud_provider();
    Ok(match program {
        Some(("codex", start)) => {
            let arguments = words.get(start..).unwrap_or_default();
            Codex::read(arguments, upstreams).map(|codex| Agent::Codex(codex, start))
        }
        Some(("gemini" | "gemini-cli", _)) => Some(Agent::Gemini),
        Some(_) | None => None,
    })
}

impl Agent {
    /// Adds arguments and variables to the command. Returns a directory that must exist while the
    /// command runs.
    pub fn configure(
        self,
        proxy: &Proxy,
        words: &mut Vec<OsString>,
        variables: &mut Vec<(&'static str, String)>,
    ) -> Result<Option<TempDir>, CliError> {
        match self {
            Self::Codex(codex, start) => {
                let position = start + codex.position;
                words.splice(position..position, codex.arguments(proxy));
            }
            Self::ClaudeCode(claude, start) => {
                let position = start + claude.position;
                let failed =
                    |error| CliError::failure(error).context("cannot write settings for Claude Code");
                let (dir, arguments) = claude.write(proxy).map_err(failed)?;
                words.splice(position..position, arguments);
                return Ok(Some(dir));
            }
            Self::Gemini => {
                let failed = |error| CliError::failure(error).context("cannot write settings for Gemini CLI");
                return configure_gemini(words, variables).map_err(failed);
            }
        }
        Ok(None)
    }
}

/// Makes Gemini CLI sign in with `GEMINI_API_KEY` if the user has never selected a method.
///
/// Gemini CLI normally infers the method from that variable. With a base URL, it asks instead, and
/// fails if it is not interactive. Only its settings can select the method, so it gets a temporary
/// home directory that has a modified copy of them, and links to its other files.
fn configure_gemini(
    words: &[OsString],
    variables: &mut Vec<(&'static str, String)>,
) -> io::Result<Option<TempDir>> {
    const HOME_VARIABLE: &str = "GEMINI_CLI_HOME";
    const SETTINGS_FILE: &str = "settings.json";
    let own = directory(HOME_VARIABLE, "").join(".gemini");
    let mut settings = json_settings::read(&own.join(SETTINGS_FILE)).unwrap_or_default();
    let is_prompt =
        |word: &OsString| word == "-p" || word.to_string_lossy().split('=').next() == Some("--prompt");
    let is_interactive = output::is_interactive() && !words.iter().any(is_prompt);
    let other_methods = ["GOOGLE_GENAI_USE_GCA", "GOOGLE_GENAI_USE_VERTEXAI"];
    if is_interactive
        || settings.pointer("/security/auth/selectedType").is_some()
        || other_methods
            .iter()
            .any(|name| variable(name).is_some_and(|value| value == "true"))
        || variable("GEMINI_API_KEY").is_none()
    {
        return Ok(None);
    }
    let home = tempfile::Builder::new().prefix("haltgate-run-").tempdir()?;
    let copy = home.path().join(".gemini");
    DirBuilder::new().mode(0o700).create(&copy)?;
    let entries = fs::read_dir(&own).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name() != SETTINGS_FILE) {
        symlink(std::path::absolute(entry.path())?, copy.join(entry.file_name()))?;
    }
    let method = json!({ "security": { "auth": { "selectedType": "gemini-api-key" } } });
    json_settings::merge(&mut settings, method);
    fs::write(copy.join(SETTINGS_FILE), settings.to_string())?;
    variables.push((HOME_VARIABLE, home.path().display().to_string()));
    Ok(Some(home))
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
