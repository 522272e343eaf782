//! A session: its counters, its latch, what it waits for.

use std::collections::BTreeMap;

use decision::breaker::limits::{self, RateWindow};
use decision::breaker::loops::LoopState;
use decision::{
    AgentId, ApprovalId, Digest, DurationNs, GuardId, Labels, NanoUsd, OrganizationId, Outcomes, Reason,
    RecentCall, SessionId, SessionKey, Timestamp, ToolName,
};

use crate::row::cluster::Cluster;
use crate::row::guard::BudgetScope;
use crate::scope::AccountId;

/// Sessions not heard from for three heartbeats of 30 s are stale (SP/1.0 §4.5).
pub const SESSION_IDLE: DurationNs = DurationNs::from_secs(90);
/// A stale session ends after this long.
pub const SESSION_TTL: DurationNs = DurationNs::from_secs(24 * 3600);
/// The same of one that its agent names: nobody ends those, and the name opens another one.
pub const RUN_TTL: DurationNs = DurationNs::from_secs(3600);
/// An ended session's rows are kept this long for late settlements and questions.
pub const SESSION_KEPT: DurationNs = DurationNs::from_secs(3600);
/// Those of one that an operator ended and its agent can name: a new run is no way around an operator.
pub const RUN_KEPT: DurationNs = DurationNs::from_secs(24 * 3600);
/// Rejected approvals that a session remembers: who asks the same once more is told, and no person.
pub const REJECTED_MAX: usize = 16;
/// Tools whose windows are counted apart. An agent that invents names faster is counted as at its limit.
pub const WINDOW_TOOLS_MAX: usize = 256;

decision::stored! {
    pub struct Session {
        0 organization: OrganizationId,
        1 agent: AgentId,
        2 status: SessionStatus,
        3 opened_at: Timestamp,
        4 last_activity: Timestamp,
        5 metadata: BTreeMap<String, String>,
        /// Calls that were allowed.
        6 total_calls: u64,
        /// `total_calls` when a reset last cleared that limit.
        7 total_calls_base: u64,
        /// When the first call since the session's start, or since a reset, was allowed.
        8 first_call_at: Option<Timestamp>,
        9 last_call: Option<LastCall>,
        /// Calls a tool in its current window; at most `WINDOW_TOOLS_MAX` tools.
        10 windows: BTreeMap<ToolName, limits::Window>,
        11 trip: Option<Trip>,
        /// The highest call number seen; 0 before the first.
        12 highest_call: u64,
        /// The calls that wait for people: one where the session pauses, at most `OPEN_APPROVALS_MAX`.
        13 waiting: Vec<Waiting>,
        /// When it was ended; its rows go an hour later.
        14 ended_at: Option<Timestamp>,
        /// Paused by an operator too: no approval's end lifts that.
        15 paused_by_operator: bool,
        /// The named guard it runs under.
        16 guard: Option<GuardId>,
        /// Its last allowed calls, as many as its guard's breakers look at.
        17 recent: Vec<RecentCall>,
        /// Allowed calls within the sliding rate's span.
        18 rate: RateWindow,
        19 outcomes: Outcomes,
        /// Denials in a row.
        20 denials: u32,
        /// Tokens reported, in and out.
        21 tokens: u64,
        /// What its settled calls cost in all.
        22 cost: NanoUsd,
        /// The numbers of the calls in `recent`.
        23 recent_numbers: Vec<u64>,
        /// Tickets that came with audit entries up to this sequence are void.
        24 tickets_void_to: u64,
        /// The cluster-wide role that paused it: its organization does not resume it.
        25 paused_by_provider: Option<String>,
        /// What its loops are told by, where its guards look for any.
        26 trail: Option<LoopState>,
        /// Its agent's name for it, until the agent or its silence ends it.
        28 key: Option<SessionKey>,
        /// The newest approvals that people rejected, at most `REJECTED_MAX`; none where there are none.
        29 rejected: Option<Vec<ApprovalId>>,
        /// It stands for many runs that nobody tells apart: `Guard::for_many_runs`.
        30 shared_session: Option<bool>,
        /// What it has touched; none where that is nothing.
        31 labels: Option<Labels>,
    }

    /// Which session an agent's own name stands for.
    pub struct Run {
        0 session: SessionId,
    }
}

impl Session {
    /// A session with nothing done in it.
    pub fn opened(
        organization: OrganizationId,
        agent: AgentId,
        metadata: BTreeMap<String, String>,
        now: Timestamp,
    ) -> Self {
        Self {
            organization,
            agent,
            status: SessionStatus::Active,
            opened_at: now,
            last_activity: now,
            metadata,
            total_calls: 0,
            total_calls_base: 0,
            first_call_at: None,
            last_call: None,
            windows: BTreeMap::new(),
            trip: None,
            highest_call: 0,
            waiting: Vec::new(),
            ended_at: None,
            paused_by_operator: false,
            guard: None,
            recent: Vec::new(),
            recent_numbers: Vec::new(),
            tickets_void_to: 0,
            paused_by_provider: None,
            trail: None,
            key: None,
            rejected: None,
            shared_session: None,
            labels: None,
            rate: RateWindow::default(),
            outcomes: Outcomes::default(),
            denials: 0,
            tokens: 0,
            cost: NanoUsd::ZERO,
        }
    }
}

impl Session {
    /// The session as the cluster's time shows it: an active one that was silent for too long is stale. Nobody has
    /// written that down. Silence under an earlier leader does not count, nor while a call waits for people.
    #[must_use]
    pub fn at(self, cluster: &Cluster) -> Self {
        let Some(led) = cluster.led else {
            return self;
        };
        let heard = self.last_activity.max(led.since);
        let silent = cluster.now >= heard.plus(SESSION_IDLE) && self.waiting.is_empty();
        match self.status {
            SessionStatus::Active if silent => Self {
                status: SessionStatus::Stale,
                ..self
            },
            _ => self,
        }
    }

    /// How long it may be silent before it ends. What was paused waits for people.
    pub fn ttl(&self) -> DurationNs {
        match self.status {
            SessionStatus::Active | SessionStatus::Stale if self.key.is_some() => RUN_TTL,
            _ => SESSION_TTL,
        }
    }

    /// How long its rows stay once it has ended.
    pub fn kept(&self) -> DurationNs {
        match self.key {
            Some(_) => RUN_KEPT,
            None => SESSION_KEPT,
        }
    }

    /// The account that a budget scope names for this session.
    pub fn account(&self, id: &SessionId, scope: BudgetScope) -> AccountId {
        match scope {
            BudgetScope::Session => AccountId::Session(id.clone()),
            BudgetScope::Agent => AccountId::Agent(self.organization.clone(), self.agent.clone()),
            BudgetScope::Organization => AccountId::Organization(self.organization.clone()),
        }
    }
}

decision::stored! {
    #[derive(Copy)]
    pub enum SessionStatus {
        0 Active,
        1 Paused,
        2 Terminated,
        3 Stale,
    }

    /// The last call that was allowed, and how often it ran in a row.
    pub struct LastCall {
        0 call_number: u64,
        1 tool: ToolName,
        2 digest: Option<Digest>,
        3 repeats: u32,
        /// It ended with `success = false`, or its error text held a known signal.
        4 failed: bool,
    }

    /// The circuit's latch: the first reason sticks.
    pub struct Trip {
        0 reason: Reason,
        1 at: Timestamp,
        2 call_number: u64,
    }

    pub struct Waiting {
        0 call_number: u64,
        1 approval_id: ApprovalId,
    }
}
