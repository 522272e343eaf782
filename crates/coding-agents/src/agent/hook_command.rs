//! The `haltgate hook` command in an agent's settings: how it is written, and how it is recognized.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum as _;
use serde_json::{Map, Value, json};

use super::options::option_values;
use super::{is_same_file, json};
use crate::args::{ApprovalPrompt, CodingAgent, HOOK_TIMEOUT, HOOK_WAIT, HookOrigin, parse_duration};
use crate::command::hook::{CHECK_TIMEOUT, opencode_plugin};
use crate::error::CliError;

/// Turns every failure into the one exit status that blocks the tool.
pub const FAIL_CLOSED_SUFFIX: &str = "|| exit 2";
const ENV_PROGRAM: &str = "/usr/bin/env";
const STATUS_MESSAGE: &str = "Haltgate is checking this call or waiting for its approval";
/// The timeout of the hook for the start of a session, which waits for nothing.
const SESSION_START_TIMEOUT: Duration = Duration::from_secs(30);

/// A `haltgate hook` command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookCommand {
    pub agent: CodingAgent,
    /// Environment variables, in the form `NAME=VALUE`.
    pub variables: Vec<String>,
    pub program: String,
    /// The arguments after the agent's name.
    pub options: Vec<String>,
}

impl HookCommand {
    /// Returns the command that runs this executable with no connection options.
    pub fn new(agent: CodingAgent, approvals: ApprovalPrompt) -> Result<Self, CliError> {
        let not_found = |error| CliError::failure(error).context("cannot find the haltgate executable");
        let executable = std::env::current_exe().map_err(not_found)?;
        // A package manager's link on the PATH survives an upgrade, but its target may not.
        let link =
            find_program("haltgate").filter(|link| link.is_absolute() && is_same_file(link, &executable));
        let mut options = vec!["--wait".to_owned(), format!("{}s", HOOK_WAIT.as_secs())];
        if approvals == ApprovalPrompt::Client {
            options.extend(["--approvals".to_owned(), "client".to_owned()]);
        }
        Ok(Self {
            agent,
            variables: Vec::new(),
            program: path_text(&link.unwrap_or(executable))?,
            options,
        })
    }

    /// Returns the command of a hook in a settings file, if that hook runs Haltgate.
    pub fn from_handler(handler: &Value) -> Option<Self> {
        let mut words = shlex::split(shell_text(handler))?;
        words.extend(
            json::items(handler.get("args"))
                .iter()
                .filter_map(|word| Some(word.as_str()?.to_owned())),
        );
        Self::from_words(&words)
    }

    /// Returns the command that an OpenCode plugin runs, if it is Haltgate's plugin.
    pub fn from_plugin(text: &str) -> Option<Self> {
        let list = text
            .lines()
            .find_map(|line| line.strip_prefix("const COMMAND = "))?;
        Self::from_words(&serde_json::from_str::<Vec<String>>(list.trim_end().strip_suffix(';')?).ok()?)
    }

    fn from_words(words: &[String]) -> Option<Self> {
        let is_prefix = |word: &&String| {
            ["exec", "env", ENV_PROGRAM].contains(&word.as_str())
                || word.contains('=') && !word.starts_with('/')
        };
        let (prefix, rest) = words.split_at_checked(words.iter().take_while(is_prefix).count())?;
        let [program, subcommand, agent, options @ ..] = rest else {
            return None;
        };
        let name = Path::new(program).file_name()?.to_str()?;
        if subcommand != "hook" || !(name.starts_with("haltgate") || is_this_executable(program)) {
            return None;
        }
        let options = options
            .iter()
            .take_while(|word| !word.starts_with(['|', '&', ';']));
        Some(Self {
            agent: CodingAgent::from_str(agent, false).ok()?,
            variables: prefix.iter().filter(|word| word.contains('=')).cloned().collect(),
            program: program.clone(),
            options: options.cloned().collect(),
        })
    }

    /// Returns the value of an option such as `--url`.
    pub fn option(&self, name: &str) -> Option<&str> {
        option_values(&self.options, None, name).0.pop()
    }

    /// Returns the time after which the command stops waiting and blocks the tool.
    pub fn deadline(&self) -> Duration {
        let duration = |name| parse_duration(self.option(name)?).ok();
        duration("--deadline").unwrap_or(
            duration("--wait")
                .unwrap_or_default()
                .saturating_add(CHECK_TIMEOUT),
        )
    }

    /// Returns the text of the OpenCode plugin that runs this command.
    pub fn plugin(&self, origin: HookOrigin) -> String {
        let line = format!(r#"const ORIGIN = "{}";"#, origin.name());
        opencode_plugin(&self.words()).replacen(r#"const ORIGIN = "settings";"#, &line, 1)
    }

    /// Returns the `hooks` object of the agent's settings. OpenCode uses [`Self::plugin`] instead.
    pub fn hooks(&self, origin: HookOrigin) -> Map<String, Value> {
        let command = Vec::from_iter(self.words().iter().map(|word| quote(word))).join(" ");
        let mut hooks = Map::new();
        for (index, event) in self.agent.hook_events().iter().enumerate() {
            let entry = match index {
                0 => self.entry(&format!("{command} {FAIL_CLOSED_SUFFIX}"), HOOK_TIMEOUT, true),
                // After the tool, a failure has nothing to block, and must not hide the result.
                _ => self.entry(&command, HOOK_TIMEOUT, false),
            };
            hooks.insert((*event).to_owned(), json!([entry]));
        }
        let event = match self.agent {
            CodingAgent::Copilot => "sessionStart",
            _ => "SessionStart",
        };
        // With `exec`, the hook's parent process is the agent, whose lifetime the run watches.
        let start = format!("exec {command} --session-start {}", origin.name());
        hooks.insert(
            event.to_owned(),
            json!([self.entry(&start, SESSION_START_TIMEOUT, false)]),
        );
        hooks
    }

    /// Returns one item of an event's list. It has no matcher, so it applies to all tools.
    fn entry(&self, command: &str, timeout: Duration, must_block: bool) -> Value {
        let mut handler = json!({ "type": "command", "command": command, "timeout": timeout.as_secs() });
        match self.agent {
            CodingAgent::Copilot => {
                return json!({ "type": "command", "bash": command, "timeoutSec": timeout.as_secs() });
            }
            CodingAgent::Gemini => {
                json::merge(
                    &mut handler,
                    json!({ "name": "haltgate", "timeout": timeout.as_secs() * 1000 }),
                );
            }
            _ if must_block => {
                json::merge(
                    &mut handler,
                    json!({ "onFailure": "block", "statusMessage": STATUS_MESSAGE }),
                );
            }
            _ => {}
        }
        json!({ "hooks": [handler] })
    }

    fn words(&self) -> Vec<String> {
        let env = (!self.variables.is_empty()).then(|| ENV_PROGRAM.to_owned());
        let command = [
            self.program.clone(),
            "hook".to_owned(),
            self.agent.name().to_owned(),
        ];
        let words = env.into_iter().chain(self.variables.clone()).chain(command);
        words.chain(self.options.clone()).collect()
    }
}

/// Returns the shell command of a hook. Copilot CLI calls it `bash`.
pub fn shell_text(handler: &Value) -> &str {
    let command = handler.get("bash").or_else(|| handler.get("command"));
    command.and_then(Value::as_str).unwrap_or_default()
}

/// Returns whether a hook's shell command does more than run one program and set the exit status.
pub fn runs_other_commands(handler: &Value) -> bool {
    let words = shlex::split(shell_text(handler)).unwrap_or_default();
    let is_operator = |word: &&str| word.starts_with(['|', '&', ';']) || word.ends_with(';');
    let rest = Vec::from_iter(
        words
            .iter()
            .map(String::as_str)
            .skip_while(|word| !is_operator(word)),
    );
    !matches!(rest.as_slice(), [] | ["||", "true"] | ["||", "exit", _])
}

/// Returns the executable file that a shell would run for `program`.
pub fn find_program(program: &str) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(is_executable);
    }
    let dirs = std::env::var_os("PATH")?;
    std::env::split_paths(&dirs)
        .map(|dir| dir.join(program))
        .find(is_executable)
}

pub fn is_this_executable(program: &str) -> bool {
    matches!((find_program(program), std::env::current_exe()), (Some(path), Ok(own)) if is_same_file(&path, &own))
}

/// Returns a path as text for a settings file, which must be UTF-8.
pub fn path_text(path: &Path) -> Result<String, CliError> {
    let invalid = || CliError::usage(format!("the path {} is not valid UTF-8", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(invalid)
}

/// Quotes a word for a POSIX shell, unless that is unnecessary.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:,=".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
