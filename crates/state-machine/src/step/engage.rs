//! Engages the kill switch, for an operator's command, a detector's report or a missed check-in.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::HaltMode;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Engage, Principal};
use crate::event::Event;
use crate::owner::Owner;
use crate::row::refusal::{InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::{HaltReply, Reply};
use crate::row::{Halt, Read as _, Run, RunHalt};
use crate::scope::{GuardScope, Scope};
use crate::step::halts;
use crate::step::runs::{self, Target};

/// Engages the cluster's halt for a cluster-wide caller, and otherwise the organization's.
///
/// `scope` and `organization` are the results of [`resolve`]. `detector_mode` is set if a detector
/// is the cause.
pub(crate) fn engage_once(
    ctx: &mut ApplyContext<'_>,
    engage: &Engage,
    scope: &Scope,
    organization: String,
    detector_mode: Option<HaltMode>,
) -> ApplyResult {
    if engage.ttl.is_some() && engage.mode != HaltMode::Drain {
        return Err(InvalidError::TtlWithoutDrain.into());
    }
    let mut existing = ctx.rows.halts(scope)?.all.into_iter();
    let mut halt = match existing.find(|halt| halt.owner == Owner::of(&engage.by)) {
        Some(halt) if halt.engaged => merge_into(ctx, engage, halt),
        released => new_halt(ctx, engage, released),
    };
    if let Scope::Run(id) = scope {
        let session = match &engage.scope {
            Scope::Session(id) => Some(id.clone()),
            _ => None,
        };
        let mut run = ctx.find_or_default::<Run>(id)?;
        run.session = run.session.take().or_else(|| session.clone());
        run.halt.get_or_insert(RunHalt { session });
        runs::save(ctx, run)?;
    }
    // Remember a drain separately from the mode, so that new sessions stay refused even if a
    // stricter mode is also engaged.
    halt.drains |= engage.mode == HaltMode::Drain;
    halt.detector_mode = halt.detector_mode.max(detector_mode);
    // Engaging the halt again cancels a pending two-person release.
    halts::cancel_release_request(ctx, scope, &mut halt)?;
    halts::record_change(
        ctx,
        &mut halt,
        &engage.by.name,
        &engage.reason,
        &engage.incident_id,
    );
    let sequence = ctx.record(Entry {
        organization_id: organization,
        detail: Detail::Engaged {
            scope: engage.scope.to_string(),
            mode: engage.mode,
            stricter_mode: Some(halt.mode).filter(|mode| *mode != engage.mode),
            epoch: halt.epoch,
            incident_id: engage.incident_id.clone(),
        },
        ..ctx.admin_entry(Kind::HaltEngaged, &engage.by, &engage.request, &engage.reason)
    });
    ctx.emit(Event::Engaged {
        scope: scope.clone(),
        mode: halt.mode,
        epoch: halt.epoch,
    });
    halts::save(ctx, scope, &halt)?;
    Ok(Reply::Halt(halt_reply(ctx, &halt, sequence)))
}

/// Creates a halt. The history of the owner's earlier halts of the scope is carried over.
fn new_halt(ctx: &ApplyContext<'_>, engage: &Engage, earlier: Option<Halt>) -> Halt {
    Halt {
        engaged: true,
        reason: engage.reason.clone(),
        incident_id: engage.incident_id.clone(),
        by: engage.by.name.clone(),
        at: ctx.now(),
        epoch: ctx.cluster.halt_epoch,
        drains: false,
        history: earlier.map(|halt| halt.history).unwrap_or_default(),
        mode: engage.mode,
        until: engage.ttl.map(|ttl| ctx.now().plus(ttl)),
        two_person: engage.two_person,
        release_requested: None,
        owner: Owner::of(&engage.by),
        detector_mode: None,
    }
}

/// Updates a halt that is engaged a second time. The stricter mode wins. The halt expires only if
/// both engagements are drains with a TTL, and it then expires at the later time.
fn merge_into(ctx: &ApplyContext<'_>, engage: &Engage, mut halt: Halt) -> Halt {
    let is_drain = halt.mode == HaltMode::Drain && engage.mode == HaltMode::Drain;
    halt.mode = halt.mode.max(engage.mode);
    halt.until = match (halt.until, engage.ttl) {
        (Some(until), Some(ttl)) if is_drain => Some(until.max(ctx.now().plus(ttl))),
        _ => None,
    };
    halt.two_person |= engage.two_person;
    halt
}

/// Checks that the caller may change the halt of a scope. Returns the scope under which that halt
/// is stored, and the ID of its organization for the audit entry.
pub(crate) fn resolve(
    ctx: &mut ApplyContext<'_>,
    by: &Principal,
    scope: &Scope,
) -> ApplyResult<(Scope, String)> {
    if let Scope::Session(id) = scope {
        let target = Target::find(ctx, by, id)?;
        // A worker can have a halt of its own from before it joined its run.
        let has_own_halt = ctx.rows.halts(scope)?.engaged_by(Owner::of(by)).is_some();
        let stored = target
            .run
            .filter(|_| !has_own_halt)
            .map_or_else(|| scope.clone(), |run| Scope::Run(run.id));
        return Ok((stored, target.organization.to_string()));
    }
    // Check access first, so that a caller cannot learn which guards another organization has.
    let organization_id = ctx.check_scope_access(by, scope)?;
    if let Scope::Guard(organization, guard) = scope
        && ctx.rows.named_guard(organization, guard)?.is_none()
    {
        return Err(NotFoundError::Guard(GuardScope::Named(
            organization.clone(),
            guard.clone(),
            Owner::Cluster,
        ))
        .into());
    }
    Ok((scope.clone(), organization_id))
}

pub(crate) fn halt_reply(ctx: &ApplyContext<'_>, halt: &Halt, sequence: u64) -> HaltReply {
    HaltReply {
        reason: halt.reason.clone(),
        engaged: halt.engaged,
        position: ctx.position(sequence),
        mode: halt.mode,
        needs_second_approver: halt.release_requested.is_some(),
        halt: None,
        still_halted_by: None,
    }
}

/// Adds the halt's current state to the reply of an engagement. `requested` is the scope in the
/// command, and `stored` is the result of [`resolve`].
pub(crate) fn with_current_halt(
    ctx: &ApplyContext<'_>,
    reply: Reply,
    by: &Principal,
    requested: &Scope,
    stored: &Scope,
) -> ApplyResult {
    let Reply::Halt(reply) = reply else {
        return Ok(reply);
    };
    // A retry must not report success if the halt has been released in the meantime.
    match ctx.rows.halts(stored)?.engaged_by(Owner::of(by)) {
        Some(halt) => Ok(Reply::Halt(HaltReply {
            halt: Some(Box::new(halt.clone())),
            ..reply
        })),
        None => Err(PreconditionError::HaltAlreadyReleased(requested.clone()).into()),
    }
}
