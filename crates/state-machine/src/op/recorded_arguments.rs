//! Audits the viewing of recorded arguments, and erases them (section 8.5 of the specification).
//!
//! Both commands only name calls. The arguments never enter the Raft log.

use std::collections::BTreeMap;

use haltgate_audit::detail::SessionCalls;
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::Timestamp;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{EraseArguments, ViewArguments, ViewedCalls};
use crate::row::erasure::{ERASURES_PER_ORGANIZATION_MAX, Erasure, ErasureScope};
use crate::row::guard::{ARGUMENT_RETENTION_DAYS_MAX, days};
use crate::row::refusal::{AccessError, PreconditionError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Record, Requester};
use crate::scope::Scope;
use crate::step::session::WORK_PER_COMMAND_MAX;

/// Writes one audit entry for each organization, so that its own auditors see who viewed its calls.
pub(crate) fn view(ctx: &mut ApplyContext<'_>, view: &ViewArguments) -> ApplyResult {
    let mut by_organization = BTreeMap::<_, Vec<&ViewedCalls>>::new();
    for calls in &view.sessions {
        let error = || AccessError::Scope(Scope::Session(calls.session.clone()));
        ctx.check_access(&view.by, Some(&calls.organization), error)?;
        by_organization
            .entry(&calls.organization)
            .or_default()
            .push(calls);
    }
    for (organization, _) in view.simulated.iter().flatten() {
        let error = || AccessError::Scope(Scope::Organization(organization.clone()));
        ctx.check_access(&view.by, Some(organization), error)?;
    }
    let mut sequence = 0;
    for (organization, calls) in view.simulated.iter().flatten() {
        sequence = ctx.record(Entry {
            operator_id: view.by.name.clone(),
            organization_id: organization.to_string(),
            reason: "recorded arguments were used in a policy simulation".to_owned(),
            detail: Detail::ArgumentsSimulated {
                scope: format!("org/{organization}"),
                records: *calls,
            },
            ..ctx.entry(Kind::ArgumentsViewed)
        });
    }
    for (organization, sessions) in by_organization {
        let mut entry = Entry {
            operator_id: view.by.name.clone(),
            organization_id: organization.to_string(),
            reason: "recorded arguments were viewed".to_owned(),
            detail: Detail::ArgumentsViewed {
                sessions: sessions.iter().map(|calls| session_calls(calls)).collect(),
            },
            ..ctx.entry(Kind::ArgumentsViewed)
        };
        if let [only] = sessions.as_slice() {
            (entry.agent_id, entry.session_id) = (only.agent.to_string(), only.session.to_string());
        }
        sequence = ctx.record(entry);
    }
    Ok(Reply::Done(ctx.position(sequence)))
}

fn session_calls(calls: &ViewedCalls) -> SessionCalls {
    SessionCalls {
        session_id: calls.session.to_string(),
        call_numbers: calls.call_numbers.clone(),
    }
}

/// Stores the tombstone of an erasure. Each node deletes its own copies when it finds the tombstone.
pub(crate) fn erase(ctx: &mut ApplyContext<'_>, erase: &EraseArguments) -> ApplyResult {
    let scope = erase.erasure_scope().ok_or(Refusal::SessionNotFound)?;
    let error = || AccessError::Scope(erase.scope.clone());
    ctx.check_access(&erase.by, scope.organization(), error)?;
    ctx.idempotent(Requester::identity(&erase.by), &erase.request, |ctx| {
        let until = Timestamp::from_nanos(ctx.now().nanos().saturating_sub(erase.older_than.nanos()));
        let earlier = ctx.find::<Erasure>(&scope.id())?;
        let erasure = Erasure {
            until: earlier.as_ref().map_or(until, |earlier| earlier.until.max(until)),
            scope: scope.clone(),
        };
        remove_obsolete(ctx, &erasure, earlier.is_none())?;
        ctx.save(Record::new(scope.id(), erasure));
        ctx.cluster.erasures = Some(ctx.cluster.erasures.unwrap_or(0).saturating_add(1));
        let mut entry = Entry {
            organization_id: scope.organization().map_or(String::new(), ToString::to_string),
            detail: Detail::ArgumentsErased {
                scope: erase.scope.to_string(),
                older_than_seconds: erase.older_than.secs(),
            },
            ..ctx.admin_entry(Kind::ArgumentsErased, &erase.by, &erase.request, &erase.reason)
        };
        match &scope {
            ErasureScope::Agent(_, agent) => entry.agent_id = agent.to_string(),
            ErasureScope::Session(_, session) => entry.session_id = session.to_string(),
            ErasureScope::Global | ErasureScope::Organization(_) => {}
        }
        let sequence = ctx.record(entry);
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

/// Removes a bounded number of the organization's tombstones that no longer have an effect. Fails
/// if `new` needs another row and the organization has reached its limit of tombstones.
fn remove_obsolete(ctx: &mut ApplyContext<'_>, new: &Erasure, needs_row: bool) -> ApplyResult<()> {
    let Some(organization) = new.scope.organization() else {
        return Ok(());
    };
    let whole = ErasureScope::Organization(organization.clone());
    let covered_until = match new.scope == whole {
        true => Some(new.until),
        false => ctx.find::<Erasure>(&whole.id())?.map(|erasure| erasure.until),
    };
    let mut erasures = Erasure::below(&*ctx.rows, organization)?;
    let is_full = erasures.len() >= ERASURES_PER_ORGANIZATION_MAX;
    erasures.retain(|erasure| {
        Some(erasure.until) <= covered_until
            || erasure.until.plus(days(ARGUMENT_RETENTION_DAYS_MAX)) < ctx.now()
    });
    if is_full && erasures.is_empty() && needs_row && new.scope != whole {
        return Err(PreconditionError::TooManyErasures(ERASURES_PER_ORGANIZATION_MAX).into());
    }
    for erasure in erasures.iter().take(WORK_PER_COMMAND_MAX) {
        ctx.remove::<Erasure>(&erasure.scope.id());
    }
    Ok(())
}
