//! Wraps an agent's MCP servers, which means that it puts `haltgate mcp` before their commands.
//!
//! A record lists the servers that `setup` has wrapped. `--undo` therefore finds them from any
//! directory, and leaves alone those that the user wrapped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures::future::try_join_all;
use haltgate_local_node::agent_connection::variable;
use haltgate_local_node::files::create_private_dir;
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
use crate::settings::mcp::{Location, Server, command_words};

/// The part of an installation that concerns MCP servers.
#[derive(Default)]
pub struct McpPlan {
    /// The definitions that `setup` wraps.
    locations: Vec<Location>,
    /// The servers that will have a proxy, by name.
    servers: BTreeMap<String, ServerCommand>,
    /// A message about each of the other servers.
    skipped: Vec<String>,
}

impl Installation {
    /// Describes what the plan does with MCP servers, unless it wraps none.
    pub fn mcp_summary(&self) -> Option<String> {
        let names = Vec::from_iter(self.mcp.servers.keys().map(String::as_str)).join(", ");
        let catalog = match self.is_local {
            true => {
                "\nEach is started once to pin its tools. The tools that appear to be read-only are added\n\
                 to the tool catalog, so they no longer count as unknown."
            }
            false => "",
        };
        (!names.is_empty()).then(|| {
            format!(
                "Setup will wrap these MCP servers in Haltgate's proxy: {names}.{catalog}\n\
             You approve their calls with `haltgate approvals watch`, and not in the agent's prompt."
            )
        })
    }
}

impl Target {
    /// Extends a plan so that it wraps the MCP servers. This changes nothing and starts nothing.
    pub fn plan_wrapping(&self, plan: &mut Installation, includes_project_files: bool) {
        let settings = self.options.agent.0.mcp_settings(&self.dir);
        let recorded = self.wrapped_servers();
        for server in settings
            .servers(&self.dir)
            .into_iter()
            .filter(|server| !server.is_disabled)
        {
            let is_wrapped_by_user = ProxyCommand::parse(&command_words(&server.definition)).is_some()
                && !recorded.contains(&server.location);
            let outcome = match self.reason_to_skip(&server, includes_project_files) {
                None if is_wrapped_by_user && is_mcp_proxy(&server) => Ok(()),
                None if is_wrapped_by_user => {
                    Err("it already has a proxy with another name or program".to_owned())
                }
                None => {
                    let proxy = proxy_words(&plan.command, &server.name);
                    let edit = mcp_edits::set_proxy(&mut plan.changes, &server.location, &proxy);
                    plan.mcp
                        .locations
                        .extend(edit.is_ok().then(|| server.location.clone()));
                    edit.map(drop).map_err(|error| error.to_string())
                }
                Some(_) if is_mcp_proxy(&server) => continue,
                Some(reason) => Err(reason.to_owned()),
            };
            match outcome {
                Ok(()) => {
                    if server.level == Level::Project && !is_wrapped_by_user {
                        output::warning(&format!(
                            "do not commit the proxy of `{}`, because it has paths on this machine",
                            server.name
                        ));
                    }
                    // In a project, `python -m` or `npx` could run the project's code instead.
                    let dir = match server.is_global && !includes_project_files {
                        true => self.empty_dir(),
                        false => self.dir.clone(),
                    };
                    let command = mcp_launch::command(&server, &dir, settings.passes_all_variables);
                    plan.mcp.servers.insert(server.name, command);
                }
                Err(reason) => plan.mcp.skipped.push(format!(
                    "{}: not wrapped ({reason}). The hooks still check its calls.",
                    server.name.escape_debug()
                )),
            }
        }
    }

    fn reason_to_skip(&self, server: &Server, includes_project_files: bool) -> Option<&'static str> {
        let words = command_words(&server.definition);
        // Starting this bridge to a remote server can open a browser for a sign-in.
        let is_bridge = words
            .iter()
            .any(|word| word.split(['/', '@']).any(|part| part == "mcp-remote"));
        Some(match server.level {
            _ if server.is_remote() || is_bridge => "it is remote and may need OAuth",
            _ if words.is_empty() => "it has no valid command",
            _ if !is_valid_server_name(&server.name) => "its name is not valid for `haltgate mcp --name`",
            Level::Managed => "it is not in your own settings files",
            // A repository must not get its commands run merely because its user sets up a guard.
            Level::Project if !includes_project_files => {
                "the project defines it; if you trust it, add `--mcp all`"
            }
            _ if server.is_global && self.options.project => "other projects also use it",
            Level::User | Level::Project => return None,
        })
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

    /// Returns the temporary directory in which the servers of all projects are started.
    fn empty_dir(&self) -> PathBuf {
        self.private_file.with_extension("dir")
    }

    /// Pins the tools of the wrapped servers and updates the catalog. Returns a paragraph about all
    /// servers, or an empty string if there are none.
    pub(super) async fn pin_and_catalog_tools(&self, plan: &Installation) -> Result<String, SetupError> {
        let (servers, mut lines) = (&plan.mcp.servers, Vec::new());
        if !plan.is_local {
            lines.extend(
                servers
                    .keys()
                    .map(|name| format!("{name}: wrapped. The cluster's guards describe its tools.")),
            );
        } else if !servers.is_empty() {
            output::note("starting the MCP servers to list their tools");
            create_private_dir(&self.empty_dir())?;
            try_join_all(servers.iter().map(|(name, command)| pin_tools(name, command))).await?;
            let _ = std::fs::remove_dir_all(self.empty_dir());
            let catalog = McpCatalog::add(&self.file, servers.keys().cloned().collect()).await?;
            lines.extend(
                servers
                    .keys()
                    .map(|name| format!("{name}: wrapped. Read-only tools: {}.", catalog.tools_of(name))),
            );
        }
        lines.extend_from_slice(&plan.mcp.skipped);
        Ok(match lines.is_empty() {
            true => String::new(),
            false => format!("MCP servers:\n  {}\n\n", lines.join("\n  ")),
        })
    }
}

/// Pins a server's tools. A failure is only a warning, because the server may work for the agent.
async fn pin_tools(name: &str, command: &ServerCommand) -> Result<(), SetupError> {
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
                "run this command again after the coding agent has used the server, or with `--mcp all` \
                 to start the server in this project",
            );
        }
    }
    Ok(())
}

/// Returns the words that precede a server's command. They select the same cluster as `hook`.
fn proxy_words(hook: &HookCommand, server: &str) -> Vec<String> {
    let mut words = hook.variables.clone();
    // Some agents withhold this variable from a server, and the proxy would then start a second node.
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
