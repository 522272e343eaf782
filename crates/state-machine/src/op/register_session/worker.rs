//! Handles Register with the credential of a delegated session, which adds that session to the
//! [run of its worker](crate::row::run) (section 14.2 of the specification).

use haltgate_audit::{Entry, Kind};
use haltgate_decision::{Digest, SessionId, SessionKey};

use super::{check_run_counts, software};
use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::Register;
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::row::reply::{Registered, Reply};
use crate::row::session::PREDECESSORS_MAX;
use crate::row::{Record, Run, Session};
use crate::scope::Scope;
use crate::session_lookup::joins_worker_run;
use crate::step::{labels, runs, session, user};

pub(super) fn register(ctx: &mut ApplyContext<'_>, register: &Register, id: &SessionId) -> ApplyResult {
    let mut child = ctx.session_for_agent(&register.by, id)?;
    let path = GuardPath::for_session(&*ctx.rows, &child)?;
    let mut sequence = 0;
    if joins_worker_run(register, &child) {
        child.key = register
            .session_key
            .as_ref()
            .and_then(|key| qualified_key(&path, key));
        user::check_earlier_teams(ctx, &child)?;
        check_run_counts(ctx, &child, path.effective())?;
        if let Some(run) = runs::of_session(ctx, &child)? {
            sequence = ctx.record(Entry {
                reason: format!("joins the run {}", run.id.key),
                facts: software(register),
                ..ctx.session_entry(Kind::SessionResumed, &child)
            });
            join(ctx, child, run)?;
            let scope = Scope::Session(id.clone());
            ctx.emit(Event::ApplicableHaltsChanged { scope });
        }
    }
    Ok(Reply::Registered(Box::new(Registered {
        session: id.clone(),
        guard: path.effective().clone(),
        position: ctx.position(sequence),
    })))
}

/// Prefixes a key with that of the nearest worker above the session. A worker could otherwise enter
/// the run of its sibling by delegating to itself.
fn qualified_key(path: &GuardPath, key: &SessionKey) -> Option<SessionKey> {
    let mut workers = path.ancestors().iter().filter(|above| above.delegation.is_some());
    let Some(prefix) = workers.find_map(|worker| worker.row.key.as_ref()) else {
        return Some(key.clone());
    };
    let name = format!("{prefix}:{key}");
    // A name that is too long is replaced by its digest.
    SessionKey::parse(&name)
        .or_else(|_| SessionKey::parse(&Digest::sha256(name.as_bytes()).to_string()))
        .ok()
}

fn join(ctx: &mut ApplyContext<'_>, mut child: Record<Session>, mut run: Record<Run>) -> ApplyResult<()> {
    let mut predecessors = Vec::new();
    for id in run.session.iter().chain(run.earlier_sessions.iter().rev()) {
        let Some(earlier) = ctx.find::<Session>(id)? else {
            continue;
        };
        if earlier.blocks_key && !earlier.is_past_retention(ctx.now()) {
            session::terminate(ctx, child, "", "an operator terminated its run", 0)?;
            return Ok(());
        }
        // A worker can claim any key, which must not let it settle the calls of a running worker or
        // of another parent's worker.
        if earlier.ended_at.is_some() && earlier.ancestors() == child.ancestors() {
            predecessors.push(earlier.id);
        }
    }
    predecessors.truncate(PREDECESSORS_MAX);
    child.predecessors = Some(predecessors).filter(|ids| !ids.is_empty());
    let inherited = run.labels.clone();
    if let Some(own) = &child.labels {
        run.labels.get_or_insert_default().merge(own);
    }
    run.advance(child.id.clone());
    run.changed_at = ctx.now();
    runs::save(ctx, run)?;
    if let Some(inherited) = inherited {
        labels::change_with_ancestors(ctx, &mut child, |labels| labels.merge(&inherited))?;
    }
    ctx.save(child);
    Ok(())
}
