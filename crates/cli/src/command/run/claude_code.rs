//! Points Claude Code at the proxy with `--settings`.
//!
//! Variables in the `env` object of Claude Code's settings override its environment. Only managed
//! settings take precedence over `--settings`, so a base URL in those prevents the run.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use proxy::Proxy;
use proxy::api::Provider;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::base_urls::{Route, Upstreams, Variables, base_url, directory, variable};
use super::json_settings::{merge, parse, read};
use super::options::option_values;
use crate::error::CliError;
use crate::output;

const BASE_URL: &str = "ANTHROPIC_BASE_URL";
const CONFIG_DIR: &str = "CLAUDE_CONFIG_DIR";
/// The variables that select a cloud provider, for which Claude Code does not use the base URL.
const CLOUD_VARIABLES: [&str; 6] = [
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_VERTEX",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
];
const MANAGED_DIR: &str = if cfg!(target_os = "macos") {
    "/Library/Application Support/ClaudeCode"
} else {
    "/etc/claude-code"
};

/// The settings that redirect Claude Code.
pub struct ClaudeCode {
    /// The index in Claude Code's arguments at which `--settings` belongs. It follows the user's
    /// own option, because Claude Code reads only the last one.
    pub position: usize,
    /// The contents of the user's own `--settings`.
    settings: Value,
    route: Route,
}

impl ClaudeCode {
    /// Finds the base URL that Claude Code would use, and adds it as an upstream. Fails if the
    /// requests of Claude Code cannot be redirected.
    pub fn read(arguments: &[OsString], upstreams: &mut Upstreams) -> Result<Self, CliError> {
        let (values, position) = option_values(arguments, None, "--settings");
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
            Some((Source::Managed, _)) => {
                let message = format!(
                    "the managed settings in {MANAGED_DIR} set {BASE_URL}, so Claude Code would bypass the proxy"
                );
                return Err(CliError::usage(message)
                    .with_hint("ask your administrator to remove it, or to point it at `haltgate proxy`"));
            }
            // The proxy must not send the user's key to a project's URL sooner than Claude Code would.
            Some((Source::Project, _)) if !trusts_project(arguments) => {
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
            position,
            settings,
            route: upstreams.add(Provider::Anthropic, &url),
        })
    }

    /// Writes the settings to a private directory, because they can contain the user's key. Returns
    /// the directory and the arguments that select the file.
    pub fn write(mut self, proxy: &Proxy) -> io::Result<(TempDir, [OsString; 2])> {
        merge(
            &mut self.settings,
            json!({ "env": { BASE_URL: self.route.url(proxy) } }),
        );
        let dir = tempfile::Builder::new()
            .prefix("haltgate-run-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        let path = dir.path().join("settings.json");
        fs::write(&path, self.settings.to_string())?;
        Ok((dir, ["--settings".into(), path.into()]))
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

/// The owner of a settings file.
#[derive(Clone, Copy)]
enum Source {
    User,
    Project,
    Managed,
}

/// Claude Code's settings, in increasing order of precedence.
struct Layers(Vec<(Source, Value)>);

impl Layers {
    fn read(arguments: &[OsString], from_option: Value) -> Self {
        let current = std::env::current_dir().unwrap_or_default();
        let repository = current.ancestors().find(|dir| dir.join(".git").exists());
        let user = directory(CONFIG_DIR, ".claude").join("settings.json");
        let mut files = vec![
            ("user", user.clone()),
            ("project", current.join(".claude/settings.json")),
            ("local", current.join(".claude/settings.local.json")),
        ];
        files.extend(repository.map(|dir| ("local", dir.join(".claude/settings.local.json"))));
        if let Some(selected) = option_values(arguments, None, "--setting-sources").0.last() {
            files.retain(|(name, _)| selected.split(',').any(|other| other.trim() == *name));
        }
        let mut layers = Vec::from_iter(read(&state_file()).map(|state| (Source::User, state)));
        layers.extend(files.iter().filter_map(|(_, path)| {
            let source = if *path == user {
                Source::User
            } else {
                Source::Project
            };
            Some((source, read(path)?))
        }));
        layers.push((Source::User, from_option));

        let managed_dir = Path::new(MANAGED_DIR);
        let entries = fs::read_dir(managed_dir.join("managed-settings.d"));
        let mut managed = Vec::from_iter(entries.into_iter().flatten().flatten().map(|entry| entry.path()));
        managed.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
        managed.sort();
        managed.insert(0, managed_dir.join("managed-settings.json"));
        layers.extend(
            managed
                .iter()
                .filter_map(|path| Some((Source::Managed, read(path)?))),
        );
        Self(layers)
    }

    /// Returns the value that a variable has in Claude Code.
    fn variable(&self, name: &str) -> Option<String> {
        self.find(name).map(|(_, value)| value).or_else(|| variable(name))
    }

    /// Returns the value that the settings give a variable, and its source.
    fn find(&self, name: &str) -> Option<(Source, String)> {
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
    let state = read(&state_file()).unwrap_or_default();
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

/// Returns the file that lists the trusted projects. It can also set variables.
fn state_file() -> PathBuf {
    directory(CONFIG_DIR, "").join(".claude.json")
}
