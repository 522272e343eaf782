//! `haltgate status` for a user who belongs to an organization.
//!
//! Such a user may not query the nodes or their members. This summary therefore shows the state of
//! the organization, using only the lists that each of its roles may read.

use haltgate_client::remote::Remote;
use haltgate_doctor::Problem;
use haltgate_doctor::health::{halt_problem, latch_problem};
use haltgate_terminal::output::{self, Style, outln};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::shackle::v1::{ApprovalStatus, SessionStatus};
use serde_json::json;

use super::print_problem;
use crate::args::Output;
use crate::command::budget;
use crate::error::CliError;

/// The number of overdrawn accounts and meters that are named. Any others are only counted.
const OVERDRAFTS_SHOWN_MAX: usize = 5;

pub async fn run(remote: &Remote, organization: &str, user: &str, output: Output) -> Result<(), CliError> {
    let (halts, pages, runs, approvals, accounts) = tokio::try_join!(
        remote.list(admin::HaltsListRequest::default()),
        remote.pages(admin::SessionsListRequest::default()),
        remote.list(admin::SessionsListRunsRequest::default()),
        remote.list(admin::ApprovalsListRequest::default()),
        remote.list(admin::BudgetsListRequest::default()),
    )?;
    let sessions = || pages.iter().flat_map(|page| &page.sessions);
    let [active, paused, stale] = [SessionStatus::Active, SessionStatus::Paused, SessionStatus::Stale]
        .map(|status| sessions().filter(|session| session.status() == status).count());
    let tripped = sessions()
        .filter(|session| session.circuit_tripped && session.status() != SessionStatus::Terminated)
        .count();
    let latched = Vec::from_iter(pages.iter().flat_map(|page| page.latched.clone()));
    // The list also contains the approved calls that their agents have not made yet.
    let pending = approvals
        .iter()
        .filter(|approval| {
            !matches!(
                approval.status(),
                ApprovalStatus::Approved | ApprovalStatus::Modified
            )
        })
        .count();
    let scope = format!("org/{organization}");
    let account = accounts.iter().find(|account| account.scope == scope);

    let mut problems = Vec::from_iter(halt_problem(&halts));
    problems.extend(account_problem(&scope, account));
    problems.extend(overdraft_problems(&accounts));
    problems.extend(latch_problem(&latched));
    if tripped > 0 {
        problems.push(Problem::new(
            format!("open sessions with a tripped circuit breaker: {tripped}"),
            "find them with `haltgate session list`, and then run `haltgate resume TARGET --reason TEXT`",
        ));
    }

    if output == Output::Json {
        let value = json!({
            "organization": organization, "identity": user, "problems": problems,
            "sessions": { "active": active, "paused": paused, "stale": stale, "tripped": tripped },
            "pending_approvals": pending, "stopped_runs": runs.len(), "halts": halts.len(),
            "budget": account.map(budget::account_json),
        });
        outln!("{value}");
        return Ok(());
    }
    let (style, health) = match problems.is_empty() {
        true => (Style::Good, "healthy"),
        false => (Style::Bad, "needs attention"),
    };
    output::headline(style, &format!("organization {organization}: {health}"));
    problems.iter().for_each(print_problem);
    outln!("");
    let fields = json!({
        "identity": user, "budget": account.map(budget::describe),
        "sessions": format!("{active} active, {paused} paused, {stale} stale"),
        "pending_approvals": pending, "stopped_runs": runs.len(),
    });
    output.object(&fields, "identity budget sessions pending_approvals stopped_runs");
    if let Some(account) = account {
        budget::print_meters(output, std::slice::from_ref(account));
    }
    Ok(())
}

/// Reports that the organization's account cannot pay for any call. An overdraft is reported
/// separately.
fn account_problem(scope: &str, account: Option<&admin::Account>) -> Option<Problem> {
    let state = match account {
        None => "has no budget account",
        Some(account) if matches!(account.limit, Some(admin::account::Limit::Suspended(()))) => {
            "has a suspended budget"
        }
        Some(account) if account.available_nanos == Some(0) => "has no budget left",
        Some(_) => return None,
    };
    let fix = format!("set a limit with `haltgate budget set {scope} AMOUNT`");
    Some(Problem::new(format!("{scope} {state}"), fix))
}

/// Reports the overdrawn accounts and meters. Those of sessions are omitted, because they affect
/// only one run.
fn overdraft_problems(accounts: &[admin::Account]) -> Vec<Problem> {
    let shared = accounts
        .iter()
        .filter(|account| !account.scope.starts_with("session/"));
    let mut overdrafts = shared.flat_map(|account| {
        let fix = format!("review the limit with `haltgate budget show {}`", account.scope);
        let texts = budget::overdrafts(account).into_iter();
        texts.map(move |text| Problem::new(text, fix.clone()))
    });
    let mut problems = Vec::from_iter(overdrafts.by_ref().take(OVERDRAFTS_SHOWN_MAX));
    let more = overdrafts.count();
    if more > 0 {
        let problem = format!("other overdrawn budgets and meters: {more}");
        problems.push(Problem::new(problem, "list them with `haltgate budget list`"));
    }
    problems
}
