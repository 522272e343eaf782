//! `haltgate setup`: adds Haltgate's hooks to the settings of a coding agent, or removes them.
//!
//! The command first computes the new text of every file, so that it can show the change, and so
//! that an invalid file stops it before it has changed anything.

mod file_change;
mod hook_edits;
mod originals;

use std::path::{Path, PathBuf};

use haltgate_client::remote::CLUSTER_TIMEOUT;
use haltgate_client::request_id;
use haltgate_decision::Digest;
use haltgate_local_node::files::{AtomicFile, create_private_dir};
use haltgate_local_node::local_node::{AGENT_SCOPE, state_dir};
use haltgate_terminal::output::{self, outln};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::shackle::v1 as sp;
use serde_json::json;
use tonic::Code;

use self::file_change::FileChange;
use crate::args::{ApprovalPrompt, CodingAgent, Output, Setup};
use crate::command::agent_connection::{AgentConnection, Cluster, preset_guard};
use crate::command::agent_settings::hook_command::{HookCommand, path_text};
use crate::command::agent_settings::{self, Level, installed_hooks, is_same_file};
use crate::command::guard;
use crate::error::{CliError, file_error};

pub async fn run(args: Setup, output: Output) -> Result<(), CliError> {
    let dir = std::env::current_dir()
        .map_err(|error| CliError::failure(error).context("cannot find the current directory"))?;
    let file = match args.project {
        true => agent_settings::project_hook_file(args.agent, &dir),
        false => agent_settings::user_hook_file(args.agent),
    };
    let target = Target {
        private_file: state_dir()?
            .join("setup")
            .join(Digest::sha256(path_text(&file)?.as_bytes()).to_string()),
        args,
        output,
        dir,
        file,
    };
    match target.args.undo {
        true => target.undo(),
        false => target.install().await,
    }
}

/// The settings file that the command changes.
struct Target {
    args: Setup,
    output: Output,
    dir: PathBuf,
    file: PathBuf,
    /// The path, without its extension, of the files that Haltgate keeps for this settings file.
    private_file: PathBuf,
}

impl Target {
    async fn install(&self) -> Result<(), CliError> {
        let (agent, guard) = (self.args.agent, self.requested_guard()?);
        let previous = self.previous_command()?;
        let cluster = Cluster::configured(&self.args.connection)?;
        let command = self.command(cluster.as_ref(), previous.as_ref())?;
        let is_local = command.option("--url").is_none() && command.variables.is_empty();
        if guard.is_some() && !is_local {
            return Err(
                CliError::usage("--preset and --guard apply only to the local node")
                    .with_hint("ask the cluster's administrator to run `haltgate guard put SCOPE FILE`"),
            );
        }
        if command.option("--approvals").is_some()
            && !(is_local && matches!(agent, CodingAgent::ClaudeCode | CodingAgent::Copilot))
        {
            return Err(CliError::usage(
                "`--approvals client` needs the local node, and Claude Code or Copilot CLI",
            )
            .with_hint("use `--approvals haltgate`; the other agents have no prompt that fails closed"));
        }
        let changes = hook_edits::plan(agent, &self.file, Some(&command))?;
        let note = guard
            .as_ref()
            .map(|_| format!("This replaces the guard of {AGENT_SCOPE}, which all local agents share."));
        if !self.confirm(&changes, note)? {
            return Ok(());
        }

        // Connect first, because hooks that cannot reach Haltgate would block every tool.
        let guard_text = if is_local {
            let description = prepare_local_node(guard).await?;
            match &self.args.guard {
                Some(file) => format!(
                    "a copy of {}; run this command again after you edit it",
                    file.display()
                ),
                None => description,
            }
        } else {
            if let Some(cluster) = &cluster {
                self.prepare_cluster(cluster).await?;
            }
            "the guards that the cluster has for this agent".to_owned()
        };
        let removal = hook_edits::plan(agent, &self.file, None)?;
        originals::save(&self.private_file, &changes, &removal)?;
        changes.iter().try_for_each(FileChange::apply)?;
        self.report(&changes, &self.instructions(&command, is_local, &guard_text));
        self.warn_about_faults();
        Ok(())
    }

    fn undo(&self) -> Result<(), CliError> {
        let agent = self.args.agent;
        let mut changes = hook_edits::plan(agent, &self.file, None)?;
        let created_dirs = originals::restore(&self.private_file, &mut changes);
        if !self.confirm(&changes, None)? {
            return Ok(());
        }
        changes.iter().try_for_each(FileChange::apply)?;
        for dir in created_dirs {
            // This fails if the directory is no longer empty.
            let _ = std::fs::remove_dir(dir);
        }
        originals::forget(&self.private_file);
        let _ = std::fs::remove_file(self.key_file());
        let (title, file) = (agent.title(), self.file.display());
        let message = match changes.iter().any(FileChange::has_effect) {
            true => format!(
                "Removed Haltgate's hooks. Restart {title} if it is running. Guards and the audit log are kept."
            ),
            false => format!("{file} has no hooks from Haltgate, so nothing was changed."),
        };
        self.report(&changes, &message);
        for hook in installed_hooks::find(agent, &self.dir) {
            let command = hook.repair_command(agent, &self.dir, " --undo");
            output::note(&format!(
                "{} also has a hook; remove it with `{command}`",
                hook.file.display()
            ));
        }
        Ok(())
    }

    /// Returns the guard that `--preset` or `--guard` selects.
    fn requested_guard(&self) -> Result<Option<sp::GuardConfig>, CliError> {
        match &self.args.preset {
            Some(preset) => preset_guard(preset).map(Some),
            None => self.args.guard.as_deref().map(guard::files::read).transpose(),
        }
    }

    /// Returns the command that the file already has. Fails if another file already has a hook,
    /// unless the new hook is the user's and the other one is a project's.
    fn previous_command(&self) -> Result<Option<HookCommand>, CliError> {
        let (agent, mut previous) = (self.args.agent, None);
        for hook in installed_hooks::find(agent, &self.dir) {
            if is_same_file(&hook.file, &self.file)
                && (hook.command.is_some() || agent == CodingAgent::OpenCode)
            {
                previous = hook.command;
            } else if self.args.project || hook.level != Level::Project {
                let message = format!(
                    "{} already has a Haltgate hook, so each call would be checked twice",
                    hook.file.display()
                );
                let command = hook.repair_command(agent, &self.dir, " --undo");
                return Err(CliError::failure(message)
                    .with_hint(format!("keep that hook, or first remove it with `{command}`")));
            }
        }
        Ok(previous)
    }

    /// Returns the command to install. Options that the user does not specify keep their previous
    /// values, so that running `setup` in a shell without the cluster's variables does not switch
    /// the agent to the local node.
    fn command(
        &self,
        cluster: Option<&Cluster>,
        previous: Option<&HookCommand>,
    ) -> Result<HookCommand, CliError> {
        let approvals =
            self.args
                .approvals
                .unwrap_or(match previous.and_then(|command| command.option("--approvals")) {
                    Some("client") => ApprovalPrompt::Client,
                    _ => ApprovalPrompt::Haltgate,
                });
        let mut command = HookCommand::new(self.args.agent, approvals)?;
        match (cluster, previous) {
            (Some(Cluster::ApiKey { urls, ca, .. }), _) => {
                command.options.extend(["--url".to_owned(), urls.join(",")]);
                if !ca.as_os_str().is_empty() {
                    command.options.extend(["--ca".to_owned(), path_text(ca)?]);
                }
                let key_file = self
                    .args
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
                if previous.option("--api-key").is_some() {
                    return Err(
                        CliError::usage("the existing hook contains an API key").with_hint(
                            "set HALTGATE_URL, HALTGATE_CA and HALTGATE_API_KEY, and run this command again",
                        ),
                    );
                }
                command.variables.clone_from(&previous.variables);
                for name in ["--url", "--ca", "--api-key-file"] {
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

    /// Shows the changes, and returns whether to make them.
    fn confirm(&self, changes: &[FileChange], note: Option<String>) -> Result<bool, CliError> {
        let has_effect = note.is_some() || changes.iter().any(FileChange::has_effect);
        if self.output == Output::Table {
            let diffs = changes
                .iter()
                .filter(|change| change.has_effect())
                .map(FileChange::diff);
            diffs.chain(note).for_each(|text| outln!("{text}"));
        }
        if self.args.dry_run {
            let message = match has_effect {
                true => "Nothing was changed, because of --dry-run.",
                false => "There is nothing to change.",
            };
            self.report(changes, message);
            return Ok(false);
        }
        if has_effect && !self.args.yes && output::is_interactive() {
            output::report("Apply this change? [Y/n]");
            let mut answer = String::new();
            let length = std::io::stdin()
                .read_line(&mut answer)
                .map_err(CliError::failure)?;
            if length == 0 || !["", "y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
                return Err(CliError::failure("canceled, so nothing was changed"));
            }
        }
        Ok(true)
    }

    /// Checks that the cluster accepts the credentials, and stores a key that is not in a file yet.
    async fn prepare_cluster(&self, cluster: &Cluster) -> Result<(), CliError> {
        let lookup = sp::RegisterRequest {
            session_key: request_id(),
            lookup_only: true,
            ..sp::RegisterRequest::default()
        };
        match cluster
            .client()?
            .timeout(CLUSTER_TIMEOUT)
            .register_request(lookup)
            .await
        {
            Err(status) if status.code() != Code::NotFound => {
                return Err(CliError::from(status)
                    .context("cannot use the cluster, so nothing was changed")
                    .with_hint(
                        "check that the cluster is running, and that the HALTGATE_* variables are correct",
                    ));
            }
            Ok(_) | Err(_) => {}
        }
        match cluster {
            Cluster::ApiKey { key, .. } if self.args.connection.api_key_file.is_none() => {
                write_private(&self.key_file(), key)
            }
            _ => Ok(()),
        }
    }

    fn report(&self, changes: &[FileChange], message: &str) {
        let changes = changes.iter().filter(|change| change.has_effect());
        let changes =
            Vec::from_iter(changes.map(|change| json!({ "file": change.path, "diff": change.diff() })));
        self.output.summary(
            json!({ "changes": changes, "applied": !self.args.dry_run }),
            message,
        );
    }

    /// Describes what is guarded, and how to approve a call, stop the agent and undo the setup.
    fn instructions(&self, command: &HookCommand, is_local: bool, guard: &str) -> String {
        let agent = self.args.agent;
        let (title, haltgate) = (
            agent.title(),
            if is_local { "haltgate local" } else { "haltgate" },
        );
        let (place, option) = if self.args.project {
            ("this project", " --project")
        } else {
            ("all projects", "")
        };
        let approve = match command.option("--approvals") {
            Some("client") => format!(
                "in the prompt of {title} if it shows one, or else with {haltgate} approvals approve ID"
            ),
            _ => format!("{haltgate} approvals list, then {haltgate} approvals approve ID"),
        };
        let scope = if is_local { "global" } else { "org/ORG/agent/AGENT" };
        let mut lines = vec![
            format!(
                "Haltgate now checks the tool calls of {title} in {place}. Restart {title} if it is running."
            ),
            format!("  Hooks:    {}", self.file.display()),
            format!("  Rules:    {guard}"),
            format!("  Approve:  {approve}"),
            format!("  Stop:     {haltgate} kill engage {scope} --reason TEXT"),
            "  Check:    haltgate doctor".to_owned(),
            format!("  Undo:     haltgate setup {}{option} --undo", agent.name()),
        ];
        if agent == CodingAgent::Gemini || agent == CodingAgent::Copilot && self.args.project {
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
    fn warn_about_faults(&self) {
        let agent = self.args.agent;
        for hook in installed_hooks::find(agent, &self.dir) {
            if is_same_file(&hook.file, &self.file) {
                for fault in hook.faults {
                    output::warning(&fault.problem);
                    output::hint(&fault.fix);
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

/// Starts the local node and gives its agent a guard. Returns a description of that guard.
async fn prepare_local_node(guard: Option<sp::GuardConfig>) -> Result<String, CliError> {
    let connection = AgentConnection::connect(None, None).await?;
    let presets = match (guard, &connection.local_node) {
        (Some(config), Some(node)) => {
            let presets = config.extends.join(", ");
            let pool = node.admin_pool()?;
            let current = admin::GuardsGetRequest {
                scope: AGENT_SCOPE.to_owned(),
                ..admin::GuardsGetRequest::default()
            };
            let is_replacement = pool.call(&current, CLUSTER_TIMEOUT).await.is_ok();
            let preview = admin::GuardsPreviewRequest {
                scope: AGENT_SCOPE.to_owned(),
                config: Some(config.clone()),
                guards: Vec::new(),
            };
            let preview = pool.call(&preview, CLUSTER_TIMEOUT).await;
            let put = admin::GuardsPutRequest {
                request_id: request_id(),
                scope: AGENT_SCOPE.to_owned(),
                config: Some(config),
                justification: "haltgate setup".to_owned(),
                ..admin::GuardsPutRequest::default()
            };
            pool.call(&put, CLUSTER_TIMEOUT).await?;
            if is_replacement {
                guard::preview::warn_if_less_strict(preview.map_err(CliError::from));
            }
            presets
        }
        _ if connection.ensure_guard().await? => "solo".to_owned(),
        _ => String::new(),
    };
    let show = format!("haltgate local guard show {AGENT_SCOPE}");
    Ok(if presets.is_empty() {
        show
    } else {
        format!("the preset {presets} ({show})")
    })
}

/// Writes a file that only this user can read.
fn write_private(path: &Path, text: &str) -> Result<(), CliError> {
    create_private_dir(path.parent().unwrap_or(path))?;
    AtomicFile::write_with_mode(path, text.as_bytes(), 0o600).map_err(file_error(path))
}
