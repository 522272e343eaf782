//! Decides whether `haltgate run` adds hooks to a coding agent.
//!
//! It adds none if the agent's settings already have a hook that will run, because two hooks would
//! check each call twice. It also respects a user's choice to turn hooks off.

use std::ffi::OsString;
use std::path::Path;

use haltgate_terminal::output;

use crate::agent::{AgentRef, ApprovalPrompt, HookCommand};
use crate::agents;
use crate::installed_hooks::{self, asks_haltgate};
use crate::settings::SettingsError;
use crate::settings::options::has_flag;

/// Returns the hook to add to an agent that starts in `dir` with `arguments`. If the agent will
/// have no working hook, this prints a note with the reason.
pub fn hook_to_add(
    agent: AgentRef,
    arguments: &[OsString],
    dir: &Path,
) -> Result<Option<HookCommand>, SettingsError> {
    let mut files = agent.settings_files(dir);
    let skip_reason = agent.apply_hook_options(arguments, &mut files);
    let title = agent.title();
    if let Some(skip_reason) = skip_reason.or_else(|| installed_hooks::disabling_setting(agent, &files)) {
        output::note(&format!(
            "hooks cannot be enabled because of {skip_reason}, so the LLM proxy checks the tool calls of {title}"
        ));
        return Ok(None);
    }

    let installed = installed_hooks::find_in(agent, dir, &files);
    let runs_untrusted = agents::all()
        .filter_map(|other| other.trust_bypass_flag())
        .any(|flag| has_flag(arguments, flag));
    if let Some(hook) = installed.iter().find(|hook| hook.is_enabled || runs_untrusted) {
        if hook.command.is_none() || !hook.problems.is_empty() {
            let file = hook.file.display();
            output::note(&format!(
                "the run cannot rely on the hook in {file}, so the LLM proxy also checks the tool calls"
            ));
        }
        return Ok(None);
    }
    if let Some(note) = agent.reason_to_add_no_hook(arguments, &|handler| asks_haltgate(agent, handler)) {
        output::note(note);
        return Ok(None);
    }
    HookCommand::new(agent, ApprovalPrompt::Client).map(Some)
}
