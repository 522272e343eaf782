//! Read-only queries over the replicated state.
//!
//! The queries are pure functions over any [`Rows`]. List queries are paginated with cursors and
//! return only what the caller may access. They never scan the rows of other tenants, so not even
//! their timing reveals anything about those rows.

mod answers;
mod api_keys;
mod blocked;
mod budgets;
mod channels;
mod detectors;
mod issuers;
mod open_calls;
mod previews;
mod runs;
mod session_limits;
mod usage;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::ControlFlow;
use std::str::FromStr;

pub use answers::answers;
pub use api_keys::{CredentialCursor, credential, credential_at, credentials};
pub use blocked::{Block, BlockCause, Blocked, blocked};
pub use budgets::{
    BalanceFilter, balances, balances_of_session, budgets, caller_balances, corrected_balances,
    exhausted_balances, guard_balances, may_read_budget, most_budgets_per_call, overrides, reported_hold,
    scope_balance, selected_balance,
};
pub use channels::channels;
pub use detectors::{check_in_requirements, detector_mode};
use haltgate_decision::{
    AgentId, ApprovalId, Attribute, AttributeValue, GuardId, HaltScope, NanoUsd, OrganizationId, SessionId,
    Timestamp,
};
pub use issuers::{issuer_proposals, issuers};
pub use open_calls::{CallCursor, CallFilter, open_calls};
pub use previews::{GuardPreview, PathChange, overlay_guards, preview_budgets, preview_guards};
pub use runs::{latest_session, runs, session_or_run_view};
pub use session_limits::session_limit_usage;
pub use usage::{UsageFilter, UsageGroup, UsageLimitError, UsageReport, organizations_with_usage, usage};

use crate::active_halts::ActiveHalts;
use crate::budget::session_balances::own_balance;
use crate::command::Register;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::levels;
use crate::owner::Owner;
use crate::principal::Principal;
use crate::row::budget::BudgetIndex;
use crate::row::key::{revocation_range, session_index_range};
use crate::row::reply::{CommitPosition, Registered};
use crate::row::{
    Approval, ApprovalStatus, Balance, Fault, Guard, Halt, Key, REVOKED_MAX, Read as _, Revoked, Row, Rows,
    Run, Session, SessionStatus, SharedGuard, Timer,
};
use crate::scope::{GuardScope, RunId, Scope, ScopeId};
use crate::session_lookup;
use crate::stops::Stops;

/// The maximum number of rows that are examined for one page. It bounds the cost of a request, so a
/// page may be short even though more items follow.
const PAGE_SCAN_MAX: usize = 20_000;
/// The number of rows that one storage scan reads.
const ROWS_PER_SCAN: usize = 500;
/// The maximum number of scopes that [`latched`] returns.
const LATCHED_MAX: usize = 100;

/// A request for one page of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page<T> {
    /// The maximum number of items.
    pub limit: usize,
    /// The cursor from the previous page, or `None` for the first page.
    pub after: Option<T>,
}

/// Selects the sessions to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionFilter {
    /// The organization or agent to list, or `None` for all that the caller may access.
    pub scope: Option<Scope>,
    /// The statuses to include. An empty list includes all.
    pub statuses: Vec<SessionStatus>,
    /// Whether to include only sessions with a tripped circuit breaker.
    pub tripped: bool,
    /// The page to return.
    pub page: Page<SessionCursor>,
}

/// A position in the list of approvals.
pub type ApprovalCursor = (OrganizationId, ApprovalId);

/// A position in the list of sessions, which is ordered by organization, agent and session ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionCursor {
    /// The organization of the session at this position.
    pub organization: OrganizationId,
    /// The agent of that session.
    pub agent: AgentId,
    /// The ID of that session.
    pub session: SessionId,
}

impl SessionCursor {
    fn from_key(key: Key) -> Option<Self> {
        match key {
            Key::SessionIndex(organization, agent, session) => Some(Self {
                organization,
                agent,
                session,
            }),
            _ => None,
        }
    }

    fn key(&self) -> Key {
        Key::SessionIndex(
            self.organization.clone(),
            self.agent.clone(),
            self.session.clone(),
        )
    }
}

/// The error for a string that is not a valid cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid page cursor")]
pub struct InvalidCursor;

impl FromStr for SessionCursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let parts: Vec<_> = text.split('/').collect();
        let [organization, agent, session] = parts.as_slice() else {
            return Err(InvalidCursor);
        };
        Ok(Self {
            organization: OrganizationId::parse(organization).map_err(|_| InvalidCursor)?,
            agent: AgentId::parse(agent).map_err(|_| InvalidCursor)?,
            session: SessionId::parse(session).map_err(|_| InvalidCursor)?,
        })
    }
}

impl fmt::Display for SessionCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.organization, self.agent, self.session)
    }
}

/// A position in a list of halts or guards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScopeCursor {
    /// A position at a scope.
    Named(Scope),
    /// A position at a session. It includes the session's owner, so that the scan can resume
    /// without passing the rows of other tenants.
    Session(SessionCursor),
}

impl ScopeCursor {
    /// Returns the scope at this position. Lists are ordered by scope.
    fn scope(&self) -> Scope {
        match self {
            Self::Named(scope) => scope.clone(),
            Self::Session(cursor) => Scope::Session(cursor.session.clone()),
        }
    }
}

impl FromStr for ScopeCursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        match text.parse() {
            Ok(scope) => Ok(Self::Named(scope)),
            Err(_) => text.parse().map(Self::Session),
        }
    }
}

impl fmt::Display for ScopeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(scope) => scope.fmt(f),
            Self::Session(cursor) => cursor.fmt(f),
        }
    }
}

/// A session and its related state, read at one log position.
#[derive(Debug, Clone)]
pub struct SessionView {
    /// The session ID.
    pub id: SessionId,
    /// The session's row.
    pub session: Session,
    /// The session's balance, if it has one.
    pub balance: Option<Balance>,
    /// The effective guard.
    pub guard: Guard,
    /// The scopes of the guards on the session's guard path.
    pub guard_path: Vec<GuardScope>,
    /// The limits that the caller supplied for the session's run.
    pub limits: Vec<Guard>,
    /// The scope of the outermost halt, or else pause, that applies to the session.
    pub halted_by: Option<Scope>,
    /// The session's labels, including those that are retained on its agent.
    pub labels: haltgate_decision::Labels,
    /// The log time of the read.
    pub now: Timestamp,
    /// The log index of the read.
    pub log_index: u64,
}

/// Returns whether any timer is due at `now`. The leader checks this before it proposes a command
/// to fire timers.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn is_due(rows: &(impl Rows + ?Sized), now: Timestamp) -> Result<bool, Fault> {
    let first = Key::Timer(Timestamp::ZERO, Timer::first());
    let until = Key::Timer(now.just_after(), Timer::first());
    Ok(!rows.scan(&first, &until, 1)?.is_empty())
}

/// Returns the keys of all revocations.
pub fn revocation_keys<R: Rows>(rows: &R) -> Result<BTreeSet<String>, Fault> {
    let (first, last) = revocation_range(None);
    let found = rows.scan(&first, &last, REVOKED_MAX)?.into_iter();
    Ok(found
        .filter_map(|(key, _)| match key {
            Key::Revoked(key) => Some(key),
            _ => None,
        })
        .collect())
}

/// Lists the revocations that the caller may access.
pub fn revoked<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<String>,
) -> Result<Listed<(String, Revoked), String>, Fault> {
    let (first, last) = revocation_range(by.organization.as_ref());
    // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
    let first = first.max(Key::Revoked(page.after.clone().unwrap_or_default()));
    let mut list = List::new(page.limit);
    scan(rows, first, &last, |key, row| {
        let (Key::Revoked(key), Row::Revoked(revoked)) = (key, row) else {
            return Ok(ControlFlow::Continue(()));
        };
        let wanted = page.after.as_ref() != Some(&key);
        Ok(list.push(wanted.then(|| (key.clone(), revoked)), key))
    })?;
    Ok(list.listed())
}

/// Returns whether a scope has any session, run, budget or guard. A command with a misspelled
/// scope succeeds like any other, so the API uses this to warn the user.
pub fn exists<R: Rows>(rows: &R, scope: &Scope) -> Result<bool, Fault> {
    let (organization, agent) = match scope {
        Scope::Global => return Ok(true),
        Scope::Session(id) => return Ok(rows.session(id)?.is_some() || rows.get::<RunId>(id)?.is_some()),
        Scope::Run(id) => return Ok(rows.get::<Run>(id)?.is_some_and(|run| run.session.is_some())),
        Scope::Guard(organization, guard) => {
            return Ok(rows.named_guard(organization, guard)?.is_some());
        }
        Scope::Team(organization, team) => {
            return usage::is_known(rows, organization, &Attribute::Team, team);
        }
        Scope::User(organization, user) => {
            return usage::is_known(rows, organization, &Attribute::User, user);
        }
        Scope::Organization(organization) => (organization, None),
        Scope::Agent(organization, agent) => (organization, Some(agent)),
    };
    let term = agent.map_or(String::new(), |agent| {
        BudgetIndex::term(&Attribute::Agent, agent.as_str())
    });
    let budgets = Key::BudgetIndex(Some(organization.clone()), term);
    let guards = Owner::HIGHEST_FIRST.map(|owner| {
        Some(Key::Guard(
            GuardScope::from_scope(scope.clone())?.with_owner(owner),
        ))
    });
    for key in guards.iter().flatten().chain([&budgets]) {
        if rows.read(key)?.is_some() {
            return Ok(true);
        }
    }
    let (first, last) = session_index_range(organization, agent);
    let (first_run, last_run) = RunId::range(Some(organization), agent);
    let has_session = |(_, row): (Key, Row)| matches!(row, Row::Run(run) if run.session.is_some());
    Ok(!rows.scan(&first, &last, 1)?.is_empty()
        || rows
            .scan(&Key::Run(first_run), &Key::Run(last_run), ROWS_PER_SCAN)?
            .into_iter()
            .any(has_session))
}

/// One page of a list.
#[derive(Debug)]
pub struct Listed<T, P> {
    /// The items of this page.
    pub items: Vec<T>,
    /// The cursor for the next page, or `None` if this is the last one.
    pub next: Option<P>,
}

impl<K, V, P> Listed<(K, V), P> {
    /// Converts each key and value on this page to one element of the result.
    pub fn map_items<U>(&self, convert: impl Fn(&K, &V) -> U) -> Vec<U> {
        self.items.iter().map(|(key, row)| convert(key, row)).collect()
    }
}

/// Reads a session together with its balance, guard, halt and labels.
pub fn session_view<R: Rows>(rows: &R, id: &SessionId, log_index: u64) -> Result<Option<SessionView>, Fault> {
    match rows.session(id)? {
        Some(session) => build_view(rows, id.clone(), session, log_index).map(Some),
        None => Ok(None),
    }
}

fn build_view<R: Rows>(
    rows: &R,
    id: SessionId,
    session: Session,
    log_index: u64,
) -> Result<SessionView, Fault> {
    let mut session = runs::with_run_state(rows, session)?;
    let path = GuardPath::for_session(rows, &session)?;
    let now = rows.cluster()?.map(|cluster| cluster.now).unwrap_or_default();
    let stops = Stops::load(rows, &id, &session, &path, now)?;
    let halt = stops.halts.blocking_halt(rows, &id, &session, &path)?;
    session.trip = session.trip.or(stops.trip);
    let scopes = path.guards().iter().map(|(scope, _)| scope);
    Ok(SessionView {
        halted_by: halt.map(|(scope, _)| scope),
        balance: runs::session_balance(rows, &id, &session, &path)?,
        guard: path.effective().clone(),
        guard_path: scopes
            .filter(|scope| !scope.is_caller_supplied())
            .cloned()
            .collect(),
        limits: path.run_limits().cloned().collect(),
        labels: crate::guard::evaluate::labels(rows, &session, now)?,
        now,
        log_index,
        id,
        session,
    })
}

/// Looks up a session by the request's session key without going through the log. Returns `None` if
/// the registration must be proposed, because the session does not exist, is stale, has another
/// guard, is due for renewal or gets new limits.
pub fn find_by_session_key<R: Rows>(
    rows: &R,
    register: &Register,
    log_index: u64,
) -> Result<Option<Registered>, Fault> {
    let Some(cluster) = rows.cluster()? else {
        return Ok(None);
    };
    let Some((id, session)) = session_lookup::by_key(rows, register, cluster.now)? else {
        return Ok(None);
    };
    if session.status == SessionStatus::Stale
        || register.guard.is_some() && register.guard != session.guard
        || session_lookup::changes_session(register, &session)
        || session_lookup::becomes_shared(rows, register, &session)?
        || !session_lookup::new_limits(rows, register)?.is_ok_and(|layers| layers.is_empty())
    {
        return Ok(None);
    }
    Ok(Some(Registered {
        guard: GuardPath::for_session(rows, &session)?.effective().clone(),
        session: id,
        position: CommitPosition {
            log_index,
            sequence: 0,
            halt_epoch: cluster.halt_epoch,
            time: cluster.now,
        },
    }))
}

/// Returns the available amount of the session's own balance, or `None` if there
/// is no limit.
pub fn budget_left<R: Rows>(rows: &R, id: &SessionId, session: &Session) -> Result<Option<NanoUsd>, Fault> {
    let path = GuardPath::for_session(rows, session)?;
    let scope = session.own_scope(id, path.effective().budget_scope);
    let now = rows.cluster()?.unwrap_or_default().now;
    Ok(own_balance(rows, scope, session, &path, now)?.map(|own| NanoUsd::new(own.available())))
}

/// Returns the halt that blocks a session's calls: the outermost halt, or else the outermost pause.
pub fn halted<R: Rows>(
    rows: &R,
    id: &SessionId,
    session: &Session,
) -> Result<Option<(HaltScope, Halt)>, Fault> {
    let path = GuardPath::for_session(rows, session)?;
    let halts = ActiveHalts::load_with_path(rows, session, Some(id), &path)?;
    let halt = halts
        .blocking_halt(rows, id, session, &path)?
        .map(|(_, halt)| halt);
    Ok(halts.blocking_scope().cloned().zip(halt))
}

/// Reads the stops of a session as of the current log time, together with the result of [`halted`].
pub fn stops<R: Rows>(
    rows: &R,
    id: &SessionId,
    session: &Session,
) -> Result<(Stops, Option<(HaltScope, Halt)>), Fault> {
    let now = rows.cluster()?.map(|cluster| cluster.now).unwrap_or_default();
    let path = GuardPath::for_session(rows, session)?;
    let stops = Stops::load(rows, id, session, &path, now)?;
    let halt = stops.halts.blocking_halt(rows, id, session, &path)?;
    let scope = stops.halts.blocking_scope().cloned();
    Ok((stops, scope.zip(halt.map(|(_, halt)| halt))))
}

/// Reads an approval for a caller that is waiting for its decision.
///
/// If the kill switch's pause mode caused the approval request and the pause has been released, the
/// approval is reported as canceled, although its stored status is still open. This makes the
/// caller retry its call.
pub fn approval_for_waiter<R: Rows>(rows: &R, id: &ApprovalId) -> Result<Option<Approval>, Fault> {
    let Some(mut approval) = rows.approval(id)? else {
        return Ok(None);
    };
    if approval.is_waiting_on_pause()
        && let Some(session) = rows.session(&approval.session)?
        && halted(rows, &approval.session, &session)?.is_none()
    {
        approval.status = ApprovalStatus::Cancelled;
    }
    Ok(Some(approval))
}

/// Lists the engaged halts that the caller may access, including a global one, outermost first.
/// The halt of a run is listed under the scope with which it was first engaged. The page's limit
/// counts scopes, each of which can have two halts.
pub fn halts<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<ScopeCursor>,
) -> Result<Listed<(Scope, Halt), ScopeCursor>, Fault> {
    let item = |scope: &Scope, row| match row {
        Row::Halts(halts) if halts.is_engaged() => Some((scope.clone(), halts)),
        _ => None,
    };
    let mut ranges = accessible_ranges(by);
    let (first, last) = RunId::range(by.organization.as_ref(), None);
    ranges.push(ScopeRange::Range(Scope::Run(first), Scope::Run(last)));
    ranges.extend([Scope::Team, Scope::User].map(|scope| attribute_range(by, scope)));
    let listed = list_by_scope(rows, ranges, page, |scope| Some(Key::Halt(scope)), item)?;
    let mut items = Vec::new();
    for (mut scope, halts) in listed.items {
        if let Scope::Run(id) = &scope
            && let Some(session) = rows.get::<Run>(id)?.and_then(|run| run.halt?.session)
        {
            scope = Scope::Session(session);
        }
        items.extend(halts.engaged().map(|halt| (scope.clone(), halt.clone())));
    }
    Ok(Listed {
        items,
        next: listed.next,
    })
}

/// Lists the guards that the caller may access, including the default guard. The ceiling is the
/// first item of the first page.
pub fn guards<R: Rows>(
    rows: &R,
    by: &Principal,
    Page { limit, after }: Page<GuardScope>,
) -> Result<Listed<(GuardScope, SharedGuard), GuardScope>, Fault> {
    let mut list = List::new(limit);
    let default = (GuardScope::Default, GuardScope::Default);
    for (first, last) in [default]
        .into_iter()
        .chain(GuardScope::ranges(by.organization.as_ref()))
    {
        if list.next.is_some() || after.as_ref() >= Some(&last) {
            continue;
        }
        let first = after.clone().map_or(first.clone(), |after| after.max(first));
        scan(rows, Key::Guard(first), &Key::Guard(last.clone()), |key, row| {
            let (Key::Guard(scope), Row::SharedGuard(guard)) = (key, row) else {
                return Ok(ControlFlow::Continue(()));
            };
            let is_listed = !guard.deleted && after.as_ref() != Some(&scope);
            Ok(list.push(is_listed.then(|| (scope.clone(), guard)), scope))
        })?;
        // A scan excludes its upper bound.
        if list.next.is_none()
            && let Some(guard) = rows.guard(&last)?
        {
            let _more = list.push(Some((last.clone(), guard)), last);
        }
    }
    let mut listed = list.listed();
    if after.is_none()
        && let Some(ceiling) = rows.guard(&GuardScope::Ceiling)?
    {
        listed.items.insert(0, (GuardScope::Ceiling, ceiling));
    }
    Ok(listed)
}

/// Lists the scopes of the guards that set shadow mode, in one organization or in all.
pub fn shadow_guards<R: Rows>(
    rows: &R,
    organization: Option<&OrganizationId>,
    Page { limit, after }: Page<GuardScope>,
) -> Result<Listed<GuardScope, GuardScope>, Fault> {
    let mut list = List::new(limit);
    let [organizations, _, agents, _] = GuardScope::ranges(organization);
    for (first, last) in [organizations, agents] {
        if list.next.is_some() || after.as_ref() >= Some(&last) {
            continue;
        }
        let first = after.clone().map_or(first.clone(), |after| after.max(first));
        scan(
            rows,
            Key::ShadowGuard(first),
            &Key::ShadowGuard(GuardScope::Ceiling),
            |key, _| {
                Ok(match key {
                    Key::ShadowGuard(scope) if scope <= last => {
                        list.push((after.as_ref() != Some(&scope)).then(|| scope.clone()), scope)
                    }
                    _ => ControlFlow::Break(()),
                })
            },
        )?;
    }
    Ok(list.listed())
}

/// Lists the unfinished approvals that the caller may access. If `all` is set, finished approvals
/// that are still retained are included.
pub fn approvals<R: Rows>(
    rows: &R,
    by: &Principal,
    all: bool,
    page: Page<ApprovalCursor>,
) -> Result<Listed<(ApprovalId, Approval), ApprovalCursor>, Fault> {
    let (first_org, last_org) = match &by.organization {
        Some(organization) => (organization.clone(), organization.clone()),
        None => (OrganizationId::below_all(), OrganizationId::above_all()),
    };
    let mut first = Key::ApprovalIndex(first_org, ApprovalId::below_all());
    let last = Key::ApprovalIndex(last_org, ApprovalId::above_all());
    if let Some((organization, id)) = page.after.clone() {
        // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
        first = first.max(Key::ApprovalIndex(organization, id));
    }
    let mut list = List::new(page.limit);
    scan(rows, first, &last, |key, _| {
        let Key::ApprovalIndex(organization, id) = key else {
            return Ok(ControlFlow::Continue(()));
        };
        let cursor = (organization, id.clone());
        let wanted = page.after.as_ref() != Some(&cursor);
        let row = if wanted { rows.approval(&id)? } else { None };
        let row = row.filter(|row| all || !row.status.is_final());
        Ok(list.push(row.map(|row| (id, row)), cursor))
    })?;
    Ok(list.listed())
}

/// Returns whether a change to the guards has made an unfinished approval void.
pub fn is_approval_void<R: Rows>(rows: &R, approval: &Approval) -> Result<bool, Fault> {
    let Some(ballot) = approval.ballot.as_ref().filter(|_| !approval.status.is_final()) else {
        return Ok(false);
    };
    let Some(session) = rows.session(&approval.session)? else {
        return Ok(false);
    };
    let path = GuardPath::for_session(rows, &session)?;
    Ok(levels::is_void(&path, Some(approval), ballot.level))
}

/// Lists the sessions that the caller may access, ordered by organization and agent.
pub fn sessions<R: Rows>(
    rows: &R,
    by: &Principal,
    filter: &SessionFilter,
    log_index: u64,
) -> Result<Listed<SessionView, SessionCursor>, Fault> {
    let (mut first, last) = match (&filter.scope, &by.organization) {
        (Some(Scope::Agent(organization, agent)), _) => session_index_range(organization, Some(agent)),
        (Some(Scope::Organization(organization)), _) | (None, Some(organization)) => {
            session_index_range(organization, None)
        }
        (
            Some(
                Scope::Global
                | Scope::Session(_)
                | Scope::Guard(..)
                | Scope::Run(_)
                | Scope::Team(..)
                | Scope::User(..),
            )
            | None,
            _,
        ) => (
            session_index_range(&OrganizationId::below_all(), None).0,
            session_index_range(&OrganizationId::above_all(), None).1,
        ),
    };
    if let Some(after) = &filter.page.after {
        // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
        first = first.max(after.key());
    }
    let mut list = List::new(filter.page.limit);
    scan(rows, first, &last, |key, _| {
        let Some(cursor) = SessionCursor::from_key(key) else {
            return Ok(ControlFlow::Continue(()));
        };
        let id = cursor.session.clone();
        let mut item = None;
        if by.may_access(&cursor.organization)
            && filter.page.after.as_ref() != Some(&cursor)
            && let Some(session) = rows.session(&id)?
            && (filter.statuses.is_empty() || filter.statuses.contains(&session.status))
            && (!filter.tripped || session.trip.is_some())
        {
            item = Some(build_view(rows, id, session, log_index)?);
        }
        Ok(list.push(item, cursor))
    })?;
    Ok(list.listed())
}

/// Lists the agents, users and guards that are still blocked by the tripped circuit breaker of a session
/// that has been deleted. Operators need this list, because the cause is no longer in the session
/// list.
pub fn latched<R: Rows>(rows: &R, by: &Principal) -> Result<Vec<ScopeId>, Fault> {
    let mut ranges = accessible_ranges(by);
    ranges.retain(|range| !matches!(range, ScopeRange::Sessions(..)));
    ranges.push(attribute_range(by, Scope::User));
    let (limit, after) = (LATCHED_MAX, None);
    let item = |scope: &Scope, row| match row {
        Row::ScopeState(state) if state.latch.is_some() => ScopeId::from_scope(scope.clone()),
        _ => None,
    };
    let key = |scope| ScopeId::from_scope(scope).map(Key::ScopeState);
    Ok(list_by_scope(rows, ranges, Page { limit, after }, key, item)?.items)
}

/// A contiguous part of a table that is keyed by scope.
enum ScopeRange {
    One(Scope),
    /// The half-open range between two scopes.
    Range(Scope, Scope),
    /// The sessions of an organization, or of one agent of it.
    Sessions(OrganizationId, Option<AgentId>),
}

/// Returns the ranges of a table that the caller may access. For a tenant, they contain no rows of
/// other tenants.
fn accessible_ranges(by: &Principal) -> Vec<ScopeRange> {
    let mut ranges = vec![ScopeRange::One(Scope::Global)];
    match &by.organization {
        Some(organization) => ranges.extend(organization_ranges(organization)),
        None => ranges.push(ScopeRange::Range(
            Scope::Organization(OrganizationId::below_all()),
            Scope::Guard(OrganizationId::above_all(), GuardId::above_all()),
        )),
    }
    ranges
}

/// Returns the range of the teams or the users that the caller may access.
fn attribute_range(by: &Principal, scope: fn(OrganizationId, AttributeValue) -> Scope) -> ScopeRange {
    let organization = |any: fn() -> OrganizationId| by.organization.clone().unwrap_or_else(any);
    ScopeRange::Range(
        scope(
            organization(OrganizationId::below_all),
            AttributeValue::below_all(),
        ),
        scope(
            organization(OrganizationId::above_all),
            AttributeValue::above_all(),
        ),
    )
}

fn organization_ranges(owner: &OrganizationId) -> [ScopeRange; 4] {
    let agent = |agent| Scope::Agent(owner.clone(), agent);
    let guard = |guard| Scope::Guard(owner.clone(), guard);
    [
        ScopeRange::One(Scope::Organization(owner.clone())),
        ScopeRange::Range(agent(AgentId::below_all()), agent(AgentId::above_all())),
        ScopeRange::Sessions(owner.clone(), None),
        ScopeRange::Range(guard(GuardId::below_all()), guard(GuardId::above_all())),
    ]
}

/// Lists the rows of a table that is keyed by scope, one range after another. `key` returns the
/// table's key for a scope, and `item` converts a row to a list item or filters it out.
///
/// If a page has a cursor, each range starts after it, and the ranges that precede it are skipped.
fn list_by_scope<R: Rows, T>(
    rows: &R,
    ranges: Vec<ScopeRange>,
    page: Page<ScopeCursor>,
    key: impl Fn(Scope) -> Option<Key>,
    item: impl Fn(&Scope, Row) -> Option<T>,
) -> Result<Listed<T, ScopeCursor>, Fault> {
    let after = page.after.as_ref().map(ScopeCursor::scope);
    let mut list = List::new(page.limit);
    for range in ranges {
        if list.next.is_some() {
            break;
        }
        match range {
            ScopeRange::One(scope) if after.as_ref().is_none_or(|after| *after < scope) => {
                let found = match key(scope.clone()) {
                    Some(key) => rows.read(&key)?.and_then(|row| item(&scope, row)),
                    None => None,
                };
                // If this fills the page, the check at the top of the loop ends it.
                let _more = list.push(found, ScopeCursor::Named(scope));
            }
            ScopeRange::Range(first, last) if after.as_ref().is_none_or(|after| *after < last) => {
                let first = after.clone().map_or(first.clone(), |after| after.max(first));
                let (Some(first), Some(last)) = (key(first), key(last)) else {
                    continue;
                };
                scan(rows, first, &last, |key, row| {
                    let scope = match key {
                        Key::Halt(scope) => scope,
                        Key::ScopeState(id) => id.into(),
                        _ => return Ok(ControlFlow::Continue(())),
                    };
                    let found = item(&scope, row).filter(|_| after.as_ref() != Some(&scope));
                    Ok(list.push(found, ScopeCursor::Named(scope)))
                })?;
            }
            // A session's scope does not name its organization, so find the sessions in the session
            // index and then read each one's row.
            ScopeRange::Sessions(owner, agent) => {
                let (mut first, last) = session_index_range(&owner, agent.as_ref());
                match &page.after {
                    Some(ScopeCursor::Session(at)) => first = first.max(at.key()),
                    // These scopes sort after sessions, so all sessions have already been listed.
                    Some(ScopeCursor::Named(
                        Scope::Guard(..) | Scope::Run(_) | Scope::Team(..) | Scope::User(..),
                    )) => continue,
                    Some(ScopeCursor::Named(_)) | None => {}
                }
                scan(rows, first, &last, |index, _| {
                    let Some(cursor) = SessionCursor::from_key(index) else {
                        return Ok(ControlFlow::Continue(()));
                    };
                    let scope = Scope::Session(cursor.session.clone());
                    let cursor = ScopeCursor::Session(cursor);
                    let mut found = None;
                    if page.after.as_ref() != Some(&cursor)
                        && let Some(key) = key(scope.clone())
                        && let Some(row) = rows.read(&key)?
                    {
                        found = item(&scope, row);
                    }
                    Ok(list.push(found, cursor))
                })?;
            }
            ScopeRange::One(_) | ScopeRange::Range(..) => {}
        }
    }
    Ok(list.listed())
}

/// Collects the items of one page.
struct List<T, P> {
    items: Vec<T>,
    limit: usize,
    /// The number of rows that have been examined, including those that were filtered out.
    scanned: usize,
    /// The cursor of the last row that was examined.
    last: Option<P>,
    /// The cursor for the next page. It is set when this page is complete.
    next: Option<P>,
}

impl<T, P> List<T, P> {
    fn new(limit: usize) -> Self {
        Self {
            items: Vec::new(),
            limit,
            scanned: 0,
            last: None,
            next: None,
        }
    }

    /// Processes one row, where `item` is `None` if the row is filtered out. The page ends before
    /// the first item that does not fit, or when the maximum number of rows has been examined.
    fn push(&mut self, item: Option<T>, cursor: P) -> ControlFlow<()> {
        if item.is_some() && self.items.len() >= self.limit {
            self.next = self.last.take();
            return ControlFlow::Break(());
        }
        self.items.extend(item);
        self.scanned = self.scanned.saturating_add(1);
        if self.scanned >= PAGE_SCAN_MAX {
            self.next = Some(cursor);
            return ControlFlow::Break(());
        }
        self.last = Some(cursor);
        ControlFlow::Continue(())
    }

    fn listed(self) -> Listed<T, P> {
        Listed {
            items: self.items,
            next: self.next,
        }
    }
}

/// Visits the rows in `first..last` in chunks, until the callback breaks.
fn scan<R: Rows>(
    rows: &R,
    first: Key,
    last: &Key,
    mut visit: impl FnMut(Key, Row) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    // A forged cursor can put the start of the range after its end.
    if first >= *last {
        return Ok(());
    }
    let mut from = first;
    let mut last_visited = None;
    loop {
        let chunk = rows.scan(&from, last, ROWS_PER_SCAN)?;
        let is_full = chunk.len() >= ROWS_PER_SCAN;
        for (key, row) in chunk {
            // Each chunk starts at the last key of the previous one, which has been visited.
            if last_visited.as_ref() == Some(&key) {
                continue;
            }
            last_visited = Some(key.clone());
            if visit(key, row)?.is_break() {
                return Ok(());
            }
        }
        match last_visited.clone() {
            Some(key) if is_full => from = key,
            Some(_) | None => return Ok(()),
        }
    }
}
