//! `haltgate session`: lists, inspects and controls agent sessions.

use client::{Client, Registration, request_id};
use decision::NanoUsd;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1 as sp;

use crate::args::{Output, ResetCircuit, Session, SessionLabels};
use crate::command::budget;
use crate::connection::{Paginated as _, Remote, credentials};
use crate::error::CliError;
use crate::output;

/// The fields that `session show` prints, most important first.
const FIELDS: &str = "session status halted_by circuit labels open_approvals organization agent guards total_calls \
     budget_remaining_usd budget_spent_usd budget_held_usd budget_initial_usd last_tool last_activity \
     repeat_counts window_counts";

const COLUMNS: &str = "session organization agent status last_activity halted_by total_calls budget_spent_usd \
     budget_remaining_usd open_approvals circuit guards";

pub async fn run(command: Session, output: Output) -> Result<(), CliError> {
    /// Sends a pause, resume or terminate request. The three message types have the same fields.
    macro_rules! act {
        ($request:ident, $act:ident) => {{
            let request = admin::$request {
                request_id: request_id(),
                session_id: $act.session.clone(),
                justification: $act.justification.clone(),
            };
            let response = Remote::open(&$act.remote)?.call(request).await?;
            report_status(output, &$act.session, response.status, response.log_index);
        }};
    }
    match command {
        Session::Register {
            remote,
            org,
            agent,
            guard,
        } => {
            let client = Client::open(&remote.endpoints, &credentials(&remote))?.timeout(remote.timeout);
            let registration = Registration {
                organization: org,
                agent,
                guard,
                ..Registration::default()
            };
            let session = client.register(&registration).await?.session_id;
            output::summary(output, &json!({ "session": session }), &session);
        }
        Session::List { remote, scope } => list(&Remote::open(&remote)?, &scope, output).await?,
        Session::Show(args) => {
            let request = admin::SessionsGetRequest {
                session_id: args.session,
            };
            let remote = Remote::open(&args.remote)?;
            let response = remote.call(request).await?;
            let mut value = response.session.as_ref().map_or(Value::Null, session);
            if output == Output::Table {
                adapt_for_table(&mut value);
            }
            output::object(output, &value, FIELDS);
            if let (Output::Table, Some(session)) = (output, &response.session) {
                budget::print_meters(output, &budget::meters(&accounts(&remote, session).await?));
            }
        }
        Session::Labels(args) => labels(args, output).await?,
        Session::Reset(reset) => reset_circuit(reset, output).await?,
        Session::Pause(act) => act!(SessionsPauseRequest, act),
        Session::Resume(act) => act!(SessionsResumeRequest, act),
        Session::Terminate(act) => act!(SessionsTerminateRequest, act),
    }
    Ok(())
}

/// Returns the accounts that a session charges. Their meters can block it even if its own budget is
/// unspent.
async fn accounts(remote: &Remote, session: &sp::SessionState) -> Result<Vec<admin::Account>, CliError> {
    let organization = format!("org/{}", session.organization_id);
    let mut scopes = vec![format!("session/{}", session.session_id)];
    scopes.extend(
        session
            .guard_path
            .iter()
            .rev()
            .filter(|scope| scope.contains("/guard/"))
            .cloned(),
    );
    scopes.extend([format!("{organization}/agent/{}", session.agent_id), organization]);
    let mut accounts = Vec::new();
    for scope in scopes {
        match remote
            .pool
            .call(&admin::BudgetsGetRequest { scope }, remote.timeout)
            .await
        {
            Err(status) if status.code() == tonic::Code::NotFound => {}
            response => accounts.extend(response?.account),
        }
    }
    Ok(accounts)
}

async fn list(remote: &Remote, scope: &str, output: Output) -> Result<(), CliError> {
    let request = admin::SessionsListRequest {
        scope: scope.to_owned(),
        ..Default::default()
    };
    let mut latched = Vec::new();
    let items = |mut response: admin::SessionsListResponse| {
        latched.append(&mut response.latched);
        admin::SessionsListRequest::items(response)
    };
    let mut sessions = remote.pages(|token| request.clone().page(token), items).await?;
    // List the most recently active sessions first, so that a runaway agent is easy to find.
    sessions.sort_by_key(|session| std::cmp::Reverse(session.last_activity_ns));
    let mut rows: Vec<Value> = sessions.iter().map(session).collect();
    if output == Output::Table {
        rows.iter_mut().for_each(adapt_for_table);
    }
    output::list(output, &rows, COLUMNS);
    latched.iter().for_each(|scope| warn_latched(scope));
    Ok(())
}

async fn labels(args: SessionLabels, output: Output) -> Result<(), CliError> {
    let (remote, session_id) = (Remote::open(&args.target.remote)?, args.target.session);
    if let Some((labels, justification)) = args.clear.zip(args.justification) {
        let clear = admin::SessionsClearLabelsRequest {
            request_id: request_id(),
            session_id: session_id.clone(),
            labels,
            justification,
        };
        remote.call(clear).await?;
    }
    let state = remote
        .call(admin::SessionsGetRequest { session_id })
        .await?
        .session
        .unwrap_or_default();
    let message = match state.labels.is_empty() {
        true => "The session has no labels.".to_owned(),
        false => wire::agent::labels::describe_findings(&[], &state.labels),
    };
    output::summary(
        output,
        &json!({ "session": state.session_id, "labels": state.labels }),
        &message,
    );
    Ok(())
}

fn warn_latched(scope: &str) {
    output::warning(&format!(
        "{scope} is still blocked by a circuit breaker that another session tripped"
    ));
    output::hint(&format!(
        "reset it with `haltgate session reset --scope {scope} --justification TEXT`"
    ));
}

/// Returns the agents and guards that are still blocked by a trip in a session that has ended.
pub async fn latched(remote: &Remote) -> Result<Vec<String>, CliError> {
    let request = admin::SessionsListRequest {
        page_size: 1,
        ..admin::SessionsListRequest::default()
    };
    Ok(remote.call(request).await?.latched)
}

/// Resets the circuit breaker of a session, or the latch of an agent or a guard.
async fn reset_circuit(reset: ResetCircuit, output: Output) -> Result<(), CliError> {
    let (session_id, scope) = (reset.session.unwrap_or_default(), reset.scope.unwrap_or_default());
    let request = admin::SessionsResetCircuitRequest {
        request_id: request_id(),
        session_id: session_id.clone(),
        justification: reset.justification,
        scope: scope.clone(),
    };
    let remote = Remote::open(&reset.remote)?;
    let response = remote.call(request).await?;
    if scope.is_empty() {
        report_status(output, &session_id, response.status, response.log_index);
        for scope in latched_above(&remote, &session_id).await.unwrap_or_default() {
            warn_latched(&scope);
        }
        return Ok(());
    }
    let message = format!(
        "circuit breaker of {scope} reset (log index {})",
        response.log_index
    );
    output::summary(
        output,
        &json!({ "scope": scope, "log_index": response.log_index }),
        &message,
    );
    Ok(())
}

/// Returns the session's agent and guards that are still latched, as determined by dry-run calls.
/// Returns `None` if the queries fail.
async fn latched_above(remote: &Remote, session_id: &str) -> Option<Vec<String>> {
    let request = admin::SessionsGetRequest {
        session_id: session_id.to_owned(),
    };
    let state = remote.call(request).await.ok()?.session?;
    let organization = format!("org/{}", state.organization_id);
    let agent = format!("{organization}/agent/{}", state.agent_id);
    let check = |subject| admin::GuardsCheckRequest {
        subject: Some(subject),
        tool_name: "any".to_owned(),
        ..Default::default()
    };
    let mut scopes = Vec::new();
    // A new session of a latched agent starts with its circuit open.
    if let Ok(dry_run) = remote.call(check(Subject::Agent(agent.clone()))).await
        && dry_run.all_reasons.iter().any(|reason| reason == "circuit_open")
    {
        scopes.push(agent);
    }
    let dry_run = remote
        .call(check(Subject::SessionId(state.session_id)))
        .await
        .ok()?;
    let guards = dry_run
        .all_reasons
        .iter()
        .filter_map(|reason| reason.strip_prefix("parent_guard_denied:"))
        .filter(|guard| !guard.contains('/'));
    scopes.extend(guards.map(|guard| format!("{organization}/guard/{guard}")));
    Some(scopes)
}

fn report_status(output: Output, session: &str, status: i32, log_index: u64) {
    let status = status_name(status);
    let message = format!("session {session} is {status} (log index {log_index})");
    let value = json!({ "session": session, "status": status, "log_index": log_index });
    output::summary(output, &value, &message);
}

fn status_name(status: i32) -> String {
    sp::SessionStatus::try_from(status)
        .map_or("unknown", |status| status.as_str_name())
        .to_lowercase()
}

/// Returns whether the session has its own account, with either a grant or a debt.
fn has_account(state: &sp::SessionState) -> bool {
    let amounts = [state.budget_initial_usd, state.budget_remaining_usd];
    amounts.iter().any(|amount| *amount != 0.0) || state.budget_held_nanos != 0
}

fn session(state: &sp::SessionState) -> Value {
    let budget = |usd: f64| has_account(state).then_some(usd);
    let held = wire::money::to_dollars(NanoUsd::new(state.budget_held_nanos));
    json!({
        "session": state.session_id,
        "organization": state.organization_id,
        "agent": state.agent_id,
        "status": status_name(state.status),
        "halted_by": (!state.halted_by.is_empty()).then_some(&state.halted_by),
        "total_calls": state.total_calls,
        "budget_initial_usd": budget(state.budget_initial_usd),
        "budget_remaining_usd": budget(state.budget_remaining_usd),
        "budget_spent_usd": state.budget_spent_usd,
        "budget_held_usd": budget(held),
        "open_approvals": state.open_approvals,
        "labels": state.labels,
        "guards": state.guard_path,
        "circuit": if state.circuit_tripped { state.circuit_trip_reason.clone() } else { "closed".to_owned() },
        "circuit_tripped_at_ns": state.circuit_tripped.then_some(state.circuit_tripped_at_ns),
        "last_activity_ns": state.last_activity_ns,
        "last_tool": state.last_tool_name,
        "repeat_counts": state.repeat_counts,
        "window_counts": state.window_counts,
    })
}

/// Adapts a row for text output: shows "shared" if the session has no account, and appends the trip
/// time to the circuit state.
fn adapt_for_table(row: &mut Value) {
    let Some(fields) = row.as_object_mut() else { return };
    for (name, value) in fields.iter_mut() {
        if name.starts_with("budget_") && value.is_null() {
            *value = Value::from("shared");
        }
    }
    let since = fields.remove("circuit_tripped_at_ns").and_then(|at| at.as_i64());
    if let (Some(since), Some(Value::String(circuit))) = (since, fields.get_mut("circuit")) {
        circuit.push_str(&format!(" (since {})", output::utc(i128::from(since))));
    }
}
