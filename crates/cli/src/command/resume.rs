//! `haltgate resume`: lifts the pause and resets the circuit breaker of a target, and says what
//! else stops it.
//!
//! The cluster has a separate command for each kind of stop, with its own permissions and audit
//! entry. A user does not have to know which one applies, so this sends each of them.

use haltgate_client::remote::Remote;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::guards_check_request::Subject;
use haltgate_protocol::proto::shackle::v1::{SessionState, SessionStatus};
use haltgate_state_machine::Scope;
use haltgate_terminal::{CliError, output};
use serde_json::json;
use tonic::Code;

use crate::args::{Output, Resume};
use crate::command::context::program;
use crate::command::session::{fetch, status_name, warn_latched};
use crate::lookup::{self, Among};

pub async fn run(args: Resume, output: Output) -> Result<(), CliError> {
    let remote = args.remote.connect()?;
    match args.target.parse() {
        Ok(
            scope @ (Scope::Global
            | Scope::Organization(_)
            | Scope::Team(..)
            | Scope::User(..)
            | Scope::Agent(..)
            | Scope::Guard(..)),
        ) => {
            let result = reset_latch(&remote, &scope, args.reason, output).await;
            warn_about_halts(&remote, &scope).await;
            warn_about_runs(&remote, &scope).await;
            result
        }
        scope => {
            let name = args.target.trim_prefix("session/");
            let session = lookup::session(&remote, name, Among::AllOrFail).await;
            // A run can be halted before it has a session.
            if let (Err(_), Ok(scope)) = (&session, &scope) {
                warn_about_halts(&remote, scope).await;
            }
            let session = session?;
            let result = resume_session(&remote, &session, args.reason, output).await;
            if let Ok(Some(state)) = fetch(&remote, session).await {
                if !state.halted_by.is_empty() {
                    warn_halted(&state.halted_by);
                }
                latched_scopes(&remote, &state)
                    .await
                    .iter()
                    .for_each(|scope| warn_latched(scope));
            }
            result
        }
    }
}

async fn resume_session(
    remote: &Remote,
    session: &str,
    reason: String,
    output: Output,
) -> Result<(), CliError> {
    let unpause = admin::SessionsResumeRequest {
        request_id: request_id(),
        session_id: session.to_owned(),
        reason: reason.clone(),
    };
    let reset = admin::SessionsResetCircuitRequest {
        request_id: request_id(),
        session_id: session.to_owned(),
        reason,
        scope: String::new(),
    };
    // The pause is first, so that nothing changes if the user may not lift it.
    let unpaused = match remote.pool.call(&unpause, remote.timeout).await {
        Err(status) if status.code() != Code::FailedPrecondition => return Err(status.into()),
        result => result,
    };
    let (message, status, log_index) = match (unpaused, remote.pool.call(&reset, remote.timeout).await) {
        (Ok(_), Ok(reset)) => (
            "lifted the pause and reset the circuit breaker",
            reset.status,
            reset.log_index,
        ),
        (Err(_), Ok(reset)) => ("reset the circuit breaker", reset.status, reset.log_index),
        (Ok(unpaused), Err(error)) if error.code() == Code::FailedPrecondition => {
            ("lifted the pause", unpaused.status, unpaused.log_index)
        }
        (Ok(_), Err(error)) => return Err(CliError::from(error).context("only the pause was lifted")),
        (Err(first), Err(second)) if second.code() == Code::FailedPrecondition => {
            let reasons = format!("{}; {}", first.message(), second.message());
            return Err(CliError::failure(reasons).context("nothing was resumed"));
        }
        (Err(_), Err(error)) => return Err(error.into()),
    };
    let message = match status == i32::from(SessionStatus::Terminated) {
        true => format!("{message} for the run's next session"),
        false => format!("{message}; session {session} is {}", status_name(status)),
    };
    output.summary(
        json!({ "session": session, "status": status_name(status), "log_index": log_index }),
        message,
    );
    Ok(())
}

/// Resets the circuit breaker that blocks all sessions of an agent, a user or a guard.
async fn reset_latch(remote: &Remote, scope: &Scope, reason: String, output: Output) -> Result<(), CliError> {
    if !matches!(scope, Scope::Agent(..) | Scope::User(..) | Scope::Guard(..)) {
        return Err(CliError::usage(format!("{scope} cannot be resumed"))
            .with_hint("name a run, a session, an agent, a user or a guard"));
    }
    let request = admin::SessionsResetCircuitRequest {
        request_id: request_id(),
        session_id: String::new(),
        reason,
        scope: scope.to_string(),
    };
    let log_index = remote.call(request).await?.log_index;
    let message = format!("reset the circuit breaker of {scope}");
    output.summary(
        json!({ "scope": scope.to_string(), "log_index": log_index }),
        message,
    );
    Ok(())
}

/// Warns about the halts of a scope and of the scopes that contain it.
async fn warn_about_halts(remote: &Remote, scope: &Scope) {
    let halts = remote.list(admin::HaltsListRequest::default()).await;
    for halt in halts.unwrap_or_default() {
        if halt.scope == "global" || format!("{scope}/").starts_with(&format!("{}/", halt.scope)) {
            warn_halted(&halt.scope);
        }
    }
}

fn warn_halted(scope: &str) {
    let scope = output::one_line(scope);
    output::warning(&format!(
        "the kill switch is engaged for {scope}, and resuming does not release it"
    ));
    // An agent chooses the name of its run, and the user will paste this command into a shell.
    let scope = shlex::try_quote(&scope).unwrap_or_default();
    output::hint(&format!(
        "release it with `{} kill release {scope} --reason TEXT`",
        program()
    ));
}

/// Warns if runs of an agent or an organization are still paused, tripped or halted.
async fn warn_about_runs(remote: &Remote, scope: &Scope) {
    let request = admin::SessionsListRunsRequest {
        scope: scope.to_string(),
        ..Default::default()
    };
    if let Ok(runs) = remote.list(request).await
        && !runs.is_empty()
    {
        output::warning(&format!("runs of {scope} that are still stopped: {}", runs.len()));
        output::hint(&format!(
            "list them with `{} session runs {scope}`, and resume each one",
            program()
        ));
    }
}

/// Returns the session's user or agent, and its guards, that are still latched.
async fn latched_scopes(remote: &Remote, state: &SessionState) -> Vec<String> {
    let organization = format!("org/{}", state.organization_id);
    let agent = format!("{organization}/agent/{}", state.agent_id);
    let check = |subject| admin::GuardsCheckRequest {
        subject: Some(subject),
        tool_name: "any".to_owned(),
        ..Default::default()
    };
    let mut scopes = Vec::new();
    // A new session of a latched user or agent starts with its circuit open.
    if !state.user.is_empty() {
        let user = format!("{organization}/user/{}", state.user);
        let blocks = remote
            .call(admin::SessionsListBlockedRequest {})
            .await
            .unwrap_or_default()
            .blocks;
        scopes.extend(
            blocks
                .iter()
                .any(|block| block.scope == user && block.kind() == admin::BlockKind::Trip)
                .then_some(user),
        );
    } else if let Ok(dry_run) = remote.call(check(Subject::Agent(agent.clone()))).await
        && dry_run.all_reasons.iter().any(|reason| reason == "circuit_open")
    {
        scopes.push(agent);
    }
    // A latched guard causes the reason `parent_guard_denied:GUARD`. The same prefix followed by a
    // scope, which contains `/`, refers to an exhausted balance instead.
    let dry_run = remote
        .call(check(Subject::SessionId(state.session_id.clone())))
        .await;
    // The dry run fails if the session has been deleted.
    let reasons = dry_run.map(|dry_run| dry_run.all_reasons).unwrap_or_default();
    let guards = reasons
        .iter()
        .filter_map(|reason| reason.strip_prefix("parent_guard_denied:"))
        .filter(|guard| !guard.contains('/'));
    scopes.extend(guards.map(|guard| format!("{organization}/guard/{guard}")));
    scopes
}
