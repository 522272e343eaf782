//! Delivers state machine events to streaming RPCs.
//!
//! Events are only wake-up signals, and a slow subscriber can miss some. A stream therefore also
//! reads the state again periodically and after any gap. It ends if the node has no leader, because
//! it could then miss a halt without noticing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::Event;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, watch};
use tonic::Status;
use wire::RpcError;

use crate::auth::admission::RequestContext;
use crate::identity::caller::Caller;
use crate::state::ServerState;

/// How often an idle stream checks the leader and the caller's credential. It is also how long a
/// stream tolerates the absence of a leader.
pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// How often a stream reads the state again in case it has missed an event.
pub const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// One stream's subscription to the events that this node applies.
pub struct Subscription {
    events: broadcast::Receiver<Arc<Vec<Event>>>,
    draining: watch::Receiver<bool>,
    liveness: StreamLiveness,
    /// The time when `next` last returned.
    last_wakeup: Instant,
}

/// Decides whether a long-lived stream may continue.
pub struct StreamLiveness {
    state: Arc<ServerState>,
    caller: Arc<Caller>,
    /// The time since which this node has known no leader.
    leaderless_since: Option<Instant>,
}

impl StreamLiveness {
    pub fn new(state: &Arc<ServerState>, caller: &Arc<Caller>) -> Self {
        Self {
            state: Arc::clone(state),
            caller: Arc::clone(caller),
            leaderless_since: None,
        }
    }

    /// Fails if the node has had no leader for too long, or if the caller's credential is no longer
    /// valid.
    pub fn check(&mut self) -> Result<(), Status> {
        if self.state.node.status().leader.is_some() {
            self.leaderless_since = None;
        } else if self.leaderless_since.get_or_insert_with(Instant::now).elapsed() >= LIVENESS_INTERVAL {
            let reason = "this node has no leader and could miss halts; reconnect to another node";
            return Err(RpcError::unavailable(reason).to_status());
        }
        let authenticated = self.state.admission.authenticate(&self.caller);
        authenticated.map_err(|failure| self.state.cluster.status(failure))?;
        Ok(())
    }
}

impl Subscription {
    /// Subscribes to all events from now on.
    pub fn new(state: &Arc<ServerState>, ctx: &RequestContext) -> Self {
        Self {
            events: state.node.reader().watched_events(),
            draining: state.health.draining.clone(),
            liveness: StreamLiveness::new(state, &ctx.caller),
            last_wakeup: Instant::now(),
        }
    }

    /// Waits for the next batch of events. An empty batch means that events may have been missed,
    /// so the stream must read the state again.
    ///
    /// # Errors
    /// Returns the stream's final status if the node is stopping, the client has disconnected or
    /// the liveness check fails.
    pub async fn next<T>(&mut self, sender: &mpsc::Sender<T>) -> Result<Arc<Vec<Event>>, Status> {
        let stopping = || RpcError::unavailable("this node is stopping; reconnect to another node");
        loop {
            let batch = tokio::select! {
                received = self.events.recv() => match received {
                    Ok(events) => Some(events),
                    Err(RecvError::Lagged(_)) => Some(Arc::default()),
                    Err(RecvError::Closed) => return Err(stopping().into()),
                },
                () = tokio::time::sleep(LIVENESS_INTERVAL) => None,
                _ = self.draining.wait_for(|draining| *draining) => return Err(stopping().into()),
                () = sender.closed() => return Err(Status::cancelled("the client disconnected")),
            };
            self.liveness.check()?;
            if batch.is_some() || self.last_wakeup.elapsed() >= RESYNC_INTERVAL {
                self.last_wakeup = Instant::now();
                return Ok(batch.unwrap_or_default());
            }
        }
    }
}
