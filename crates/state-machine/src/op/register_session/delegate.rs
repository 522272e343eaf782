//! Handles Delegate, which opens a child session with a part of its parent's rights (section 14.2
//! of the specification).
//!
//! The command opens the session itself. If it created a guard for workers to register under, a
//! worker could discard a trip or a label by registering again. Each call reads stops and labels
//! from the ancestors. Otherwise, an agent could create a child, read untrusted data, and then send
//! it out through that child.
//!
//! INVARIANT: the principal of a worker matches no agent. `may_act_as` rejects it, and
//! `Session::is_usable_by` accepts it only for its own subtree.

use haltgate_audit::entry::delegation_reason;
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::identity::AgentPattern;
use haltgate_decision::tool_catalog::LEVEL_MAX;
use haltgate_decision::{CredentialId, Digest, NanoUsd, Reason, SessionId, Timestamp, ToolName};

use super::{check_capacity, new_session_id};
use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::BalanceView;
use crate::budget::session_balances::scope_balance;
use crate::command::{Delegate, Principal};
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::row::delegation::{DEFAULT_DELEGATION_TTL, Delegation, TREE_SESSIONS_MAX, credential_id};
use crate::row::refusal::{InvalidError, PreconditionError};
use crate::row::reply::{Registered, Reply};
use crate::row::{BalanceId, Credential, Fault, Guard, Record, Requester, Session, SharedGuard, Timer};
use crate::scope::{GuardScope, ScopeId};
use crate::session_tree;
use crate::step::counters_and_breaker::record_activity;
use crate::step::{balances, enclosing_runs, guard_audit, session, user};
use crate::stops::{Stops, denial};
use crate::work_limit::{self, BRANCH_STEPS_MAX};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &Delegate) -> ApplyResult {
    let parent = ctx.session_for_agent(&command.by, &command.parent)?;
    // All workers of an agent have the same identity, so request IDs are scoped by the parent.
    let requester = Requester::Identity(format!("session/{}", parent.id));
    ctx.idempotent(requester, &command.request, |ctx| {
        user::with_session_quota(ctx, &command.by, |ctx| open(ctx, command, parent))
    })
}

fn open(ctx: &mut ApplyContext<'_>, command: &Delegate, mut parent: Record<Session>) -> ApplyResult {
    let path = GuardPath::for_session(&*ctx.rows, &parent)?;
    let guard = child_guard(ctx, command, &path)?;
    let expires_at = expiry(ctx, command, &parent, path.effective())?;
    check_running(ctx, &parent, &path)?;
    check_tree_size(ctx, &parent, &path)?;
    let ancestors = Vec::from_iter([&parent.id].into_iter().chain(parent.ancestors()).cloned());
    let source = match command.budget {
        Some(budget) => budget_source(ctx, &ancestors, &path, budget)?,
        None => None,
    };
    let named = command.enclosing.as_deref().unwrap_or_default();
    let enclosing = enclosing_runs::paying_sessions(ctx, &command.by, &parent, named)?;
    check_capacity(ctx, &parent, &path)?;
    let id = new_session_id(ctx)?;
    let key_id = credential_id(&id).ok_or(InvalidError::SessionIdCollision)?;
    if ctx.find::<Credential>(&key_id)?.is_some() {
        return Err(InvalidError::SessionIdCollision.into());
    }

    if let Some(budget) = command.budget {
        let mut view = BalanceView::of_scope(&*ctx.rows, ScopeId::Session(id.clone()))?;
        (view.row.amount, view.row.source) = (budget.nanos(), source.map(Box::new));
        balances::save(ctx, &mut [view])?;
    }
    if let Some(secret) = command.secret {
        issue_credential(ctx, command, &id, key_id, secret, expires_at)?;
    }
    let inherited_owner = parent
        .delegation
        .as_ref()
        .and_then(|parent| parent.budget_owner.clone());
    let child = Session {
        guard: parent.guard.clone(),
        guard_ancestors: parent.guard_ancestors.clone(),
        shared_by: parent.shared_by,
        is_agent_chosen: parent
            .is_agent_chosen
            .or(command.by.can_choose_agent().then_some(true)),
        attribution: parent.attribution.clone(),
        is_personal: parent.is_personal,
        delegation: Some(Box::new(Delegation {
            ancestors,
            session: id.clone(),
            expires_at,
            budget_owner: command.budget.map(|_| id.clone()).or(inherited_owner),
            enclosing: Some(enclosing).filter(|ids| !ids.is_empty()),
        })),
        ..Session::new(
            parent.organization.clone(),
            parent.agent.clone(),
            Default::default(),
            ctx.now(),
        )
    };
    parent.children.get_or_insert_default().push(id.clone());
    record_activity(&mut parent, ctx.now());
    ctx.save(parent);
    insert(ctx, command, Record::new(id, child), guard, expires_at)
}

/// Saves the new session and its guard, and records both in the audit log.
fn insert(
    ctx: &mut ApplyContext<'_>,
    command: &Delegate,
    child: Record<Session>,
    guard: SharedGuard,
    expires_at: Timestamp,
) -> ApplyResult {
    let id = child.id.clone();
    let scope = GuardScope::Delegation(child.organization.clone(), id.clone());
    ctx.save(Record::new(scope.clone(), guard.clone()));
    let path = GuardPath::for_session(&*ctx.rows, &child)?;
    let opened = Detail::SessionOpened {
        guard: child.guard.as_ref().map_or(String::new(), ToString::to_string),
        shared_session: path.is_shared(),
        session_key: String::new(),
        previous_session: String::new(),
        parent_session: command.parent.to_string(),
        expires_at: Some(expires_at),
    };
    ctx.record(Entry {
        policy_digest: path.digest().as_bytes().to_vec(),
        detail: opened,
        reason: delegation_reason(command.parent.as_str()),
        ..ctx.session_entry(Kind::SessionRegistered, &child)
    });
    let entry = ctx.session_entry(Kind::LimitsSet, &child);
    let sequence = guard_audit::record(ctx, &scope, &guard, entry);
    ctx.schedule(expires_at, Timer::SessionIdle(id.clone()));
    session::insert(ctx, child)?;
    ctx.emit(Event::SessionOpened);
    Ok(Reply::Registered(Box::new(Registered {
        session: id,
        guard: path.effective().clone(),
        position: ctx.position(sequence),
    })))
}

/// Builds and validates the child's guard. The parent's guards apply to the child in any case, so
/// the comparison with them only reports a mistake early.
fn child_guard(
    ctx: &ApplyContext<'_>,
    command: &Delegate,
    path: &GuardPath,
) -> Result<SharedGuard, InvalidError> {
    let guard = Guard {
        version: 1,
        allowed_tools: command.tools.clone(),
        budget: command.budget,
        max_level: command.max_level,
        ..Guard::default()
    };
    guard.check()?;
    guard.check_size()?;
    let max_level = path.effective().max_level.unwrap_or(LEVEL_MAX);
    if command.max_level > Some(max_level) {
        return Err(InvalidError::AboveMaximum("max_level".to_owned(), max_level));
    }
    let guard = SharedGuard::from(guard);
    let supplied = path
        .guards()
        .iter()
        .filter(|(scope, _)| scope.is_caller_supplied());
    let steps = supplied
        .map(|(_, layer)| layer)
        .chain([&guard])
        .map(|layer| layer.steps().total)
        .sum();
    work_limit::check("tools", steps, BRANCH_STEPS_MAX)?;
    let names = command
        .tools
        .iter()
        .flatten()
        .filter(|pattern| !pattern.as_str().contains('*'));
    let names = Vec::from_iter(names.filter_map(|name| ToolName::parse(name.as_str()).ok()));
    ctx.rows.steps().add(path.permission_steps("tools", &names)?);
    match names
        .iter()
        .find(|tool| !path.enforced().all(|(_, guard)| guard.allows(tool)))
    {
        Some(tool) => Err(InvalidError::DelegatedTool(tool.to_string())),
        None => Ok(guard),
    }
}

/// Returns the time at which the child ends, which is never after the end of its parent.
fn expiry(
    ctx: &ApplyContext<'_>,
    command: &Delegate,
    parent: &Session,
    guard: &Guard,
) -> Result<Timestamp, InvalidError> {
    let max = guard.max_delegation_ttl;
    let ttl = command.ttl.unwrap_or(DEFAULT_DELEGATION_TTL.min(max));
    if ttl > max || ttl.nanos() == 0 {
        return Err(InvalidError::DelegationTtl(max.secs()));
    }
    let parent_end = parent
        .delegation
        .as_ref()
        .map_or(Timestamp::MAX, |parent| parent.expires_at);
    Ok(ctx.now().plus(ttl).min(parent_end))
}

/// Checks that nothing stops the parent or one of its ancestors.
fn check_running(ctx: &ApplyContext<'_>, parent: &Record<Session>, path: &GuardPath) -> ApplyResult<()> {
    let stops = Stops::load(&*ctx.rows, &parent.id, parent, path, ctx.now())?;
    let start = stops.check_start(&*ctx.rows, parent, path, None)?;
    let cause = match denial(&start.facts()).or_else(|| stops.new_child_denial(parent)) {
        None => return Ok(()),
        Some(Reason::SessionTerminated) => return Err(PreconditionError::SessionEnded.into()),
        Some(Reason::RunHalted(_)) => "the kill switch is engaged; an admin must release it",
        Some(Reason::CircuitOpen) => "the circuit breaker is open; an operator must reset it",
        Some(Reason::SessionPaused) => "the session is paused; retry after it has been resumed",
        Some(Reason::SessionStale) => "the session is stale; register it again",
        Some(reason) => &format!("the session's calls are denied with {reason}; ask an operator"),
    };
    Err(PreconditionError::DelegatorStopped(cause.to_owned()).into())
}

fn check_tree_size(ctx: &ApplyContext<'_>, parent: &Record<Session>, path: &GuardPath) -> ApplyResult<()> {
    let guard = path.effective();
    if parent.depth() >= guard.max_delegation_depth {
        return Err(PreconditionError::DelegationDepth(guard.max_delegation_depth).into());
    }
    if u32::try_from(parent.children().len()).unwrap_or(u32::MAX) >= guard.max_delegation_fanout {
        return Err(PreconditionError::DelegationFanout(guard.max_delegation_fanout).into());
    }
    if session_tree::subtree(&*ctx.rows, path.root().unwrap_or(parent))?.len() >= TREE_SESSIONS_MAX {
        return Err(PreconditionError::DelegationTreeSize(TREE_SESSIONS_MAX).into());
    }
    Ok(())
}

/// Returns the nearest enforced balance of an ancestor, and checks that it covers the budget.
/// Nothing is reserved on shared balances, because one session could then block all others.
fn budget_source(
    ctx: &ApplyContext<'_>,
    ancestors: &[SessionId],
    path: &GuardPath,
    budget: NanoUsd,
) -> ApplyResult<Option<BalanceId>> {
    for id in ancestors {
        if let Some(view) =
            scope_balance(&*ctx.rows, ScopeId::Session(id.clone()), path)?.filter(BalanceView::is_enforced)
        {
            if view.row.available() < budget {
                return Err(PreconditionError::DelegatedBudget(budget, view.row.available()).into());
            }
            return Ok(Some(view.id()));
        }
    }
    Ok(None)
}

/// Stores the child's credential, which is deleted with the child's row. It remains valid after the
/// session has ended, so that a late report does not lose its cost and labels.
///
/// The holder keeps the name, the certificate keys and the API key of the caller that delegated
/// first, so that revoking any of them also revokes this credential. It does not outlive them either.
fn issue_credential(
    ctx: &mut ApplyContext<'_>,
    command: &Delegate,
    child: &SessionId,
    id: CredentialId,
    secret: Digest,
    expires_at: Timestamp,
) -> Result<(), Fault> {
    let by = &command.by;
    let (api_key, latest_expiry) = match (&by.credential, by.delegated_session()) {
        (Some(presented), Some(_)) => {
            let presented = ctx.require::<Credential>(presented)?.row;
            (presented.holder.credential, presented.expires_at)
        }
        (presented, _) => (
            presented.clone(),
            command.expires_at_most.unwrap_or(Timestamp::MAX),
        ),
    };
    let holder = Principal {
        agents: vec![AgentPattern::Delegated(child.clone())],
        credential: api_key,
        ..by.clone()
    };
    let expires_at = expires_at
        .plus(crate::row::call::LATE_REPORT_PERIOD)
        .min(latest_expiry);
    ctx.save(Record::new(
        id,
        Credential::new(holder, secret, ctx.now(), expires_at),
    ));
    Ok(())
}
