//! Decides whether `haltgate run` adds hooks to a coding agent.
//!
//! It adds none if the agent's settings already have a hook that will run, because two hooks would
//! check each call twice. It also respects a user's choice to turn hooks off.

use std::ffi::OsString;
use std::path::Path;

use haltgate_terminal::output;
use serde_json::Value;

use crate::args::{ApprovalPrompt, CodingAgent};
use crate::command::agent_settings::hook_command::HookCommand;
use crate::command::agent_settings::installed_hooks::{self, handlers};
use crate::command::agent_settings::options::option_values;
use crate::command::agent_settings::{self, Level, json, settings_files};
use crate::error::CliError;

/// Returns the hook to add to an agent that starts in `dir` with `arguments`. If the agent will
/// have no working hook, this prints a note with the reason.
pub fn hook_to_add(
    agent: CodingAgent,
    arguments: &[OsString],
    dir: &Path,
) -> Result<Option<HookCommand>, CliError> {
    let has = |flag: &str| {
        arguments
            .iter()
            .take_while(|word| *word != "--")
            .any(|word| word == flag)
    };
    let values = |short, long| option_values(arguments, short, long).0;
    let mut files = settings_files(agent, dir);
    let mut own_settings = Value::Null;
    let mut obstacle = None;
    match agent {
        CodingAgent::ClaudeCode => {
            obstacle = ["--bare", "--safe-mode"].into_iter().find(|flag| has(flag));
            let sources = if has("--restricted") {
                Some("")
            } else {
                values(None, "--setting-sources").pop()
            };
            files.retain(|(level, file)| {
                sources.is_none_or(|sources| is_claude_source(sources, *level, file))
            });
            let read = |value: &str| json::parse(value).or_else(|| agent_settings::read(Path::new(value)));
            own_settings = values(None, "--settings")
                .pop()
                .and_then(read)
                .unwrap_or_default();
        }
        CodingAgent::Codex => {
            let overrides = values(Some("-c"), "--config");
            if values(None, "--disable").contains(&"hooks") {
                obstacle = Some("--disable hooks");
            } else if overrides
                .iter()
                .any(|text| text.starts_with("hooks") || text.replace(' ', "") == "features.hooks=false")
            {
                obstacle = Some("a -c option for hooks");
            }
            // The trust for hooks is in the user's configuration.
            files.retain(|_| !has("--ignore-user-config"));
        }
        CodingAgent::OpenCode => obstacle = Some("--pure").filter(|flag| has(flag)),
        CodingAgent::Gemini | CodingAgent::Copilot => {}
    }
    let title = agent.title();
    if let Some(obstacle) = obstacle.or_else(|| installed_hooks::disabling_setting(agent, &files)) {
        output::note(&format!(
            "hooks cannot be enabled because of {obstacle}, so the model proxy checks the tool calls of {title}"
        ));
        return Ok(None);
    }

    let installed = installed_hooks::find_in(agent, dir, &files);
    let runs_untrusted = has("--dangerously-bypass-hook-trust");
    if let Some(hook) = installed.iter().find(|hook| hook.is_enabled || runs_untrusted) {
        if hook.command.is_none() || !hook.faults.is_empty() {
            let file = hook.file.display();
            output::note(&format!(
                "the run cannot rely on the hook in {file}, so the model proxy also checks the tool calls"
            ));
        }
        return Ok(None);
    }
    if handlers(&own_settings)
        .iter()
        .any(|handler| handler.asks_haltgate(agent))
    {
        output::note("--settings has a Haltgate hook, so the model proxy also checks the tool calls");
        return Ok(None);
    }
    if agent == CodingAgent::Gemini && is_gemini_interactive(arguments) {
        output::note(
            "Gemini CLI cannot enable hooks for one interactive run, so the model proxy checks its tool calls; \
             `haltgate setup gemini` installs them",
        );
        return Ok(None);
    }
    HookCommand::new(agent, ApprovalPrompt::Haltgate).map(Some)
}

pub fn is_gemini_interactive(arguments: &[OsString]) -> bool {
    let is_prompt =
        |word: &OsString| word == "-p" || word.to_string_lossy().split('=').next() == Some("--prompt");
    output::is_interactive() && !arguments.iter().any(is_prompt)
}

/// Returns whether the value of Claude Code's `--setting-sources` includes a file.
pub fn is_claude_source(sources: &str, level: Level, file: &Path) -> bool {
    let name = match level {
        Level::Managed => return true,
        Level::User => "user",
        Level::Project if file.ends_with("settings.local.json") => "local",
        Level::Project => "project",
    };
    sources.split(',').any(|source| source.trim() == name)
}
