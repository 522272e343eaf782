//! Following what this node applies: streams wake on events, and look for themselves where they may have missed some.

use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::Event;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, watch};
use tonic::Status;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::identity::caller::Caller;
use crate::state::ServerState;

/// Messages that wait for a slow reader.
pub const SEND_BUFFER_MAX: usize = 64;
/// How often a stream makes sure that it is still told, and may be.
pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// How often whoever follows looks for himself, should he have missed something.
pub const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// One stream's view of what happens.
pub struct Subscription {
    events: broadcast::Receiver<Arc<Vec<Event>>>,
    draining: watch::Receiver<bool>,
    leave: StreamLiveness,
    /// When it was given something last.
    looked: Instant,
}

/// Whether a stream may go on.
pub struct StreamLiveness {
    state: Arc<ServerState>,
    caller: Arc<Caller>,
    /// Since when no leader is known here: what is stopped meanwhile nobody hears of.
    cut_off: Option<Instant>,
}

impl StreamLiveness {
    pub fn new(state: &Arc<ServerState>, caller: &Arc<Caller>) -> Self {
        Self {
            state: Arc::clone(state),
            caller: Arc::clone(caller),
            cut_off: None,
        }
    }

    /// Refuses to go on where this node hears nothing, or the caller no longer counts.
    pub fn check(&mut self) -> Result<(), Status> {
        if self.state.node.status().leader.is_some() {
            self.cut_off = None;
        } else if self.cut_off.get_or_insert_with(Instant::now).elapsed() >= LIVENESS_INTERVAL {
            let reason = "this node hears of no leader, nor of what is stopped meanwhile: follow another";
            return Err(RpcError::new(Code::DaemonUnavailable, reason).to_status());
        }
        let counts = self.state.admission.authenticate(&self.caller);
        counts.map_err(|failure| self.state.status(failure))?;
        Ok(())
    }
}

impl Subscription {
    /// From now on, for as long as the caller counts.
    pub fn new(state: &Arc<ServerState>, ctx: &RequestContext) -> Self {
        Self {
            events: state.node.reader().followed(),
            draining: state.draining.clone(),
            leave: StreamLiveness::new(state, &ctx.caller),
            looked: Instant::now(),
        }
    }

    /// What happened next; nothing, where the state has to be looked at again. The status with which the stream
    /// ends, where the node stops, the reader is gone, or its certificate no longer counts.
    pub async fn next<T>(&mut self, to: &mpsc::Sender<T>) -> Result<Option<Arc<Vec<Event>>>, Status> {
        loop {
            let happened = self.happened(to).await?;
            self.leave.check()?;
            if happened.is_some() || self.looked.elapsed() >= RESYNC_INTERVAL {
                self.looked = Instant::now();
                return Ok(happened.flatten());
            }
        }
    }

    /// None where nothing happened for a while.
    async fn happened<T>(&mut self, to: &mpsc::Sender<T>) -> Result<Option<Option<Arc<Vec<Event>>>>, Status> {
        let stopping =
            || RpcError::new(Code::DaemonUnavailable, "this node is stopping: follow another").to_status();
        tokio::select! {
            events = self.events.recv() => match events {
                Ok(events) if events.is_empty() => Ok(Some(None)),
                Ok(events) => Ok(Some(Some(events))),
                Err(RecvError::Lagged(_)) => Ok(Some(None)),
                Err(RecvError::Closed) => Err(stopping()),
            },
            () = tokio::time::sleep(LIVENESS_INTERVAL) => Ok(None),
            _ = self.draining.wait_for(|draining| *draining) => Err(stopping()),
            () = to.closed() => Err(Status::cancelled("the reader is gone")),
        }
    }
}
