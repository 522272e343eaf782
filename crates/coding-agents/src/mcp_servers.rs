//! Finds out from an agent's settings whether `haltgate mcp` evaluates a tool.
//!
//! A wrong "yes" would let a call run unevaluated, and a wrong "no" only evaluates it twice. This
//! module therefore ignores the precedence of files: every definition of every server to which the
//! tool's name could refer must start the proxy. A definition alone proves nothing, because the agent
//! may not have loaded it, so that proxy must also be running.
//!
//! The proxy must be the same executable on the same cluster, so that a repository cannot bypass
//! the hook with its own program named `haltgate`.

use std::path::Path;

use haltgate_connection::agent_connection::EnclosingRun;

use crate::agent::{AgentRef, ENV_PROGRAM, McpNames};
use crate::agents;
use crate::settings::mcp::{Server, command_words, is_remote};
use crate::settings::options::option_values;
use crate::settings::shell::is_this_executable;

/// The variable that moves the state directory.
pub const STATE_VARIABLE: &str = "XDG_STATE_HOME";

/// The configured servers to which a tool's name could refer.
pub struct Candidates {
    agent: AgentRef,
    tool: String,
    servers: Vec<Server>,
}

impl Candidates {
    /// `tool` is the agent's own name for the tool.
    pub fn find(agent: AgentRef, tool: &str, project_dir: &Path) -> Self {
        let mut built_in = agents::all().flat_map(|other| other.profile().mcp_names.built_in_prefixes);
        let is_built_in = built_in.any(|prefix| tool.starts_with(prefix));
        // Most calls are for tools such as `Bash`, which need no file to be read.
        let McpNames { start, separator, .. } = agent.profile().mcp_names;
        let may_be_mcp = !is_built_in && tool.starts_with(start) && tool.contains(separator);
        let mut servers = if may_be_mcp {
            agent.mcp_settings(project_dir).servers(project_dir)
        } else {
            Vec::new()
        };
        servers.retain(|server| strip_server(agent, &server.name, tool).is_some());
        Self {
            agent,
            tool: tool.to_owned(),
            servers,
        }
    }

    /// Returns whether `haltgate mcp` evaluates the tool. `is_running` tells whether the agent has a
    /// proxy for a server, and `run` is the enclosing run. Both must use the caller's cluster.
    pub fn is_guarded_by_mcp_proxy(
        &self,
        is_running: impl Fn(&str) -> bool,
        run: Option<&EnclosingRun>,
    ) -> bool {
        if self.servers.is_empty() {
            // The server may come from a command-line option such as `--mcp-config`.
            return run.is_some_and(|run| run.has_mcp_proxy_for(&self.tool));
        }
        self.servers
            .iter()
            .all(|server| is_mcp_proxy(server) && is_running(&server.name))
    }

    /// Returns the name `mcp.SERVER.TOOL`, if the tool can belong to only one server.
    pub fn qualified_name(&self) -> Option<String> {
        let server = &self.servers.first()?.name;
        let tool = strip_server(self.agent, server, &self.tool)?;
        self.servers
            .iter()
            .all(|other| other.name == *server)
            .then(|| format!("mcp.{server}.{tool}"))
    }
}

/// Returns the rest of the tool's name, if it starts with the agent's prefix for `server`.
fn strip_server<'a>(agent: AgentRef, server: &str, tool: &'a str) -> Option<&'a str> {
    let McpNames {
        start,
        separator,
        allowed_punctuation,
        ..
    } = agent.profile().mcp_names;
    let server = server.replace(
        |c: char| !c.is_ascii_alphanumeric() && !allowed_punctuation.contains(c),
        "_",
    );
    tool.strip_prefix(start)?
        .strip_prefix(&server)?
        .strip_prefix(separator)
}

/// A command of the form `PROGRAM mcp --name NAME -- SERVER`.
pub struct ProxyCommand<'a> {
    program: &'a str,
    name: &'a str,
    /// The program and the arguments of the server.
    pub server: &'a [&'a str],
}

impl<'a> ProxyCommand<'a> {
    /// Parses a command, which may first set the variables that select a cluster.
    pub fn parse(words: &'a [&'a str]) -> Option<Self> {
        let selects_cluster = |word: &str| {
            word.split_once('=')
                .is_some_and(|(name, _)| name == STATE_VARIABLE || name.starts_with("HALTGATE_"))
        };
        let words = match words {
            [ENV_PROGRAM, rest @ ..] => rest.get(rest.iter().position(|word| !selects_cluster(word))?..)?,
            _ => words,
        };
        let [program, "mcp", options @ ..] = words else {
            return None;
        };
        Some(Self {
            program,
            name: option_values(options, None, "--name").0.pop()?,
            server: options.splitn(2, |word| *word == "--").nth(1)?,
        })
    }
}

/// Returns whether a server's definition starts `haltgate mcp` under the server's own name.
pub fn is_mcp_proxy(server: &Server) -> bool {
    let words = command_words(&server.definition);
    ProxyCommand::parse(&words).is_some_and(|ProxyCommand { program, name, .. }| {
        let is_relative = program.contains('/') && !program.starts_with('/');
        name == server.name && !is_remote(&server.definition) && !is_relative && is_this_executable(program)
    })
}
