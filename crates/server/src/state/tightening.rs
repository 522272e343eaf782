//! Recognizes the admin commands that only tighten a limit, which the audit quota never rejects.
//!
//! A command is compared with the state before it is proposed, so another command can intervene.
//! That is harmless, because the result decides only whether the command may use disk space. The
//! state machine still authorizes and validates it.
//!
//! Exempting every change to a guard or a budget would leave the users' quota with nothing to
//! limit.

use haltgate_state_machine::command::{
    ApprovalDecision, HaltMode, Limit, MeterChange, Principal, PutGuard, Request,
};
use haltgate_state_machine::row::detector::Severity;
use haltgate_state_machine::row::meter::Meter;
use haltgate_state_machine::row::{Account, Fault, IdempotencyRecord, Read as _, Requester, Rows};
use haltgate_state_machine::{Command, query};
use haltgate_wire::RpcError;
use haltgate_wire::admin::effective_guard::preview_response;

use crate::auth::admission::RequestContext;
use crate::state::cluster_access::ClusterAccess;

/// Returns whether a command makes something stricter and nothing less strict, or is the retry of a
/// change to guards or budgets that has already been applied.
///
/// # Errors
/// Fails if the state cannot be read, or if the command writes an invalid guard.
pub(super) async fn only_tightens(
    cluster: &ClusterAccess,
    ctx: &RequestContext,
    command: &Command,
) -> Result<bool, RpcError> {
    let (by, request, puts) = match command {
        Command::PutGuard(put) => (&put.by, &put.request, vec![put.clone()]),
        Command::PutBundle(bundle) => (&bundle.by, &bundle.request, bundle.puts()),
        _ => {
            return cluster
                .read(ctx, |view| tightens_without_guards(view, command))
                .await;
        }
    };
    Ok(cluster.read(ctx, |view| is_retry(view, by, request)).await?
        || tightens_guards(cluster, ctx, &puts).await?)
}

/// Applies the same comparison as `haltgate guard set --dry-run`.
async fn tightens_guards(
    cluster: &ClusterAccess,
    ctx: &RequestContext,
    puts: &[PutGuard],
) -> Result<bool, RpcError> {
    let preview = cluster
        .read(ctx, |view| query::preview_guards(view, puts))
        .await??;
    // Comparing hundreds of guard paths takes too long for a thread that serves other requests.
    let response = tokio::task::spawn_blocking(move || preview_response(&preview, 0));
    let changes = response.await.map_err(RpcError::internal)?.changes;
    Ok(!changes.is_empty() && changes.iter().all(|change| !change.less_strict))
}

fn tightens_without_guards(rows: &impl Rows, command: &Command) -> Result<bool, Fault> {
    Ok(match command {
        Command::Decide(decide) => decide.decision == ApprovalDecision::Reject,
        Command::DetectorReport(report) => {
            let mode = match report.severity {
                Severity::Low => None,
                Severity::Medium => Some(HaltMode::Pause),
                Severity::High => Some(HaltMode::Halt),
            };
            (query::exists(rows, &report.scope)? && mode > query::detector_mode(rows, &report.scope)?)
                || is_retry(rows, &report.by, &report.request)?
        }
        Command::AdjustSpend(adjust) => !adjust.amount.is_negative(),
        // An allocation cannot be lowered or suspended, so returning it is the way to stop it.
        Command::ReturnAllocation(_) => true,
        Command::SetBudget(set) => {
            lowers_limit(rows.account(&set.account)?.as_ref(), set.limit)
                || is_retry(rows, &set.by, &set.request)?
        }
        Command::SetMeter(set) => {
            let account = rows.account(&set.account)?;
            account.is_some_and(|account| tightens_meter(&account, &set.change))
                || is_retry(rows, &set.by, &set.request)?
        }
        _ => false,
    })
}

/// Returns whether the request has been applied. Its retry changes nothing, but must still succeed.
fn is_retry(rows: &impl Rows, by: &Principal, request: &Request) -> Result<bool, Fault> {
    let recorded = rows.get::<IdempotencyRecord>(&(Requester::identity(by), request.id.clone()))?;
    Ok(recorded.is_some_and(|recorded| recorded.payload == request.payload))
}

fn lowers_limit(account: Option<&Account>, limit: Limit) -> bool {
    // An account that is missing or only observed limits nothing.
    let enforced = account.filter(|account| account.observed.is_none());
    match limit {
        Limit::Suspended => true,
        Limit::Amount(amount) => enforced
            .and_then(Account::granted)
            .is_none_or(|before| amount < before),
        Limit::Unlimited => false,
    }
}

/// Returns whether the change adds a meter, or lowers the amount of one and changes nothing else
/// except its alerts.
fn tightens_meter(account: &Account, change: &MeterChange) -> bool {
    let MeterChange::Put(new) = change else {
        return false;
    };
    let mut meters = account.meters().iter().map(|state| &state.meter);
    meters.find(|old| old.name == new.name).is_none_or(|old| {
        let lowered = Meter {
            amount: new.amount,
            alerts: new.alerts.clone(),
            ..old.clone()
        };
        new.amount < old.amount && *new == lowered
    })
}
