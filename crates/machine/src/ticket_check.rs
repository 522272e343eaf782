//! Checks whether a ticket can be redeemed. A ticket is a single-use authorization to run an
//! allowed call. Both redemption and read-only verification use this check (section 21 of the
//! specification).

use decision::{Facts, Reason, SessionId, Status, Timestamp, Verdict, decide};

use crate::active_halts::ActiveHalts;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::unresolved::check_allowed_call;
use crate::row::{Call, Fault, Phase, Rows, Session, SessionStatus};
use crate::session_tree::add_inherited_stops;

/// Returns the reason why a ticket cannot be redeemed now, or `None` if it can.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn rejection_reason(
    rows: &(impl Rows + ?Sized),
    now: Timestamp,
    session_id: &SessionId,
    session: &Session,
    call: Option<&Call>,
    ticket_id: &str,
) -> Result<Option<Reason>, Fault> {
    let path = GuardPath::for_session(rows, session)?;
    let halts = ActiveHalts::load_with_path(rows, session, Some(session_id), &path)?;
    let failed = failed_check(now, &path, session, halts.epoch, call, ticket_id);
    // Reuse the rules for calls, so that a halt, a pause or a tripped circuit breaker takes
    // precedence over a problem with the ticket, and is reported with the same reason.
    let mut facts = Facts {
        halt: halts.blocking_scope().cloned(),
        status: match session.status {
            SessionStatus::Terminated => Status::Terminated,
            SessionStatus::Stale => Status::Stale,
            SessionStatus::Paused => Status::Paused {
                is_pending_call: false,
                decided: false,
            },
            SessionStatus::Active => Status::Active,
        },
        circuit_tripped: session.trip.is_some(),
        // `decide` denies with the name in this field, so it also serves for a failed ticket check.
        delegation_failed: failed,
        outcome_block: match call {
            Some(call) => check_allowed_call(rows, session, &path, call)?,
            None => None,
        },
        ..Facts::default()
    };
    add_inherited_stops(&mut facts, session, path.ancestors(), now);
    let decision = decide(&facts);
    Ok((decision.verdict != Verdict::Allow).then_some(decision.reason))
}

/// Checks the ticket itself, and returns the name of the first check that fails, or `None` if all
/// pass.
///
/// A ticket is void if something has happened since it was issued that could change the verdict: a
/// guard has changed, a kill switch that applies to the session was engaged or released
/// (`halt_epoch`), or the session was paused or has tripped (`tickets_void_to`).
fn failed_check(
    now: Timestamp,
    path: &GuardPath,
    session: &Session,
    halt_epoch: u64,
    call: Option<&Call>,
    id: &str,
) -> Option<&'static str> {
    let ticket = call.and_then(|call| call.ticket.as_ref());
    let (Some(call), Some(ticket)) = (call, ticket.filter(|ticket| ticket.id == id)) else {
        return Some("ticket_unknown");
    };
    if ticket.redeemed_by.is_some() {
        Some("ticket_redeemed")
    } else if now >= ticket.expires_at {
        Some("ticket_expired")
    // The call's cost has been reported or its reservation has expired, so the call is over.
    } else if call.phase != Phase::Allowed {
        Some("ticket_settled")
    } else if ticket.policy_digest != path.digest()
        || ticket.halt_epoch < halt_epoch
        || ticket.sequence <= session.tickets_void_to
        || path
            .ancestors()
            .iter()
            .any(|ancestor| ticket.sequence <= ancestor.tickets_void_to)
    {
        Some("ticket_void")
    } else {
        None
    }
}
