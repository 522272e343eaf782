//! Checks the hooks in the settings of the coding agents on this machine.

use std::path::{Path, PathBuf};

use clap::ValueEnum as _;

use crate::args::CodingAgent;
use crate::command::agent_settings::hook_command::quote;
use crate::command::agent_settings::installed_hooks::{edit_command, find_in};
use crate::command::agent_settings::{Level, json, settings_files};
use crate::command::cluster::status::Problem;

/// Returns the problems of the hooks that apply in `dir`, and the agents that have hooks.
/// `claude_settings` replaces the settings files of Claude Code.
pub fn check(dir: &Path, claude_settings: Option<&Path>) -> (Vec<Problem>, Vec<CodingAgent>) {
    let (mut problems, mut agents) = (Vec::new(), Vec::new());
    for agent in CodingAgent::value_variants().iter().copied() {
        let files = match claude_settings {
            Some(file) if agent == CodingAgent::ClaudeCode => vec![(Level::User, file.to_owned())],
            _ => settings_files(agent, dir),
        };
        problems.extend(files.iter().filter_map(|(_, file)| check_syntax(agent, file)));
        let hooks = find_in(agent, dir, &files);
        for hook in &hooks {
            let place = format!("{} ({})", agent.title(), hook.file.display());
            let faults = hook.faults.iter();
            problems
                .extend(faults.map(|fault| Problem::new(format!("{place}: {}", fault.problem), &fault.fix)));
        }
        if let [.., first, second] = Vec::from_iter(hooks.iter().filter(|hook| hook.is_enabled)).as_slice() {
            let (title, first_file, second_file) =
                (agent.title(), first.file.display(), second.file.display());
            let options = if first.file == second.file { "" } else { " --undo" };
            problems.push(Problem::new(
                format!(
                    "{title} has hooks in {first_file} and in {second_file}, so each call is checked twice"
                ),
                format!("remove one with `{}`", second.repair_command(agent, dir, options)),
            ));
        }
        if !hooks.is_empty() {
            agents.push(agent);
        }
    }
    if agents.contains(&CodingAgent::ClaudeCode) {
        problems.extend(check_double_guarding(dir));
    }
    (problems, agents)
}

/// Reports a settings file that the agent cannot read, because its hooks then have no effect.
fn check_syntax(agent: CodingAgent, file: &Path) -> Option<Problem> {
    let extension = file.extension().and_then(|extension| extension.to_str());
    let error = match (std::fs::read_to_string(file), extension) {
        (Err(error), _) => error.to_string(),
        (Ok(_), Some("js")) => return None,
        (Ok(text), Some("toml")) => text.parse::<toml::Table>().err()?.message().to_owned(),
        (Ok(text), _) => json::document(agent, &text).err()?.to_string(),
    };
    Some(Problem::new(
        format!(
            "{}: cannot read the {} settings, so any hooks in them fail open: {error}",
            file.display(),
            agent.title()
        ),
        format!("correct the file with `{}`", edit_command(file)),
    ))
}

/// Reports Python programs that use the Claude Agent SDK adapter and also load the hook. Each of
/// their calls would be checked and charged twice.
fn check_double_guarding(dir: &Path) -> Vec<Problem> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let programs = files
        .map(|entry| entry.path())
        .filter(|file| file.extension().is_some_and(|kind| kind == "py"));
    let uses_adapter = |file: &PathBuf| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        // `setting_sources=[]` stops the SDK from loading the settings that contain the hook.
        text.contains("haltgate.claude_agent") && !text.contains("setting_sources=[]")
    };
    let problems = programs.filter(uses_adapter).map(|file| {
        let (name, quoted) = (file.display(), quote(&file.to_string_lossy()));
        Problem::new(
            format!("{name}: each call is checked twice, by the Python adapter and by the Claude Code hook"),
            format!(
                "remove the hook, or run `sed -i 's/ClaudeAgentOptions(/&setting_sources=[], /' {quoted}`"
            ),
        )
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use super::{check, check_double_guarding};

    #[test]
    fn hook_that_fails_open_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("settings.json");
        let hook =
            |more: &str| format!(r#"{{"hooks":{{"PreToolUse":[{{"matcher":"*","hooks":[{{{more}}}]}}]}}}}"#);
        let url = r#""type":"http","url":"https://a:8443/v1/hooks/claude-code""#;
        for (settings, findings) in [
            ("{}".to_owned(), 0),
            (hook(url), 1),
            (hook(&format!(r#"{url},"onFailure":"block""#)), 0),
            (
                hook(r#""type":"command","command":"$HOME/bin/haltgate hook claude-code""#),
                1,
            ),
            (hook(r#""type":"command","command":"lint""#), 0),
            ("{".to_owned(), 1),
        ] {
            std::fs::write(&file, &settings).unwrap();
            let (problems, _) = check(dir.path(), Some(&file));
            let is_about_file = |problem: &&String| problem.contains(file.to_str().unwrap());
            let problems = Vec::from_iter(problems.iter().map(|problem| format!("{problem:?}")));
            assert_eq!(
                problems.iter().filter(is_about_file).count(),
                findings,
                "{settings}"
            );
        }
    }

    #[test]
    fn program_using_both_adapter_and_hook_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("plain.py"), "import haltgate").unwrap();
        assert_eq!(check_double_guarding(dir.path()), []);
        std::fs::write(
            dir.path().join("both.py"),
            "from haltgate.claude_agent import guard",
        )
        .unwrap();
        assert_eq!(check_double_guarding(dir.path()).len(), 1);
    }
}
