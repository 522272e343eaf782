//! `haltgate apply` and `haltgate apply --export`: manage budgets, meters and guards in a file.
//!
//! `apply` reads the cluster's [`state`], computes a [`Plan`] without any I/O, and sends ordinary
//! admin commands. Each change is therefore authorized, signed and audited like a manual one.

mod report;

use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use haltgate_apply::file::{self, Syntax};
use haltgate_apply::plan::{self, Plan, Step};
use haltgate_apply::state::{self, State};
use haltgate_apply::{Bundle, diff};
use haltgate_client::remote::Remote;
use haltgate_client::{error_detail, request_id};
use haltgate_decision::{Limit, OrganizationId};
use haltgate_server::identity::Identity;
use haltgate_terminal::{input_file, output};
use haltgate_wire::guard_config::guard_config;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::budgets_set_request::Limit as BudgetChange;
use haltgate_wire::rpc::Unary;
use serde_json::json;
use tonic::Code;

use crate::args::{Apply, Output, RemoteArgs};
use crate::command::guard::preview::print_lint_warnings;
use crate::error::{CliError, file_error};

/// The number of commands in flight. It lets commands share disk writes without filling a node's
/// queue.
const CONCURRENCY: usize = 16;
/// The limit for standard input, which is enough for several thousand guards of the largest size.
const INPUT_BYTES_MAX: u64 = 256 << 20;
/// How long one command waits for a rate limit. A daily quota takes longer, and is an error.
const RATE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(30);
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(20);

pub async fn apply(args: Apply, output: Output) -> Result<(), CliError> {
    let Some(path) = &args.file else {
        return export(&args.remote, output).await;
    };
    let text = match path.as_os_str() == "-" {
        true => input_file::read_stdin(INPUT_BYTES_MAX)?,
        false => input_file::read_text(path)?,
    };
    let invalid = |error: haltgate_wire::ValidationError| {
        file_error(path)(error).with_hint("nothing was changed; see docs/how-to/apply-a-configuration.md")
    };
    if path
        .extension()
        .is_some_and(|extension| extension == "yaml" || extension == "yml")
    {
        let error = file_error(path)("YAML is not supported");
        return Err(
            error.with_hint("use TOML or JSON, for example with `yq -o json FILE | haltgate apply -f -`")
        );
    }
    let declared = file::parse(&text).map_err(invalid)?;
    if args.check {
        output.summary(json!({ "valid": true }), format!("{} is valid", path.display()));
        return Ok(());
    }
    let remote = args.remote.connect()?;
    let organization = own_organization(&args.remote);
    let current = fetch(&remote, organization.is_none()).await?;
    if let Some(organization) = organization {
        plan::check_tenant(&current, &declared, &organization).map_err(invalid)?;
    }
    let plan = Plan::new(&current, &declared, args.prune).map_err(invalid)?;
    let changes = diff::changes(&current, &plan.target).map_err(CliError::failure)?;
    if output == Output::Table {
        changes.iter().for_each(report::print);
    }
    if !args.dry_run {
        execute(&remote, &plan, &args.reason).await.map_err(|error| {
            error.with_hint(
                "some changes may have been applied; correct the problem and run this command again",
            )
        })?;
    }
    if !plan.blocked.is_empty() {
        plan.blocked
            .iter()
            .for_each(|error| output::warning(&error.to_string()));
        let message = format!(
            "the guards of {} organizations cannot be changed, so their limits are only lowered",
            plan.blocked.len()
        );
        let others = if args.dry_run { "would be" } else { "were" };
        return Err(CliError::failure(message)
            .with_hint(format!("the changes to all other organizations {others} applied")));
    }
    let message = match (changes.is_empty(), args.dry_run) {
        (true, _) => "no changes".to_owned(),
        (false, true) => format!("dry run: nothing was changed ({})", report::totals(&changes)),
        (false, false) => format!("applied the configuration ({})", report::totals(&changes)),
    };
    output.summary(json!({ "dry_run": args.dry_run, "changes": changes }), message);
    Ok(())
}

async fn export(args: &RemoteArgs, output: Output) -> Result<(), CliError> {
    let is_cluster_wide = own_organization(args).is_none();
    let mut state = fetch(&args.connect()?, is_cluster_wide).await?;
    if !is_cluster_wide {
        state.retain(|scope, _| scope.organization().is_some());
    }
    let syntax = match output {
        Output::Table => Syntax::Toml,
        Output::Json => Syntax::Json,
    };
    let text = file::format(&state, syntax).map_err(CliError::failure)?;
    // Printing escapes invisible characters, which would change the value of a TOML literal string.
    if output == Output::Table
        && text
            .split(['\n', '\t'])
            .any(|part| output::one_line(part) != part)
    {
        return Err(
            CliError::failure("the configuration contains invisible characters")
                .with_hint("export it with --output json"),
        );
    }
    output::outln!("{}", text.trim_end());
    Ok(())
}

/// Returns the user's organization, or `None` for a cluster-wide role.
fn own_organization(args: &RemoteArgs) -> Option<OrganizationId> {
    let (_, user) = args.credentials().name().ok()?;
    Identity::parse_user(&user).ok()?.organization().cloned()
}

async fn fetch(remote: &Remote, is_cluster_wide: bool) -> Result<State, CliError> {
    let accounts = remote.list(admin::BudgetsListRequest::default()).await?;
    let guards = remote.list(admin::GuardsListRequest::default()).await?;
    state::from_messages(&accounts, &guards, is_cluster_wide).map_err(|error| {
        CliError::failure(error)
            .context("cannot read the cluster's configuration")
            .with_hint("use the same version of Haltgate as the nodes")
    })
}

/// Runs the stages in order, and stops at the first failure.
async fn execute(remote: &Remote, plan: &Plan, justification: &str) -> Result<(), CliError> {
    for stage in &plan.stages {
        let run = |sequence| run_sequence(remote, sequence, justification);
        stream::iter(stage.iter().map(Vec::as_slice))
            .map(Ok)
            .try_for_each_concurrent(CONCURRENCY, run)
            .await?;
    }
    Ok(())
}

async fn run_sequence(remote: &Remote, steps: &[Step], justification: &str) -> Result<(), CliError> {
    for step in steps {
        let (scope, change) = match step {
            Step::SetLimit(scope, Limit::Amount(amount)) => {
                (scope, BudgetChange::AmountNanos(amount.nanos()))
            }
            Step::SetLimit(scope, Limit::Unlimited) => (scope, BudgetChange::Unlimited(())),
            Step::SetLimit(scope, Limit::Suspended) => (scope, BudgetChange::Suspended(())),
            Step::SetMeter(scope, meter) => (
                scope,
                BudgetChange::Meter(haltgate_wire::admin::meter::message(meter)),
            ),
            Step::RemoveMeter(scope, name) => (scope, BudgetChange::RemoveMeter(name.clone())),
            Step::WriteGuards(bundle) => {
                write_guards(remote, bundle, justification).await?;
                continue;
            }
        };
        let request = admin::BudgetsSetRequest {
            request_id: request_id(),
            scope: scope.to_string(),
            limit: Some(change),
            justification: justification.to_owned(),
        };
        send(remote, &request)
            .await
            .map_err(|error| error.context(format!("cannot change the account {scope}")))?;
    }
    Ok(())
}

async fn write_guards(remote: &Remote, bundle: &Bundle, justification: &str) -> Result<(), CliError> {
    let mut request = admin::GuardsPutBundleRequest {
        request_id: request_id(),
        justification: justification.to_owned(),
        ..Default::default()
    };
    for put in bundle {
        let (scope, version) = (put.scope.to_string(), put.guard.version);
        match put.guard.deleted {
            true => request.deletions.push(admin::GuardDeletion { scope, version }),
            false => request.guards.push(admin::Guard {
                scope,
                config: Some(guard_config(&put.guard)),
            }),
        }
    }
    let response = send(remote, &request).await.map_err(|error| {
        let scopes = Vec::from_iter(bundle.iter().map(|put| put.scope.to_string()));
        error.context(format!("cannot change the guards of {}", scopes.join(", ")))
    })?;
    print_lint_warnings(&response.lint_warnings);
    Ok(())
}

/// Sends a command, and waits and retries if a rate limit rejects it.
async fn send<M: Unary>(remote: &Remote, request: &M) -> Result<M::Reply, CliError> {
    let started = Instant::now();
    loop {
        let status = match remote.pool.call(request, remote.timeout).await {
            Err(status) if status.code() == Code::ResourceExhausted => status,
            result => return Ok(result?),
        };
        let wait = Duration::from_millis(error_detail(&status).map_or(0, |error| error.retry_after_ms));
        if wait.is_zero() || started.elapsed() + wait > RATE_LIMIT_WAIT_MAX {
            return Err(status.into());
        }
        tokio::time::sleep(wait.max(RETRY_INTERVAL_MIN)).await;
    }
}
