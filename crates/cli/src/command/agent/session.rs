//! `haltgate session`: look at sessions, reset, pause, resume and terminate them.

use client::{Client, Registration, request_id};
use decision::NanoUsd;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1 as sp;

use crate::args::{Output, ResetCircuit, Session, SessionLabels};
use crate::command::budget;
use crate::connection::{Listed as _, Remote, credentials};
use crate::error::CliError;
use crate::output;

/// What `show` tells, most urgent first.
const FIELDS: &str = "session status halted_by circuit labels open_approvals organization agent guards total_calls \
     budget_remaining_usd budget_spent_usd budget_held_usd budget_initial_usd last_tool last_activity \
     repeat_counts window_counts";

const COLUMNS: &str = "session organization agent status last_activity halted_by total_calls budget_spent_usd \
     budget_remaining_usd open_approvals circuit guards";

pub async fn run(command: Session, output: Output) -> Result<(), CliError> {
    /// The orders about one session: their messages are alike.
    macro_rules! act {
        ($request:ident, $act:ident) => {{
            let request = admin::$request {
                request_id: request_id(),
                session_id: $act.session.clone(),
                justification: $act.justification.clone(),
            };
            let answer = Remote::open(&$act.remote)?.call(request).await?;
            acted(output, &$act.session, answer.status, answer.log_index);
        }};
    }
    match command {
        Session::Register {
            remote,
            org,
            agent,
            guard,
        } => {
            let client = Client::open(&remote.endpoints, &credentials(&remote))?.within(remote.timeout);
            let registration = Registration {
                organization: org,
                agent,
                guard,
                ..Registration::default()
            };
            let session = client.register(&registration).await?.session_id;
            output::done(output, &json!({ "session": session }), &session);
        }
        Session::List { remote, scope } => list(&Remote::open(&remote)?, &scope, output).await?,
        Session::Show(on) => {
            let request = admin::SessionsGetRequest {
                session_id: on.session,
            };
            let remote = Remote::open(&on.remote)?;
            let answer = remote.call(request).await?;
            let mut shown = answer.session.as_ref().map_or(Value::Null, session);
            if output == Output::Table {
                for_people(&mut shown);
            }
            output::object(output, &shown, FIELDS);
            if let (Output::Table, Some(session)) = (output, &answer.session) {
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

/// The accounts on a session's path: their meters may stop it while its own budget is full.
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
            answer => accounts.extend(answer?.account),
        }
    }
    Ok(accounts)
}

async fn list(remote: &Remote, scope: &str, output: Output) -> Result<(), CliError> {
    let wanted = admin::SessionsListRequest {
        scope: scope.to_owned(),
        ..Default::default()
    };
    let mut latched = Vec::new();
    let items = |mut answer: admin::SessionsListResponse| {
        latched.append(&mut answer.latched);
        admin::SessionsListRequest::items(answer)
    };
    let mut sessions = remote.pages(|token| wanted.clone().page(token), items).await?;
    // Whoever looks for one that runs wild finds it on top.
    sessions.sort_by_key(|session| std::cmp::Reverse(session.last_activity_ns));
    let mut rows: Vec<Value> = sessions.iter().map(session).collect();
    if output == Output::Table {
        rows.iter_mut().for_each(for_people);
    }
    output::list(output, &rows, COLUMNS);
    latched
        .iter()
        .for_each(|scope| output::note(&stays_stopped(scope)));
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
    let words = match state.labels.is_empty() {
        true => "The session has no labels.".to_owned(),
        false => wire::agent::labels::in_words(&[], &state.labels),
    };
    output::done(
        output,
        &json!({ "session": state.session_id, "labels": state.labels }),
        &words,
    );
    Ok(())
}

fn stays_stopped(scope: &str) -> String {
    format!(
        "{scope} stays stopped by a trip of another session: `haltgate session reset --scope {scope} --justification …`"
    )
}

/// The agents and guards that a session which is gone has stopped.
pub async fn latched(remote: &Remote) -> Result<Vec<String>, CliError> {
    let request = admin::SessionsListRequest {
        page_size: 1,
        ..admin::SessionsListRequest::default()
    };
    Ok(remote.call(request).await?.latched)
}

/// Closes one session's circuit, or what it has latched above itself.
async fn reset_circuit(reset: ResetCircuit, output: Output) -> Result<(), CliError> {
    let (session_id, scope) = (reset.session.unwrap_or_default(), reset.scope.unwrap_or_default());
    let request = admin::SessionsResetCircuitRequest {
        request_id: request_id(),
        session_id: session_id.clone(),
        justification: reset.justification,
        scope: scope.clone(),
    };
    let remote = Remote::open(&reset.remote)?;
    let answer = remote.call(request).await?;
    if scope.is_empty() {
        acted(output, &session_id, answer.status, answer.log_index);
        for scope in latched_above(&remote, &session_id).await.unwrap_or_default() {
            output::note(&stays_stopped(&scope));
        }
        return Ok(());
    }
    let words = format!("{scope} goes on (log index {})", answer.log_index);
    output::done(
        output,
        &json!({ "scope": scope, "log_index": answer.log_index }),
        &words,
    );
    Ok(())
}

/// What other trips still stop above a session: its agent, or a guard; as a call there would be told now. None where that
/// cannot be found out.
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
    // A new session of a latched agent starts tripped.
    if let Ok(told) = remote.call(check(Subject::Agent(agent.clone()))).await
        && told.all_reasons.iter().any(|reason| reason == "circuit_open")
    {
        scopes.push(agent);
    }
    let told = remote
        .call(check(Subject::SessionId(state.session_id)))
        .await
        .ok()?;
    let guards = told
        .all_reasons
        .iter()
        .filter_map(|reason| reason.strip_prefix("parent_guard_denied:"))
        .filter(|guard| !guard.contains('/'));
    scopes.extend(guards.map(|guard| format!("{organization}/guard/{guard}")));
    Some(scopes)
}

fn acted(output: Output, session: &str, status: i32, log_index: u64) {
    let status = status_word(status);
    let words = format!("session {session} is {status} (log index {log_index})");
    let value = json!({ "session": session, "status": status, "log_index": log_index });
    output::done(output, &value, &words);
}

fn status_word(status: i32) -> String {
    sp::SessionStatus::try_from(status)
        .map_or("unknown", |status| status.as_str_name())
        .to_lowercase()
}

/// Whether the session has an account of its own: one that was granted something, or owes something.
fn has_account(state: &sp::SessionState) -> bool {
    let of_account = [state.budget_initial_usd, state.budget_remaining_usd];
    of_account.iter().any(|amount| *amount != 0.0) || state.budget_held_nanos != 0
}

fn session(state: &sp::SessionState) -> Value {
    let budget = |usd: f64| has_account(state).then_some(usd);
    let held = wire::money::to_dollars(NanoUsd::new(state.budget_held_nanos));
    json!({
        "session": state.session_id,
        "organization": state.organization_id,
        "agent": state.agent_id,
        "status": status_word(state.status),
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

/// Says in words what a table would show as a bare value: no account, and since when the circuit is open.
fn for_people(row: &mut Value) {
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
