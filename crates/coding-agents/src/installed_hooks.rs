//! Finds Haltgate's hooks in an agent's settings, and the problems that let tools run unchecked.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::agent::{
    AgentRef, ENV_PROGRAM, FAIL_CLOSED_SUFFIX, HookCommand, HookOrigin, HookProblem, Plugin, SkipReason,
};
use crate::agents::{self, SupportedAgent};
use crate::settings::handlers::{Handler, handlers, shell_text};
use crate::settings::shell::{edit_command, find_program, is_this_executable};
use crate::settings::{Level, json, read};

/// A hook that asks Haltgate before a tool runs.
pub struct InstalledHook {
    pub level: Level,
    pub file: PathBuf,
    /// `None` for a plugin that is too damaged to read.
    pub command: Option<HookCommand>,
    /// Whether the agent runs the hook at all.
    pub is_enabled: bool,
    pub problems: Vec<HookProblem>,
}

/// Returns the hooks that an agent would find if it started in `dir`.
pub fn find(agent: AgentRef, dir: &Path) -> Vec<InstalledHook> {
    find_in(agent, dir, &agent.settings_files(dir))
}

/// Returns the hooks in the given files, which are in increasing order of precedence.
pub fn find_in(agent: AgentRef, dir: &Path, files: &[(Level, PathBuf)]) -> Vec<InstalledHook> {
    if let Some(plugin) = agent.plugin() {
        return files
            .iter()
            .map(|(level, file)| check_plugin(agent, &plugin, *level, file))
            .collect();
    }
    let layers = Layers::read(files);
    let mut hooks = Vec::new();
    for (level, file, settings) in &layers.0 {
        for handler in handlers(settings)
            .iter()
            .filter(|handler| asks_haltgate(agent, handler))
        {
            let mut hook = InstalledHook::new(*level, file, command_of(handler.value));
            let disabled = layers.disabling_setting(agent, *level, handler);
            let disabled = disabled.or_else(|| {
                let skip_reason = agent.missing_trust(*level, file, dir, handler)?;
                Some(hook.skip_problem(agent, &skip_reason))
            });
            hook.is_enabled = disabled.is_none();
            hook.problems.extend(disabled);
            hook.check_handler(agent, handler);
            hook.check_command(agent, blocks_on_failure(agent, handler.value));
            hooks.push(hook);
        }
    }
    hooks
}

/// Returns the name of a setting in `files` that turns off all of an agent's hooks.
pub fn disabling_setting(agent: AgentRef, files: &[(Level, PathBuf)]) -> Option<&'static str> {
    Layers::read(files)
        .switch(agent, Level::User)
        .map(|(name, _)| name)
}

pub fn runs_haltgate(handler: &Handler<'_>) -> bool {
    command_of(handler.value).is_some()
}

/// Returns whether a hook asks Haltgate before a tool runs.
pub fn asks_haltgate(agent: AgentRef, handler: &Handler<'_>) -> bool {
    agent.profile().events.first() == Some(&handler.event) && runs_haltgate(handler)
}

/// Returns the command of a hook in a settings file, if that hook runs Haltgate.
pub fn command_of(handler: &Value) -> Option<HookCommand> {
    let mut words = shlex::split(shell_text(handler))?;
    words.extend(
        json::items(handler.get("args"))
            .iter()
            .filter_map(|word| Some(word.as_str()?.to_owned())),
    );
    parse_command(&words)
}

fn parse_command(words: &[String]) -> Option<HookCommand> {
    let is_prefix = |word: &&String| {
        ["exec", "env", ENV_PROGRAM].contains(&word.as_str()) || word.contains('=') && !word.starts_with('/')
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
    Some(HookCommand {
        agent: SupportedAgent::find(agent)?.0,
        variables: prefix.iter().filter(|word| word.contains('=')).cloned().collect(),
        program: program.clone(),
        options: options.cloned().collect(),
    })
}

fn check_plugin(agent: AgentRef, plugin: &Plugin, level: Level, file: &Path) -> InstalledHook {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let command = (plugin.command_words)(&text).and_then(|words| parse_command(&words));
    let mut hook = InstalledHook::new(level, file, command);
    if hook
        .command
        .as_ref()
        .is_none_or(|command| (plugin.text)(command, HookOrigin::Settings) != text)
    {
        let problem = format!(
            "the plugin was altered or is from another version of Haltgate, and it fails open if {} cannot load it",
            agent.title()
        );
        hook.add_problem(agent, &problem);
    }
    if let Some(skip_reason) = (plugin.skip_reason)() {
        hook.is_enabled = false;
        hook.problems.push(hook.skip_problem(agent, &skip_reason));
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
            problems: Vec::new(),
        }
    }

    /// Returns the `haltgate setup` command that manages this hook's file, or else a command that
    /// opens the file in an editor.
    pub fn repair_command(&self, agent: AgentRef, dir: &Path, setup_options: &str) -> String {
        if self.file == agent.user_hook_file() {
            format!("haltgate setup {}{setup_options}", agent.name())
        } else if self.file == agent.project_hook_file(dir) {
            format!("haltgate setup {} --project{setup_options}", agent.name())
        } else {
            edit_command(&self.file)
        }
    }

    fn problem(&self, agent: AgentRef, problem: &str) -> HookProblem {
        let dir = std::env::current_dir().unwrap_or_default();
        HookProblem {
            problem: problem.to_owned(),
            fix: format!("correct it with `{}`", self.repair_command(agent, &dir, "")),
        }
    }

    fn skip_problem(&self, agent: AgentRef, skip_reason: &SkipReason) -> HookProblem {
        match skip_reason.fix {
            Some(fix) => HookProblem::new(skip_reason.problem, fix),
            None => self.problem(agent, skip_reason.problem),
        }
    }

    fn add_problem(&mut self, agent: AgentRef, problem: &str) {
        self.problems.push(self.problem(agent, problem));
    }

    /// Checks the fields that surround the command.
    fn check_handler(&mut self, agent: AgentRef, handler: &Handler<'_>) {
        let repair = agent.fail_closed_repair(&self.file, handler.value);
        if self.level == Level::Managed
            && let Some(repair) = &repair
        {
            // `setup` cannot repair managed settings, but this command can.
            self.problems.push(HookProblem {
                problem: "the hook fails open, because the tool runs if the hook gives no answer".to_owned(),
                fix: format!("make it fail closed with `{repair}`"),
            });
        } else if !blocks_on_failure(agent, handler.value) || repair.is_some() {
            self.add_problem(
                agent,
                "the hook fails open, because the tool runs if the command fails",
            );
        }
        if let Some(matcher) = handler
            .matcher
            .filter(|matcher| !["", "*", ".*"].contains(matcher))
        {
            self.add_problem(
                agent,
                &format!("the hook checks only the tools that match {matcher:?}"),
            );
        }
        if handler.value.get("async") == Some(&Value::Bool(true)) {
            self.add_problem(
                agent,
                "the hook fails open, because it is asynchronous and cannot block a tool",
            );
        }
        let (timeout, deadline) = (
            agent.hook_timeout(handler.value),
            self.command.as_ref().map(HookCommand::deadline),
        );
        let blocks_on_timeout = agent.blocks_on_timeout(handler.value);
        if let Some(deadline) = deadline.filter(|deadline| timeout <= *deadline && !blocks_on_timeout) {
            let problem = format!(
                "the hook fails open, because its timeout of {timeout:?} ends before its own deadline of {deadline:?}"
            );
            self.add_problem(agent, &problem);
        }
    }

    /// Checks the agent and the files that the command names.
    fn check_command(&mut self, agent: AgentRef, blocks_on_failure: bool) {
        let Some(command) = self.command.clone() else {
            return;
        };
        if command.agent.name() != agent.name() {
            self.add_problem(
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
            self.add_problem(
                agent,
                &format!("{effect}, because the executable {} is missing", command.program),
            );
        }
        let files = ["--ca", "--api-key-file"]
            .into_iter()
            .filter_map(|name| command.option(name));
        for file in files.filter(is_literal).filter(|file| !Path::new(file).exists()) {
            self.add_problem(
                agent,
                &format!("every tool is blocked, because the file {file} is missing"),
            );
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
    fn switch(&self, agent: AgentRef, level: Level) -> Option<(&'static str, &'a Path)> {
        agent.off_switches(level).iter().find_map(|(name, off)| {
            let mut layers = self.0.iter().rev();
            let (file, value) =
                layers.find_map(|(_, file, layer)| Some((*file, layer.pointer(&pointer(name))?)))?;
            (value.as_bool() == Some(*off)).then_some((*name, file))
        })
    }

    /// Returns a problem if a setting turns off a hook at `level`.
    fn disabling_setting(&self, agent: AgentRef, level: Level, handler: &Handler<'_>) -> Option<HookProblem> {
        let list = || {
            let name = handler
                .value
                .get("name")
                .or_else(|| handler.value.get("command"))?;
            agents::all().find_map(|other| {
                let setting = other.disabled_hooks_setting()?;
                let mut layers = self.0.iter();
                let (_, file, _) = layers
                    .find(|(.., layer)| json::items(layer.pointer(&pointer(setting))).contains(name))?;
                Some((setting, *file))
            })
        };
        let (name, file) = self.switch(agent, level).or_else(list)?;
        Some(HookProblem {
            problem: format!("the hook is disabled by the setting {name}, so tools run unchecked"),
            fix: format!("remove the setting with `{}`", edit_command(file)),
        })
    }
}

/// Returns whether the agent blocks the tool if the hook crashes or cannot start.
fn blocks_on_failure(agent: AgentRef, handler: &Value) -> bool {
    let command = shell_text(handler).trim_end();
    let has_suffix = command.ends_with(FAIL_CLOSED_SUFFIX);
    // Any other operator, as in `|| true`, can hide the hook's exit status.
    let words = shlex::split(command.trim_end_matches(FAIL_CLOSED_SUFFIX)).unwrap_or_default();
    let hides_status = words
        .iter()
        .any(|word| word.starts_with(['|', '&']) || word.ends_with(';'));
    !hides_status && (has_suffix || agent.blocks_on_failure(handler))
}

/// Returns the JSON pointer for a setting such as `features.hooks`.
fn pointer(setting: &str) -> String {
    format!("/{}", setting.replace('.', "/"))
}
