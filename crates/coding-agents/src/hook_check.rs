//! Checks the hooks in the settings of the coding agents on this machine.

use std::path::Path;

use crate::agent::{AgentRef, HookProblem};
use crate::agents::SupportedAgent;
use crate::installed_hooks::find_in;
use crate::settings::shell::edit_command;
use crate::settings::{Level, json};

/// Returns the problems of the hooks that apply in `dir`, and the agents that have hooks.
/// `replacement` names an agent, and a file to check instead of that agent's settings.
pub fn check(
    dir: &Path,
    replacement: Option<(SupportedAgent, &Path)>,
) -> (Vec<HookProblem>, Vec<SupportedAgent>) {
    let (mut problems, mut agents) = (Vec::new(), Vec::new());
    for SupportedAgent(agent) in SupportedAgent::all() {
        let files = match replacement {
            Some((owner, file)) if owner.name() == agent.name() => vec![(Level::User, file.to_owned())],
            _ => agent.settings_files(dir),
        };
        problems.extend(files.iter().filter_map(|(_, file)| check_syntax(agent, file)));
        let hooks = find_in(agent, dir, &files);
        for hook in &hooks {
            let place = format!("{} ({})", agent.title(), hook.file.display());
            let in_hook = hook.problems.iter();
            problems.extend(
                in_hook.map(|found| HookProblem::new(format!("{place}: {}", found.problem), &found.fix)),
            );
        }
        if let [.., first, second] = Vec::from_iter(hooks.iter().filter(|hook| hook.is_enabled)).as_slice() {
            let (title, first_file, second_file) =
                (agent.title(), first.file.display(), second.file.display());
            let options = if first.file == second.file { "" } else { " --undo" };
            problems.push(HookProblem::new(
                format!(
                    "{title} has hooks in {first_file} and in {second_file}, so each call is checked twice"
                ),
                format!("remove one with `{}`", second.repair_command(agent, dir, options)),
            ));
        }
        if !hooks.is_empty() {
            agents.push(SupportedAgent(agent));
        }
    }
    problems.extend(agents.iter().flat_map(|agent| agent.0.check_project(dir)));
    (problems, agents)
}

/// Reports a settings file that the agent cannot read, because its hooks then have no effect.
fn check_syntax(agent: AgentRef, file: &Path) -> Option<HookProblem> {
    let extension = file.extension().and_then(|extension| extension.to_str());
    let error = match (std::fs::read_to_string(file), extension) {
        (Err(error), _) => error.to_string(),
        (Ok(_), Some("js")) => return None,
        (Ok(text), Some("toml")) => text.parse::<toml::Table>().err()?.message().to_owned(),
        (Ok(text), _) => json::document(agent.profile().syntax, &text).err()?.to_string(),
    };
    Some(HookProblem::new(
        format!(
            "{}: cannot read the {} settings, so any hooks in them fail open: {error}",
            file.display(),
            agent.title()
        ),
        format!("correct the file with `{}`", edit_command(file)),
    ))
}

#[cfg(test)]
mod tests {
    use super::{SupportedAgent, check};

    #[test]
    fn hook_that_fails_open_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("settings.json");
        let hook =
            |more: &str| format!(r#"{{"hooks":{{"PreToolUse":[{{"matcher":"*","hooks":[{{{more}}}]}}]}}}}"#);
        let command = r#""type":"command","command":"$HOME/bin/haltgate hook claude-code""#;
        for (settings, findings) in [
            ("{}".to_owned(), 0),
            (hook(command), 1),
            (hook(&format!(r#"{command},"onFailure":"block""#)), 0),
            (hook(r#""type":"command","command":"lint""#), 0),
            ("{".to_owned(), 1),
        ] {
            std::fs::write(&file, &settings).unwrap();
            let (problems, _) = check(dir.path(), Some((SupportedAgent::CLAUDE_CODE, file.as_path())));
            let is_about_file = |problem: &&String| problem.contains(file.to_str().unwrap());
            let problems = Vec::from_iter(problems.iter().map(|problem| format!("{problem:?}")));
            assert_eq!(
                problems.iter().filter(is_about_file).count(),
                findings,
                "{settings}"
            );
        }
    }
}
