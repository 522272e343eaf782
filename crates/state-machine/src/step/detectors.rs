//! Stops scopes on behalf of detectors, and enforces their check-in deadlines.
//!
//! A report or a missed check-in engages an ordinary halt, so detectors add no rule to `decide` and
//! no work to a verdict. The integrity of a scope follows from whether a detector caused its halt.

use haltgate_decision::{Digest, HaltMode, RequestId, Timestamp};

use crate::apply_context::{ApplyContext, ApplyError, ApplyResult};
use crate::command::{DetectorReport, Engage, Principal, Request};
use crate::owner::Owner;
use crate::row::detector::Severity;
use crate::row::{CheckInRequirement, DetectorId, Fault, Read as _, Record, Timer};
use crate::step::engage::{engage_once, resolve};

/// How often leader elections can extend a deadline between two check-ins. Without a limit,
/// frequent elections would hide a failed detector.
const EXTENSIONS_MAX: u8 = 3;

/// Halts the scope of a high-severity report, and pauses the scope of any other.
pub(crate) fn stop_scope(ctx: &mut ApplyContext<'_>, report: DetectorReport) -> ApplyResult {
    let (stored_scope, organization) = resolve(ctx, &report.by, &report.scope)?;
    let engage = Engage {
        by: report.by,
        scope: report.scope,
        reason: report.reason,
        incident_id: String::new(),
        request: report.request,
        mode: if report.severity == Severity::High {
            HaltMode::Halt
        } else {
            HaltMode::Pause
        },
        ttl: None,
        two_person: false,
    };
    engage_once(ctx, &engage, &stored_scope, organization, Some(engage.mode))
}

/// Saves a requirement, and moves its deadline to one period after `start`.
pub(crate) fn start_period(
    ctx: &mut ApplyContext<'_>,
    mut requirement: Record<CheckInRequirement>,
    start: Timestamp,
) {
    let timer = Timer::CheckInDeadline(requirement.id.clone());
    ctx.cancel(requirement.deadline, timer.clone());
    requirement.deadline = start.plus(requirement.period());
    ctx.schedule(requirement.deadline, timer);
    ctx.save(requirement);
}

/// Handles the timer of a detector that has not checked in.
pub(crate) fn handle_deadline(ctx: &mut ApplyContext<'_>, id: &DetectorId) -> Result<(), Fault> {
    let (mut requirement, now) = (ctx.require::<CheckInRequirement>(id)?, ctx.now());
    // The detector could not check in while the cluster had no leader.
    let elected_at = ctx.cluster.leader_term.map_or(Timestamp::ZERO, |term| term.since);
    if now < elected_at.plus(requirement.period()) && requirement.extensions < EXTENSIONS_MAX {
        requirement.extensions = requirement.extensions.saturating_add(1);
        start_period(ctx, requirement, elected_at);
        return Ok(());
    }
    // The other owner's halt does not replace the pause, because it is released separately.
    let is_stopped = ctx
        .rows
        .halts(&requirement.scope)?
        .engaged_by(requirement.owner)
        .is_some_and(|halt| halt.detector_mode.is_some());
    if !(requirement.is_overdue && is_stopped) {
        match stop_scope(ctx, missed_check_in(&requirement)) {
            Err(ApplyError::Fault(fault)) => return Err(fault),
            // The pause is refused if the scope is a deleted guard, which has no sessions to stop.
            Ok(_) | Err(ApplyError::Refused(_)) => {}
        }
    }
    requirement.is_overdue = true;
    start_period(ctx, requirement, now);
    Ok(())
}

/// Returns the report that is equivalent to a missed check-in.
fn missed_check_in(requirement: &Record<CheckInRequirement>) -> DetectorReport {
    let ((organization, name), seconds) = (&requirement.id, requirement.period_seconds);
    DetectorReport {
        by: Principal {
            // A tenant cannot release a pause whose principal has no organization.
            organization: (requirement.owner == Owner::Organization).then(|| organization.clone()),
            ..Principal::cluster_wide(format!("org/{organization}/detector/{name}"))
        },
        scope: requirement.scope.clone(),
        severity: Severity::Medium,
        reason: format!("the detector {name} did not check in for {seconds} seconds"),
        // A timer has no request, so the ID is empty.
        request: Request {
            id: RequestId::below_all(),
            payload: Digest::sha256(&[]),
        },
    }
}
