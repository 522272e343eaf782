//! Engages and releases the kill switch (section 13 of the specification).
//!
//! From the least to the most strict, a halt's mode refuses new sessions (drain), requires approval
//! for all calls (pause), or denies all calls (halt). Each scope has one halt row, so engaging a
//! scope again updates that row. All sessions of a run share one halt row, whichever of them a
//! command names. The audit entries record the scope as the user gave it.
//!
//! Under the two-person rule, two different users must request a release.

use haltgate_audit::{Detail, Entry, Kind};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Engage, Release};
use crate::owner::Owner;
use crate::row::halt::SUSPENSION_INCIDENT;
use crate::row::refusal::{NotFoundError, PreconditionError};
use crate::row::{Halt, PendingAction, PendingRelease, Requester};
use crate::scope::Scope;
use crate::step::engage::{engage_once, resolve, save_and_reply, with_current_halt};
use crate::step::{halts, pending_actions};

/// Engages the kill switch at a scope.
pub(crate) fn engage(ctx: &mut ApplyContext<'_>, engage: &Engage) -> ApplyResult {
    let (scope, organization) = resolve(ctx, &engage.by, &engage.scope)?;
    let reply = ctx.idempotent(Requester::identity(&engage.by), &engage.request, |ctx| {
        engage_once(ctx, engage, &scope, organization)
    })?;
    with_current_halt(ctx, reply, &engage.scope, &scope)
}

/// Releases a halt. Under the two-person rule, the first user's command only records a release
/// request. A caller that belongs to an organization cannot release a halt that a cluster operator
/// engaged.
pub(crate) fn release(ctx: &mut ApplyContext<'_>, release: &Release) -> ApplyResult {
    let (scope, organization) = resolve(ctx, &release.by, &release.scope)?;
    if let Some(halt) = ctx.find::<Halt>(&scope)? {
        ctx.check_owner(
            &release.by,
            halt.owner,
            format_args!("the halt of {}", release.scope),
        )?;
    }
    ctx.idempotent(Requester::identity(&release.by), &release.request, |ctx| {
        release_once(ctx, release, &scope, organization)
    })
}

fn release_once(
    ctx: &mut ApplyContext<'_>,
    release: &Release,
    scope: &Scope,
    organization: String,
) -> ApplyResult {
    let halt = ctx.find::<Halt>(scope)?.filter(|halt| halt.engaged);
    let mut halt = halt.ok_or_else(|| NotFoundError::Halt(release.scope.clone()))?;
    // Someone may have engaged the halt after `apply` read it.
    if release.incident_id == SUSPENSION_INCIDENT && !halt.is_only_suspended_by(Owner::of(&release.by)) {
        return Err(PreconditionError::NotOnlySuspended(release.scope.clone()).into());
    }
    pending_actions::check_not_revoked(ctx, &PendingAction::Release(halt.id.clone()))?;
    let (user, now) = (&release.by.name, ctx.now());
    let first_request = halt.release_requested.as_ref();
    let is_confirmed = first_request.is_some_and(|request| request.is_confirmed_by(user, now));
    let (scope, incident_id) = (release.scope.to_string(), release.incident_id.clone());
    let (kind, detail) = if halt.two_person && !is_confirmed {
        halt.release_requested = Some(PendingRelease {
            by: user.clone(),
            at: now,
        });
        pending_actions::record(ctx, PendingAction::Release(halt.id.clone()), &release.by)?;
        let detail = Detail::ReleaseRequested { scope, incident_id };
        (Kind::ReleaseRequested, detail)
    } else {
        halts::disengage(ctx, &mut halt, user, &release.justification, &incident_id)?;
        let detail = Detail::HaltLifted {
            scope,
            epoch: halt.epoch,
            incident_id,
        };
        (Kind::HaltReleased, detail)
    };
    let sequence = ctx.record(Entry {
        organization_id: organization,
        detail,
        ..ctx.admin_entry(kind, &release.by, &release.request, &release.justification)
    });
    Ok(save_and_reply(ctx, halt, sequence))
}
