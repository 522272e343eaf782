//! Reads the ancestors and descendants of a session, and derives the stops that it inherits.
//!
//! INVARIANT: the ancestors of an open session are open. The ancestors of an ended session may
//! have been deleted, and are then skipped.

use decision::{Facts, SessionId, Status, Timestamp};

use crate::row::{Fault, Key, Read as _, Record, Rows, Session, SessionStatus};

/// Loads the ancestors of a session, from its parent to the root.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn ancestors(rows: &(impl Rows + ?Sized), session: &Session) -> Result<Vec<Record<Session>>, Fault> {
    let mut ancestors = Vec::new();
    for id in session.ancestors() {
        match rows.get::<Session>(id)? {
            Some(ancestor) => ancestors.push(Record::new(id.clone(), ancestor)),
            None if session.ended_at.is_some() => {}
            None => return Err(Fault::Missing(Key::Session(id.clone()))),
        }
    }
    Ok(ancestors)
}

/// Returns the IDs of a session and of its open descendants.
pub(crate) fn subtree(rows: &(impl Rows + ?Sized), top: &Record<Session>) -> Result<Vec<SessionId>, Fault> {
    let mut found = vec![top.id.clone()];
    let mut unvisited = top.children().to_vec();
    while let Some(id) = unvisited.pop() {
        let children = rows.get::<Session>(&id)?.and_then(|session| session.children);
        unvisited.extend(children.into_iter().flatten());
        found.push(id);
    }
    Ok(found)
}

/// Adds the expiry of a delegation, and the pauses and open circuit breakers of its ancestors, to
/// the facts of a call. `ActiveHalts` finds the halts of the ancestors.
pub(crate) fn add_inherited_stops(
    facts: &mut Facts<'_>,
    session: &Session,
    ancestors: &[Record<Session>],
    now: Timestamp,
) {
    let Some(delegation) = &session.delegation else {
        return;
    };
    facts.circuit_tripped |= ancestors.iter().any(|ancestor| ancestor.trip.is_some());
    // The timer that ends the session may not have fired yet.
    if now >= delegation.expires_at || session.ended_at.is_some() {
        facts.status = Status::Terminated;
    } else if ancestors
        .iter()
        .any(|ancestor| ancestor.status == SessionStatus::Paused)
    {
        // An approval in this session cannot override the pause of another session.
        facts.status = Status::Paused {
            is_pending_call: matches!(
                facts.status,
                Status::Paused {
                    is_pending_call: true,
                    ..
                }
            ),
            decided: false,
        };
    }
}
