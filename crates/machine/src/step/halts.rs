//! Changes to the kill switch that several commands and timers share (section 13 of the
//! specification).

use audit::Detail;
use decision::OrganizationId;

use crate::command::Principal;
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::refusal::{AccessError, NotFoundError};
use crate::row::{Fault, HALT_HISTORY_MAX, Halt, HaltChange, Read as _, Record, Timer};
use crate::scope::{GuardScope, Scope};

/// Checks that the caller may change the halt of a scope, and returns the scope's organization, or
/// `None` for the global scope. A cluster-wide role may access every scope. A tenant may access its
/// own organization and its agents, guards and sessions.
pub(crate) fn reach(
    turn: &mut ApplyContext<'_>,
    by: &Principal,
    scope: &Scope,
) -> ApplyResult<Option<OrganizationId>> {
    let organization = match scope {
        Scope::Session(id) => Some(turn.session_in_reach(by, id)?.organization.clone()),
        scope => scope.organization().cloned(),
    };
    if let Scope::Guard(organization, guard) = scope {
        let place = GuardScope::Named(organization.clone(), guard.clone());
        // Check access first, so that a caller cannot learn which guards another organization has.
        if by.reaches(organization) && turn.rows.guard(&place)?.is_none() {
            return Err(NotFoundError::Guard(place).into());
        }
    }
    turn.reaches(by, organization.as_ref(), || AccessError::Scope(scope.clone()))?;
    Ok(organization)
}

/// The author of a change to a halt, and the reason for it.
#[derive(Clone, Copy)]
pub(crate) struct ChangeReason<'w> {
    pub reason: &'w str,
    pub incident_id: &'w str,
    pub by: &'w str,
}

/// Increments the halt epoch and appends the change to the halt's history.
pub(crate) fn change(turn: &mut ApplyContext<'_>, halt: &mut Halt, word: ChangeReason<'_>) {
    turn.cluster.halt_epoch = turn.cluster.halt_epoch.saturating_add(1);
    halt.epoch = turn.cluster.halt_epoch;
    if halt.history.len() >= HALT_HISTORY_MAX {
        halt.history.remove(0);
    }
    halt.history.push(HaltChange {
        engaged: halt.engaged,
        reason: word.reason.to_owned(),
        by: word.by.to_owned(),
        at: turn.now(),
        epoch: halt.epoch,
        incident_id: word.incident_id.to_owned(),
    });
}

/// Releases a halt.
pub(crate) fn lift(turn: &mut ApplyContext<'_>, halt: &mut Record<Halt>, word: ChangeReason<'_>) {
    disarm(turn, halt);
    halt.engaged = false;
    halt.until = None;
    halt.drains = false;
    halt.two_person = false;
    halt.provider = None;
    halt.release_requested = None;
    change(turn, halt, word);
    turn.emit(Event::Released {
        scope: halt.id.clone(),
        epoch: halt.epoch,
    });
}

/// Releases a drain whose TTL has expired.
pub(crate) fn end_drain(turn: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    let now = turn.now();
    let over = |halt: &Record<Halt>| halt.engaged && halt.until.is_some_and(|until| until <= now);
    let Some(mut halt) = turn.find::<Halt>(scope)?.filter(over) else {
        return Ok(());
    };
    let word = ChangeReason {
        reason: "expired",
        incident_id: "",
        by: "",
    };
    lift(turn, &mut halt, word);
    let mut entry = turn.entry(audit::Kind::HaltExpired);
    entry.organization_id = scope.organization().map_or(String::new(), ToString::to_string);
    entry.detail = Detail::Lifted {
        scope: scope.to_string(),
        epoch: halt.epoch,
        incident_id: String::new(),
    }
    .to_string();
    turn.record(entry);
    turn.save(halt);
    Ok(())
}

/// Deletes the halt of a scope that no longer exists, together with its timer.
pub(crate) fn forget(turn: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    if let Some(halt) = turn.find::<Halt>(scope)? {
        disarm(turn, &halt);
        turn.remove::<Halt>(scope);
    }
    Ok(())
}

/// Cancels the expiry timer of a drain, if it has one.
pub(crate) fn disarm(turn: &mut ApplyContext<'_>, halt: &Record<Halt>) {
    if let Some(until) = halt.until {
        turn.disarm(until, Timer::DrainEnd(halt.id.clone()));
    }
}
