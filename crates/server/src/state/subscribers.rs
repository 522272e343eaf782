//! The index of this node's event streams.
//!
//! A stream registers its [`Interest`] in a few [`Topic`]s, and an event wakes only the streams of
//! its topic. The cost of an event therefore does not depend on the number of other streams.
//!
//! An event does not queue a message. It marks a session as changed in the stream's [`Inbox`], and
//! the stream then reads the session's state. A slow client thus needs no additional memory, and
//! cannot miss a halt that is still in effect.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use haltgate_cluster::{Entropy as _, SystemEntropy};
use haltgate_decision::{AgentId, ApprovalId, OrganizationId, SessionId};
use haltgate_limits::Permit;
use haltgate_state_machine::row::Session;
use haltgate_state_machine::{Event, Scope};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::identity::caller::Caller;

/// The number of changed approvals that an inbox holds for a slow client before it records a gap.
const APPROVALS_MAX: usize = 1_024;
/// The number of updates that an inbox holds. A stream whose client reads it applies them at once.
const UPDATES_MAX: usize = 32;
/// The number of streams that are woken before other tasks, such as the reply to a halt, can run.
const WAKE_BATCH: usize = 128;

/// The open event streams of a node.
#[derive(Default)]
pub struct Subscribers {
    inboxes: Mutex<HashMap<u128, Arc<Inbox>>>,
    index: Mutex<Index>,
    /// Whether the node has had no leader for so long that its streams must end.
    pub is_leaderless: AtomicBool,
}

#[derive(Default)]
struct Index {
    /// The listeners of each topic, by the number of their interest.
    topics: HashMap<Topic, BTreeMap<u64, Arc<Listener>>>,
    last_number: u64,
}

/// The inbox that receives the events of a topic, and the session that they mark as changed.
struct Listener {
    inbox: Arc<Inbox>,
    session: Option<SessionId>,
}

/// A group of events that a stream can wait for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The halts of a scope. For a session, this also covers its other events.
    Scope(Scope),
    /// The halts of all runs of an agent. A worker needs them, because it can join a run later.
    Runs(OrganizationId, AgentId),
    /// The approvals of one organization, or of all.
    Approvals(Option<OrganizationId>),
}

impl Topic {
    /// Returns the topics of all events that can stop or resume a session.
    pub fn of_session(id: &SessionId, session: &Session) -> Vec<Self> {
        let organization = || session.organization.clone();
        let mut scopes = vec![
            Scope::Global,
            Scope::Organization(organization()),
            Scope::Agent(organization(), session.agent.clone()),
            Scope::Session(id.clone()),
        ];
        scopes.extend(
            session
                .team()
                .map(|team| Scope::Team(organization(), team.clone())),
        );
        scopes.extend(
            session
                .user()
                .map(|user| Scope::User(organization(), user.clone())),
        );
        scopes.extend(session.run_id_with_team().map(Scope::Run));
        scopes.extend(session.ancestors().iter().cloned().map(Scope::Session));
        let runs = match session.delegation {
            Some(_) => Some(Self::Runs(organization(), session.agent.clone())),
            None => session.run_id().map(|run| Self::Scope(Scope::Run(run))),
        };
        scopes.into_iter().map(Self::Scope).chain(runs).collect()
    }

    /// Returns the topics of the sessions that an event can affect.
    pub fn of_event(event: &Event) -> Vec<Self> {
        match event {
            Event::Engaged { scope, .. }
            | Event::Released { scope, .. }
            | Event::ApplicableHaltsChanged { scope } => match scope {
                // The halt of a named guard also applies to its agents' sessions under other guards.
                Scope::Guard(organization, _) => vec![Self::Scope(Scope::Organization(organization.clone()))],
                Scope::Run(run) => vec![
                    Self::Scope(scope.clone()),
                    Self::Runs(run.organization.clone(), run.agent.clone()),
                ],
                Scope::Global
                | Scope::Organization(_)
                | Scope::Team(..)
                | Scope::User(..)
                | Scope::Agent(..)
                | Scope::Session(_) => vec![Self::Scope(scope.clone())],
            },
            Event::Tripped { session }
            | Event::CircuitReset { session }
            | Event::CallAborted { session }
            | Event::SessionClosed { session }
            | Event::Approval { session, .. } => vec![Self::Scope(Scope::Session(session.clone()))],
            Event::Settled { .. } | Event::HoldExpired | Event::SessionOpened => Vec::new(),
        }
    }
}

impl Subscribers {
    /// Creates the inbox of a stream. `owner` is the name of the caller's principal.
    pub fn open(&self, caller: Arc<Caller>, owner: String) -> Arc<Inbox> {
        let mut id = [0; 16];
        SystemEntropy.fill(&mut id);
        let inbox = Arc::new(Inbox {
            id: u128::from_le_bytes(id),
            caller,
            owner,
            changes: Mutex::default(),
            wake: Notify::new(),
        });
        self.inboxes.lock().insert(inbox.id, Arc::clone(&inbox));
        inbox
    }

    pub fn close(&self, inbox: &Inbox) {
        self.inboxes.lock().remove(&inbox.id);
    }

    /// Returns the number of open streams.
    pub fn count(&self) -> usize {
        self.inboxes.lock().len()
    }

    /// Returns the inbox of a stream, if `owner` opened it.
    pub fn find(&self, id: u128, owner: &str) -> Option<Arc<Inbox>> {
        let inboxes = self.inboxes.lock();
        inboxes.get(&id).filter(|inbox| inbox.owner == owner).cloned()
    }

    /// Delivers the events of `topics` to an inbox, in which they mark `session` as changed.
    pub fn listen(
        self: &Arc<Self>,
        inbox: &Arc<Inbox>,
        session: Option<SessionId>,
        topics: Vec<Topic>,
    ) -> Interest {
        let inbox = Arc::clone(inbox);
        let listener = Arc::new(Listener { inbox, session });
        let mut index = self.index.lock();
        let number = index.last_number.wrapping_add(1);
        index.last_number = number;
        for topic in &topics {
            let listeners = index.topics.entry(topic.clone()).or_default();
            listeners.insert(number, Arc::clone(&listener));
        }
        Interest {
            subscribers: Arc::clone(self),
            number,
            topics: topics.into(),
        }
    }

    /// Wakes the streams of a topic. `approval` is the request that changed, for [`Topic::Approvals`].
    pub async fn publish(&self, topic: &Topic, approval: Option<&ApprovalId>) {
        let listeners: Vec<_> = match self.index.lock().topics.get(topic) {
            Some(listeners) => listeners.values().cloned().collect(),
            None => return,
        };
        for (position, listener) in (1_usize..).zip(listeners) {
            listener.inbox.record(|changes| {
                changes.sessions.extend(listener.session.clone());
                match changes.approvals.len() < APPROVALS_MAX {
                    true => changes.approvals.extend(approval.cloned()),
                    false => changes.has_gap = true,
                }
            });
            if position.is_multiple_of(WAKE_BATCH) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Wakes the streams of some callers without a change, which makes them check their credential.
    pub async fn wake(&self, is_selected: impl Fn(&Caller) -> bool) {
        let inboxes = Vec::from_iter(self.inboxes.lock().values().cloned());
        for batch in inboxes.chunks(WAKE_BATCH) {
            for inbox in batch.iter().filter(|inbox| is_selected(&inbox.caller)) {
                inbox.wake.notify_one();
            }
            tokio::task::yield_now().await;
        }
    }

    /// Tells every stream that it may have missed events.
    pub fn publish_gap(&self) {
        for inbox in self.inboxes.lock().values() {
            inbox.record(|changes| changes.has_gap = true);
        }
    }
}

/// A registration for some topics, which ends when it is dropped.
pub struct Interest {
    subscribers: Arc<Subscribers>,
    number: u64,
    topics: Box<[Topic]>,
}

impl Drop for Interest {
    fn drop(&mut self) {
        let mut index = self.subscribers.index.lock();
        for topic in &self.topics {
            if let Some(listeners) = index.topics.get_mut(topic) {
                listeners.remove(&self.number);
                if listeners.is_empty() {
                    index.topics.remove(topic);
                }
            }
        }
    }
}

/// Collects the [`Changes`] of one stream.
pub struct Inbox {
    /// It is random, so that agents that share a credential cannot update each other's streams.
    pub id: u128,
    pub caller: Arc<Caller>,
    owner: String,
    changes: Mutex<Changes>,
    wake: Notify,
}

impl Inbox {
    /// Waits for changes and removes them. It is safe to cancel.
    pub async fn take(&self) -> Changes {
        self.wake.notified().await;
        std::mem::take(&mut *self.changes.lock())
    }

    /// Queues an update, and returns `false` if too many are waiting.
    pub fn push(&self, update: Update) -> bool {
        self.record(|changes| {
            let has_room = changes.updates.len() < UPDATES_MAX;
            changes.updates.extend(has_room.then_some(update));
            has_room
        })
    }

    fn record<T>(&self, change: impl FnOnce(&mut Changes) -> T) -> T {
        let result = change(&mut self.changes.lock());
        self.wake.notify_one();
        result
    }
}

/// The events that a stream has not processed yet.
#[derive(Default)]
pub struct Changes {
    /// The sessions whose state may have changed.
    pub sessions: BTreeSet<SessionId>,
    /// The approval requests that changed, in order.
    pub approvals: Vec<ApprovalId>,
    pub updates: Vec<Update>,
    /// Whether events were missed, so that anything may have changed.
    pub has_gap: bool,
    /// Whether it is time to record heartbeats and to read all sessions again.
    pub is_refresh_due: bool,
}

/// A parsed `UpdateWatch` request.
pub struct Update {
    pub sequence: u64,
    pub add: Vec<SessionId>,
    pub remove: Vec<SessionId>,
    /// Counts the memory of a large update while it waits.
    pub permit: Option<Arc<Permit>>,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use futures::FutureExt as _;
    use haltgate_decision::{AgentId, ApprovalId, OrganizationId, SessionId, SessionKey, Timestamp};
    use haltgate_state_machine::Event;
    use haltgate_state_machine::row::Session;

    use super::{APPROVALS_MAX, Inbox, Subscribers, Topic};
    use crate::identity::caller::{Caller, PresentedCredential};
    use haltgate_decision::identity::Identity;

    fn open() -> (Arc<Subscribers>, Arc<Inbox>, Session) {
        let (organization, agent) = (
            OrganizationId::parse("acme").unwrap(),
            AgentId::parse("bot").unwrap(),
        );
        let identity = Identity::Agent(organization.clone(), agent.clone());
        let caller = Caller::new(identity, Ipv4Addr::LOCALHOST.into(), PresentedCredential::Absent);
        let subscribers = Arc::<Subscribers>::default();
        let inbox = subscribers.open(Arc::new(caller), "org/acme/agent/bot".to_owned());
        let mut session = Session::new(organization, agent, BTreeMap::new(), Timestamp::ZERO);
        session.key = SessionKey::parse("job-7").ok();
        (subscribers, inbox, session)
    }

    #[tokio::test]
    async fn event_wakes_only_the_streams_that_it_can_affect() {
        let (subscribers, inbox, session) = open();
        let id = SessionId::parse("ses_1").unwrap();
        let interest = subscribers.listen(&inbox, Some(id.clone()), Topic::of_session(&id, &session));
        let released = |scope: &str| Event::Released {
            scope: scope.parse().unwrap(),
            epoch: 1,
        };
        let closed = |id: &str| Event::SessionClosed {
            session: SessionId::parse(id).unwrap(),
        };
        for (event, wakes) in [
            (released("global"), true),
            (released("org/acme"), true),
            (released("org/acme/guard/research"), true),
            (released("org/acme/agent/bot"), true),
            (released("org/acme/agent/bot/run/job-7"), true),
            (released("session/ses_1"), true),
            (closed("ses_1"), true),
            (released("org/acme/agent/bot/run/job-8"), false),
            (released("org/acme/agent/bot-2"), false),
            (released("org/acme/team/data"), false),
            (released("org/globex"), false),
            (released("org/globex/guard/research"), false),
            (released("session/ses_2"), false),
            (closed("ses_2"), false),
            (Event::SessionOpened, false),
        ] {
            for topic in Topic::of_event(&event) {
                subscribers.publish(&topic, None).await;
            }
            let changed = inbox.take().now_or_never().map(|changes| changes.sessions);
            assert_eq!(changed, wakes.then(|| [id.clone()].into()), "{event:?}");
        }
        drop(interest);
        assert!(subscribers.index.lock().topics.is_empty());
    }

    #[tokio::test]
    async fn slow_subscriber_learns_of_a_gap() {
        let (subscribers, inbox, _) = open();
        let (topic, id) = (Topic::Approvals(None), ApprovalId::parse("apr_1").unwrap());
        let _interest = subscribers.listen(&inbox, None, vec![topic.clone()]);
        for (count, has_gap) in [(APPROVALS_MAX, false), (APPROVALS_MAX + 1, true)] {
            for _ in 0..count {
                subscribers.publish(&topic, Some(&id)).await;
            }
            assert_eq!(inbox.take().await.has_gap, has_gap);
        }
    }
}
