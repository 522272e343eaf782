//! The constant facts about a coding agent. They have no defaults, so each agent must state them.

use crate::settings::json::Syntax;

/// The only exit status with which every coding agent blocks the tool.
pub const BLOCK_STATUS: i32 = 2;

pub struct Profile {
    /// The agent's name on Haltgate's command line.
    pub name: &'static str,
    pub aliases: &'static [&'static str],
    /// The agent's name in messages.
    pub title: &'static str,
    /// The names of the executables and packages that start the agent.
    pub programs: &'static [&'static str],
    /// The syntax of its JSON settings.
    pub syntax: Syntax,
    /// The events that the agent must send to the hook. The first one precedes a tool call, and the
    /// others report its outcome.
    pub events: &'static [&'static str],
    /// The exit status for a denial. It is 0 if the agent takes the denial from the JSON reply.
    pub denial_status: i32,
    /// Whether a reply can have the fields `continue`, `stopReason` and `systemMessage`.
    pub has_user_fields: bool,
    pub safe_prompt: SafePrompt,
    /// Whether the user sees a notice from a hook that is still running.
    pub shows_progress: bool,
    /// The tool that runs shell commands.
    pub shell_tool: &'static str,
    /// The tools for which the agent runs no hook, so that the LLM proxy must check them.
    pub tools_without_hook: &'static [&'static str],
    pub mcp_names: McpNames,
    /// The variable in which the agent passes its session ID to an MCP server.
    pub session_variable: Option<&'static str>,
    pub request_matcher: RequestMatcher,
    /// The header in which the agent sends its session ID with a model request.
    pub session_header: Option<&'static str>,
}

/// When an agent is known to delay a tool until the user answers its permission prompt, and to
/// block the tool if there is no user.
pub enum SafePrompt {
    Never,
    /// Only if the event has one of these permission modes.
    InModes(&'static [&'static str]),
    Always,
}

impl SafePrompt {
    pub const fn exists(&self) -> bool {
        !matches!(self, Self::Never)
    }

    pub fn is_available(&self, permission_mode: Option<&str>) -> bool {
        match self {
            Self::Never => false,
            Self::InModes(modes) => permission_mode.is_some_and(|mode| modes.contains(&mode)),
            Self::Always => true,
        }
    }
}

/// How an agent names the tools of MCP servers.
pub struct McpNames {
    /// The text before the server's name.
    pub start: &'static str,
    /// The text after the server's name.
    pub separator: &'static str,
    /// The punctuation that is kept in the server's name. Any other becomes `_`.
    pub allowed_punctuation: &'static str,
    /// Whether the hook must find the server in the settings, because the event alters the server's
    /// name or does not mark the tool as an MCP tool.
    pub needs_lookup: bool,
    /// The built-in tools whose names look like those of MCP tools. They count for every agent.
    pub built_in_prefixes: &'static [&'static str],
}

/// How the LLM proxy recognizes an agent's requests.
pub enum RequestMatcher {
    /// The start of the user agent, in lowercase.
    UserAgent(&'static str),
    /// The presence of a header. It counts only if the user agent is not another agent's.
    Header(&'static str),
}
