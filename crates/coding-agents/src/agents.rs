//! The list of coding agents. Each one has a module with everything that is specific to it.

mod claude_code;
mod codex;
mod copilot;
mod gemini;
mod opencode;

use std::fmt;

use haltgate_connection::agent_connection::variable;

use crate::agent::AgentRef;

/// Every agent, in the order in which help text and messages name them.
const ALL: &[AgentRef] = &[
    &claude_code::ClaudeCode,
    &codex::Codex,
    &gemini::Gemini,
    &copilot::Copilot,
    &opencode::OpenCode,
];

pub fn all() -> impl Iterator<Item = AgentRef> {
    ALL.iter().copied()
}

/// Returns the session ID that a coding agent has passed to this process as its MCP server.
pub fn session_id_from_environment() -> Option<String> {
    all().find_map(|agent| variable(agent.profile().session_variable?))
}

/// A coding agent for which Haltgate has a hook. This handle keeps the trait private to the crate.
#[derive(Clone, Copy)]
pub struct SupportedAgent(pub(crate) AgentRef);

impl SupportedAgent {
    /// The agent to which `haltgate status check --claude-settings` applies.
    pub const CLAUDE_CODE: Self = Self(&claude_code::ClaudeCode);

    /// Returns every agent.
    pub fn all() -> impl Iterator<Item = Self> {
        all().map(Self)
    }

    /// Returns the agent that has this name or alias.
    pub(crate) fn find(name: &str) -> Option<Self> {
        Self::all().find(|agent| agent.name() == name || agent.aliases().contains(&name))
    }

    /// Returns the agent's name on the command line.
    pub fn name(self) -> &'static str {
        self.0.name()
    }

    /// Returns the other names that the command line accepts.
    pub fn aliases(self) -> &'static [&'static str] {
        self.0.profile().aliases
    }

    /// Returns the agent's name in messages.
    pub fn title(self) -> &'static str {
        self.0.title()
    }

    /// Returns the name of the agent's tool for shell commands.
    pub fn shell_tool(self) -> &'static str {
        self.0.profile().shell_tool
    }
}

impl fmt::Debug for SupportedAgent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn each_name_and_program_belongs_to_one_agent() {
        let (mut names, mut programs) = (BTreeSet::new(), BTreeSet::new());
        for profile in super::all().map(|agent| agent.profile()) {
            for name in profile.aliases.iter().chain([&profile.name]) {
                assert!(names.insert(name), "{name}");
            }
            for program in profile.programs {
                assert!(programs.insert(program), "{program}");
            }
        }
    }
}
