//! Resets the latch of an agent or a named guard.
//!
//! When a session's circuit breaker trips, it can also block other sessions of the same agent or
//! guard. That block is called a latch. It lasts until an operator resets it, even if the session
//! that tripped has been deleted.

use audit::{Entry, Kind};

use crate::command::ResetLatch;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, InvalidError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Requester, ScopeState};
use crate::scope::AccountId;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, reset: &ResetLatch) -> ApplyResult {
    let organization = match &reset.scope {
        AccountId::Agent(organization, _) | AccountId::Guard(organization, _) => organization.clone(),
        AccountId::Organization(_) | AccountId::Session(_) => {
            return Err(InvalidError::LatchScope.into());
        }
    };
    ctx.check_access(&reset.by, Some(&organization), || {
        AccessError::Scope(reset.scope.clone().into())
    })?;
    ctx.idempotent(Requester::identity(&reset.by), &reset.request, |ctx| {
        let mut state = ctx.find_or_default::<ScopeState>(&reset.scope)?;
        if !state.is_latched() {
            return Err(PreconditionError::NotLatched(reset.scope.clone()).into());
        }
        state.reset();
        ctx.save_unless_empty(state);
        let sequence = ctx.record(Entry {
            organization_id: organization.as_str().to_owned(),
            detail: reset.scope.to_string(),
            ..ctx.admin_entry(Kind::LatchReset, &reset.by, &reset.request, &reset.justification)
        });
        Ok(Reply::Done(ctx.position(sequence)))
    })
}
