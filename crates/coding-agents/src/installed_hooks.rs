//! Finds Haltgate's hooks in an agent's settings, and the faults that let tools run unchecked.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::hook_command::{FAIL_CLOSED_SUFFIX, HookCommand, find_program, quote, shell_text};
use super::{Level, codex_trust, json, read, repository_root, settings_files, user_dir};
use crate::args::{CodingAgent, HookOrigin};
use crate::command::agent_connection::variable;

/// A hook of any program in a settings file.
pub struct Handler<'a> {
    pub event: &'a str,
    /// The index of its group in the event's list, and its index in that group.
    pub position: (usize, usize),
    pub matcher: Option<&'a str>,
    pub value: &'a Value,
}

/// A hook that asks Haltgate before a tool runs.
pub struct InstalledHook {
    pub level: Level,
    pub file: PathBuf,
    /// `None` for an HTTP hook, and for a plugin that is too damaged to read.
    pub command: Option<HookCommand>,
    /// Whether the agent runs the hook at all.
    pub is_enabled: bool,
    pub faults: Vec<Fault>,
}

pub struct Fault {
    pub problem: String,
    pub fix: String,
}

/// Returns the hooks that an agent would find if it started in `dir`.
pub fn find(agent: CodingAgent, dir: &Path) -> Vec<InstalledHook> {
    find_in(agent, dir, &settings_files(agent, dir))
}

/// Returns the hooks in the given files, which are in increasing order of precedence.
pub fn find_in(agent: CodingAgent, dir: &Path, files: &[(Level, PathBuf)]) -> Vec<InstalledHook> {
    if agent == CodingAgent::OpenCode {
        return files
            .iter()
            .map(|(level, file)| check_plugin(*level, file))
            .collect();
    }
    let layers = Layers::read(files);
    let mut hooks = Vec::new();
    for (level, file, settings) in &layers.0 {
        for handler in handlers(settings)
            .iter()
            .filter(|handler| handler.asks_haltgate(agent))
        {
            let mut hook = InstalledHook::new(*level, file, HookCommand::from_handler(handler.value));
            let disabled = layers.disabling_setting(agent, *level, handler);
            let disabled = disabled.or_else(|| hook.missing_trust(agent, dir, handler));
            hook.is_enabled = disabled.is_none();
            hook.faults.extend(disabled);
            hook.check_handler(agent, handler);
            hook.check_command(agent, blocks_on_failure(agent, handler.value));
            hooks.push(hook);
        }
    }
    hooks
}

/// Returns the name of a setting in `files` that turns off all of an agent's hooks.
pub fn disabling_setting(agent: CodingAgent, files: &[(Level, PathBuf)]) -> Option<&'static str> {
    Layers::read(files)
        .switch(agent, Level::User)
        .map(|(name, _)| name)
}

/// Returns all hooks in the contents of a settings file.
pub fn handlers(settings: &Value) -> Vec<Handler<'_>> {
    let mut found = Vec::new();
    for (event, groups) in settings
        .get("hooks")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        for (group_index, group) in json::items(Some(groups)).iter().enumerate() {
            // Copilot CLI lists its hooks without groups.
            let members = group
                .get("hooks")
                .map_or(std::slice::from_ref(group), |list| json::items(Some(list)));
            found.extend(members.iter().enumerate().map(|(index, value)| Handler {
                event,
                position: (group_index, index),
                matcher: group.get("matcher").and_then(Value::as_str),
                value,
            }));
        }
    }
    found
}

impl Handler<'_> {
    pub fn runs_haltgate(&self) -> bool {
        HookCommand::from_handler(self.value).is_some()
    }

    /// Returns whether this hook asks Haltgate before a tool runs, with a command or over HTTP.
    pub fn asks_haltgate(&self, agent: CodingAgent) -> bool {
        agent.hook_events().first() == Some(&self.event)
            && (self.runs_haltgate() || json::text(self.value, "url").contains("/v1/hooks/claude-code"))
    }
}

fn check_plugin(level: Level, file: &Path) -> InstalledHook {
    let (agent, text) = (
        CodingAgent::OpenCode,
        std::fs::read_to_string(file).unwrap_or_default(),
    );
    let mut hook = InstalledHook::new(level, file, HookCommand::from_plugin(&text));
    if hook
        .command
        .as_ref()
        .is_none_or(|command| command.plugin(HookOrigin::Settings) != text)
    {
        hook.add_fault(
            agent,
            "the plugin was altered or is from another version of Haltgate, and it fails open if OpenCode cannot load it",
        );
    }
    if variable("OPENCODE_PURE").is_some_and(|value| ["1", "true"].contains(&value.as_str())) {
        hook.is_enabled = false;
        hook.faults.push(Fault {
            problem: "the plugin is disabled by the variable OPENCODE_PURE, so tools run unchecked"
                .to_owned(),
            fix: "remove the variable with `unset OPENCODE_PURE`".to_owned(),
        });
    }
    hook.check_command(agent, true);
    hook
}

impl InstalledHook {
    fn new(level: Level, file: &Path, command: Option<HookCommand>) -> Self {
        Self {
            level,
            file: file.to_owned(),
            command,
            is_enabled: true,
            faults: Vec::new(),
        }
    }

    /// Returns the `haltgate setup` command that manages this hook's file, or else a command that
    /// opens the file in an editor.
    pub fn repair_command(&self, agent: CodingAgent, dir: &Path, setup_options: &str) -> String {
        let is_command_hook = self.command.is_some() || agent == CodingAgent::OpenCode;
        if is_command_hook && self.file == super::user_hook_file(agent) {
            format!("haltgate setup {}{setup_options}", agent.name())
        } else if is_command_hook && self.file == super::project_hook_file(agent, dir) {
            format!("haltgate setup {} --project{setup_options}", agent.name())
        } else {
            edit_command(&self.file)
        }
    }

    fn fault(&self, agent: CodingAgent, problem: &str) -> Fault {
        let dir = std::env::current_dir().unwrap_or_default();
        Fault {
            problem: problem.to_owned(),
            fix: format!("correct it with `{}`", self.repair_command(agent, &dir, "")),
        }
    }

    fn add_fault(&mut self, agent: CodingAgent, problem: &str) {
        self.faults.push(self.fault(agent, problem));
    }

    /// Checks the fields that surround the command.
    fn check_handler(&mut self, agent: CodingAgent, handler: &Handler<'_>) {
        const JQ_FILTER: &str = r#"(.hooks.PreToolUse[].hooks[] | select(tostring | test("hooks?[ /]claude-code"))).onFailure = "block""#;
        let has_on_failure = json::text(handler.value, "onFailure") == "block";
        let is_beyond_setup = self.command.is_none() || self.level == Level::Managed;
        if agent == CodingAgent::ClaudeCode && !has_on_failure && is_beyond_setup {
            // `setup` cannot repair an HTTP hook or managed settings, but this command can.
            let file = quote(&self.file.to_string_lossy());
            self.faults.push(Fault {
                problem: "the hook fails open, because the tool runs if the hook gives no answer".to_owned(),
                fix: format!(
                    "make it fail closed with `jq '{JQ_FILTER}' {file} > {file}.new && mv {file}.new {file}`"
                ),
            });
        } else if !blocks_on_failure(agent, handler.value)
            || agent == CodingAgent::ClaudeCode && !has_on_failure
        {
            self.add_fault(
                agent,
                "the hook fails open, because the tool runs if the command fails",
            );
        }
        if let Some(matcher) = handler
            .matcher
            .filter(|matcher| !["", "*", ".*"].contains(matcher))
        {
            self.add_fault(
                agent,
                &format!("the hook checks only the tools that match {matcher:?}"),
            );
        }
        if handler.value.get("async") == Some(&Value::Bool(true)) {
            self.add_fault(
                agent,
                "the hook fails open, because it is asynchronous and cannot block a tool",
            );
        }
        let (timeout, deadline) = (
            timeout(agent, handler.value),
            self.command.as_ref().map(HookCommand::deadline),
        );
        let blocks_on_timeout =
            has_on_failure && matches!(agent, CodingAgent::ClaudeCode | CodingAgent::Codex);
        if let Some(deadline) = deadline.filter(|deadline| timeout <= *deadline && !blocks_on_timeout) {
            let problem = format!(
                "the hook fails open, because its timeout of {timeout:?} ends before its own deadline of {deadline:?}"
            );
            self.add_fault(agent, &problem);
        }
    }

    /// Checks the agent and the files that the command names.
    fn check_command(&mut self, agent: CodingAgent, blocks_on_failure: bool) {
        let Some(command) = self.command.clone() else {
            return;
        };
        if command.agent != agent {
            self.add_fault(
                agent,
                &format!("the hook is the one for {}", command.agent.title()),
            );
        }
        let is_literal = |path: &&str| !path.starts_with(['$', '~']);
        if is_literal(&command.program.as_str()) && find_program(&command.program).is_none() {
            let effect = match blocks_on_failure {
                true => "every tool is blocked",
                false => "the hook fails open",
            };
            self.add_fault(
                agent,
                &format!("{effect}, because the executable {} is missing", command.program),
            );
        }
        let files = ["--ca", "--api-key-file"]
            .into_iter()
            .filter_map(|name| command.option(name));
        for file in files.filter(is_literal).filter(|file| !Path::new(file).exists()) {
            self.add_fault(
                agent,
                &format!("every tool is blocked, because the file {file} is missing"),
            );
        }
    }

    /// Returns a fault if the agent skips the hook because the user has not trusted something.
    fn missing_trust(&self, agent: CodingAgent, dir: &Path, handler: &Handler<'_>) -> Option<Fault> {
        match agent {
            CodingAgent::Codex => {
                let config = read(&codex_trust::config_file()).unwrap_or_default();
                let entry = codex_trust::entry(&config, &self.file, handler).unwrap_or(&Value::Null);
                let trusts = |dir: &Path| {
                    let project = config
                        .get("projects")
                        .and_then(|projects| projects.get(dir.to_str()?));
                    project.is_some_and(|project| json::text(project, "trust_level") == "trusted")
                };
                if json::text(entry, "trusted_hash") != codex_trust::hash(handler) {
                    Some(self.fault(
                        agent,
                        "the hook fails open, because Codex has not trusted it and skips it",
                    ))
                } else if entry.get("enabled") == Some(&Value::Bool(false)) {
                    Some(self.fault(agent, "the hook is disabled in Codex, so tools run unchecked"))
                } else if self.level == Level::Project && !trusts(dir) && !trusts(repository_root(dir)) {
                    Some(Fault {
                        problem: "Codex skips the hook, because you have not trusted this project".to_owned(),
                        fix: "trust the project when you start `codex`".to_owned(),
                    })
                } else {
                    None
                }
            }
            CodingAgent::Gemini => {
                let folders = read(&user_dir(agent).join("trustedFolders.json"))?;
                let rule = dir.ancestors().find_map(|dir| folders.get(dir.to_str()?))?;
                let is_overridden =
                    variable("GEMINI_CLI_TRUST_WORKSPACE").is_some_and(|value| value == "true");
                (rule == "DO_NOT_TRUST" && !is_overridden).then(|| Fault {
                    problem: "Gemini CLI runs no hooks here, because you do not trust this folder".to_owned(),
                    fix: "trust it with `/permissions` in Gemini CLI, or use `haltgate run -- gemini`"
                        .to_owned(),
                })
            }
            _ => None,
        }
    }
}

/// The contents of an agent's settings files, in increasing order of precedence.
struct Layers<'a>(Vec<(Level, &'a Path, Value)>);

impl<'a> Layers<'a> {
    fn read(files: &'a [(Level, PathBuf)]) -> Self {
        Self(
            files
                .iter()
                .filter_map(|(level, file)| Some((*level, file.as_path(), read(file)?)))
                .collect(),
        )
    }

    /// Returns the name and the file of a setting that turns off all hooks at `level`.
    fn switch(&self, agent: CodingAgent, level: Level) -> Option<(&'static str, &'a Path)> {
        let settings: &[(&str, bool)] = match agent {
            CodingAgent::ClaudeCode if level == Level::Managed => &[],
            CodingAgent::ClaudeCode => &[("disableAllHooks", true), ("allowManagedHooksOnly", true)],
            CodingAgent::Codex => &[("features.hooks", false), ("features.codex_hooks", false)],
            CodingAgent::Gemini => &[("hooksConfig.enabled", false)],
            CodingAgent::Copilot | CodingAgent::OpenCode => &[("disableAllHooks", true)],
        };
        settings.iter().find_map(|(name, off)| {
            let pointer = format!("/{}", name.replace('.', "/"));
            let mut layers = self.0.iter().rev();
            let (file, value) =
                layers.find_map(|(_, file, layer)| Some((*file, layer.pointer(&pointer)?)))?;
            (value.as_bool() == Some(*off)).then_some((*name, file))
        })
    }

    /// Returns a fault if a setting turns off a hook at `level`.
    fn disabling_setting(&self, agent: CodingAgent, level: Level, handler: &Handler<'_>) -> Option<Fault> {
        let list = || {
            let name = handler
                .value
                .get("name")
                .or_else(|| handler.value.get("command"))?;
            let mut layers = self.0.iter();
            let (_, file, _) = layers
                .find(|(.., layer)| json::items(layer.pointer("/hooksConfig/disabled")).contains(name))?;
            Some(("hooksConfig.disabled", *file))
        };
        let (name, file) = self.switch(agent, level).or_else(list)?;
        Some(Fault {
            problem: format!("the hook is disabled by the setting {name}, so tools run unchecked"),
            fix: format!("remove the setting with `{}`", edit_command(file)),
        })
    }
}

/// Returns whether the agent blocks the tool if the hook crashes or cannot start.
fn blocks_on_failure(agent: CodingAgent, handler: &Value) -> bool {
    let command = shell_text(handler).trim_end();
    let has_suffix = command.ends_with(FAIL_CLOSED_SUFFIX);
    // Any other operator, as in `|| true`, can hide the hook's exit status.
    let words = shlex::split(command.trim_end_matches(FAIL_CLOSED_SUFFIX)).unwrap_or_default();
    let hides_status = words
        .iter()
        .any(|word| word.starts_with(['|', '&']) || word.ends_with(';'));
    !hides_status
        && match agent {
            CodingAgent::ClaudeCode | CodingAgent::Codex => {
                has_suffix || json::text(handler, "onFailure") == "block"
            }
            CodingAgent::Gemini => has_suffix,
            CodingAgent::Copilot | CodingAgent::OpenCode => true,
        }
}

/// Returns the time after which the agent stops waiting for a hook.
fn timeout(agent: CodingAgent, handler: &Value) -> Duration {
    let number = |name| handler.get(name).and_then(Value::as_u64);
    match agent {
        CodingAgent::Gemini => Duration::from_millis(number("timeout").unwrap_or(60_000)),
        CodingAgent::Copilot => Duration::from_secs(number("timeoutSec").or(number("timeout")).unwrap_or(30)),
        _ => Duration::from_secs(number("timeout").unwrap_or(600)),
    }
}

pub fn edit_command(file: &Path) -> String {
    format!("$EDITOR {}", quote(&file.to_string_lossy()))
}
