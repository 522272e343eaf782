//! `WaitApproval` and `WatchControl`: what agents are told without asking again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use decision::{AgentId, ApprovalId, HaltScope, OrganizationId, Reason, SessionId};
use machine::query;
use machine::row::ApprovalStatus;
use machine::row::{Fault, Read as _, Rows, Session, SessionStatus};
use machine::{Event, Scope};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::admin::approval;
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError, ValidationError};

use crate::auth::admission::RequestContext;
use crate::grpc::service::{Streamed, approvals};
use crate::grpc::subscription::{RESYNC_INTERVAL, Subscription, SEND_BUFFER_MAX};
use crate::limits::fair_scheduler;
use crate::state::{ServerState, log_index};

/// Sessions that one stream follows.
const SESSIONS_MAX: usize = 100;
/// How often an open stream counts as a sign of life of its sessions, of the 90 s that a session may be silent.
const ALIVE: Duration = Duration::from_secs(15);

type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Follows one approval until the agent can act on it.
pub async fn wait_approval(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WaitApprovalRequest,
) -> Result<Streamed<proto::WaitApprovalResponse>, RpcError> {
    let id = approval::approval_id(&message.approval_id)?;
    let session = match message.session_id.as_str() {
        "" => None,
        named => Some(wire::agent::session_id(named)?),
    };
    let follow = Subscription::new(state, ctx);
    if let Some(session) = &session {
        state.check_session_owner(ctx, session).await?;
    }
    let found = state.read(ctx, |view| view.approval(&id)).await?;
    // Of what is another's nobody learns whether it is there.
    let found = found.filter(|found| match &session {
        Some(session) => found.session == *session,
        None => ctx.principal().speaks_for(&found.organization, &found.agent),
    });
    let found =
        found.ok_or_else(|| RpcError::new(Code::NotFound, format!("no approval {id} of this caller")))?;
    let session = found.session.clone();
    let agent = (found.organization, found.agent);
    let (sender, receiver) = mpsc::channel(SEND_BUFFER_MAX);
    fair_scheduler::spawn(tell_approval(
        Arc::clone(state),
        session,
        agent,
        id,
        follow,
        sender,
    ));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

async fn tell_approval(
    state: Arc<ServerState>,
    session: SessionId,
    agent: (OrganizationId, AgentId),
    id: ApprovalId,
    mut follow: Subscription,
    sender: Sender<proto::WaitApprovalResponse>,
) {
    let agents = BTreeSet::from([agent]);
    let mut told = None;
    let mut alive = KeepAliveGuard::default();
    loop {
        alive.tell(&state, [&session]);
        let found = state.read_local(|view| Ok((query::awaited(view, &id)?, log_index(view))));
        let now = match found {
            Ok((Some(row), index)) => {
                let arguments = approvals::load_params(&state, &id, &row).await;
                Ok(approval::waited(&id, &row, arguments, index))
            }
            // Kept for an hour after it is over: an agent that comes later asks PreExec.
            Ok((None, _)) => Err(RpcError::new(Code::NotFound, format!("no approval {id}")).to_status()),
            Err(failure) => Err(failure.to_status()),
        };
        let ends = match &now {
            Ok(now) => !matches!(
                now.status(),
                proto::ApprovalStatus::Pending
                    | proto::ApprovalStatus::Deferred
                    | proto::ApprovalStatus::Escalated
            ),
            Err(_) => true,
        };
        let status = now.as_ref().map(|now| now.status).ok();
        let gone = (ends || status != told) && sender.send(now).await.is_err();
        if gone || ends {
            return;
        }
        told = status;
        let concerns = |event: &Event| match event {
            Event::Approval { id: changed, .. } => *changed == id,
            // Its question may have been about what was lifted.
            Event::Released { scope, .. } => touches(scope, std::slice::from_ref(&session), &agents),
            _ => false,
        };
        if let Err(end) = wait(&mut follow, &sender, concerns).await {
            let _ = sender.send(Err(end)).await;
            return;
        }
    }
}

/// Follows what stops some sessions.
pub async fn watch_control(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WatchControlRequest,
) -> Result<Streamed<proto::WatchControlResponse>, RpcError> {
    if message.session_ids.is_empty() || message.session_ids.len() > SESSIONS_MAX {
        return Err(ValidationError::new("session_ids", format!("must be 1 to {SESSIONS_MAX}")).into());
    }
    let ids = message
        .session_ids
        .iter()
        .map(|id| wire::agent::session_id(id))
        .collect::<Result<BTreeSet<_>, _>>()?;
    let ids = Vec::from_iter(ids);
    let follow = Subscription::new(state, ctx);
    let sessions = state
        .read(ctx, |view| {
            ids.iter()
                .map(|id| view.session(id))
                .collect::<Result<Vec<_>, Fault>>()
        })
        .await?;
    let mut agents = BTreeSet::new();
    for (id, session) in ids.iter().zip(sessions) {
        let session = session.ok_or(machine::Refusal::SessionNotFound)?;
        state.admission.check_may_act_on(ctx, id, &session)?;
        agents.insert((session.organization, session.agent));
    }
    let (sender, receiver) = mpsc::channel(SEND_BUFFER_MAX);
    fair_scheduler::spawn(tell_control(Arc::clone(state), ids, agents, follow, sender));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

async fn tell_control(
    state: Arc<ServerState>,
    ids: Vec<SessionId>,
    agents: BTreeSet<(OrganizationId, AgentId)>,
    mut follow: Subscription,
    sender: Sender<proto::WatchControlResponse>,
) {
    let mut told: Vec<LastSentState> = ids.iter().map(|_| LastSentState::default()).collect();
    let mut alive = KeepAliveGuard::default();
    let mut is_open = false;
    loop {
        alive.tell(&state, &ids);
        let looked = state.read_local(|view| {
            let at = (
                view.cluster()?.map_or(0, |cluster| cluster.halt_epoch),
                log_index(view),
            );
            let now = ids
                .iter()
                .zip(&told)
                .map(|(id, told)| LastSentState::of(view, id, told))
                .collect::<Result<Vec<_>, Fault>>()?;
            Ok((now, at))
        });
        let (now, (halt_epoch, log_index)) = match looked {
            Ok(looked) => looked,
            Err(failure) => {
                let _ = sender.send(Err(failure.to_status())).await;
                return;
            }
        };
        let mut news = news(&ids, &told, &now);
        if !is_open {
            is_open = true;
            news.push(proto::WatchControlResponse {
                kind: proto::ControlKind::Ready.into(),
                ..Default::default()
            });
        }
        for change in news {
            let change = proto::WatchControlResponse {
                halt_epoch,
                log_index,
                ..change
            };
            if sender.send(Ok(change)).await.is_err() {
                return;
            }
        }
        told = now;
        let concerns = |event: &Event| match event {
            Event::Engaged { scope, .. } | Event::Released { scope, .. } => touches(scope, &ids, &agents),
            Event::GuardsMoved => true,
            Event::Tripped { session }
            | Event::CircuitReset { session }
            | Event::SessionClosed { session }
            | Event::Approval { session, .. } => ids.contains(session),
            Event::Settled { .. } | Event::HoldExpired | Event::SessionOpened => false,
        };
        if let Err(end) = wait(&mut follow, &sender, concerns).await {
            let _ = sender.send(Err(end)).await;
            return;
        }
    }
}

/// Whether a halt may stop any of these sessions. Thousands follow, and each one that wakes reads its sessions.
fn touches(scope: &Scope, ids: &[SessionId], agents: &BTreeSet<(OrganizationId, AgentId)>) -> bool {
    match scope {
        Scope::Global => true,
        Scope::Organization(of) | Scope::Guard(of, _) => agents.iter().any(|(own, _)| own == of),
        Scope::Agent(of, agent) => agents.contains(&(of.clone(), agent.clone())),
        Scope::Session(id) => ids.contains(id),
    }
}

/// What changed of each session.
fn news(
    ids: &[SessionId],
    told: &[LastSentState],
    now: &[LastSentState],
) -> Vec<proto::WatchControlResponse> {
    let standings = ids.iter().zip(told).zip(now);
    let changes = standings.flat_map(|((id, before), after)| {
        let of = move |change| proto::WatchControlResponse {
            session_id: id.as_str().to_owned(),
            ..change
        };
        before.changes(after).into_iter().map(of)
    });
    changes.collect()
}

/// Waits for an event that concerns the stream, or until it has to look for itself.
async fn wait<T>(
    follow: &mut Subscription,
    sender: &Sender<T>,
    concerns: impl Fn(&Event) -> bool,
) -> Result<(), Status> {
    let since = Instant::now();
    loop {
        match follow.next(sender).await? {
            Some(events) if since.elapsed() < RESYNC_INTERVAL && !events.iter().any(&concerns) => {}
            Some(_) | None => return Ok(()),
        }
    }
}

/// An open stream is a sign of life.
#[derive(Default)]
struct KeepAliveGuard(Option<Instant>);

impl KeepAliveGuard {
    fn tell<'s>(&mut self, state: &ServerState, sessions: impl IntoIterator<Item = &'s SessionId>) {
        if self.0.is_some_and(|last| last.elapsed() < ALIVE) {
            return;
        }
        self.0 = Some(Instant::now());
        for session in sessions {
            state.node.record_heartbeat(session.clone());
        }
    }
}

/// What was told of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LastSentState {
    /// The scope that stops it, whether it halts or pauses, and what the operator wrote.
    stop: Option<(HaltScope, bool, String)>,
    /// It is over for good, or until its circuit is reset.
    abort: Option<Reason>,
    /// Of approvals that were open at some look.
    approvals: BTreeMap<ApprovalId, ApprovalStatus>,
}

impl LastSentState {
    fn of<R: Rows>(rows: &R, id: &SessionId, told: &Self) -> Result<Self, Fault> {
        let Some(session) = rows.session(id)? else {
            return Ok(Self {
                abort: Some(Reason::SessionTerminated),
                ..Self::default()
            });
        };
        Ok(Self {
            stop: query::halted(rows, id, &session)?
                .map(|(kind, halt)| (kind, halt.mode == machine::row::HaltMode::Halt, halt.reason)),
            abort: match (session.status, &session.trip) {
                (SessionStatus::Terminated, _) => Some(Reason::SessionTerminated),
                (_, Some(_)) => Some(Reason::CircuitOpen),
                (SessionStatus::Active | SessionStatus::Paused | SessionStatus::Stale, None) => None,
            },
            approvals: approvals(rows, &session, told)?,
        })
    }

    /// What has to be told, so that the agent knows how it stands now.
    fn changes(&self, now: &Self) -> Vec<proto::WatchControlResponse> {
        let mut changes = Vec::new();
        let mut push = |kind: proto::ControlKind, reason: String, note: String| {
            changes.push(proto::WatchControlResponse {
                kind: kind.into(),
                reason,
                note,
                ..Default::default()
            });
        };
        if let Some((scope, halts, note)) = &now.stop
            && self.stop != now.stop
        {
            let kind = match halts {
                true => proto::ControlKind::Halt,
                false => proto::ControlKind::Pause,
            };
            let reason = Reason::RunHalted(scope.clone()).word().into_owned();
            push(kind, reason, note.clone());
        }
        if let Some(reason) = &now.abort
            && self.abort != now.abort
        {
            let reason = reason.word().into_owned();
            push(proto::ControlKind::Abort, reason, String::new());
        }
        // It goes on once nothing is left that stops it.
        if (now.stop.is_none() && now.abort.is_none()) && (self.stop.is_some() || self.abort.is_some()) {
            push(proto::ControlKind::Resume, String::new(), String::new());
        }
        for (id, status) in &now.approvals {
            if self.approvals.get(id) != Some(status) {
                changes.push(proto::WatchControlResponse {
                    kind: proto::ControlKind::Approval.into(),
                    approval_id: id.as_str().to_owned(),
                    approval_status: approval::status(*status).into(),
                    ..Default::default()
                });
            }
        }
        changes
    }
}

/// The approvals that are open now, and those told of before until they are over.
fn approvals<R: Rows>(
    rows: &R,
    session: &Session,
    told: &LastSentState,
) -> Result<BTreeMap<ApprovalId, ApprovalStatus>, Fault> {
    let open = session.waiting.iter().map(|waiting| waiting.approval_id.clone());
    let known = told
        .approvals
        .iter()
        .filter(|(_, status)| !status.is_over())
        .map(|(id, _)| id.clone());
    let mut approvals = BTreeMap::new();
    for id in open.chain(known) {
        if let Some(row) = rows.approval(&id)? {
            approvals.insert(id, row.status);
        }
    }
    Ok(approvals)
}

#[cfg(test)]
mod tests {
    use decision::{AgentId, ApprovalId, HaltScope, OrganizationId, Reason, SessionId};
    use machine::row::ApprovalStatus;
    use wire::proto::shackle::v1::ControlKind;

    use super::{LastSentState, touches};

    #[test]
    fn a_halt_wakes_whom_it_may_stop() {
        let ids = [SessionId::parse("ses_1").unwrap()];
        let agents = [(
            OrganizationId::parse("acme").unwrap(),
            AgentId::parse("bot").unwrap(),
        )];
        for (scope, wakes) in [
            ("global", true),
            ("org/acme", true),
            ("org/acme/guard/research", true),
            ("org/acme/agent/bot", true),
            ("session/ses_1", true),
            ("org/globex", false),
            ("org/globex/guard/research", false),
            ("org/acme/agent/bot-2", false),
            ("org/globex/agent/bot", false),
            ("session/ses_2", false),
        ] {
            assert_eq!(
                touches(&scope.parse().unwrap(), &ids, &agents.clone().into()),
                wakes,
                "{scope}"
            );
        }
    }

    fn kinds(before: &LastSentState, after: &LastSentState) -> Vec<ControlKind> {
        before.changes(after).iter().map(|change| change.kind()).collect()
    }

    #[test]
    fn what_changed_is_told_and_nothing_else() {
        let stopped = |halts| LastSentState {
            stop: Some((HaltScope::Organization, halts, "why".to_owned())),
            ..LastSentState::default()
        };
        let aborted = |reason| LastSentState {
            abort: Some(reason),
            ..LastSentState::default()
        };
        let asked = |status| LastSentState {
            approvals: [(ApprovalId::parse("apr_1").unwrap(), status)].into(),
            ..LastSentState::default()
        };
        let free = LastSentState::default;
        let rows = [
            (free(), free(), vec![]),
            (free(), stopped(true), vec![ControlKind::Halt]),
            (free(), stopped(false), vec![ControlKind::Pause]),
            (stopped(false), stopped(true), vec![ControlKind::Halt]),
            (stopped(true), stopped(true), vec![]),
            (stopped(true), free(), vec![ControlKind::Resume]),
            (free(), aborted(Reason::CircuitOpen), vec![ControlKind::Abort]),
            (
                aborted(Reason::CircuitOpen),
                aborted(Reason::SessionTerminated),
                vec![ControlKind::Abort],
            ),
            (aborted(Reason::CircuitOpen), free(), vec![ControlKind::Resume]),
            (
                free(),
                asked(ApprovalStatus::Pending),
                vec![ControlKind::Approval],
            ),
            (
                asked(ApprovalStatus::Pending),
                asked(ApprovalStatus::Approved),
                vec![ControlKind::Approval],
            ),
            (asked(ApprovalStatus::Consumed), free(), vec![]),
        ];
        for (before, after, told) in rows {
            assert_eq!(kinds(&before, &after), told, "{before:?} -> {after:?}");
        }
    }
}
