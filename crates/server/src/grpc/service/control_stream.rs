//! `WatchControl` and `UpdateWatch`, which tell agents when their running tools must stop.
//!
//! A client has one stream for all of its sessions. When an event concerns one of them, the stream
//! reads that session's state, and sends the differences from the state that it last sent.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use haltgate_conversions::agent::session_id;
use haltgate_conversions::session_not_found;
use haltgate_decision::SessionId;
use haltgate_limits::Permit;
use haltgate_pipeline::control::SessionControlState;
use haltgate_protocol::agent::WATCHED_SESSIONS_MAX;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{Code, RpcError, ValidationError};
use haltgate_state_machine::row::{Fault, Read as _, Session};
use haltgate_store::StateView;
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::grpc::service::{ResponseStream, Sender, send, spawn_stream};
use crate::grpc::subscription::Subscription;
use crate::identity::caller::Caller;
use crate::state::ServerState;
use crate::state::cluster_access::{log_index, storage_error};
use crate::state::subscribers::{Interest, Update};

/// This many sessions count as one more stream in the caller's share, which bounds their memory.
const SESSIONS_PER_PERMIT: usize = 100;
/// The number of sessions that a stream reads before it lets other tasks run.
const READ_BATCH: usize = 16;
/// How long an update waits for this node to catch up with the leader. Events wait meanwhile.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

type Message = proto::WatchControlResponse;

/// Streams the halts, pauses, circuit breaker trips and approval changes that affect a set of
/// sessions.
pub async fn watch_control(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WatchControlRequest,
) -> Result<ResponseStream<Message>, RpcError> {
    let ids = parse_sessions("session_ids", &message.session_ids)?;
    if ids.is_empty() {
        return Err(ValidationError::new("session_ids", "must contain at least one ID").into());
    }
    state.cluster.read(ctx, |_| Ok(())).await?;
    let mut stream = ControlStream {
        state: Arc::clone(state),
        ctx: ctx.clone().completed(),
        subscription: Subscription::new(state, ctx),
        sessions: HashMap::new(),
        permits: Vec::new(),
        sequence: 0,
    };
    match stream.add(&ids).await? {
        Some(rejection) if stream.sessions.is_empty() => Err(rejection),
        Some(_) | None => Ok(spawn_stream(|sender| stream.run(ids, sender))),
    }
}

/// Passes an update to the node that serves its stream.
pub async fn update_watch(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::UpdateWatchRequest,
) -> Result<proto::UpdateWatchResponse, RpcError> {
    parse_update(&message)?;
    let relay = state.node.watch_relay();
    if let Some((node, _)) = parse_stream_id(&message.stream_id)
        && relay.send(node, ctx.principal().name, &message).await
    {
        return Ok(proto::UpdateWatchResponse {});
    }
    let reason = "the event stream has ended or cannot be updated; open a new one";
    Err(RpcError::new(Code::NotFound, reason))
}

/// Makes this node accept the updates of its streams, from whichever node received them.
pub fn serve_updates(state: &Arc<ServerState>) {
    // The state owns the node, so a strong reference would form a cycle.
    let weak = Arc::downgrade(state);
    let accept = move |owner: &str, message: &proto::UpdateWatchRequest| {
        let state = weak.upgrade()?;
        let (_, id) = parse_stream_id(&message.stream_id)?;
        let inbox = state.subscribers.find(id, owner)?;
        let mut update = parse_update(message).ok()?;
        let permits = (update.add.len() + update.remove.len()) / SESSIONS_PER_PERMIT;
        if permits > 0 {
            update.permit = Some(acquire(&state, &inbox.caller, permits).ok()?);
        }
        inbox.push(update).then_some(())
    };
    let relay = state.node.watch_relay();
    relay.serve(move |owner, message| accept(owner, message).is_some());
}

struct ControlStream {
    state: Arc<ServerState>,
    /// The request that opened the stream. Its caller must own every session.
    ctx: RequestContext,
    subscription: Subscription,
    sessions: HashMap<SessionId, Watched>,
    /// One permit for every `SESSIONS_PER_PERMIT` sessions.
    permits: Vec<Arc<Permit>>,
    /// The number of the latest update.
    sequence: u64,
}

struct Watched {
    /// The state that the client last received.
    sent: SessionControlState,
    _interest: Interest,
}

/// What a stream sends about a session.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    Changes,
    /// The changes, and RESUME if nothing stops the session.
    Added,
}

impl ControlStream {
    async fn run(mut self, initial: Vec<SessionId>, sender: Sender<Message>) -> Result<(), Status> {
        // READY must not claim a later position than any of the states that precede it.
        let progress = self.state.node.progress();
        self.report(initial, Report::Changes, &sender).await?;
        let ready = Message {
            kind: proto::ControlKind::Ready.into(),
            stream_id: format!("{:x}-{:x}", self.state.node.raft_id(), self.subscription.id()),
            halt_epoch: progress.halt_epoch,
            log_index: progress.applied_index,
            ..Message::default()
        };
        send(&sender, ready).await?;
        loop {
            self.permits.truncate(self.sessions.len() / SESSIONS_PER_PERMIT);
            let mut changes = self.subscription.next(&sender).await?;
            if changes.is_refresh_due {
                for id in self.sessions.keys() {
                    self.state.node.record_heartbeat(id.clone());
                }
            }
            changes.sessions.retain(|id| self.sessions.contains_key(id));
            let changed = match changes.has_gap || changes.is_refresh_due {
                true => Vec::from_iter(self.sessions.keys().cloned()),
                false => Vec::from_iter(changes.sessions),
            };
            self.report(changed, Report::Changes, &sender).await?;
            if !changes.updates.is_empty() {
                // The future is large, and most streams never need it.
                Box::pin(self.update(changes.updates, &sender)).await?;
            }
        }
    }

    async fn update(&mut self, updates: Vec<Update>, sender: &Sender<Message>) -> Result<(), Status> {
        // A session that was just opened through another node may not be applied here yet.
        let ctx = self.ctx.clone().with_timeout(UPDATE_TIMEOUT);
        self.state.cluster.read(&ctx, |_| Ok(())).await?;
        for update in updates {
            if update.sequence <= self.sequence {
                continue;
            }
            self.sequence = update.sequence;
            for id in &update.remove {
                self.sessions.remove(id);
            }
            self.add(&update.add).await?;
            drop(update.permit);
            self.report(update.add, Report::Added, sender).await?;
        }
        Ok(())
    }

    /// Starts to watch those of the sessions that the caller may use, and returns the error for one
    /// of the others. A deleted session thus cannot keep a client from watching the rest.
    async fn add(&mut self, ids: &[SessionId]) -> Result<Option<RpcError>, RpcError> {
        while self.permits.len() < (self.sessions.len() + ids.len()) / SESSIONS_PER_PERMIT {
            self.permits.push(acquire(&self.state, &self.ctx.caller, 1)?);
        }
        let mut rejection = None;
        for batch in ids.chunks(READ_BATCH) {
            for id in batch {
                let session = self.state.node.reader().row::<Session>(id);
                let session = session.map_err(storage_error)?;
                rejection = self.watch(id, session).err().or(rejection);
            }
            yield_if_full(batch).await;
        }
        Ok(rejection)
    }

    fn watch(&mut self, id: &SessionId, session: Option<Session>) -> Result<(), RpcError> {
        let session = session.ok_or_else(session_not_found)?;
        self.state.admission.check_may_act_on(&self.ctx, id, &session)?;
        let watched = Watched {
            sent: SessionControlState::default(),
            _interest: self.subscription.listen_to_session(id, &session),
        };
        self.sessions.insert(id.clone(), watched);
        self.state.node.record_heartbeat(id.clone());
        Ok(())
    }

    /// Sends the state of sessions. A session that is not watched is reported as ended.
    async fn report(
        &mut self,
        ids: Vec<SessionId>,
        report: Report,
        sender: &Sender<Message>,
    ) -> Result<(), Status> {
        let state = Arc::clone(&self.state);
        for batch in ids.chunks(READ_BATCH) {
            let messages = state.cluster.read_local(|view| self.read(view, batch, report))?;
            for message in messages {
                send(sender, message).await?;
            }
            yield_if_full(batch).await;
        }
        Ok(())
    }

    /// Returns the messages that bring the client up to date, and forgets the ended sessions.
    fn read(
        &mut self,
        view: &StateView<'_>,
        ids: &[SessionId],
        report: Report,
    ) -> Result<Vec<Message>, Fault> {
        let halt_epoch = view.cluster()?.map_or(0, |cluster| cluster.halt_epoch);
        let mut messages = Vec::new();
        for id in ids {
            let (sent, current) = match self.sessions.get_mut(id) {
                Some(Watched { sent, .. }) => {
                    let current = SessionControlState::load(view, id, sent)?;
                    (std::mem::replace(sent, current.clone()), current)
                }
                None => (SessionControlState::default(), SessionControlState::ended()),
            };
            let mut changes = sent.changes(&current);
            if report == Report::Added && !current.is_stopped() {
                changes.push(Message {
                    kind: proto::ControlKind::Resume.into(),
                    ..Message::default()
                });
            }
            messages.extend(changes.into_iter().map(|change| Message {
                session_id: id.as_str().to_owned(),
                halt_epoch,
                log_index: log_index(view),
                ..change
            }));
            if current.has_ended() {
                self.sessions.remove(id);
            }
        }
        Ok(messages)
    }
}

async fn yield_if_full(batch: &[SessionId]) {
    if batch.len() == READ_BATCH {
        tokio::task::yield_now().await;
    }
}

fn acquire(state: &ServerState, caller: &Caller, streams: usize) -> Result<Arc<Permit>, RpcError> {
    state.admission.acquire(&state.admission.streams, caller, streams)
}

fn parse_update(message: &proto::UpdateWatchRequest) -> Result<Update, ValidationError> {
    if message.sequence == 0 {
        return Err(ValidationError::new("sequence", "must be at least 1"));
    }
    Ok(Update {
        sequence: message.sequence,
        add: parse_sessions("add", &message.add)?,
        remove: parse_sessions("remove", &message.remove)?,
        permit: None,
    })
}

/// Parses a list of sessions, and removes duplicates.
fn parse_sessions(field: &'static str, ids: &[String]) -> Result<Vec<SessionId>, ValidationError> {
    if ids.len() > WATCHED_SESSIONS_MAX {
        let reason = format!("must contain at most {WATCHED_SESSIONS_MAX} IDs");
        return Err(ValidationError::new(field, reason));
    }
    let ids: Result<BTreeSet<_>, _> = ids.iter().map(|id| session_id(id)).collect();
    ids.map(Vec::from_iter)
}

/// Splits a stream's ID into the Raft ID of its node and the ID of its inbox.
fn parse_stream_id(id: &str) -> Option<(u64, u128)> {
    let (node, inbox) = id.split_once('-')?;
    u64::from_str_radix(node, 16)
        .ok()
        .zip(u128::from_str_radix(inbox, 16).ok())
}
