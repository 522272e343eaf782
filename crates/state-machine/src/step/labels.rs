//! Adds labels to sessions. A label is a taint mark that policy rules can test, for example to
//! record that a session has read untrusted content. If a [guard](crate::Guard) sets `label_hold`,
//! the labels also apply to the agent's other sessions for that duration.
//!
//! INVARIANT: nothing in this module removes a label from a session (property I13 in the
//! specification).
//!
//! A label on an agent is called retained, and has its own expiry time.

use haltgate_decision::{AgentId, DurationNs, Keyword, Labels, OrganizationId};

use crate::apply_context::ApplyContext;
use crate::guard::applicable_guards::GuardPath;
use crate::row::{Fault, ScopeState, Session, Timer};
use crate::scope::ScopeId;
use crate::step::runs;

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
    // `add` increments the counts in one set of labels and returns the labels that it stored. It is
    // applied to the sets of the session, of its ancestors and of its agent.
    let add = |target: &mut Labels| labels.clone().map(|label| target.add(label)).collect();
    change_with_ancestors(ctx, session, |target| drop(add(target)))?;
    retain_on_agent(ctx, session, path.effective().label_hold, add)
}

/// Applies `add` to the labels of a session, of its ancestors and of their runs.
pub(crate) fn change_with_ancestors(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    add: impl Fn(&mut Labels) + Copy,
) -> Result<(), Fault> {
    add_to_session_and_run(ctx, session, add)?;
    for id in session.ancestors() {
        if let Some(mut ancestor) = ctx.find::<Session>(id)? {
            add_to_session_and_run(ctx, &mut ancestor, add)?;
            ctx.save(ancestor);
        }
    }
    Ok(())
}

fn add_to_session_and_run(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    add: impl Fn(&mut Labels),
) -> Result<(), Fault> {
    add(session.labels.get_or_insert_default());
    // A report can arrive after its session has ended. The run has then taken over the labels, and
    // may have passed them on to a newer session. A worker run always keeps its labels.
    if (session.ended_at.is_some() || session.delegation.is_some())
        && let Some(mut run) = runs::of_session(ctx, session)?
    {
        if let Some(mut open) = runs::open_session(ctx, &run)? {
            add(open.labels.get_or_insert_default());
            ctx.save(open);
        } else {
            add(run.labels.get_or_insert_default());
            runs::save(ctx, run)?;
        }
    }
    Ok(())
}

/// Restarts the retention period of a session's labels on its agent, when the session ends.
pub(crate) fn retain_after_session_end(ctx: &mut ApplyContext<'_>, session: &Session) -> Result<(), Fault> {
    let Some(Labels(session_labels)) = &session.labels else {
        return Ok(());
    };
    let path = GuardPath::for_session(&*ctx.rows, session)?;
    let duration = path.effective().label_hold;
    retain_on_agent(ctx, session, duration, |retained| {
        session_labels
            .iter()
            .map(|(label, count)| retained.raise(label, *count))
            .collect()
    })
}

/// Applies a change to the agent's labels. The labels that `change` returns are retained for
/// `duration`.
fn retain_on_agent(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    duration: Option<DurationNs>,
    change: impl FnOnce(&mut Labels) -> Vec<Keyword>,
) -> Result<(), Fault> {
    let Some(duration) = duration else { return Ok(()) };
    let (organization, agent, until) = (&session.organization, &session.agent, ctx.now().plus(duration));
    let mut state = ctx.find_or_default::<ScopeState>(&session.agent_scope())?;
    // An agent has one timer for all of its labels, which exists whenever it has any.
    if state.labels.is_none() {
        ctx.schedule(until, Timer::LabelsExpiry(organization.clone(), agent.clone()));
    }
    let retained = state.labels.get_or_insert_default();
    retained.expire(ctx.now());
    for label in change(&mut retained.labels) {
        let expiry = retained.until.entry(label).or_insert(until);
        *expiry = until.max(*expiry);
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
    let scope = ScopeId::Agent(organization.clone(), agent.clone());
    let mut state = ctx.find_or_default::<ScopeState>(&scope)?;
    let retained = state.labels.as_ref();
    let last = retained.and_then(|labels| labels.until.values().max().copied());
    match last.filter(|last| *last > ctx.now()) {
        Some(last) => ctx.schedule(last, Timer::LabelsExpiry(organization, agent)),
        None => state.labels = None,
    }
    ctx.save_unless_empty(state);
    Ok(())
}
