//! `haltgate setup`: shows the change to a coding agent's settings, and makes it if the user agrees.

use haltgate_coding_agents::FileChange;
use haltgate_coding_agents::setup::{Installation, OnGuardReplaced, Options, Target, managed_files};
use haltgate_connection::agent_connection::preset_guard;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::json;

use crate::args::{McpSelection, Output, Setup};
use crate::command::guard;

pub async fn run(args: Setup, output: Output) -> Result<(), CliError> {
    if args.managed {
        return print_managed_files(args, output);
    }
    let target = Target::new(Options {
        agent: args.agent.0,
        project: args.project,
        local: args.local,
        guard_file: args.guard.clone(),
        approvals: args.approvals.map(Into::into),
        connection: args.connection.clone().into(),
    })?;
    let command = SetupCommand { args, output };
    match command.args.undo {
        true => command.undo(&target).await,
        false => command.install(&target).await,
    }
}

fn print_managed_files(args: Setup, format: Output) -> Result<(), CliError> {
    let files = managed_files(args.agent.0, args.connection.login)?;
    let sections = files
        .iter()
        .map(|file| format!("==> {} <==\n{}", file.path, file.text));
    format.summary(
        json!({ "files": files }),
        Vec::from_iter(sections).join("\n").trim_end(),
    );
    Ok(())
}

struct SetupCommand {
    args: Setup,
    output: Output,
}

impl SetupCommand {
    async fn install(&self, target: &Target) -> Result<(), CliError> {
        let plan = self.plan(target)?;
        if self.confirm(&plan.changes, plan.note.clone())? {
            let warn: OnGuardReplaced =
                |preview| guard::preview::warn_if_less_strict(preview.map_err(CliError::from));
            let instructions = Box::pin(target.install(&plan, warn)).await?;
            self.report(&plan.changes, &instructions);
            target.warn_about_problems();
        }
        Ok(())
    }

    /// Plans the installation, and offers to include the MCP servers.
    fn plan(&self, target: &Target) -> Result<Installation, CliError> {
        let guard = self.requested_guard()?;
        let mut plan = target.plan_installation(guard.clone())?;
        if self.args.mcp != McpSelection::None {
            target.plan_wrapping(&mut plan, self.args.mcp == McpSelection::All);
        }
        if let Some(offer) = plan.mcp_summary() {
            offer.lines().for_each(output::report);
            if !self.agrees("Include these servers?")? {
                return Ok(target.plan_installation(guard)?);
            }
        }
        Ok(plan)
    }

    async fn undo(&self, target: &Target) -> Result<(), CliError> {
        let plan = target.plan_removal()?;
        if self.confirm(&plan.changes, None)? {
            let message = target.remove(&plan).await?;
            self.report(&plan.changes, &message);
            target.note_remaining_hooks();
        }
        Ok(())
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
        if has_effect && !self.agrees("Apply this change?")? {
            return Err(CliError::failure("canceled, so nothing was changed"));
        }
        Ok(true)
    }

    /// Asks a question, unless there is no terminal or an option has already answered it.
    fn agrees(&self, question: &str) -> Result<bool, CliError> {
        if self.args.yes || self.args.dry_run || !output::is_interactive() {
            return Ok(true);
        }
        output::report(&format!("{question} [Y/n]"));
        let mut answer = String::new();
        let length = std::io::stdin()
            .read_line(&mut answer)
            .map_err(CliError::failure)?;
        Ok(length > 0 && ["", "y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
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

    /// Returns the guard that `--preset` or `--guard` selects, and the text of its file.
    fn requested_guard(&self) -> Result<Option<(sp::GuardConfig, String)>, CliError> {
        match &self.args.preset {
            Some(preset) => Ok(Some((preset_guard(preset)?, String::new()))),
            None => self
                .args
                .guard
                .as_deref()
                .map(guard::files::read_with_source)
                .transpose(),
        }
    }
}
