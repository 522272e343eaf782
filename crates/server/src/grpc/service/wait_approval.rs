//! `WaitApproval`, which streams the status of one approval request to its agent.

use std::sync::Arc;

use haltgate_conversions::admin::approval;
use haltgate_decision::{ApprovalId, SessionId};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::query;
use haltgate_state_machine::row::Read as _;
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::grpc::service::{ResponseStream, Sender, approvals, send, spawn_stream};
use crate::grpc::subscription::Subscription;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;

/// Streams the status of an approval request until it is decided or expires.
pub async fn wait_approval(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::WaitApprovalRequest,
) -> Result<ResponseStream<proto::WaitApprovalResponse>, RpcError> {
    let id = approval::approval_id(&message.approval_id)?;
    let session = match message.session_id.as_str() {
        "" => None,
        id => Some(haltgate_conversions::agent::session_id(id)?),
    };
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
    let subscription = Subscription::new(state, ctx);
    let produce = |sender| stream_approval(Arc::clone(state), id, found.session, subscription, sender);
    Ok(spawn_stream(produce))
}

/// Sends the status of the approval request now and whenever it changes, until the status is final.
async fn stream_approval(
    state: Arc<ServerState>,
    id: ApprovalId,
    session: SessionId,
    mut subscription: Subscription,
    sender: Sender<proto::WaitApprovalResponse>,
) -> Result<(), Status> {
    use proto::ApprovalStatus::{Deferred, Escalated, Pending};

    // The session's halts matter too, because releasing a pause can cancel the request.
    let _interest = state
        .cluster
        .read_local(|view| view.session(&session))?
        .map(|row| subscription.listen_to_session(&session, &row));
    let mut sent_status = None;
    loop {
        // An agent that is only waiting must not become stale.
        state.node.record_heartbeat(session.clone());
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
        subscription.next(&sender).await?;
    }
}
