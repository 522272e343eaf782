//! Removes labels from a session and its agent. This is the only way for a session to lose a label.

use audit::{Entry, Kind};
use decision::Keyword;

use crate::command::ClearLabels;
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::evaluate;
use crate::refusal::PreconditionError;
use crate::row::reply::Reply;
use crate::row::{Requester, ScopeState};
use crate::scope::AccountId;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, clear: &ClearLabels) -> ApplyResult {
    let mut session = ctx.accessible_session(&clear.by, &clear.session)?;
    ctx.idempotent(Requester::identity(&clear.by), &clear.request, |ctx| {
        let is_cleared = |label: &Keyword| clear.labels.is_empty() || clear.labels.contains(label);
        let mut cleared = evaluate::labels(&*ctx.rows, &session, ctx.now())?;
        cleared.0.retain(|label, _| is_cleared(label));
        let absent = clear.labels.iter().find(|label| !cleared.0.contains_key(*label));
        if absent.is_some() || cleared.is_empty() {
            let error = absent
                .cloned()
                .map_or(PreconditionError::NoLabels, PreconditionError::LabelNotSet);
            return Err(error.into());
        }
        let mut own = session.labels.take().unwrap_or_default();
        own.0.retain(|label, _| !is_cleared(label));
        session.labels = (!own.is_empty()).then_some(own);
        let agent = AccountId::Agent(session.organization.clone(), session.agent.clone());
        let mut state = ctx.find_or_default::<ScopeState>(&agent)?;
        if let Some(held) = &mut state.labels {
            held.until.retain(|label, _| !is_cleared(label));
            held.expire(ctx.now());
            ctx.save(state);
        }
        let sequence = ctx.record(Entry {
            operator_id: clear.by.name.clone(),
            request_id: clear.request.id.as_str().to_owned(),
            reason: clear.justification.clone(),
            detail: cleared.to_string(),
            ..ctx.session_entry(Kind::LabelsCleared, &session)
        });
        ctx.save(session);
        Ok(Reply::Done(ctx.position(sequence)))
    })
}
