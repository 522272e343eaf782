//! The streaming RPCs that push changes to agents: `WaitApproval` and `WatchControl`.
//!
//! Each stream runs a task that reads the current state, sends the differences from the state that
//! it last sent, and waits for a relevant event.
//!
//! A [halt](haltgate_state_machine::row::Halt) either denies a session's calls or, in pause mode,
//! makes them wait for approval.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_decision::{AgentId, ApprovalId, OrganizationId, SessionId};
use haltgate_pipeline::control::SessionControlState;
use haltgate_state_machine::row::{Approval, Read as _};
use haltgate_state_machine::{Event, Scope, query};
use haltgate_wire::admin::approval;
use haltgate_wire::proto::shackle::v1 as proto;
use haltgate_wire::{RpcError, ValidationError};
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::grpc::service::{ResponseStream, Sender, approvals, send, spawn_stream};
use crate::grpc::subscription::{RESYNC_INTERVAL, Subscription};
use crate::state::ServerState;
use crate::state::cluster_access::log_index;

/// The maximum number of sessions that one stream can watch.
const SESSIONS_MAX: usize = 100;
/// How often an open stream records a heartbeat for its sessions, which become stale after 90
/// seconds without one.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Streams the status of an approval request until it is decided or expires.
pub async fn wait_approval(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WaitApprovalRequest,
) -> Result<ResponseStream<proto::WaitApprovalResponse>, RpcError> {
    let id = approval::approval_id(&message.approval_id)?;
    let session = match message.session_id.as_str() {
        "" => None,
        id => Some(haltgate_wire::agent::session_id(id)?),
    };
    // Subscribe before reading the state, so that no change between the two is missed.
    let subscription = Subscription::new(state, ctx);
    if let Some(session) = &session {
        state.check_session_owner(ctx, session).await?;
    }
    let found = state.cluster.read(ctx, |view| view.approval(&id)).await?;
    let principal = ctx.principal();
    let owner = match &found {
        Some(found) => state.cluster.read_local(|view| view.session(&found.session))?,
        None => None,
    };
    // Another caller's approval looks like a missing one, which prevents enumeration.
    let found = found.filter(|found| match &session {
        Some(session) => found.session == *session,
        None => {
            let attribution = found.attribution.as_deref().unwrap_or_default().parse();
            principal.may_act_as(&found.organization, &found.agent)
                && attribution.is_ok_and(|attribution| principal.may_act_for(&attribution))
                || owner.is_some_and(|owner| owner.is_usable_by(&found.session, &principal))
        }
    });
    let found = found.ok_or_else(|| approvals::not_found(&id))?;
    let produce = |sender| stream_approval(Arc::clone(state), id, found, subscription, sender);
    Ok(spawn_stream(produce))
}

/// Sends the status of `approval` now and whenever it changes, until the status is final.
async fn stream_approval(
    state: Arc<ServerState>,
    id: ApprovalId,
    approval: Approval,
    mut subscription: Subscription,
    sender: Sender<proto::WaitApprovalResponse>,
) -> Result<(), Status> {
    use proto::ApprovalStatus::{Deferred, Escalated, Pending};

    let sessions = [approval.session];
    let agents = BTreeSet::from([(approval.organization, approval.agent)]);
    let mut sent_status = None;
    let mut keep_alive = HeartbeatTimer::default();
    loop {
        keep_alive.refresh(&state.node, &sessions);
        let (row, index) = state
            .cluster
            .read_local(|view| Ok((query::approval_for_waiter(view, &id)?, log_index(view))))?;
        // An approval request is deleted one hour after it has finished. An agent that returns
        // after that must call PreExec again.
        let row = row.ok_or_else(|| approvals::not_found(&id))?;
        let params = approvals::load_params(&state.node, &id, &row).await;
        let response = approval::wait_response(&id, &row, params, index);
        let status = response.status();
        if sent_status.replace(status) != Some(status) {
            send(&sender, response).await?;
        }
        if !matches!(status, Pending | Deferred | Escalated) {
            return Ok(());
        }
        let is_relevant = |event: &Event| match event {
            Event::Approval { id: changed, .. } => *changed == id,
            // A pause makes calls wait for approval, so releasing one can change the status of this
            // request.
            Event::Released { scope, .. } => affects(scope, &sessions, &agents),
            _ => false,
        };
        wait(&mut subscription, &sender, is_relevant).await?;
    }
}

/// Streams the halts, pauses, circuit breaker trips and approval changes that affect a set of
/// sessions.
pub async fn watch_control(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WatchControlRequest,
) -> Result<ResponseStream<proto::WatchControlResponse>, RpcError> {
    if message.session_ids.is_empty() || message.session_ids.len() > SESSIONS_MAX {
        let reason = format!("must contain 1 to {SESSIONS_MAX} IDs");
        return Err(ValidationError::new("session_ids", reason).into());
    }
    let ids = message
        .session_ids
        .iter()
        .map(|id| haltgate_wire::agent::session_id(id))
        .collect::<Result<BTreeSet<_>, _>>()?;
    let ids = Vec::from_iter(ids);
    let subscription = Subscription::new(state, ctx);
    let read = |view: &haltgate_store::StateView<'_>| ids.iter().map(|id| view.session(id)).collect();
    let sessions: Vec<_> = state.cluster.read(ctx, read).await?;
    let mut agents = BTreeSet::new();
    let mut related = ids.clone();
    for (id, session) in ids.iter().zip(sessions) {
        let session = session.ok_or(haltgate_state_machine::Refusal::SessionNotFound)?;
        state.admission.check_may_act_on(ctx, id, &session)?;
        related.extend_from_slice(session.ancestors());
        agents.insert((session.organization, session.agent));
    }
    let produce = |sender| stream_control(Arc::clone(state), ids, related, agents, subscription, sender);
    Ok(spawn_stream(produce))
}

/// Sends the changes to the sessions `ids` until the stream ends. `agents` contains the
/// organization and agent of each session, which identify the halts that can affect them.
/// `related` contains the sessions and their ancestors.
async fn stream_control(
    state: Arc<ServerState>,
    ids: Vec<SessionId>,
    related: Vec<SessionId>,
    agents: BTreeSet<(OrganizationId, AgentId)>,
    mut subscription: Subscription,
    sender: Sender<proto::WatchControlResponse>,
) -> Result<(), Status> {
    // The state that the client last received for each session. It starts empty, so the first
    // iteration reports everything that already applies. A `Ready` message marks the end of that
    // initial report.
    let mut sent = vec![SessionControlState::default(); ids.len()];
    let mut keep_alive = HeartbeatTimer::default();
    let mut ready_sent = false;
    loop {
        keep_alive.refresh(&state.node, &ids);
        let (current, halt_epoch, log_index) = state.cluster.read_local(|view| {
            let halt_epoch = view.cluster()?.map_or(0, |cluster| cluster.halt_epoch);
            let load = |(id, sent)| SessionControlState::load(view, id, sent);
            let current: Vec<_> = ids.iter().zip(&sent).map(load).collect::<Result<_, _>>()?;
            Ok((current, halt_epoch, log_index(view)))
        })?;
        let mut messages = Vec::new();
        for ((id, before), after) in ids.iter().zip(&sent).zip(&current) {
            for mut change in before.changes(after) {
                change.session_id = id.as_str().to_owned();
                messages.push(change);
            }
        }
        if !ready_sent {
            ready_sent = true;
            messages.push(proto::WatchControlResponse {
                kind: proto::ControlKind::Ready.into(),
                ..Default::default()
            });
        }
        for mut message in messages {
            message.halt_epoch = halt_epoch;
            message.log_index = log_index;
            send(&sender, message).await?;
        }
        sent = current;
        let is_relevant = |event: &Event| match event {
            Event::Engaged { scope, .. } | Event::Released { scope, .. } => affects(scope, &related, &agents),
            Event::ApplicableHaltsChanged => true,
            Event::Tripped { session }
            | Event::CircuitReset { session }
            | Event::CallAborted { session }
            | Event::SessionClosed { session }
            | Event::Approval { session, .. } => related.contains(session),
            Event::Settled { .. } | Event::HoldExpired | Event::SessionOpened => false,
        };
        wait(&mut subscription, &sender, is_relevant).await?;
    }
}

/// Returns whether a halt scope can affect any of the sessions. This filter avoids waking thousands
/// of streams, each of which would read its sessions.
fn affects(scope: &Scope, ids: &[SessionId], agents: &BTreeSet<(OrganizationId, AgentId)>) -> bool {
    match scope {
        Scope::Global => true,
        Scope::Organization(organization)
        | Scope::Guard(organization, _)
        | Scope::Team(organization, _)
        | Scope::User(organization, _) => agents.iter().any(|(watched, _)| watched == organization),
        Scope::Agent(organization, agent) => agents.contains(&(organization.clone(), agent.clone())),
        Scope::Session(id) => ids.contains(id),
        Scope::Run(run) => agents.contains(&(run.organization.clone(), run.agent.clone())),
    }
}

/// Waits for a relevant event, or until the stream must read the state again anyway.
async fn wait<T>(
    subscription: &mut Subscription,
    sender: &Sender<T>,
    is_relevant: impl Fn(&Event) -> bool,
) -> Result<(), Status> {
    let since = Instant::now();
    loop {
        let events = subscription.next(sender).await?;
        if events.is_empty() || since.elapsed() >= RESYNC_INTERVAL || events.iter().any(&is_relevant) {
            return Ok(());
        }
    }
}

/// Records heartbeats for the sessions of an open stream, so that an agent that is only waiting
/// does not become stale. The field is the time of the last heartbeat.
#[derive(Default)]
struct HeartbeatTimer(Option<Instant>);

impl HeartbeatTimer {
    /// Records a heartbeat for each session if `KEEP_ALIVE_INTERVAL` has passed since the last one.
    fn refresh(&mut self, node: &haltgate_cluster::Node, sessions: &[SessionId]) {
        if self.0.is_some_and(|last| last.elapsed() < KEEP_ALIVE_INTERVAL) {
            return;
        }
        self.0 = Some(Instant::now());
        for session in sessions {
            node.record_heartbeat(session.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{AgentId, OrganizationId, SessionId};

    use super::affects;

    #[test]
    fn halt_wakes_only_affected_streams() {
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
            ("org/acme/agent/bot/run/job-7", true),
            ("org/acme/agent/bot-2/run/job-7", false),
            ("org/globex", false),
            ("org/globex/guard/research", false),
            ("org/acme/agent/bot-2", false),
            ("org/globex/agent/bot", false),
            ("session/ses_2", false),
        ] {
            assert_eq!(
                affects(&scope.parse().unwrap(), &ids, &agents.clone().into()),
                wakes,
                "{scope}"
            );
        }
    }
}
