//! Finds the open circuit breakers for `haltgate kill list`.

use std::collections::BTreeMap;

use haltgate_client::remote::Remote;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1::SessionState;
use haltgate_terminal::CliError;
use serde_json::{Value, json};

/// Returns a row for each tripped run, each tripped session without a run, and each agent or guard
/// that a deleted session has left latched.
pub async fn fetch(remote: &Remote) -> Result<Vec<Value>, CliError> {
    let request = admin::SessionsListRequest {
        tripped: true,
        ..Default::default()
    };
    let pages = remote.pages(request).await?;
    let sessions = pages.iter().flat_map(|page| &page.sessions);
    let sessions: BTreeMap<&str, &SessionState> =
        sessions.map(|state| (state.session_id.as_str(), state)).collect();
    let row = |scope: &str, reason: &str, session: Option<&str>| {
        json!({
            "scope": scope,
            "state": "circuit_open",
            "reason": reason,
            "session": session,
            "tripped_at_ns": session.and_then(|id| sessions.get(id)).map(|state| state.circuit_tripped_at_ns),
        })
    };
    let latched = pages.iter().flat_map(|page| &page.latched);
    let mut rows = Vec::from_iter(latched.map(|scope| row(scope, "latched", None)));
    for run in remote.list(admin::SessionsListRunsRequest::default()).await? {
        if !run.circuit_trip_reason.is_empty() {
            rows.push(row(&run.scope, &run.circuit_trip_reason, Some(&run.session_id)));
        }
    }
    for (id, state) in sessions.iter().filter(|(_, state)| state.session_key.is_empty()) {
        rows.push(row(
            &format!("session/{id}"),
            &state.circuit_trip_reason,
            Some(id),
        ));
    }
    Ok(rows)
}
