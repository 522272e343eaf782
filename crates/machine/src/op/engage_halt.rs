//! Engages the kill switch at a scope.

use audit::{Detail, Entry, Kind};
use decision::HaltMode;

use crate::command::Engage;
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::refusal::{InvalidError, PreconditionError};
use crate::row::reply::{HaltReply, Reply};
use crate::row::{Halt, Read as _, Record, Requester, Timer};
use crate::step::halts::{self, ChangeReason, change, disarm};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, engage: &Engage) -> ApplyResult {
    let organization = halts::reach(turn, &engage.by, &engage.scope)?;
    let reply = turn.idempotent(Requester::identity(&engage.by), &engage.request, |turn| {
        let organization = organization.map_or(String::new(), |of| of.as_str().to_owned());
        carry_out(turn, engage, organization)
    })?;
    let Reply::Halt(reply) = reply else {
        return Ok(reply);
    };
    // A retry must not report success if the halt has been released in the meantime.
    match turn.rows.halt(&engage.scope)?.filter(|halt| halt.engaged) {
        Some(halt) => Ok(Reply::Halt(HaltReply {
            halt: Some(Box::new(halt)),
            ..reply
        })),
        None => Err(PreconditionError::HaltAlreadyReleased(engage.scope.clone()).into()),
    }
}

fn carry_out(turn: &mut ApplyContext<'_>, engage: &Engage, organization: String) -> ApplyResult {
    if engage.ttl.is_some() && engage.mode != HaltMode::Drain {
        return Err(InvalidError::TtlWithoutDrain.into());
    }
    let mut halt = match turn.find::<Halt>(&engage.scope)? {
        Some(halt) if halt.engaged => stronger(turn, engage, halt),
        released => first(turn, engage, released),
    };
    halt.drains |= engage.mode == HaltMode::Drain;
    if engage.by.organization.is_none() {
        halt.provider.get_or_insert_with(|| engage.by.name.clone());
    }
    // Engaging the halt again cancels a pending two-person release.
    halt.release_requested = None;
    if let Some(until) = halt.until {
        turn.schedule(until, Timer::DrainEnd(engage.scope.clone()));
    }
    let word = ChangeReason {
        reason: &engage.reason,
        incident_id: &engage.incident_id,
        by: &engage.by.name,
    };
    change(turn, &mut halt, word);
    let sequence = turn.record(Entry {
        organization_id: organization,
        detail: Detail::Engaged {
            scope: engage.scope.to_string(),
            mode: engage.mode,
            stays: Some(halt.mode).filter(|mode| *mode != engage.mode),
            epoch: halt.epoch,
            incident_id: engage.incident_id.clone(),
        }
        .to_string(),
        ..turn.order(Kind::HaltEngaged, &engage.by, &engage.request, &engage.reason)
    });
    turn.emit(Event::Engaged {
        scope: engage.scope.clone(),
        mode: halt.mode,
        epoch: halt.epoch,
    });
    let reply = HaltReply {
        reason: halt.reason.clone(),
        engaged: true,
        place: turn.place(sequence),
        mode: halt.mode,
        needs_second_approver: false,
        halt: None,
    };
    turn.save(halt);
    Ok(Reply::Halt(reply))
}

/// Creates the row for a scope that is not halted, retaining the history of earlier halts. This
/// engagement's reason remains the halt's reason; later ones only enter the history.
fn first(turn: &ApplyContext<'_>, engage: &Engage, released: Option<Record<Halt>>) -> Record<Halt> {
    let earlier = released.map(|halt| halt.row);
    let halt = Halt {
        engaged: true,
        reason: engage.reason.clone(),
        incident_id: engage.incident_id.clone(),
        by: engage.by.name.clone(),
        at: turn.now(),
        epoch: turn.cluster.halt_epoch,
        drains: earlier.as_ref().is_some_and(|halt| halt.drains),
        history: earlier.map(|halt| halt.history).unwrap_or_default(),
        mode: engage.mode,
        until: engage.ttl.map(|ttl| turn.now().plus(ttl)),
        two_person: engage.two_person,
        release_requested: None,
        provider: None,
    };
    Record::new(engage.scope.clone(), halt)
}

/// Merges an engagement into an existing halt. The stricter mode and the later expiry win.
fn stronger(turn: &mut ApplyContext<'_>, engage: &Engage, mut halt: Record<Halt>) -> Record<Halt> {
    disarm(turn, &halt);
    let until = engage.ttl.map(|ttl| turn.now().plus(ttl));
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
