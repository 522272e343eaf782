//! Labels are gained by a session, and held on its agent where its guards say so.
//!
//! INVARIANT: nothing here takes a label from a session (I13).

use decision::{AgentId, DurationNs, Labels, OrganizationId, Keyword};

use crate::context::ApplyContext;
use crate::guard::path::GuardPath;
use crate::row::{Fault, ScopeState, Session, Timer};
use crate::scope::AccountId;

/// Counts each label once more. The agent has it from now on, not from the session's end: that it could put off.
pub(crate) fn gain<'l>(
    turn: &mut ApplyContext<'_>,
    session: &mut Session,
    path: &GuardPath,
    labels: impl Iterator<Item = &'l Keyword> + Clone,
) -> Result<(), Fault> {
    if labels.clone().next().is_none() {
        return Ok(());
    }
    let add = |to: &mut Labels| labels.clone().map(|label| to.add(label)).collect();
    add(session.labels.get_or_insert_default());
    hold(turn, session, path.effective().label_hold, add)
}

/// The labels of a session that ends are held for the whole time once more.
pub(crate) fn leave(turn: &mut ApplyContext<'_>, session: &Session) -> Result<(), Fault> {
    let Some(Labels(own)) = &session.labels else {
        return Ok(());
    };
    let span = GuardPath::of(&*turn.rows, session)?.effective().label_hold;
    hold(turn, session, span, |held| {
        own.iter()
            .map(|(label, count)| held.raise(label, *count))
            .collect()
    })
}

/// Changes the agent's labels, and holds those that the change names.
fn hold(
    turn: &mut ApplyContext<'_>,
    session: &Session,
    span: Option<DurationNs>,
    change: impl FnOnce(&mut Labels) -> Vec<Keyword>,
) -> Result<(), Fault> {
    let Some(span) = span else { return Ok(()) };
    let (organization, agent, until) = (&session.organization, &session.agent, turn.now().plus(span));
    let mut tally =
        turn.find_or_default::<ScopeState>(&AccountId::Agent(organization.clone(), agent.clone()))?;
    if tally.labels.is_none() {
        turn.schedule(until, Timer::LabelsExpiry(organization.clone(), agent.clone()));
    }
    let held = tally.labels.get_or_insert_default();
    held.expire(turn.now());
    for label in change(&mut held.labels) {
        let longest = held.until.entry(label).or_insert(until);
        *longest = until.max(*longest);
    }
    turn.save(tally);
    Ok(())
}

/// Forgets what is held no longer; an agent has one timer for as long as it has any.
pub(crate) fn expire(
    turn: &mut ApplyContext<'_>,
    organization: OrganizationId,
    agent: AgentId,
) -> Result<(), Fault> {
    let mut tally =
        turn.find_or_default::<ScopeState>(&AccountId::Agent(organization.clone(), agent.clone()))?;
    let last = tally
        .labels
        .as_ref()
        .and_then(|held| held.until.values().max().copied());
    match last.filter(|last| *last > turn.now()) {
        Some(last) => turn.schedule(last, Timer::LabelsExpiry(organization, agent)),
        None => tally.labels = None,
    }
    turn.save_unless_empty(tally);
    Ok(())
}
