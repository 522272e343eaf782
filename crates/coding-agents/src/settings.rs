//! Reads the settings of coding agents, for `setup`, `run`, `hook` and `doctor`.
//!
//! This file has the locations of each agent's settings. The module never changes those settings.

pub mod codex_trust;
pub mod hook_command;
pub mod installed_hooks;
pub mod json;
pub mod mcp_servers;
pub mod options;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::args::CodingAgent;
use crate::command::agent_connection::variable;

pub const CLAUDE_MANAGED_DIR: &str = if cfg!(target_os = "macos") {
    "/Library/Application Support/ClaudeCode"
} else {
    "/etc/claude-code"
};
const GEMINI_SYSTEM_FILE: &str = if cfg!(target_os = "macos") {
    "/Library/Application Support/GeminiCli/settings.json"
} else {
    "/etc/gemini-cli/settings.json"
};

/// The owner of a settings file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    User,
    Project,
    Managed,
}

/// Returns the directory with the user's settings for an agent.
pub fn user_dir(agent: CodingAgent) -> PathBuf {
    match agent {
        CodingAgent::ClaudeCode => directory("CLAUDE_CONFIG_DIR", ".claude"),
        CodingAgent::Codex => directory("CODEX_HOME", ".codex"),
        CodingAgent::Gemini => directory("GEMINI_CLI_HOME", "").join(".gemini"),
        CodingAgent::Copilot => directory("COPILOT_HOME", ".copilot"),
        CodingAgent::OpenCode => directory("XDG_CONFIG_HOME", ".config").join("opencode"),
    }
}

/// Returns the file to which `haltgate setup` adds the user's hooks.
pub fn user_hook_file(agent: CodingAgent) -> PathBuf {
    user_dir(agent).join(match agent {
        CodingAgent::ClaudeCode | CodingAgent::Gemini => "settings.json",
        CodingAgent::Codex => "hooks.json",
        CodingAgent::Copilot => "hooks/haltgate.json",
        CodingAgent::OpenCode => "plugins/haltgate.js",
    })
}

/// Returns the file to which `haltgate setup --project` adds hooks when it runs in `dir`.
pub fn project_hook_file(agent: CodingAgent, dir: &Path) -> PathBuf {
    let root = repository_root(dir);
    match agent {
        // The hook contains paths on this machine, so it does not belong in the shared file.
        CodingAgent::ClaudeCode => root.join(".claude/settings.local.json"),
        CodingAgent::Codex => root.join(".codex/hooks.json"),
        CodingAgent::Gemini => dir.join(".gemini/settings.json"),
        CodingAgent::Copilot => root.join(".github/hooks/haltgate.json"),
        CodingAgent::OpenCode => root.join(".opencode/plugins/haltgate.js"),
    }
}

/// Returns the existing files that configure an agent's hooks in `dir`, in increasing order of
/// precedence.
pub fn settings_files(agent: CodingAgent, dir: &Path) -> Vec<(Level, PathBuf)> {
    let (home, root) = (user_dir(agent), repository_root(dir));
    let (mut user, mut project, mut managed) = (vec![user_hook_file(agent)], Vec::new(), Vec::new());
    match agent {
        CodingAgent::ClaudeCode => {
            project
                .extend(["settings.json", "settings.local.json"].map(|name| dir.join(".claude").join(name)));
            managed.push(Path::new(CLAUDE_MANAGED_DIR).join("managed-settings.json"));
            managed.extend(json_files(
                &Path::new(CLAUDE_MANAGED_DIR).join("managed-settings.d"),
            ));
        }
        CodingAgent::Codex => {
            user.push(home.join("config.toml"));
            for dir in project_dirs(dir) {
                project.extend(["hooks.json", "config.toml"].map(|name| dir.join(".codex").join(name)));
            }
        }
        CodingAgent::Gemini => {
            let system = variable("GEMINI_CLI_SYSTEM_SETTINGS_PATH");
            managed.push(system.as_deref().unwrap_or(GEMINI_SYSTEM_FILE).into());
        }
        CodingAgent::Copilot => {
            user.extend(json_files(&home.join("hooks")));
            user.extend(["config.json", "settings.json"].map(|name| home.join(name)));
            project.extend(json_files(&root.join(".github/hooks")));
            let settings = root.join(".github/copilot");
            project.extend(["settings.json", "settings.local.json"].map(|name| settings.join(name)));
        }
        CodingAgent::OpenCode => {}
    }
    project.push(project_hook_file(agent, dir));

    // In the home directory, the project's files are the user's.
    let mut files = Vec::<(Level, PathBuf)>::new();
    for (level, paths) in [
        (Level::User, user),
        (Level::Project, project),
        (Level::Managed, managed),
    ] {
        for path in paths {
            if path.exists() && !files.iter().any(|(_, other)| is_same_file(other, &path)) {
                files.push((level, path));
            }
        }
    }
    files
}

/// Returns Claude Code's file of trusted projects and MCP servers. It can also set variables.
pub fn claude_state_file() -> PathBuf {
    directory("CLAUDE_CONFIG_DIR", "").join(".claude.json")
}

/// Returns the paths of OpenCode's configuration files for `dir`, in increasing order of
/// precedence.
pub fn opencode_files(dir: &Path) -> Vec<PathBuf> {
    let in_dir = |dir: &Path| ["opencode.json", "opencode.jsonc"].map(|name| dir.join(name));
    let (global, project) = (user_dir(CodingAgent::OpenCode), project_dirs(dir));
    let mut files = vec![global.join("config.json")];
    files.extend(in_dir(&global));
    files.extend(variable("OPENCODE_CONFIG").map(PathBuf::from));
    files.extend(project.iter().flat_map(|dir| in_dir(dir)));
    files.extend(project.iter().flat_map(|dir| in_dir(&dir.join(".opencode"))));
    files.extend(
        variable("OPENCODE_CONFIG_DIR")
            .iter()
            .flat_map(|dir| in_dir(Path::new(dir))),
    );
    files
}

/// Reads a JSON or TOML settings file. Returns `None` if it is missing or invalid.
pub fn read(path: &Path) -> Option<Value> {
    let text = fs::read_to_string(path).ok()?;
    match path.extension().is_some_and(|extension| extension == "toml") {
        true => serde_json::to_value(text.parse::<toml::Table>().ok()?).ok(),
        false => json::parse(&text),
    }
}

/// Returns the directory in the variable `name`, or else `default` in the home directory.
pub fn directory(name: &str, default: &str) -> PathBuf {
    let in_home = || std::env::home_dir().unwrap_or_default().join(default);
    let dir = variable(name).map_or_else(in_home, PathBuf::from);
    std::path::absolute(&dir).unwrap_or(dir)
}

/// Returns the root of the Git repository that contains `dir`, or else `dir`.
pub fn repository_root(dir: &Path) -> &Path {
    dir.ancestors()
        .find(|dir| dir.join(".git").exists())
        .unwrap_or(dir)
}

pub fn is_same_file(first: &Path, second: &Path) -> bool {
    first == second || matches!((first.canonicalize(), second.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// Returns the directories from the root of the repository down to `dir`. Outside a repository,
/// they start at `/`.
fn project_dirs(dir: &Path) -> Vec<&Path> {
    let mut dirs = Vec::new();
    for dir in dir.ancestors() {
        dirs.insert(0, dir);
        if dir.join(".git").exists() {
            break;
        }
    }
    dirs
}

fn json_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files = Vec::from_iter(entries.map(|entry| entry.path()));
    files.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    files.sort();
    files
}
