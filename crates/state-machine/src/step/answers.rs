//! Creates and removes [remembered answers](crate::row::answer).

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::DurationNs;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::Decide;
use crate::guard::applicable_guards::GuardPath;
use crate::row::answer::{
    ANSWER_SECONDS_MAX, Answer, AnswerId, AnswerScope, OFFER_RETENTION, PROJECT_ANSWERS_MAX,
};
use crate::row::key::answer_range;
use crate::row::refusal::{ConflictError, PreconditionError};
use crate::row::{Approval, Fault, Key, PendingAction, Record, Row, Session, Timer};
use crate::step::{approval, pending_actions};

/// Turns the offer of a request into answers, and returns the sequence number of the audit entry.
pub(crate) fn remember(
    ctx: &mut ApplyContext<'_>,
    decide: &Decide,
    request: &Record<Approval>,
    seconds: u32,
) -> ApplyResult<u64> {
    let is_permitted = match ctx.find::<Session>(&request.session)? {
        Some(session) => GuardPath::for_session(&*ctx.rows, &session)?,
        None => GuardPath::for_agent(&*ctx.rows, &request.organization, &request.agent, None)?,
    }
    .permits_answers();
    let Some(offer) = request.offer.as_ref().filter(|_| is_permitted) else {
        return Err(PreconditionError::NothingToRemember(request.id.clone()).into());
    };
    if decide.info_digest != request.info_digest {
        return Err(ConflictError::InfoDigestMismatch.into());
    }
    let scope = AnswerScope {
        agent: request.agent.clone(),
        caller: request.requested_by.clone(),
        project: offer.project.clone(),
    };
    let id = |subject: &str| (request.organization.clone(), scope.id(subject));
    let (first, until) = answer_range(Some(&request.organization), &scope.id_prefix());
    let existing = ctx.scan(&first, &until, PROJECT_ANSWERS_MAX)?;
    let offered = Vec::from_iter(offer.subjects.iter().map(|subject| Key::Answer(id(subject))));
    let others = existing.iter().filter(|(key, _)| !offered.contains(key));
    let excess = others
        .clone()
        .count()
        .saturating_add(offered.len())
        .saturating_sub(PROJECT_ANSWERS_MAX);
    // Revoking an answer must make room for another one.
    let revoked = Vec::from_iter(others.filter_map(|entry| match entry {
        (Key::Answer(id), Row::Answer(answer)) if answer.is_revoked => Some(id),
        _ => None,
    }));
    if revoked.len() < excess {
        return Err(PreconditionError::TooManyAnswers(PROJECT_ANSWERS_MAX).into());
    }
    for id in revoked.into_iter().take(excess) {
        remove(ctx, id)?;
    }
    let expires_at = ctx
        .now()
        .plus(DurationNs::from_secs(seconds.min(ANSWER_SECONDS_MAX).into()));
    for subject in &offer.subjects {
        let id = id(subject);
        remove(ctx, &id)?;
        pending_actions::record(ctx, PendingAction::Answer(id.clone()), &decide.by)?;
        ctx.schedule(expires_at, Timer::AnswerExpiry(id.clone()));
        let answer = Answer {
            scope: scope.clone(),
            subject: subject.clone(),
            by: decide.by.name.clone(),
            expires_at,
            is_revoked: false,
        };
        ctx.save(Record::new(id, answer));
    }
    Ok(ctx.record(Entry {
        operator_id: decide.by.name.clone(),
        request_id: decide.request.id.as_str().to_owned(),
        reason: decide.note.clone(),
        detail: Detail::Remembered {
            caller: scope.caller,
            project: scope.project,
            subjects: offer.subjects.iter().cloned().collect(),
            seconds,
        },
        facts: None,
        ..approval::entry(ctx, Kind::AnswerRemembered, request)
    }))
}

/// Deletes an answer, and returns it if it existed.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, id: &AnswerId) -> Result<Option<Answer>, Fault> {
    let Some(answer) = ctx.find::<Answer>(id)? else {
        return Ok(None);
    };
    pending_actions::forget(ctx, &PendingAction::Answer(id.clone()))?;
    ctx.cancel(answer.expires_at, Timer::AnswerExpiry(id.clone()));
    ctx.remove::<Answer>(id);
    Ok(Some(answer.row))
}

/// Marks an answer as revoked. Returns the audit entry to record if the answer was in effect.
pub(crate) fn forget(
    ctx: &mut ApplyContext<'_>,
    id: &AnswerId,
    reason: &str,
) -> Result<Option<Entry>, Fault> {
    let Some(mut answer) = ctx.find::<Answer>(id)?.filter(|answer| !answer.is_revoked) else {
        return Ok(None);
    };
    let entry = forgotten_entry(ctx, id, answer.row.clone(), reason);
    // The row must remain while a review lists the earlier questions.
    ctx.cancel(answer.expires_at, Timer::AnswerExpiry(id.clone()));
    answer.expires_at = answer.expires_at.max(ctx.now().plus(OFFER_RETENTION));
    ctx.schedule(answer.expires_at, Timer::AnswerExpiry(id.clone()));
    answer.is_revoked = true;
    ctx.save(answer);
    Ok(Some(entry))
}

fn forgotten_entry(ctx: &ApplyContext<'_>, id: &AnswerId, answer: Answer, reason: &str) -> Entry {
    Entry {
        organization_id: id.0.to_string(),
        agent_id: answer.scope.agent.to_string(),
        reason: reason.to_owned(),
        detail: Detail::Forgotten {
            caller: answer.scope.caller,
            project: answer.scope.project,
            subject: answer.subject,
        },
        ..ctx.entry(Kind::AnswerForgotten)
    }
}

/// Deletes an answer as a side effect of the current command, and records that in the audit log.
pub(crate) fn cancel(ctx: &mut ApplyContext<'_>, id: &AnswerId, reason: &str) -> Result<(), Fault> {
    if let Some(answer) = remove(ctx, id)?.filter(|answer| !answer.is_revoked) {
        ctx.record_after(forgotten_entry(ctx, id, answer, reason));
    }
    Ok(())
}
