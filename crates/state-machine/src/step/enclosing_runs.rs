//! Finds the budgets of the *enclosing sessions* that a call names (section 14.1 of the
//! specification).
//!
//! A program can nest runs, and the budget of an outer run covers the runs inside it. The call's cost
//! is held on these balances and on its own. Nothing else about an enclosing session applies to the
//! call, so it does not matter whether that session is still open.

use haltgate_decision::SessionId;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::BalanceView;
use crate::command::{ENCLOSING_SESSIONS_MAX, Principal};
use crate::row::refusal::{AccessError, InvalidError, Refusal};
use crate::row::{Record, Session};
use crate::scope::{Scope, ScopeId};
use crate::step::runs;

/// Checks that the caller may use the `named` sessions. Returns the sessions whose balances pay for
/// them, and for the enclosing sessions with which `session` was delegated.
pub(crate) fn paying_sessions(
    ctx: &mut ApplyContext<'_>,
    by: &Principal,
    session: &Record<Session>,
    named: &[SessionId],
) -> ApplyResult<Vec<SessionId>> {
    let inherited = session
        .delegation
        .as_ref()
        .and_then(|delegation| delegation.enclosing.clone());
    let mut candidates = inherited.unwrap_or_default();
    for id in named {
        let enclosing = match ctx.find::<Session>(id)? {
            Some(found) => found.row,
            None => {
                let run = runs::of_session_id(ctx, id)?.ok_or(Refusal::SessionNotFound)?;
                run.deleted_session(&run.id)
            }
        };
        if enclosing.organization != session.organization || !enclosing.is_usable_by(id, by) {
            let error = AccessError::Scope(Scope::Session(id.clone()));
            return Err(ctx.deny_as_not_found(by, &enclosing.organization, error, Refusal::SessionNotFound));
        }
        candidates.push(id.clone());
        if let Some(delegation) = enclosing.delegation {
            candidates.extend(delegation.ancestors);
            candidates.extend(delegation.enclosing.unwrap_or_default());
        }
    }
    candidates.sort();
    candidates.dedup();
    let mut paying = Vec::new();
    for id in candidates {
        let is_delegated = ctx
            .find::<Session>(&id)?
            .is_some_and(|found| found.delegation.is_some());
        let id = match is_delegated {
            true => id,
            false => runs::of_session_id(ctx, &id)?
                .and_then(|run| run.row.session)
                .unwrap_or(id),
        };
        let view = BalanceView::of_scope(&*ctx.rows, ScopeId::Session(id.clone()))?;
        let has_budget = view.row.run_budget.is_some() || is_delegated && !view.is_new;
        let is_own = id == session.id || session.ancestors().contains(&id);
        if has_budget && !is_own && !paying.contains(&id) {
            paying.push(id);
        }
        if paying.len() > ENCLOSING_SESSIONS_MAX.into() {
            let what = "the number of enclosing budgets".to_owned();
            return Err(InvalidError::AboveMaximum(what, ENCLOSING_SESSIONS_MAX.into()).into());
        }
    }
    Ok(paying)
}
