//! Delivers state machine events to streaming RPCs.
//!
//! A slow subscriber can miss events. Most streams use events only as wake-up signals, and read the
//! state again periodically and after any gap. A stream that forwards each event ends with an error
//! after a gap. Every stream ends if the node has no leader, because it could then miss a halt
//! without noticing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_state_machine::Event;
use haltgate_wire::RpcError;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, watch};
use tonic::Status;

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
    on_gap: OnGap,
}

/// The action to take if a subscriber is so slow that it misses events.
#[derive(Clone, Copy)]
enum OnGap {
    /// The stream receives an empty batch, and reads the state again.
    Resync,
    /// The stream ends with an error.
    Fail,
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
            on_gap: OnGap::Resync,
        }
    }

    /// Subscribes for a stream that forwards each event. Such a stream cannot recover the events of
    /// a gap from the state, so it ends instead, and its client knows that it must start over.
    pub fn without_gaps(state: &Arc<ServerState>, ctx: &RequestContext) -> Self {
        Self {
            on_gap: OnGap::Fail,
            ..Self::new(state, ctx)
        }
    }

    /// Waits for the next batch of events. An empty batch means that events may have been missed,
    /// so the stream must read the state again.
    ///
    /// # Errors
    /// Returns the stream's final status if the node is stopping, the client has disconnected or
    /// the liveness check fails.
    pub async fn next<T>(&mut self, sender: &mpsc::Sender<T>) -> Result<Arc<Vec<Event>>, Status> {
        loop {
            let batch = tokio::select! {
                received = receive(&mut self.events, self.on_gap) => Some(received?),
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

async fn receive(
    events: &mut broadcast::Receiver<Arc<Vec<Event>>>,
    on_gap: OnGap,
) -> Result<Arc<Vec<Event>>, RpcError> {
    match (events.recv().await, on_gap) {
        (Ok(events), _) => Ok(events),
        (Err(RecvError::Lagged(_)), OnGap::Resync) => Ok(Arc::default()),
        (Err(RecvError::Lagged(_)), OnGap::Fail) => Err(RpcError::unavailable(
            "this stream missed changes because it was read too slowly; open it again to get the current state",
        )),
        (Err(RecvError::Closed), _) => Err(stopping()),
    }
}

/// Returns the error that ends a stream when the node shuts down.
pub fn stopping() -> RpcError {
    RpcError::unavailable("this node is stopping; reconnect to another node")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use haltgate_state_machine::Event;
    use haltgate_wire::Code;
    use tokio::sync::broadcast;

    use super::{OnGap, receive};

    #[tokio::test]
    async fn slow_subscriber_always_learns_of_a_gap() {
        let sender = broadcast::Sender::new(1);
        let (mut resyncing, mut failing) = (sender.subscribe(), sender.subscribe());
        for _ in 0..2 {
            sender.send(Arc::new(vec![Event::SessionOpened])).unwrap();
        }
        assert!(receive(&mut resyncing, OnGap::Resync).await.unwrap().is_empty());
        let failure = receive(&mut failing, OnGap::Fail).await.unwrap_err();
        assert_eq!(failure.code, Code::DaemonUnavailable);
    }
}
