//! Releases a halt. Under the two-person rule, the first user's command only records a release
//! request.

use audit::{Detail, Entry, Kind};

use crate::command::Release;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, NotFoundError};
use crate::row::halt::user_name;
use crate::row::reply::{HaltReply, Reply};
use crate::row::{Halt, PendingRelease, Record, Requester, SECOND_APPROVAL_TIMEOUT};
use crate::step::halts::{self, ChangeReason, disengage};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, release: &Release) -> ApplyResult {
    let organization = halts::check_access(ctx, &release.by, &release.scope)?;
    let cluster_operator = ctx
        .find::<Halt>(&release.scope)?
        .and_then(|halt| halt.row.cluster_operator);
    if cluster_operator.is_some() && release.by.organization.is_some() {
        let error = AccessError::HaltedByClusterOperator(release.scope.clone());
        return Err(ctx.permission_denied(&release.by, error));
    }
    ctx.idempotent(Requester::identity(&release.by), &release.request, |ctx| {
        let organization = organization.map_or(String::new(), |id| id.as_str().to_owned());
        execute(ctx, release, organization)
    })
}

fn execute(ctx: &mut ApplyContext<'_>, release: &Release, organization: String) -> ApplyResult {
    let halt = ctx.find::<Halt>(&release.scope)?.filter(|halt| halt.engaged);
    let Some(mut halt) = halt else {
        return Err(NotFoundError::Halt(release.scope.clone()).into());
    };
    let is_expired = |request: &PendingRelease| ctx.now() >= request.at.plus(SECOND_APPROVAL_TIMEOUT);
    if halt.release_requested.as_ref().is_some_and(is_expired) {
        halt.release_requested = None;
    }
    let is_first = is_first_of_two(&halt, release);
    let scope = release.scope.to_string();
    let incident_id = release.incident_id.clone();
    let (kind, detail) = if is_first {
        halt.release_requested = Some(PendingRelease {
            by: release.by.name.clone(),
            at: ctx.now(),
        });
        (
            Kind::ReleaseRequested,
            Detail::ReleaseRequested { scope, incident_id },
        )
    } else {
        let change_reason = ChangeReason {
            reason: &release.justification,
            incident_id: &release.incident_id,
            by: &release.by.name,
        };
        disengage(ctx, &mut halt, change_reason);
        let epoch = halt.epoch;
        (
            Kind::HaltReleased,
            Detail::Lifted {
                scope,
                epoch,
                incident_id,
            },
        )
    };
    let sequence = ctx.record(Entry {
        organization_id: organization,
        detail: detail.to_string(),
        ..ctx.admin_entry(kind, &release.by, &release.request, &release.justification)
    });
    let reply = HaltReply {
        reason: halt.reason.clone(),
        engaged: halt.engaged,
        position: ctx.position(sequence),
        mode: halt.mode,
        needs_second_approver: is_first,
        halt: None,
    };
    ctx.save(halt);
    Ok(Reply::Halt(reply))
}

/// Returns whether the halt requires two users and no other user has requested its release yet.
fn is_first_of_two(halt: &Record<Halt>, release: &Release) -> bool {
    match &halt.release_requested {
        _ if !halt.two_person => false,
        None => true,
        Some(first) => user_name(&first.by).eq_ignore_ascii_case(user_name(&release.by.name)),
    }
}
