//! Lists everything that blocks calls now.
//!
//! Halts, trips, pauses, unknown outcomes and budgets are separate mechanisms, but users need one
//! answer to the question of why an agent is not working. Each cause is listed once, where it can be
//! lifted. For example, the sessions of a halted agent are not listed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use haltgate_decision::{AgentId, AttributeValue, GuardId, OrganizationId, Reason, SessionId, Timestamp};

use super::{CallFilter, PAGE_SCAN_MAX, Page, SessionCursor, scan};
use crate::budget::BalanceView;
use crate::guard::applicable_guards::GuardPath;
use crate::owner::Owner;
use crate::principal::Principal;
use crate::row::guard::{BudgetScope, LatchScope};
use crate::row::key::session_index_range;
use crate::row::outcome::OpenCall;
use crate::row::{
    Balance, BalanceId, Fault, Halt, Key, Pause, Read as _, Row, Rows, ScopeState, Session, Trip,
};
use crate::scope::{GuardScope, RunId, Scope, ScopeId};

/// The most blocks of one kind that are listed, so that one kind cannot hide the others.
const BLOCKS_PER_KIND_MAX: usize = 200;
/// The most sessions and runs that are examined, which bounds the cost of a request.
const EXAMINED_MAX: usize = 5 * PAGE_SCAN_MAX;

/// The result of [`blocked`].
#[derive(Debug, Default)]
pub struct Blocked {
    /// The blocks, in the order of the variants of [`BlockCause`].
    pub blocks: Vec<Block>,
    /// Whether a limit was reached, so that there may be more.
    pub is_incomplete: bool,
}

/// Something that keeps calls from running until a user lifts it or a period ends.
#[derive(Debug)]
pub struct Block {
    /// What is blocked. A session that has a key is listed as its run.
    pub scope: Scope,
    /// The session in which the user can see what happened.
    pub session: Option<SessionId>,
    /// Why it is blocked.
    pub cause: BlockCause,
}

/// The cause of a [`Block`].
#[derive(Debug)]
pub enum BlockCause {
    /// The kill switch is engaged.
    Halt(Box<Halt>),
    /// The cluster has given the organization no budget in US dollars.
    Unfunded,
    /// All of the cluster's budgets in US dollars have filters, so other calls are denied.
    PartlyFunded,
    /// A balance has run out.
    Exhausted(Box<BalanceView>),
    /// The outcome of a call is unknown.
    UnknownOutcome(OpenCall),
    /// A circuit breaker tripped, for this reason and at this log time.
    Trip(Reason, Timestamp),
    /// An operator paused the run or the session.
    Pause(Pause),
}

impl BlockCause {
    const fn rank(&self) -> u8 {
        match self {
            Self::Halt(_) => 0,
            Self::Unfunded | Self::PartlyFunded => 1,
            Self::Exhausted(_) => 2,
            Self::UnknownOutcome(_) => 3,
            Self::Trip(..) => 4,
            Self::Pause(_) => 5,
        }
    }

    fn from_trip(trip: &Trip) -> Self {
        Self::Trip(trip.reason.clone(), trip.at)
    }
}

/// Lists the blocks that affect the caller's organization, or all blocks for a cluster-wide caller.
pub fn blocked<R: Rows>(rows: &R, by: &Principal, now: Timestamp) -> Result<Blocked, Fault> {
    let mut search = Search {
        rows,
        by,
        by_kind: BTreeMap::new(),
        latching_trips: BTreeMap::new(),
        examined: 0,
        is_incomplete: false,
    };
    search.add_halts(now)?;
    search.add_balances(now)?;
    search.add_unknown_outcomes()?;
    search.add_sessions()?;
    search.add_scopes()?;
    Ok(Blocked {
        blocks: search.by_kind.into_values().flatten().collect(),
        is_incomplete: search.is_incomplete,
    })
}

struct Search<'a, R> {
    rows: &'a R,
    by: &'a Principal,
    by_kind: BTreeMap<u8, Vec<Block>>,
    /// For each agent and guard, the latest trip of an existing session that can latch it.
    latching_trips: BTreeMap<ScopeId, (SessionId, Trip)>,
    examined: usize,
    is_incomplete: bool,
}

impl<R: Rows> Search<'_, R> {
    fn add_halts(&mut self, now: Timestamp) -> Result<(), Fault> {
        let listed = super::halts(self.rows, self.by, first_page(BLOCKS_PER_KIND_MAX))?;
        self.is_incomplete |= listed.next.is_some();
        for (scope, halt) in listed.items {
            let (scope, session) = match scope {
                Scope::Session(id) if self.rows.read(&Key::Halt(Scope::Session(id.clone())))?.is_none() => {
                    let run = self.rows.get::<RunId>(&id)?;
                    (run.map_or(Scope::Session(id.clone()), Scope::Run), Some(id))
                }
                scope => (scope, None),
            };
            if halt.until.is_none_or(|end| now < end) {
                self.add(scope, session, BlockCause::Halt(Box::new(halt)));
            }
        }
        Ok(())
    }

    fn add_balances(&mut self, now: Timestamp) -> Result<(), Fault> {
        let mut views = super::exhausted_balances(self.rows, self.by, None, BLOCKS_PER_KIND_MAX + 1, now)?;
        // If an amount is lowered below the spend, the balance records that only at its next call.
        for budget in super::budgets(self.rows, self.by, None, first_page(usize::MAX))?.items {
            if budget.each.is_none() && !budget.is_rate_limit() {
                let view = BalanceView::for_value(self.rows, &budget, None, Default::default(), now)?;
                views.extend(Some(view).filter(|view| view.unspent() <= 0 && view.exhaustion().is_none()));
            }
        }
        for view in views {
            let scope = match view.scope() {
                Some(scope) => scope.clone().into(),
                None => OrganizationId::parse(view.organization()).map_or(Scope::Global, Scope::Organization),
            };
            if let Some(guard) = GuardScope::from_scope(scope.clone()).filter(|_| view.budget().is_some())
                && GuardPath::for_scope(self.rows, &guard, None)?.suspends(view.owner())
            {
                continue;
            }
            self.add(scope, None, BlockCause::Exhausted(Box::new(view)));
        }
        Ok(())
    }

    fn add_unknown_outcomes(&mut self) -> Result<(), Fault> {
        let filter = CallFilter {
            scope: None,
            exclude_running: true,
            page: first_page(BLOCKS_PER_KIND_MAX),
        };
        let listed = super::open_calls(self.rows, self.by, &filter)?;
        self.is_incomplete |= listed.next.is_some();
        for (agent, call) in listed.items {
            self.add(
                agent,
                Some(call.session.clone()),
                BlockCause::UnknownOutcome(call),
            );
        }
        Ok(())
    }

    fn add_sessions(&mut self) -> Result<(), Fault> {
        let (first, last) = self.organizations();
        let (first, last) = (
            session_index_range(&first, None).0,
            session_index_range(&last, None).1,
        );
        scan(self.rows, first, &last, |key, _| {
            if let Some(cursor) = SessionCursor::from_key(key)
                && let Some(session) = self.rows.session(&cursor.session)?
            {
                self.note_latching_trip(&cursor.session, &session)?;
                if session.ended_at.is_none() {
                    self.add_open_session(&cursor.session, session)?;
                }
            }
            Ok(self.count_row())
        })
    }

    fn note_latching_trip(&mut self, id: &SessionId, session: &Session) -> Result<(), Fault> {
        let Some(trip) = session.own_trip() else {
            return Ok(());
        };
        let latches_agent = GuardPath::for_session(self.rows, session)?
            .effective()
            .latch_scope
            == LatchScope::Agent;
        // A session that started out tripped shows only the effect of the latch, not its cause.
        let relevance = |trip: &Trip| (trip.reason != Reason::CircuitOpen, trip.at);
        for scope in session.trip_scopes() {
            let known = self.latching_trips.get(&scope);
            if (latches_agent || matches!(scope, ScopeId::Guard(..)))
                && known.is_none_or(|(_, known)| relevance(known) < relevance(trip))
            {
                self.latching_trips.insert(scope, (id.clone(), trip.clone()));
            }
        }
        Ok(())
    }

    fn add_open_session(&mut self, id: &SessionId, session: Session) -> Result<(), Fault> {
        let run = session.run_id();
        let mut causes = Vec::new();
        // The stops of a run are listed from the run's row.
        if run.is_none() {
            causes.extend(session.trip.as_ref().map(BlockCause::from_trip));
            causes.extend(session.pause.map(|pause| BlockCause::Pause(*pause)));
        }
        let balance = self.rows.get::<Balance>(&BalanceId::session(id))?;
        if balance.is_some_and(|balance| balance.exhaustion.is_some()) {
            let view = super::scope_balance(self.rows, self.by, &ScopeId::Session(id.clone()))?;
            let view = view.filter(|view| view.exhaustion().is_some());
            causes.extend(view.map(|view| BlockCause::Exhausted(Box::new(view))));
        }
        let scope = run.map_or(Scope::Session(id.clone()), Scope::Run);
        for cause in causes {
            self.add(scope.clone(), Some(id.clone()), cause);
        }
        Ok(())
    }

    /// Adds unfunded organizations, latches, and the stopped runs of each agent that has some.
    fn add_scopes(&mut self) -> Result<(), Fault> {
        // Runs must be examined even if the sessions have reached the limit.
        self.examined = 0;
        if let Some(organization) = &self.by.organization {
            self.add_if_unfunded(organization)?;
        }
        let (first, last) = self.organizations();
        for (first, last) in [
            (
                ScopeId::Organization(first.clone()),
                ScopeId::Organization(last.clone()),
            ),
            (
                ScopeId::Agent(first.clone(), AgentId::below_all()),
                ScopeId::Agent(last.clone(), AgentId::above_all()),
            ),
            (
                ScopeId::User(first.clone(), AttributeValue::below_all()),
                ScopeId::User(last.clone(), AttributeValue::above_all()),
            ),
            (
                ScopeId::Guard(first, GuardId::below_all()),
                ScopeId::Guard(last, GuardId::above_all()),
            ),
        ] {
            scan(
                self.rows,
                Key::ScopeState(first),
                &Key::ScopeState(last),
                |key, row| {
                    match (key, row) {
                        (Key::ScopeState(ScopeId::Organization(id)), _) => self.add_if_unfunded(&id)?,
                        (Key::ScopeState(scope), Row::ScopeState(state)) => {
                            self.add_latch(&scope, &state)?;
                            self.add_runs(&scope, state.stopped_runs)?;
                        }
                        (key, _) => return Err(Fault::WrongRow(Box::new(key))),
                    }
                    Ok(self.count_row())
                },
            )?;
        }
        Ok(())
    }

    fn add_if_unfunded(&mut self, organization: &OrganizationId) -> Result<(), Fault> {
        if self
            .rows
            .cluster()?
            .unwrap_or_default()
            .allow_unbudgeted_organizations
        {
            return Ok(());
        }
        let budgets = super::budgets(self.rows, self.by, Some(organization), first_page(usize::MAX))?.items;
        if budgets.iter().any(|budget| budget.funds_all_calls()) {
            return Ok(());
        }
        let cause = match budgets.iter().any(|budget| budget.funds(|_| true)) {
            true => BlockCause::PartlyFunded,
            false => BlockCause::Unfunded,
        };
        let scope = Scope::Organization(organization.clone());
        if let Some(guard) = GuardScope::from_scope(scope.clone()) {
            let path = GuardPath::for_scope(self.rows, &guard, None)?;
            if !path.suspends(Owner::Cluster)
                && path
                    .guard_with_budget(BudgetScope::Organization)
                    .map(GuardScope::owner)
                    != Some(Owner::Cluster)
            {
                self.add(scope, None, cause);
            }
        }
        Ok(())
    }

    fn add_latch(&mut self, scope: &ScopeId, state: &ScopeState) -> Result<(), Fault> {
        let (session, cause) = match (&state.latch, self.latching_trips.remove(scope)) {
            (Some(latch), _) => (
                latch.session.clone(),
                BlockCause::Trip(latch.reason.clone(), latch.at),
            ),
            (None, Some((session, trip))) if state.is_latched() => (session, BlockCause::from_trip(&trip)),
            (None, _) => return Ok(()),
        };
        // The latch of a guard blocks only the guards below it.
        if let ScopeId::Guard(organization, id) = scope {
            let tenant = Principal {
                organization: Some(organization.clone()),
                ..self.by.clone()
            };
            let guards = super::guards(self.rows, &tenant, first_page(usize::MAX))?.items;
            self.examined = self.examined.saturating_add(guards.len());
            if !guards.iter().any(|(_, guard)| guard.parent.as_ref() == Some(id)) {
                return Ok(());
            }
        }
        self.add(scope.clone().into(), Some(session), cause);
        Ok(())
    }

    fn add_runs(&mut self, scope: &ScopeId, mut stopped: u32) -> Result<(), Fault> {
        let (ScopeId::Agent(organization, agent), 1..) = (scope, stopped) else {
            return Ok(());
        };
        let (first, last) = RunId::range(Some(organization), Some(agent));
        scan(self.rows, Key::Run(first), &Key::Run(last), |key, row| {
            let (Key::Run(id), Row::Run(run)) = (&key, row) else {
                return Err(Fault::WrongRow(Box::new(key)));
            };
            stopped = stopped.saturating_sub(run.is_stopped().into());
            if let Some(trip) = &run.trip {
                self.add(
                    Scope::Run(id.clone()),
                    trip.origin.clone(),
                    BlockCause::from_trip(trip),
                );
            }
            if let Some(paused) = run.pause {
                self.add(
                    Scope::Run(id.clone()),
                    Some(paused.session),
                    BlockCause::Pause(paused.pause),
                );
            }
            Ok(if stopped == 0 {
                ControlFlow::Break(())
            } else {
                self.count_row()
            })
        })
    }

    fn add(&mut self, scope: Scope, session: Option<SessionId>, cause: BlockCause) {
        let blocks = self.by_kind.entry(cause.rank()).or_default();
        if blocks.len() < BLOCKS_PER_KIND_MAX {
            blocks.push(Block {
                scope,
                session,
                cause,
            });
        } else {
            self.is_incomplete = true;
        }
    }

    fn count_row(&mut self) -> ControlFlow<()> {
        self.examined = self.examined.saturating_add(1);
        if self.examined < EXAMINED_MAX {
            return ControlFlow::Continue(());
        }
        self.is_incomplete = true;
        ControlFlow::Break(())
    }

    /// Returns the first and the last organization that the caller may access.
    fn organizations(&self) -> (OrganizationId, OrganizationId) {
        match &self.by.organization {
            Some(own) => (own.clone(), own.clone()),
            None => (OrganizationId::below_all(), OrganizationId::above_all()),
        }
    }
}

const fn first_page<T>(limit: usize) -> Page<T> {
    Page { limit, after: None }
}
