//! Runs, which carry stops and labels from one session to the next (section 14 of the
//! specification).
//!
//! At most one session of a [`Run`] is open at a time. An agent can end its session whenever it
//! likes, so anything that must restrain it is stored with the run: a halt, an operator's pause, a
//! tripped circuit breaker, the labels and the limits that the caller supplied. The first three are
//! called stops.
//!
//! The open session has a copy of the pause and the trip, and owns the labels, so that deciding a
//! call does not need to read the run's row.
//!
//! A registered session without a key is a run of its own, which needs no row. A delegated session
//! belongs to the run of its root. If its worker registers with a session key, it also joins the
//! *worker run* of that key, which restrains the worker after a restart without stopping its parent.
//! Several sessions of a worker run can be open at once, so none of them is "the open session": the
//! run keeps the labels, and each call reads the stops from its row.

use std::collections::BTreeSet;

use haltgate_decision::{Digest, DurationNs, Labels, SessionId, SessionKey, Timestamp};

use crate::principal::SessionOwner;
use crate::row::counters::Counters;
use crate::row::session::{Pause, Session, SessionStatus, Trip};
use crate::scope::RunId;

/// How long a run without stops or labels is remembered after its session has ended. During this
/// time, an operator can still stop the run through the ID of that session.
pub const RUN_RETENTION: DurationNs = DurationNs::from_secs(24 * 3600);
/// How long the labels of a run are retained after its session has ended. The labels of a stopped
/// run do not expire.
pub const RUN_LABEL_RETENTION: DurationNs = DurationNs::from_secs(30 * 24 * 3600);
/// How long the limits of a run, and what it has used of them, are retained after its session has
/// ended.
pub const RUN_LIMITS_RETENTION: DurationNs = DurationNs::from_secs(30 * 24 * 3600);
/// The number of runs per agent whose limits are retained for [`RUN_LIMITS_RETENTION`]. Further
/// runs get [`RUN_RETENTION`] like any other run, so that the agent is never refused a new run.
pub const LIMITED_RUNS_MAX: u32 = 50_000;
/// The prefix of the keys of worker runs. A worker chooses its own key, and must not be able to stop
/// or label the agent's other runs.
pub(crate) const WORKER_KEY_PREFIX: &str = "delegated:";
/// The number of earlier session IDs that a run remembers. Half of them are its first sessions, and
/// half are its latest ones.
const EARLIER_SESSIONS_MAX: usize = 8;

haltgate_decision::stored! {
    /// The state that outlives the sessions of one run. A run consists of all sessions that an
    /// agent opens with the same session key.
    #[derive(Default)]
    pub struct Run {
        /// The latest session, whose row may have been deleted. It is `None` if the run was halted
        /// by its key before it had a session.
        0 session: Option<SessionId>,
        /// Whether the latest session is open. It is always false for a worker run.
        1 is_open: bool,
        /// The log time at which a session of the run last opened or ended.
        2 changed_at: Timestamp,
        /// The log time at which this row is deleted. It is `None` while the run is open or
        /// stopped.
        3 expires_at: Option<Timestamp>,
        /// The IDs of some earlier sessions, by which an operator can still address the run.
        4 earlier_sessions: Vec<SessionId>,
        /// Set while the kill switch is engaged for the run. The halt itself is stored under
        /// [`Scope::Run`](crate::Scope::Run).
        5 halt: Option<RunHalt>,
        /// The operator's pause, if there is one.
        6 pause: Option<RunPause>,
        /// The trip of the circuit breaker, if there is one. Its `origin` is always set.
        7 trip: Option<Trip>,
        /// The labels, while no session is open.
        8 labels: Option<Labels>,
        /// Set if the caller has supplied limits for the run.
        9 limits: Option<Box<RunLimits>>,
    }

    /// The state of the limits that a caller has supplied for its run.
    #[derive(Default)]
    pub struct RunLimits {
        /// The number of guards that store the limits, under
        /// [`GuardScope::Run`](crate::GuardScope::Run).
        0 layers: u8,
        /// Whether the run is one of the [`LIMITED_RUNS_MAX`] of its agent.
        1 is_retained: bool,
        /// What the run has used. It is out of date while a session is open, because that session
        /// continues the counts.
        2 used: Counters,
    }

    /// Records that the kill switch is engaged for a run.
    pub struct RunHalt {
        /// The session that the operator named, or `None` if the operator named the run.
        0 session: Option<SessionId>,
    }

    /// An operator's pause of a run.
    pub struct RunPause {
        /// The session that the operator named.
        0 session: SessionId,
        /// Who paused the run, when and why.
        1 pause: Pause,
    }
}

impl Run {
    /// Returns whether the run has a halt, a pause or a tripped circuit breaker.
    pub fn is_stopped(&self) -> bool {
        self.halt.is_some() || self.pause.is_some() || self.trip.is_some()
    }

    /// Returns how long the row is retained, or `None` if it must not expire.
    pub fn retention(&self) -> Option<DurationNs> {
        match self.labels {
            _ if self.is_open || self.is_stopped() => None,
            _ if self.retains_limits() => Some(RUN_LIMITS_RETENTION),
            Some(_) => Some(RUN_LABEL_RETENTION),
            None => Some(RUN_RETENTION),
        }
    }

    /// Returns whether the run is retained for [`RUN_LIMITS_RETENTION`].
    pub(crate) fn retains_limits(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.is_retained)
    }

    /// Returns the number of guards that store the run's limits, or `None` if it has no limits.
    pub(crate) fn limit_layers(&self) -> Option<u8> {
        self.limits.as_ref().map(|limits| limits.layers)
    }

    /// Returns the session IDs that identify the run even after their rows have been deleted. They
    /// always include the ID under which each stop was made, however many sessions have followed.
    pub fn session_ids(&self) -> BTreeSet<&SessionId> {
        let halted = self.halt.as_ref().and_then(|halt| halt.session.as_ref());
        let paused = self.pause.as_ref().map(|pause| &pause.session);
        let tripped = self.trip.as_ref().and_then(|trip| trip.origin.as_ref());
        let named = [self.session.as_ref(), halted, paused, tripped];
        named
            .into_iter()
            .flatten()
            .chain(&self.earlier_sessions)
            .collect()
    }

    /// Makes a new session the run's latest one.
    pub(crate) fn advance(&mut self, session: SessionId) {
        if self.earlier_sessions.len() >= EARLIER_SESSIONS_MAX {
            self.earlier_sessions.remove(EARLIER_SESSIONS_MAX / 2);
        }
        self.earlier_sessions.extend(self.session.replace(session));
    }

    /// Returns an ended session as a placeholder for a deleted session of this run.
    pub(crate) fn deleted_session(&self, id: &RunId) -> Session {
        let (organization, agent) = (id.organization.clone(), id.agent.clone());
        Session {
            status: SessionStatus::Terminated,
            ended_at: Some(self.changed_at),
            key: Some(id.key.clone()),
            attribution: id.attribution(),
            limit_layers: self.limit_layers(),
            ..Session::new(organization, agent, Default::default(), self.changed_at)
        }
    }
}

impl Session {
    /// Returns the run that the session's key names, which is a worker run if the session is delegated.
    pub fn run_id(&self) -> Option<RunId> {
        let key = self.key.as_ref()?;
        if self.delegation.is_none() {
            return Some(self.run_with_key(key.clone()));
        }
        let with_prefix = |name: &str| SessionKey::parse(&format!("{WORKER_KEY_PREFIX}{name}")).ok();
        // A key that leaves no room for the prefix is replaced by its digest.
        let shortened = || with_prefix(&Digest::sha256(key.as_str().as_bytes()).to_string());
        Some(self.run_with_key(with_prefix(key.as_str()).or_else(shortened)?))
    }

    /// Returns the run of the session's agent that has this key.
    pub(crate) fn run_with_key(&self, key: SessionKey) -> RunId {
        RunId {
            organization: self.organization.clone(),
            agent: self.agent.clone(),
            key,
            owner: self.run_owner(),
        }
    }

    /// Returns the name of a personal key's run with the current team added. The session also obeys
    /// a halt under that name, because an operator may not know which kind of key the run uses.
    pub fn run_id_with_team(&self) -> Option<RunId> {
        self.is_personal.and(self.team())?;
        Some(RunId {
            owner: SessionOwner::of(self.attribution()),
            ..self.run_id()?
        })
    }

    /// Returns the owner of the session and of its run.
    pub(crate) fn run_owner(&self) -> Option<Box<SessionOwner>> {
        SessionOwner::of_runs(self.attribution(), self.is_personal.is_some())
    }
}
