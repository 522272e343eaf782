//! Adds labels to sessions. A label is a taint mark that policy rules can test, for example to
//! record that a session has read untrusted content. If a guard sets `label_hold`, the labels also
//! apply to the agent's other sessions for that duration.
//!
//! INVARIANT: nothing in this module removes a label from a session (property I13 in the
//! specification).

use decision::{AgentId, DurationNs, Keyword, Labels, OrganizationId};

use crate::context::ApplyContext;
use crate::guard::path::GuardPath;
use crate::row::{Fault, ScopeState, Session, Timer};
use crate::scope::AccountId;

/// Increments the count of each label. The agent gets the labels immediately rather than when the
/// session ends, which the agent could postpone.
pub(crate) fn add_to_session<'l>(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    path: &GuardPath,
    labels: impl Iterator<Item = &'l Keyword> + Clone,
) -> Result<(), Fault> {
    if labels.clone().next().is_none() {
        return Ok(());
    }
    let add = |to: &mut Labels| labels.clone().map(|label| to.add(label)).collect();
    add(session.labels.get_or_insert_default());
    hold(ctx, session, path.effective().label_hold, add)
}

/// Restarts the retention period of a session's labels on its agent, when the session ends.
pub(crate) fn leave(ctx: &mut ApplyContext<'_>, session: &Session) -> Result<(), Fault> {
    let Some(Labels(own)) = &session.labels else {
        return Ok(());
    };
    let span = GuardPath::for_session(&*ctx.rows, session)?
        .effective()
        .label_hold;
    hold(ctx, session, span, |held| {
        own.iter()
            .map(|(label, count)| held.raise(label, *count))
            .collect()
    })
}

/// Applies a change to the agent's labels, and retains the labels that `change` returns for `span`.
fn hold(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    span: Option<DurationNs>,
    change: impl FnOnce(&mut Labels) -> Vec<Keyword>,
) -> Result<(), Fault> {
    let Some(span) = span else { return Ok(()) };
    let (organization, agent, until) = (&session.organization, &session.agent, ctx.now().plus(span));
    let mut state =
        ctx.find_or_default::<ScopeState>(&AccountId::Agent(organization.clone(), agent.clone()))?;
    if state.labels.is_none() {
        ctx.schedule(until, Timer::LabelsExpiry(organization.clone(), agent.clone()));
    }
    let held = state.labels.get_or_insert_default();
    held.expire(ctx.now());
    for label in change(&mut held.labels) {
        let longest = held.until.entry(label).or_insert(until);
        *longest = until.max(*longest);
    }
    ctx.save(state);
    Ok(())
}

/// Deletes an agent's labels if all have expired, and otherwise schedules its single timer again.
pub(crate) fn expire(
    ctx: &mut ApplyContext<'_>,
    organization: OrganizationId,
    agent: AgentId,
) -> Result<(), Fault> {
    let mut state =
        ctx.find_or_default::<ScopeState>(&AccountId::Agent(organization.clone(), agent.clone()))?;
    let last = state
        .labels
        .as_ref()
        .and_then(|held| held.until.values().max().copied());
    match last.filter(|last| *last > ctx.now()) {
        Some(last) => ctx.schedule(last, Timer::LabelsExpiry(organization, agent)),
        None => state.labels = None,
    }
    ctx.save_unless_empty(state);
    Ok(())
}
