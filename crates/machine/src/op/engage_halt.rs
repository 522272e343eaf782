//! Engages the kill switch at a scope.

use audit::{Detail, Entry, Kind};
use decision::HaltMode;

use crate::command::Engage;
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::refusal::{InvalidError, PreconditionError};
use crate::row::reply::{HaltReply, Reply};
use crate::row::{Halt, Read as _, Record, Requester, Timer};
use crate::step::halts::{self, ChangeReason, cancel_timer, change};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, engage: &Engage) -> ApplyResult {
    let organization = halts::check_access(ctx, &engage.by, &engage.scope)?;
    let reply = ctx.idempotent(Requester::identity(&engage.by), &engage.request, |ctx| {
        let organization = organization.map_or(String::new(), |id| id.as_str().to_owned());
        execute(ctx, engage, organization)
    })?;
    let Reply::Halt(reply) = reply else {
        return Ok(reply);
    };
    // A retry must not report success if the halt has been released in the meantime.
    match ctx.rows.halt(&engage.scope)?.filter(|halt| halt.engaged) {
        Some(halt) => Ok(Reply::Halt(HaltReply {
            halt: Some(Box::new(halt)),
            ..reply
        })),
        None => Err(PreconditionError::HaltAlreadyReleased(engage.scope.clone()).into()),
    }
}

fn execute(ctx: &mut ApplyContext<'_>, engage: &Engage, organization: String) -> ApplyResult {
    if engage.ttl.is_some() && engage.mode != HaltMode::Drain {
        return Err(InvalidError::TtlWithoutDrain.into());
    }
    let mut halt = match ctx.find::<Halt>(&engage.scope)? {
        Some(halt) if halt.engaged => merge_into(ctx, engage, halt),
        released => new_halt(ctx, engage, released),
    };
    halt.drains |= engage.mode == HaltMode::Drain;
    if engage.by.organization.is_none() {
        halt.cluster_operator
            .get_or_insert_with(|| engage.by.name.clone());
    }
    // Engaging the halt again cancels a pending two-person release.
    halt.release_requested = None;
    if let Some(until) = halt.until {
        ctx.schedule(until, Timer::DrainEnd(engage.scope.clone()));
    }
    let change_reason = ChangeReason {
        reason: &engage.reason,
        incident_id: &engage.incident_id,
        by: &engage.by.name,
    };
    change(ctx, &mut halt, change_reason);
    let sequence = ctx.record(Entry {
        organization_id: organization,
        detail: Detail::Engaged {
            scope: engage.scope.to_string(),
            mode: engage.mode,
            stricter_mode: Some(halt.mode).filter(|mode| *mode != engage.mode),
            epoch: halt.epoch,
            incident_id: engage.incident_id.clone(),
        }
        .to_string(),
        ..ctx.admin_entry(Kind::HaltEngaged, &engage.by, &engage.request, &engage.reason)
    });
    ctx.emit(Event::Engaged {
        scope: engage.scope.clone(),
        mode: halt.mode,
        epoch: halt.epoch,
    });
    let reply = HaltReply {
        reason: halt.reason.clone(),
        engaged: true,
        position: ctx.position(sequence),
        mode: halt.mode,
        needs_second_approver: false,
        halt: None,
    };
    ctx.save(halt);
    Ok(Reply::Halt(reply))
}

/// Creates the halt for a scope that is not currently halted. The history of the scope's earlier
/// halts is carried over.
fn new_halt(ctx: &ApplyContext<'_>, engage: &Engage, released: Option<Record<Halt>>) -> Record<Halt> {
    let earlier = released.map(|halt| halt.row);
    let halt = Halt {
        engaged: true,
        reason: engage.reason.clone(),
        incident_id: engage.incident_id.clone(),
        by: engage.by.name.clone(),
        at: ctx.now(),
        epoch: ctx.cluster.halt_epoch,
        drains: earlier.as_ref().is_some_and(|halt| halt.drains),
        history: earlier.map(|halt| halt.history).unwrap_or_default(),
        mode: engage.mode,
        until: engage.ttl.map(|ttl| ctx.now().plus(ttl)),
        two_person: engage.two_person,
        release_requested: None,
        cluster_operator: None,
    };
    Record::new(engage.scope.clone(), halt)
}

/// Updates a halt that is engaged a second time. The stricter mode and the later expiry win.
fn merge_into(ctx: &mut ApplyContext<'_>, engage: &Engage, mut halt: Record<Halt>) -> Record<Halt> {
    cancel_timer(ctx, &halt);
    let until = engage.ttl.map(|ttl| ctx.now().plus(ttl));
    let was = (halt.mode, halt.until);
    halt.mode = halt.mode.max(engage.mode);
    halt.until = match (was, until) {
        ((HaltMode::Drain, Some(earlier)), Some(later)) if halt.mode == HaltMode::Drain => {
            Some(earlier.max(later))
        }
        _ => None,
    };
    halt.two_person |= engage.two_person;
    halt
}
