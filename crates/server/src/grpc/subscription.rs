//! Delivers state machine events to streaming RPCs.
//!
//! One task, [`dispatch`], receives all events and wakes the streams that each one concerns. It also
//! ends all streams if the node has no leader, because they could then miss a halt without noticing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use haltgate_decision::{OrganizationId, SessionId};
use haltgate_protocol::RpcError;
use haltgate_state_machine::row::{Approval, Session};
use haltgate_state_machine::{Event, query};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::identity::caller::Caller;
use crate::state::ServerState;
use crate::state::subscribers::{Changes, Inbox, Interest, Topic};

/// How often an idle stream checks the caller's credential. It is also how long a stream tolerates
/// the absence of a leader.
pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// The number of idle subscriptions that check their credential in each `LIVENESS_INTERVAL`. If there
/// are more, each checks less often. That is safe, because every delivery has its own check.
const IDLE_CHECKS_MAX: usize = 16;
/// How often a stream reads its sessions again and records their heartbeats. A session becomes stale
/// after 90 seconds without one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const REVOCATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the task that passes the events that this node applies to its subscriptions.
pub fn dispatch(state: Arc<ServerState>) -> impl Future<Output = ()> {
    let mut events = state.node.reader().watched_events();
    async move {
        let forward = async {
            loop {
                match events.recv().await {
                    Ok(batch) if !batch.is_empty() => {
                        for event in batch.iter() {
                            publish(&state, event).await;
                        }
                    }
                    // An empty batch means that a snapshot was installed.
                    Ok(_) | Err(RecvError::Lagged(_)) => state.subscribers.publish_gap(),
                    Err(RecvError::Closed) => return,
                }
            }
        };
        tokio::join!(forward, watch_leader(&state), watch_revocations(&state));
    }
}

async fn publish(state: &ServerState, event: &Event) {
    let subscribers = &state.subscribers;
    for topic in Topic::of_event(event) {
        subscribers.publish(&topic, None).await;
    }
    let Event::Approval { id, .. } = event else {
        return;
    };
    let organization = match state.node.reader().row::<Approval>(id) {
        Ok(Some(approval)) => approval.organization,
        Ok(None) => return,
        Err(_) => return subscribers.publish_gap(),
    };
    for topic in [Some(organization), None].map(Topic::Approvals) {
        subscribers.publish(&topic, Some(id)).await;
    }
}

/// Makes all streams fail their liveness check while the node has had no leader for too long.
async fn watch_leader(state: &ServerState) {
    let mut lost_at = None;
    loop {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        let has_leader = state.node.status().leader.is_some();
        lost_at = (!has_leader).then(|| lost_at.unwrap_or_else(Instant::now));
        let is_leaderless = lost_at.is_some_and(|at: Instant| at.elapsed() >= LIVENESS_INTERVAL);
        state
            .subscribers
            .is_leaderless
            .store(is_leaderless, Ordering::Release);
        if is_leaderless {
            state.subscribers.publish_gap();
        }
    }
}

/// Makes idle streams check their credential as soon as the revocation list or an issuer changes.
async fn watch_revocations(state: &ServerState) {
    let (mut last_epoch, mut last_revoked, mut last_issuers) = (None, BTreeSet::new(), Vec::new());
    loop {
        tokio::time::sleep(REVOCATION_POLL_INTERVAL).await;
        let epoch = Some(state.node.progress().halt_epoch);
        if epoch == last_epoch {
            continue;
        }
        let read = state
            .cluster
            .read_local(|view| Ok((query::revocation_keys(view)?, query::issuers(view)?)));
        let Ok((revoked, issuers)) = read else { continue };
        // A halt wakes no stream here, and a tenant's revocation wakes none of another tenant.
        let mut organizations = BTreeSet::new();
        for key in revoked.difference(&last_revoked) {
            organizations.insert(organization_of(key));
        }
        let affects_all = issuers != last_issuers || organizations.contains(&None);
        if affects_all || !organizations.is_empty() {
            let is_affected = |caller: &Caller| {
                affects_all
                    || caller
                        .revocation_keys
                        .iter()
                        .any(|key| organizations.contains(&organization_of(key)))
            };
            state.subscribers.wake(is_affected).await;
        }
        (last_epoch, last_revoked, last_issuers) = (epoch, revoked, issuers);
    }
}

fn organization_of(revocation_key: &str) -> Option<String> {
    let (organization, _) = revocation_key.strip_prefix("org/")?.split_once('/')?;
    Some(organization.to_owned())
}

/// One stream's subscription to the events that this node applies.
pub struct Subscription {
    inbox: Arc<Inbox>,
    draining: watch::Receiver<bool>,
    liveness: StreamLiveness,
    refresh_at: Instant,
}

impl Subscription {
    /// Creates a subscription that does not listen to any events yet.
    pub fn new(state: &Arc<ServerState>, ctx: &RequestContext) -> Self {
        let inbox = state
            .subscribers
            .open(Arc::clone(&ctx.caller), ctx.principal().name);
        // Streams that open together, such as after a failover, must not refresh together.
        let [random, ..] = inbox.id.to_le_bytes();
        Self {
            inbox,
            draining: state.health.draining.clone(),
            liveness: StreamLiveness::new(state, &ctx.caller),
            refresh_at: Instant::now() + REFRESH_INTERVAL / 256 * (u32::from(random) + 1),
        }
    }

    pub fn id(&self) -> u128 {
        self.inbox.id
    }

    /// Listens to the events that can affect a session. Read its state afterward, so that no change
    /// is missed.
    pub fn listen_to_session(&self, id: &SessionId, session: &Session) -> Interest {
        let subscribers = &self.liveness.state.subscribers;
        subscribers.listen(&self.inbox, Some(id.clone()), Topic::of_session(id, session))
    }

    /// Listens to the approval requests of one organization, or of all.
    pub fn listen_to_approvals(&self, organization: Option<OrganizationId>) -> Interest {
        let subscribers = &self.liveness.state.subscribers;
        subscribers.listen(&self.inbox, None, vec![Topic::Approvals(organization)])
    }

    /// Waits for the next changes.
    ///
    /// # Errors
    /// Returns the stream's final status if the node is stopping, the client has disconnected or
    /// the liveness check fails.
    pub async fn next<T>(&mut self, sender: &mpsc::Sender<T>) -> Result<Changes, Status> {
        loop {
            let rounds = self.liveness.state.subscribers.count().div_ceil(IDLE_CHECKS_MAX);
            let until_check = LIVENESS_INTERVAL.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX));
            let until_refresh = self.refresh_at.saturating_duration_since(Instant::now());
            let mut changes = tokio::select! {
                changes = self.inbox.take() => Some(changes),
                () = tokio::time::sleep(until_check.min(until_refresh)) => None,
                _ = self.draining.wait_for(|draining| *draining) => return Err(stopping().into()),
                () = sender.closed() => return Err(Status::cancelled("the client disconnected")),
            };
            self.liveness.check()?;
            if Instant::now() >= self.refresh_at {
                self.refresh_at = Instant::now() + REFRESH_INTERVAL;
                changes.get_or_insert_default().is_refresh_due = true;
            }
            if let Some(changes) = changes {
                return Ok(changes);
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.liveness.state.subscribers.close(&self.inbox);
    }
}

/// Decides whether a long-lived stream may continue.
pub struct StreamLiveness {
    state: Arc<ServerState>,
    caller: Arc<Caller>,
}

impl StreamLiveness {
    pub fn new(state: &Arc<ServerState>, caller: &Arc<Caller>) -> Self {
        Self {
            state: Arc::clone(state),
            caller: Arc::clone(caller),
        }
    }

    /// Fails if the node has had no leader for too long, or if the caller's credential is no longer
    /// valid.
    pub fn check(&self) -> Result<(), Status> {
        // A leader may have been elected since the flag was set.
        let was_leaderless = self.state.subscribers.is_leaderless.load(Ordering::Acquire);
        if was_leaderless && self.state.node.status().leader.is_none() {
            let reason = "this node has no leader and could miss halts; reconnect to another node";
            return Err(RpcError::unavailable(reason).to_status());
        }
        let authenticated = self.state.admission.authenticate(&self.caller);
        authenticated.map_err(|failure| self.state.cluster.status(failure))?;
        Ok(())
    }
}

/// Returns the error that ends a stream when the node shuts down.
pub fn stopping() -> RpcError {
    RpcError::unavailable("this node is stopping; reconnect to another node")
}
