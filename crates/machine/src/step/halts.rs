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
pub(crate) fn check_access(
    ctx: &mut ApplyContext<'_>,
    by: &Principal,
    scope: &Scope,
) -> ApplyResult<Option<OrganizationId>> {
    let organization = match scope {
        Scope::Session(id) => Some(ctx.accessible_session(by, id)?.organization.clone()),
        scope => scope.organization().cloned(),
    };
    if let Scope::Guard(organization, guard) = scope {
        let guard_scope = GuardScope::Named(organization.clone(), guard.clone());
        // Check access first, so that a caller cannot learn which guards another organization has.
        if by.may_access(organization) && ctx.rows.guard(&guard_scope)?.is_none() {
            return Err(NotFoundError::Guard(guard_scope).into());
        }
    }
    ctx.check_access(by, organization.as_ref(), || AccessError::Scope(scope.clone()))?;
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
pub(crate) fn change(ctx: &mut ApplyContext<'_>, halt: &mut Halt, change_reason: ChangeReason<'_>) {
    ctx.cluster.halt_epoch = ctx.cluster.halt_epoch.saturating_add(1);
    halt.epoch = ctx.cluster.halt_epoch;
    if halt.history.len() >= HALT_HISTORY_MAX {
        halt.history.remove(0);
    }
    halt.history.push(HaltChange {
        engaged: halt.engaged,
        reason: change_reason.reason.to_owned(),
        by: change_reason.by.to_owned(),
        at: ctx.now(),
        epoch: halt.epoch,
        incident_id: change_reason.incident_id.to_owned(),
    });
}

/// Releases a halt.
pub(crate) fn disengage(
    ctx: &mut ApplyContext<'_>,
    halt: &mut Record<Halt>,
    change_reason: ChangeReason<'_>,
) {
    cancel_timer(ctx, halt);
    halt.engaged = false;
    halt.until = None;
    halt.drains = false;
    halt.two_person = false;
    halt.cluster_operator = None;
    halt.release_requested = None;
    change(ctx, halt, change_reason);
    ctx.emit(Event::Released {
        scope: halt.id.clone(),
        epoch: halt.epoch,
    });
}

/// Releases a drain whose TTL has expired.
pub(crate) fn end_drain(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    let now = ctx.now();
    let is_expired = |halt: &Record<Halt>| halt.engaged && halt.until.is_some_and(|until| until <= now);
    let Some(mut halt) = ctx.find::<Halt>(scope)?.filter(is_expired) else {
        return Ok(());
    };
    let change_reason = ChangeReason {
        reason: "expired",
        incident_id: "",
        by: "",
    };
    disengage(ctx, &mut halt, change_reason);
    let mut entry = ctx.entry(audit::Kind::HaltExpired);
    entry.organization_id = scope.organization().map_or(String::new(), ToString::to_string);
    entry.detail = Detail::Lifted {
        scope: scope.to_string(),
        epoch: halt.epoch,
        incident_id: String::new(),
    }
    .to_string();
    ctx.record(entry);
    ctx.save(halt);
    Ok(())
}

/// Deletes the halt of a scope that no longer exists, together with its timer.
pub(crate) fn forget(ctx: &mut ApplyContext<'_>, scope: &Scope) -> Result<(), Fault> {
    if let Some(halt) = ctx.find::<Halt>(scope)? {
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
