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

use haltgate_local_node::agent_connection::EnclosingRun;
use serde_json::Value;

use crate::agent::{AgentRef, McpNames};
use crate::agents;
use crate::settings::options::option_values;
use crate::settings::shell::is_this_executable;
use crate::settings::{json, repository_root};

/// The configured servers to which a tool's name could refer.
pub struct Candidates {
    agent: AgentRef,
    tool: String,
    /// The name and the definition of each server.
    servers: Vec<(String, Value)>,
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
            servers(agent, project_dir)
        } else {
            Vec::new()
        };
        servers.retain(|(server, _)| strip_server(agent, server, tool).is_some());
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
            .all(|(name, server)| is_mcp_proxy(name, server) && is_running(name))
    }

    /// Returns the name `mcp.SERVER.TOOL`, if the tool can belong to only one server.
    pub fn qualified_name(&self) -> Option<String> {
        let (server, _) = self.servers.first()?;
        let tool = strip_server(self.agent, server, &self.tool)?;
        self.servers
            .iter()
            .all(|(other, _)| other == server)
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

/// Returns every definition of a server that the agent could use in `dir`.
fn servers(agent: AgentRef, dir: &Path) -> Vec<(String, Value)> {
    let (key, layers) = agent.mcp_settings(dir);
    let mut servers = Vec::new();
    for layer in &layers {
        // Claude Code keeps a project's private servers in the user's file.
        let project = |dir: &Path| layer.get("projects")?.get(dir.to_str()?);
        for scope in [Some(layer), project(dir), project(repository_root(dir))]
            .into_iter()
            .flatten()
        {
            servers.extend(
                scope
                    .get(key)
                    .and_then(Value::as_object)
                    .cloned()
                    .unwrap_or_default(),
            );
        }
    }
    servers
}

/// Returns whether a server's definition starts `haltgate mcp` under the server's own name.
fn is_mcp_proxy(name: &str, server: &Value) -> bool {
    // OpenCode has one list for the program and its arguments.
    let command = server
        .get("command")
        .filter(|command| command.is_string())
        .into_iter();
    let words = command
        .chain(json::items(server.get("command")))
        .chain(json::items(server.get("args")));
    let words = Vec::from_iter(words.filter_map(Value::as_str));
    let [program, "mcp", options @ ..] = words.as_slice() else {
        return false;
    };
    let is_remote = ["url", "httpUrl", "tcp"]
        .iter()
        .any(|key| server.get(key).is_some());
    let is_relative = program.contains('/') && !program.starts_with('/');
    let has_name = option_values(options, None, "--name").0.pop() == Some(name);
    has_name && !is_remote && !is_relative && is_this_executable(program)
}
