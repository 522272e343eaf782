//! Releases a halt. Under the two-person rule, the first user's command only records a release
//! request.

use audit::{Detail, Entry, Kind};

use crate::command::Release;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, NotFoundError};
use crate::row::halt::person;
use crate::row::reply::{HaltReply, Reply};
use crate::row::{Halt, PendingRelease, RELEASE_ASKED_KEPT, Record, Requester};
use crate::step::halts::{self, ChangeReason, lift};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, release: &Release) -> ApplyResult {
    let organization = halts::reach(turn, &release.by, &release.scope)?;
    let provided = turn
        .find::<Halt>(&release.scope)?
        .and_then(|halt| halt.row.provider);
    if provided.is_some() && release.by.organization.is_some() {
        let error = AccessError::HaltedByClusterOperator(release.scope.clone());
        return Err(turn.permission_denied(&release.by, error));
    }
    turn.idempotent(Requester::identity(&release.by), &release.request, |turn| {
        let organization = organization.map_or(String::new(), |of| of.as_str().to_owned());
        carry_out(turn, release, organization)
    })
}

fn carry_out(turn: &mut ApplyContext<'_>, release: &Release, organization: String) -> ApplyResult {
    let halt = turn.find::<Halt>(&release.scope)?.filter(|halt| halt.engaged);
    let Some(mut halt) = halt else {
        return Err(NotFoundError::Halt(release.scope.clone()).into());
    };
    let over = |asked: &PendingRelease| turn.now() >= asked.at.plus(RELEASE_ASKED_KEPT);
    if halt.release_requested.as_ref().is_some_and(over) {
        halt.release_requested = None;
    }
    let is_first = is_first_of_two(&halt, release);
    let scope = release.scope.to_string();
    let incident_id = release.incident_id.clone();
    let (kind, detail) = if is_first {
        halt.release_requested = Some(PendingRelease {
            by: release.by.name.clone(),
            at: turn.now(),
        });
        (Kind::ReleaseRequested, Detail::ReleaseRequested { scope, incident_id })
    } else {
        let word = ChangeReason {
            reason: &release.justification,
            incident_id: &release.incident_id,
            by: &release.by.name,
        };
        lift(turn, &mut halt, word);
        let epoch = halt.epoch;
        (Kind::HaltReleased, Detail::Lifted { scope, epoch, incident_id })
    };
    let sequence = turn.record(Entry {
        organization_id: organization,
        detail: detail.to_string(),
        ..turn.order(kind, &release.by, &release.request, &release.justification)
    });
    let reply = HaltReply {
        reason: halt.reason.clone(),
        engaged: halt.engaged,
        place: turn.place(sequence),
        mode: halt.mode,
        needs_second_approver: is_first,
        halt: None,
    };
    turn.save(halt);
    Ok(Reply::Halt(reply))
}

/// Returns whether the halt requires two users and no other user has requested its release yet.
fn is_first_of_two(halt: &Record<Halt>, release: &Release) -> bool {
    match &halt.release_requested {
        _ if !halt.two_person => false,
        None => true,
        Some(first) => person(&first.by).eq_ignore_ascii_case(person(&release.by.name)),
    }
}
