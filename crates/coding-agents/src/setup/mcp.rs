//! Wraps an agent's local MCP servers, so that the agent reaches them through `haltgate mcp`.
//!
//! `setup` records which servers it has wrapped. `--undo` can therefore find them from any
//! directory, and does not change servers that the user wrapped by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use futures::future::try_join_all;
use haltgate_connection::agent_connection::variable;
use haltgate_connection::files::create_private_dir;
use haltgate_mcp::is_valid_server_name;
use haltgate_mcp::stdio::ServerCommand;
use haltgate_terminal::output;

use super::error::SetupError;
use super::mcp_catalog::{McpCatalog, pin_file};
use super::{Installation, Target, mcp_edits, mcp_launch, read_record, write_record};
use crate::agent::{ENV_PROGRAM, HookCommand};
use crate::mcp_servers::{ProxyCommand, STATE_VARIABLE, is_mcp_proxy};
use crate::settings::Level;
use crate::settings::file_change::FileChange;
use crate::settings::mcp::{Location, Server, command_words, is_remote};

/// The part of an installation that concerns MCP servers.
#[derive(Default)]
pub struct McpPlan {
    /// The definitions that `setup` wraps.
    locations: Vec<Location>,
    /// The servers that will have a proxy, by name.
    servers: BTreeMap<String, ServerCommand>,
    /// A message for each server that stays unwrapped.
    skipped: Vec<String>,
}

impl Installation {
    /// Describes which MCP servers the plan wraps. Returns `None` if it wraps none.
    pub fn mcp_summary(&self) -> Option<String> {
        let names = Vec::from_iter(self.mcp.servers.keys().cloned()).join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "Setup will wrap these MCP servers in Haltgate's proxy: {names}.\n\
                 Each definition will run `haltgate mcp --name=NAME`.\n\
                 Setup starts each server to pin its tools and to find the read-only ones.\n\
                 You approve their calls with `haltgate approvals`, and not in the agent's prompt."
            )
        })
    }

    fn wrap(&mut self, server: Server, command: ServerCommand) {
        let proxy = proxy_words(&self.command, &server.name);
        if let Err(error) = mcp_edits::set_proxy(&mut self.changes, &server.location, &proxy) {
            return self.skip(&server, &error);
        }
        if server.level == Level::Project {
            output::warning(&format!(
                "do not commit the change to `{}`, because it contains paths on this machine",
                server.name
            ));
        }
        self.mcp.locations.push(server.location);
        self.mcp.servers.insert(server.name, command);
    }

    fn skip(&mut self, server: &Server, reason: &dyn Display) {
        self.mcp.skipped.push(format!(
            "{}: not wrapped ({reason}). The hooks still check its calls.",
            server.name.escape_debug()
        ));
    }
}

impl Target {
    /// Adds the MCP servers to a plan, without starting them.
    pub fn plan_wrapping(&self, plan: &mut Installation, includes_project_files: bool) {
        let settings = self.options.agent.0.mcp_settings(&self.dir);
        let (servers, recorded) = (settings.servers(&self.dir), self.wrapped_servers());
        for server in servers.into_iter().filter(|server| !server.is_disabled) {
            if let Some(reason) = self.reason_to_skip(&server, includes_project_files) {
                if !is_mcp_proxy(&server) {
                    plan.skip(&server, &reason);
                }
                continue;
            }
            let is_wrapped_by_user = ProxyCommand::parse(&command_words(&server.definition)).is_some()
                && !recorded.contains(&server.location);
            // In a project, `python -m` or `npx` could run the project's code instead of the server.
            let dir = match server.is_global && !includes_project_files {
                true => self.empty_dir(),
                false => self.dir.clone(),
            };
            let command = mcp_launch::command(&server, &dir, settings.passes_all_variables);
            if !is_wrapped_by_user {
                plan.wrap(server, command);
            } else if is_mcp_proxy(&server) {
                plan.mcp.servers.insert(server.name, command);
            } else {
                plan.skip(&server, &"it already has a proxy with another name or program");
            }
        }
    }

    fn reason_to_skip(&self, server: &Server, includes_project_files: bool) -> Option<&'static str> {
        let words = command_words(&server.definition);
        // Starting this bridge to a remote server can open a browser for a sign-in.
        let is_bridge = words
            .iter()
            .any(|word| word.split(['/', '@']).any(|part| part == "mcp-remote"));
        let reason = match server.level {
            _ if is_bridge || is_remote(&server.definition) => "it is a remote server",
            _ if !is_valid_server_name(&server.name) => "its name is not valid for `haltgate mcp --name`",
            Level::Managed => "it is not in your own settings files",
            // Setting up a guard must not run commands from an untrusted repository.
            Level::Project if !includes_project_files => {
                "the project defines it; if you trust it, add `--mcp all`"
            }
            _ if server.is_global && self.options.project => "other projects also use it",
            _ if words.is_empty() => "it has no valid command",
            Level::User | Level::Project => return None,
        };
        Some(reason)
    }

    /// Returns the file with the catalog entries for a cluster's administrator.
    pub(super) fn catalog_file(&self) -> PathBuf {
        self.private_file.with_extension("toml")
    }

    pub(super) fn wrapped_servers_file(&self) -> PathBuf {
        self.private_file.with_extension("mcp")
    }

    fn wrapped_servers(&self) -> BTreeSet<Location> {
        read_record(&self.wrapped_servers_file())
    }

    pub(super) fn record_wrapping(&self, plan: &McpPlan) -> Result<(), SetupError> {
        if plan.locations.is_empty() {
            return Ok(());
        }
        let mut locations = self.wrapped_servers();
        locations.extend(plan.locations.iter().cloned());
        write_record(&self.wrapped_servers_file(), &locations)
    }

    /// Extends `changes` so that they unwrap the recorded servers. Returns a warning for each server
    /// that may stay wrapped.
    pub(super) fn plan_unwrapping(&self, changes: &mut Vec<FileChange>) -> Vec<String> {
        let unwrap = |location: Location| {
            let problem = match mcp_edits::set_proxy(changes, &location, &[]) {
                Ok(true) => return None,
                Ok(false) => format!("it is no longer in {}", location.file.display()),
                Err(error) => error.to_string(),
            };
            let name = location.keys.last()?;
            Some(format!(
                "cannot unwrap `{name}` ({problem}); if you still use it, remove the proxy from its command"
            ))
        };
        self.wrapped_servers().into_iter().filter_map(unwrap).collect()
    }

    /// Returns the temporary directory for starting servers that belong to no project.
    fn empty_dir(&self) -> PathBuf {
        self.private_file.with_extension("dir")
    }

    /// Pins the tools of the wrapped servers and updates the catalog. Returns a paragraph about all
    /// servers, or an empty string if there are none.
    pub(super) async fn pin_and_catalog_tools(&self, plan: &Installation) -> Result<String, SetupError> {
        let (servers, mut lines) = (&plan.mcp.servers, Vec::new());
        if !servers.is_empty() {
            output::note("listing the tools of the MCP servers");
            create_private_dir(&self.empty_dir())?;
            let listed = try_join_all(servers.iter().map(|(name, command)| pin_tools(name, command))).await?;
            let _ = std::fs::remove_dir_all(self.empty_dir());
            let names = Vec::from_iter(servers.keys().cloned());
            let catalog = match plan.is_local {
                true => McpCatalog::add(&self.file, names).await?,
                false => McpCatalog::export(&self.catalog_file(), &names)?,
            };
            lines.extend(
                servers
                    .keys()
                    .zip(listed)
                    .map(|(name, is_listed)| match is_listed {
                        true => format!("{name}: wrapped. Read-only tools: {}.", catalog.tools_of(name)),
                        false => {
                            format!("{name}: wrapped, but it did not list its tools. See the warning above.")
                        }
                    }),
            );
        }
        lines.extend_from_slice(&plan.mcp.skipped);
        if !plan.is_local && !servers.is_empty() {
            lines.push(format!(
                "An agent's credential cannot change the cluster's tool catalog. To avoid questions about\n  \
                 the read-only tools, ask your administrator to append this file to the guard:\n  {}",
                self.catalog_file().display()
            ));
        }
        Ok(match lines.is_empty() {
            true => String::new(),
            false => format!("MCP servers:\n  {}\n\n", lines.join("\n  ")),
        })
    }
}

/// Pins a server's tools, and returns whether that succeeded. A failure is only a warning,
/// because the server may work for the agent.
async fn pin_tools(name: &str, command: &ServerCommand) -> Result<bool, SetupError> {
    match command.pin_tools(&pin_file(name)?).await {
        Ok(unreviewed) if unreviewed.is_empty() => {}
        Ok(_) => {
            output::warning(&format!("`{name}` has new or changed tools, which are disabled"));
            output::hint(&format!(
                "run `haltgate mcp review {name}`; if two servers share this name, rename one"
            ));
        }
        Err(error) => {
            output::warning(&format!("cannot list the tools of `{name}`. {error}"));
            output::hint(
                "run the server's command yourself to see its errors, and then repeat this setup; add \
                 `--mcp all` if the server must start in this project",
            );
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the words that precede a server's command. They select the same cluster as `hook`.
fn proxy_words(hook: &HookCommand, server: &str) -> Vec<String> {
    let mut words = hook.variables.clone();
    // Some agents do not pass this variable to servers, so the proxy would start a second node.
    words.extend(variable(STATE_VARIABLE).map(|dir| format!("{STATE_VARIABLE}={dir}")));
    if !words.is_empty() {
        words.insert(0, ENV_PROGRAM.to_owned());
    }
    words.extend([hook.program.clone(), "mcp".to_owned(), format!("--name={server}")]);
    for name in HookCommand::CONNECTION_OPTIONS {
        words.extend(hook.option(name).map(|value| format!("{name}={value}")));
    }
    words.push("--".to_owned());
    words
}
