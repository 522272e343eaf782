//! `haltgate setup`: adds Haltgate's hooks to the settings of a coding agent, or removes them.
//! It also wraps and unwraps the agent's MCP servers, and routes a signed-in user's model calls.
//!
//! The command first computes the new text of every file, so that it can show the change, and so
//! that an invalid file stops it before it has changed anything.
//!
//! It edits syntax trees with their comments and whitespace, because users keep settings in version
//! control. It recognizes its hooks by their command, because some agents reject unknown fields.

mod error;
mod hook_edits;
mod managed;
mod mcp;
mod mcp_catalog;
mod mcp_edits;
mod mcp_launch;
mod model_routing;
mod originals;

use std::fmt;
use std::path::{Path, PathBuf};

use haltgate_client::remote::AGENT_RPC_TIMEOUT;
use haltgate_client::{Client, request_id};
use haltgate_connection::agent_connection::{AgentConnection, Cluster, ConnectionOptions};
use haltgate_connection::files::{AtomicFile, create_private_dir};
use haltgate_connection::local_node::{AGENT_SCOPE, state_dir};
use haltgate_decision::Digest;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_terminal::{file_error, output};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

pub use self::error::SetupError;
pub use self::managed::managed_files;
use self::mcp::McpPlan;
pub use self::mcp_catalog::{McpCatalog, pin_file};
use self::model_routing::RoutingPlan;
pub use crate::agent::ManagedFile;
use crate::agent::{ApprovalPrompt, HookCommand};
use crate::agents::SupportedAgent;
use crate::installed_hooks;
use crate::settings::file_change::FileChange;
use crate::settings::{Level, is_same_file, path_text};

/// The options of a [`Target`].
#[derive(Debug)]
pub struct Options {
    /// The coding agent whose settings to change.
    pub agent: SupportedAgent,
    /// Whether to change the settings of the current project instead of the user's.
    pub project: bool,
    /// Whether to use the local node, even if there is a login or a configured cluster.
    pub local: bool,
    /// The file from which the new guard was read, if any. The instructions name it.
    pub guard_file: Option<PathBuf>,
    /// Where approval requests are answered. The default is the earlier choice.
    pub approvals: Option<ApprovalPrompt>,
    /// The cluster that the hooks use.
    pub connection: ConnectionOptions,
}

/// The settings file that the command changes.
#[derive(Debug)]
pub struct Target {
    options: Options,
    dir: PathBuf,
    file: PathBuf,
    /// The path, without its extension, of the files that Haltgate keeps for this settings file.
    private_file: PathBuf,
}

/// A plan for adding the hooks.
pub struct Installation {
    /// The changes to the agent's files.
    pub changes: Vec<FileChange>,
    /// A description of any effect other than those changes.
    pub note: Option<String>,
    guard: Option<(sp::GuardConfig, String)>,
    cluster: Option<Cluster>,
    command: HookCommand,
    is_local: bool,
    mcp: McpPlan,
    routing: RoutingPlan,
}

// The hook's command is left out, because its variables can contain secrets.
impl fmt::Debug for Installation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Installation")
            .field("changes", &self.changes)
            .finish_non_exhaustive()
    }
}

/// A plan for removing the hooks.
#[derive(Debug)]
pub struct Removal {
    /// The changes to the agent's files.
    pub changes: Vec<FileChange>,
    created_dirs: Vec<PathBuf>,
}

/// Receives the comparison of the old and the new guard after a guard was replaced.
pub type OnGuardReplaced = fn(Result<admin::GuardsPreviewResponse, Status>);

impl Target {
    /// Selects the settings file for the current directory.
    pub fn new(options: Options) -> Result<Self, SetupError> {
        let dir = std::env::current_dir().map_err(SetupError::NoCurrentDir)?;
        let file = match options.project {
            true => options.agent.0.project_hook_file(&dir),
            false => options.agent.0.user_hook_file(),
        };
        Ok(Self {
            private_file: state_dir()?
                .join("setup")
                .join(Digest::sha256(path_text(&file)?.as_bytes()).to_string()),
            options,
            dir,
            file,
        })
    }

    /// Plans to add the hooks, and to replace the local guard with `guard`, which consists of the
    /// settings and the text of their file. This changes nothing.
    pub fn plan_installation(
        &self,
        guard: Option<(sp::GuardConfig, String)>,
    ) -> Result<Installation, SetupError> {
        let agent = self.options.agent.0;
        let previous = self.previous_command()?;
        let cluster = self.cluster(previous.as_ref())?;
        let login = cluster.as_ref().map_or(Ok(None), Cluster::login)?;
        let command = self.command(cluster.as_ref(), previous.as_ref())?;
        let is_local = cluster.is_none() && command.option("--url").is_none() && command.variables.is_empty();
        if guard.is_some() && !is_local {
            return Err(SetupError::GuardNeedsLocalNode);
        }
        if self.options.approvals == Some(ApprovalPrompt::Client) && !is_local {
            return Err(SetupError::PromptNeedsLocalNode);
        }
        let mut changes = hook_edits::plan(agent, &self.file, Some(&command))?;
        let routing = self.plan_routing(&mut changes, &command, login.as_ref())?;
        let note = guard
            .as_ref()
            .map(|_| format!("This replaces the guard of {AGENT_SCOPE}, which all local agents share."));
        Ok(Installation {
            changes,
            note,
            guard,
            cluster,
            command,
            is_local,
            mcp: McpPlan::default(),
            routing,
        })
    }

    /// Adds the hooks, and returns instructions for the user.
    pub async fn install(
        &self,
        plan: &Installation,
        on_replaced: OnGuardReplaced,
    ) -> Result<String, SetupError> {
        // Connect first, because hooks that cannot reach Haltgate would block every tool.
        let guard_text = if plan.is_local {
            let description = prepare_local_node(plan.guard.clone(), on_replaced).await?;
            match &self.options.guard_file {
                Some(file) => format!(
                    "a copy of {}; run this command again after you edit it",
                    file.display()
                ),
                None => description,
            }
        } else {
            if let Some(cluster) = &plan.cluster {
                self.prepare_cluster(cluster).await?;
            }
            "the guards that the cluster has for this agent".to_owned()
        };
        self.record_wrapping(&plan.mcp)?;
        let mut removal = hook_edits::plan(self.options.agent.0, &self.file, None)?;
        self.plan_routing_removal(&mut removal)?;
        self.plan_unwrapping(&mut removal);
        originals::save(&self.private_file, &plan.changes, &removal)?;
        self.record_routing(&plan.routing)?;
        plan.changes.iter().try_for_each(FileChange::apply)?;
        if plan.routing.is_empty() {
            self.forget_routing();
        }
        if let Some(warning) = &plan.routing.warning {
            output::warning(warning);
        }
        let servers = Box::pin(self.pin_and_catalog_tools(plan)).await?;
        Ok(servers + &self.instructions(plan, &guard_text))
    }

    /// Plans to remove the hooks. This changes nothing.
    pub fn plan_removal(&self) -> Result<Removal, SetupError> {
        let mut changes = hook_edits::plan(self.options.agent.0, &self.file, None)?;
        self.plan_routing_removal(&mut changes)?;
        for warning in self.plan_unwrapping(&mut changes) {
            output::warning(&warning);
        }
        let created_dirs = originals::restore(&self.private_file, &mut changes);
        Ok(Removal {
            changes,
            created_dirs,
        })
    }

    /// Removes the hooks, and returns a message for the user.
    pub async fn remove(&self, plan: &Removal) -> Result<String, SetupError> {
        let (agent, changes) = (self.options.agent.0, &plan.changes);
        changes.iter().try_for_each(FileChange::apply)?;
        for dir in &plan.created_dirs {
            // This fails if the directory is no longer empty.
            let _ = std::fs::remove_dir(dir);
        }
        self.forget_routing();
        originals::forget(&self.private_file);
        let _ = std::fs::remove_file(self.key_file());
        let _ = std::fs::remove_file(self.catalog_file());
        let had_proxies = std::fs::remove_file(self.wrapped_servers_file()).is_ok();
        let proxies = if had_proxies { " and MCP proxies" } else { "" };
        McpCatalog::remove(&self.file).await?;
        let (title, file) = (agent.title(), self.file.display());
        let message = match changes.iter().any(FileChange::has_effect) {
            true => format!(
                "Removed Haltgate's hooks{proxies}. Restart {title} if it is running. Guards, remembered answers and the audit log are kept."
            ),
            false => format!("{file} has no hooks from Haltgate, so nothing was changed."),
        };
        Ok(message)
    }

    /// Tells the user about the hooks that remain after a removal.
    pub fn note_remaining_hooks(&self) {
        let agent = self.options.agent.0;
        for hook in installed_hooks::find(agent, &self.dir) {
            let command = hook.repair_command(agent, &self.dir, " --undo");
            output::note(&format!(
                "{} also has a hook; remove it with `{command}`",
                hook.file.display()
            ));
        }
    }

    /// Returns the command that the file already has. Fails if another file already has a hook,
    /// unless the new hook is the user's and the other one is a project's.
    fn previous_command(&self) -> Result<Option<HookCommand>, SetupError> {
        let (agent, mut previous) = (self.options.agent.0, None);
        for hook in installed_hooks::find(agent, &self.dir) {
            if is_same_file(&hook.file, &self.file) {
                previous = hook.command;
            } else if self.options.project || hook.level != Level::Project {
                let command = hook.repair_command(agent, &self.dir, " --undo");
                return Err(SetupError::DuplicateHook(hook.file, command));
            }
        }
        Ok(previous)
    }

    /// Returns the cluster that the options name, or else that of the hook's login, or else that of
    /// the most recent login.
    fn cluster(&self, previous: Option<&HookCommand>) -> Result<Option<Cluster>, SetupError> {
        if self.options.local {
            return Ok(None);
        }
        let previous_login = previous.and_then(|command| command.option("--login"));
        Ok(
            match (Cluster::configured(&self.options.connection)?, previous_login) {
                (Some(cluster), _) => Some(cluster),
                (None, Some(url)) => Some(Cluster::Login { url: url.to_owned() }),
                (None, None) => Cluster::of_most_recent_login()?,
            },
        )
    }

    const fn level(&self) -> Level {
        match self.options.project {
            true => Level::Project,
            false => Level::User,
        }
    }

    /// Returns the command to install. Options that the user does not specify keep their previous
    /// values, so that running `setup` in a shell without the cluster's variables does not switch
    /// the agent to the local node.
    fn command(
        &self,
        cluster: Option<&Cluster>,
        previous: Option<&HookCommand>,
    ) -> Result<HookCommand, SetupError> {
        let approvals = self.options.approvals.unwrap_or(
            match previous.and_then(|command| command.option("--approvals")) {
                Some("haltgate") => ApprovalPrompt::Haltgate,
                _ => ApprovalPrompt::Client,
            },
        );
        let mut command = HookCommand::new(self.options.agent.0, approvals)?;
        match (cluster, previous.filter(|_| !self.options.local)) {
            (Some(Cluster::Login { url }), _) => command.options.extend(["--login".to_owned(), url.clone()]),
            (Some(Cluster::ApiKey { urls, ca, .. }), _) => {
                command.options.extend(["--url".to_owned(), urls.join(",")]);
                if !ca.is_empty() {
                    command.options.extend(["--ca".to_owned(), path_text(ca)?]);
                }
                let key_file = self
                    .options
                    .connection
                    .api_key_file
                    .clone()
                    .unwrap_or_else(|| self.key_file());
                let key_file = std::path::absolute(&key_file).map_err(file_error(&key_file))?;
                command
                    .options
                    .extend(["--api-key-file".to_owned(), path_text(&key_file)?]);
            }
            (
                Some(Cluster::Certificate {
                    endpoints,
                    ca,
                    cert,
                    key,
                }),
                _,
            ) => {
                command
                    .variables
                    .push(format!("HALTGATE_ENDPOINTS={}", endpoints.join(",")));
                for (name, path) in [("CA", ca), ("CERT", cert), ("KEY", key)] {
                    command
                        .variables
                        .push(format!("HALTGATE_{name}={}", path_text(path)?));
                }
            }
            (None, Some(previous)) => {
                let is_key = |word: &String| word.starts_with("HALTGATE_API_KEY=");
                if previous.option("--api-key").is_some() || previous.variables.iter().any(is_key) {
                    return Err(SetupError::ApiKeyInHook);
                }
                command.variables.clone_from(&previous.variables);
                for name in HookCommand::CONNECTION_OPTIONS {
                    let option = previous
                        .option(name)
                        .map(|value| [name.to_owned(), value.to_owned()]);
                    command.options.extend(option.into_iter().flatten());
                }
            }
            (None, None) => {}
        }
        Ok(command)
    }

    fn key_file(&self) -> PathBuf {
        self.private_file.with_extension("key")
    }

    /// Checks that the cluster accepts the credentials, and stores a key that is not in a file yet.
    async fn prepare_cluster(&self, cluster: &Cluster) -> Result<(), SetupError> {
        let lookup = sp::RegisterRequest {
            session_key: request_id(),
            lookup_only: true,
            ..sp::RegisterRequest::default()
        };
        match cluster
            .client()?
            .timeout(AGENT_RPC_TIMEOUT)
            .register_request(lookup)
            .await
        {
            Err(status) if status.code() != Code::NotFound => {
                return Err(SetupError::Cluster(status.into()));
            }
            Ok(_) | Err(_) => {}
        }
        match cluster {
            Cluster::ApiKey { key, .. } if self.options.connection.api_key_file.is_none() => {
                write_private(&self.key_file(), key)
            }
            Cluster::Login { .. } => {
                let client = cluster.client()?.timeout(AGENT_RPC_TIMEOUT);
                if Box::pin(exposes_login(&client)).await.unwrap_or_default() {
                    output::warning("the cluster's guards do not keep the agent from using your login");
                    output::hint("ask your administrator for a guard that extends a preset, such as `team`");
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Describes what is guarded, and how to approve a call, stop the agent and undo the setup.
    fn instructions(&self, plan: &Installation, guard: &str) -> String {
        let (agent, command, is_local) = (self.options.agent.0, &plan.command, plan.is_local);
        let (title, haltgate) = (
            agent.title(),
            if is_local {
                "haltgate --context local"
            } else {
                "haltgate"
            },
        );
        let (place, option) = if self.options.project {
            ("this project", " --project")
        } else {
            ("all projects", "")
        };
        let approve = match command.option("--approvals") {
            None if is_local && agent.profile().safe_prompt.exists() => {
                format!("in the prompt of {title}, or else with {haltgate} approvals watch")
            }
            _ => format!("keep {haltgate} approvals watch running in another terminal"),
        };
        let scope = if is_local { "global" } else { "org/ORG/agent/AGENT" };
        let mut lines = vec![
            format!(
                "Haltgate now checks the tool calls of {title} in {place}. Restart {title} if it is running."
            ),
            format!("  Hooks:    {}", self.file.display()),
            format!("  Rules:    {guard}"),
        ];
        match &plan.routing.description {
            // A user with a login may have no role, which the other commands need.
            Some(models) => lines.push(format!("  Models:   {models}")),
            None => lines.extend([
                format!("  Approve:  {approve}"),
                format!("  Stop:     {haltgate} kill engage {scope} --reason TEXT"),
                "  Check:    haltgate status check".to_owned(),
            ]),
        }
        lines.push(format!(
            "  Undo:     haltgate setup {}{option} --undo",
            agent.name()
        ));
        if agent.needs_trusted_folder(self.level()) {
            lines.push(format!(
                "{title} runs these hooks only in folders that you trust."
            ));
        }
        lines.push(
            "Hooks catch mistakes. Only a sandbox or a separate OS user stops a hostile agent.".to_owned(),
        );
        lines.join("\n")
    }

    /// Reads the settings again, and warns about anything that keeps the new hook from working.
    pub fn warn_about_problems(&self) {
        let agent = self.options.agent.0;
        for hook in installed_hooks::find(agent, &self.dir) {
            if is_same_file(&hook.file, &self.file) {
                for found in hook.problems {
                    output::warning(&found.problem);
                    output::hint(&found.fix);
                }
            } else {
                output::warning(&format!(
                    "{} also has a hook, so calls in this project are checked twice",
                    hook.file.display()
                ));
                output::hint(&format!(
                    "remove it with `{}`",
                    hook.repair_command(agent, &self.dir, " --undo")
                ));
            }
        }
    }
}

/// Returns whether the cluster would allow the agent to run a command with the user's roles.
async fn exposes_login(client: &Client) -> Result<bool, Status> {
    let registration = sp::RegisterRequest {
        framework: "haltgate-setup".to_owned(),
        ..sp::RegisterRequest::default()
    };
    let session = client.register_request(registration).await?.session_id;
    let call = sp::PreExecRequest {
        session_id: session.clone(),
        tool_name: "Bash".to_owned(),
        params_json: br#"{"command":"haltgate approvals list"}"#.to_vec(),
        dry_run: true,
        ..sp::PreExecRequest::default()
    };
    let response = client.pre_exec(call).await;
    let _ = client.end_session(&session).await;
    Ok(response?.reason == "dry_run:within_thresholds")
}

/// Starts the local node and gives its agent a guard. Returns a description of that guard.
async fn prepare_local_node(
    guard: Option<(sp::GuardConfig, String)>,
    on_replaced: OnGuardReplaced,
) -> Result<String, SetupError> {
    let connection = AgentConnection::connect(None, None).await?;
    let presets = match (guard, &connection.local_node) {
        (Some((config, source)), Some(node)) => {
            let presets = config.extends.join(", ");
            let pool = node.admin_pool()?;
            let current = admin::GuardsGetRequest {
                scope: AGENT_SCOPE.to_owned(),
                ..admin::GuardsGetRequest::default()
            };
            let is_replacement = pool.call(&current, AGENT_RPC_TIMEOUT).await.is_ok();
            let preview = admin::GuardsPreviewRequest {
                scope: AGENT_SCOPE.to_owned(),
                config: Some(config.clone()),
                guards: Vec::new(),
            };
            let preview = pool.call(&preview, AGENT_RPC_TIMEOUT).await;
            let put = admin::GuardsPutRequest {
                request_id: request_id(),
                scope: AGENT_SCOPE.to_owned(),
                config: Some(config),
                source,
                reason: "haltgate setup".to_owned(),
                ..admin::GuardsPutRequest::default()
            };
            pool.call(&put, AGENT_RPC_TIMEOUT).await?;
            if is_replacement {
                on_replaced(preview);
            }
            presets
        }
        _ if connection.ensure_guard().await? => "solo".to_owned(),
        _ => String::new(),
    };
    let show = format!("haltgate --context local guard show {AGENT_SCOPE}");
    Ok(if presets.is_empty() {
        show
    } else {
        format!("the preset {presets} ({show})")
    })
}

/// Reads a record of an earlier setup. A missing or damaged record counts as empty.
fn read_record<T: DeserializeOwned + Default>(path: &Path) -> T {
    serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default()
}

fn write_record(path: &Path, record: &impl Serialize) -> Result<(), SetupError> {
    write_private(path, &serde_json::to_string(record).map_err(SetupError::Record)?)
}

/// Writes a file that only this user can read.
fn write_private(path: &Path, text: &str) -> Result<(), SetupError> {
    create_private_dir(path.parent().unwrap_or(path))?;
    AtomicFile::write_with_mode(path, text.as_bytes(), 0o600).map_err(file_error(path))?;
    Ok(())
}
