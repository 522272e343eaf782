//! Changes to the kill switch that several commands and timers share (section 13 of the
//! specification).
//!
//! A drain is a [halt](crate::row::Halt) that only refuses new sessions, and it is the only kind
//! that can expire.

use std::cmp::Reverse;

use haltgate_audit::{Detail, Entry, Kind};

use crate::apply_context::ApplyContext;
use crate::event::Event;
use crate::row::{Fault, HALT_HISTORY_MAX, Halt, HaltChange, Halts, PendingAction, Read as _, Run, Timer};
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

/// Releases and saves a halt. Returns the identity that engaged the other owner's halt, if that is
/// in effect.
pub(crate) fn disengage(
    ctx: &mut ApplyContext<'_>,
    scope: &Scope,
    halt: &mut Halt,
    by: &str,
    reason: &str,
    incident_id: &str,
) -> Result<Option<String>, Fault> {
    halt.engaged = false;
    halt.until = None;
    halt.drains = false;
    halt.two_person = false;
    halt.detector_mode = None;
    cancel_release_request(ctx, scope, halt)?;
    record_change(ctx, halt, by, reason, incident_id);
    save(ctx, scope, halt)?;
    ctx.emit(Event::Released {
        scope: scope.clone(),
        epoch: halt.epoch,
    });
    let still_halted_by = ctx
        .rows
        .halts(scope)?
        .engaged()
        .next()
        .map(|other| other.by.clone());
    if let (Scope::Run(id), None) = (scope, &still_halted_by) {
        let mut run = ctx.require::<Run>(id)?;
        run.halt = None;
        runs::save(ctx, run)?;
    }
    Ok(still_halted_by)
}

/// Removes the first user's request to release a halt under the two-person rule, if there is one.
pub(crate) fn cancel_release_request(
    ctx: &mut ApplyContext<'_>,
    scope: &Scope,
    halt: &mut Halt,
) -> Result<(), Fault> {
    if halt.release_requested.take().is_some() {
        pending_actions::forget(ctx, &PendingAction::Release(scope.clone(), halt.owner))?;
    }
    Ok(())
}

/// Releases the drains of a scope whose TTL has expired.
pub(crate) fn end_drain(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    for mut halt in ctx.rows.halts(scope)?.all {
        if halt.until.is_none_or(|until| ctx.now() < until) {
            continue;
        }
        let still_halted_by = disengage(ctx, scope, &mut halt, "", "expired", "")?;
        let detail = Detail::HaltLifted {
            scope: scope.to_string(),
            epoch: halt.epoch,
            incident_id: String::new(),
            still_halted_by,
        };
        ctx.record(Entry {
            organization_id: scope.organization().map_or(String::new(), ToString::to_string),
            detail,
            ..ctx.entry(Kind::HaltExpired)
        });
    }
    Ok(())
}

/// Saves one owner's halt, and updates the scope's timers.
pub(crate) fn save(ctx: &mut ApplyContext<'_>, scope: &Scope, halt: &Halt) -> Result<(), Fault> {
    let mut halts = ctx.find_or_default::<Halts>(scope)?;
    // Two drains that expire at the same time share a timer, so all timers are replaced.
    cancel_timers(ctx, scope, &halts);
    halts.all.retain(|other| other.owner != halt.owner);
    halts.all.push(halt.clone());
    halts.all.sort_by_key(|halt| Reverse(halt.owner));
    for until in halts.engaged().filter_map(|halt| halt.until) {
        ctx.schedule(until, Timer::DrainEnd(scope.clone()));
    }
    ctx.save(halts);
    Ok(())
}

/// Deletes the halts of a scope that no longer exists, together with their timers.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    if let Some(mut halts) = ctx.find::<Halts>(scope)? {
        for halt in &mut halts.all {
            cancel_release_request(ctx, scope, halt)?;
        }
        cancel_timers(ctx, scope, &halts);
        ctx.remove::<Halts>(scope);
    }
    Ok(())
}

fn cancel_timers(ctx: &mut ApplyContext<'_>, scope: &Scope, halts: &Halts) {
    for until in halts.engaged().filter_map(|halt| halt.until) {
        ctx.cancel(until, Timer::DrainEnd(scope.clone()));
    }
}
