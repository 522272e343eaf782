//! Changes to the kill switch that several commands and timers share (section 13 of the
//! specification).
//!
//! A drain is a [halt](crate::row::Halt) that only refuses new sessions, and it is the only kind
//! that can expire.

use haltgate_audit::{Detail, Entry, Kind};

use crate::apply_context::ApplyContext;
use crate::event::Event;
use crate::owner::Owner;
use crate::row::{Fault, HALT_HISTORY_MAX, Halt, HaltChange, PendingAction, Record, Run, Timer};
use crate::scope::Scope;
use crate::step::{pending_actions, runs};

/// Increments the halt epoch and appends the change to the halt's history. `by` is the identity
/// that made the change.
pub(crate) fn record_change(
    ctx: &mut ApplyContext<'_>,
    halt: &mut Halt,
    by: &str,
    reason: &str,
    incident_id: &str,
) {
    ctx.cluster.halt_epoch = ctx.cluster.halt_epoch.saturating_add(1);
    halt.epoch = ctx.cluster.halt_epoch;
    if halt.history.len() >= HALT_HISTORY_MAX {
        halt.history.remove(0);
    }
    halt.history.push(HaltChange {
        engaged: halt.engaged,
        reason: reason.to_owned(),
        by: by.to_owned(),
        at: ctx.now(),
        epoch: halt.epoch,
        incident_id: incident_id.to_owned(),
    });
}

/// Releases a halt.
pub(crate) fn disengage(
    ctx: &mut ApplyContext<'_>,
    halt: &mut Record<Halt>,
    by: &str,
    reason: &str,
    incident_id: &str,
) -> Result<(), Fault> {
    cancel_timer(ctx, halt);
    halt.engaged = false;
    halt.until = None;
    halt.drains = false;
    halt.two_person = false;
    halt.owner = Owner::Organization;
    halt.detector_mode = None;
    cancel_release_request(ctx, halt)?;
    record_change(ctx, halt, by, reason, incident_id);
    ctx.emit(Event::Released {
        scope: halt.id.clone(),
        epoch: halt.epoch,
    });
    if let Scope::Run(id) = &halt.id {
        let mut run = ctx.require::<Run>(id)?;
        run.halt = None;
        runs::save(ctx, run)?;
    }
    Ok(())
}

/// Removes the first user's request to release a halt under the two-person rule, if there is one.
pub(crate) fn cancel_release_request(
    ctx: &mut ApplyContext<'_>,
    halt: &mut Record<Halt>,
) -> Result<(), Fault> {
    if halt.release_requested.take().is_some() {
        pending_actions::forget(ctx, &PendingAction::Release(halt.id.clone()))?;
    }
    Ok(())
}

/// Releases a drain whose TTL has expired.
pub(crate) fn end_drain(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    let now = ctx.now();
    let is_expired = |halt: &Record<Halt>| halt.engaged && halt.until.is_some_and(|until| until <= now);
    let Some(mut halt) = ctx.find::<Halt>(scope)?.filter(is_expired) else {
        return Ok(());
    };
    disengage(ctx, &mut halt, "", "expired", "")?;
    let detail = Detail::HaltLifted {
        scope: scope.to_string(),
        epoch: halt.epoch,
        incident_id: String::new(),
    };
    ctx.record(Entry {
        organization_id: scope.organization().map_or(String::new(), ToString::to_string),
        detail,
        ..ctx.entry(Kind::HaltExpired)
    });
    ctx.save(halt);
    Ok(())
}

/// Deletes the halt of a scope that no longer exists, together with its timer.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    if let Some(mut halt) = ctx.find::<Halt>(scope)? {
        cancel_release_request(ctx, &mut halt)?;
        cancel_timer(ctx, &halt);
        ctx.remove::<Halt>(scope);
    }
    Ok(())
}

/// Cancels the expiry timer of a drain, if it has one.
pub(crate) fn cancel_timer(ctx: &mut ApplyContext<'_>, halt: &Record<Halt>) {
    if let Some(until) = halt.until {
        ctx.cancel(until, Timer::DrainEnd(halt.id.clone()));
    }
}
