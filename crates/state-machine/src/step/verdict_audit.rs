//! Builds the audit entry of a verdict, and names the scope that blocked a call.

use haltgate_audit::facts::Bytes;
use haltgate_audit::{Entry, Kind};
use haltgate_decision::Reason;

use crate::apply_context::ApplyContext;
use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::row::{Fault, Record, Session};
use crate::stops::Stops;

/// Returns the audit entry for a call's verdict. `facts` are the encoded inputs of the decision.
/// The caller adds the decision, the balances and the approval.
pub(crate) fn entry(
    ctx: &ApplyContext<'_>,
    session: &Record<Session>,
    call: &PreExec,
    path: &GuardPath,
    facts: Bytes,
) -> Entry {
    let digest = call.digest.map(|digest| digest.as_bytes().to_vec());
    let request = call.request.as_ref();
    Entry {
        call_number: call.call_number,
        tool_name: call.tool.as_str().to_owned(),
        tool_params_hash: digest.unwrap_or_default(),
        facts: Some(facts),
        nonce: Some(call.nonce),
        request_id: request.map_or(String::new(), |request| request.id.as_str().to_owned()),
        policy_digest: path.digest().as_bytes().to_vec(),
        attribution: session.attribution_of(Some(call)).to_text(),
        ..ctx.session_entry(Kind::Verdict, session)
    }
}

/// Returns the scope that blocked the call, in the notation of the CLI.
pub(crate) fn blocked_by(
    ctx: &ApplyContext<'_>,
    reason: &Reason,
    session: &Record<Session>,
    path: &GuardPath,
    stops: &Stops,
) -> Result<Option<String>, Fault> {
    let organization = &session.organization;
    Ok(match reason {
        Reason::RunHalted(_) => {
            let halt = stops
                .halts
                .blocking_halt(&*ctx.rows, &session.id, session, path)?;
            halt.map(|(scope, _)| scope.to_string())
        }
        // An operator must reset the session that tripped, which may not be the worker's own.
        Reason::CircuitOpen if session.delegation.is_some() => {
            let origin = stops.trip.as_ref().and_then(|trip| trip.origin.as_ref());
            origin.map(|id| format!("session/{id}"))
        }
        Reason::OrganizationQuotaExceeded => Some(format!("org/{organization}")),
        // The reason has only the ID for a guard, but the full scope for other balances.
        Reason::ParentGuardDenied(name) if name.contains('/') => Some(name.clone()),
        Reason::ParentGuardDenied(name) => Some(format!("org/{organization}/guard/{name}")),
        _ => None,
    })
}
