//! `Redeem` and `VerifyAuthorization`: single-use authorizations.

use std::sync::Arc;

use audit::Ticket;
use machine::Refusal;
use machine::row::Read as _;
use wire::RpcError;
use wire::proto::shackle::v1 as proto;

use crate::auth::admission::RequestContext;
use crate::pipeline::pre_exec;
use crate::state::ServerState;

/// Uses a ticket up; only `redeemed` means that the call may run.
pub async fn redeem(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::RedeemRequest,
) -> Result<proto::RedeemResponse, RpcError> {
    state.emergency.check()?;
    let ticket = read(state, ctx, &message.authorization).await?;
    let redeem = wire::agent::ticket::redeem(&message, &ticket, ctx.principal())?;
    let reply = state.propose(ctx, redeem).await?;
    if reply.refused.is_none() {
        // The last look before the word leaves: what this node has applied since must not be overtaken.
        state.emergency.check()?;
        if pre_exec::halted_since(state, ctx, &ticket.session, reply.place.halt_epoch).await? {
            return Err(pre_exec::halted_in_flight());
        }
    }
    Ok(wire::agent::ticket::redeemed(&reply))
}

/// Says what Redeem would say now.
pub async fn verify_authorization(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::VerifyAuthorizationRequest,
) -> Result<proto::VerifyAuthorizationResponse, RpcError> {
    let ticket = read(state, ctx, &message.authorization).await?;
    let by = ctx.principal();
    let (found, log_index) = state
        .read_at(ctx, |view, _| {
            let Some(session) = view.session(&ticket.session)? else {
                return Ok(None);
            };
            let (now, halt_epoch) = view
                .cluster()?
                .map(|cluster| (cluster.now, cluster.halt_epoch))
                .unwrap_or_default();
            let call = view.call(&ticket.session, ticket.call_number)?;
            let against = machine::ticket_check::rejection_reason(
                view,
                now,
                &ticket.session,
                &session,
                call.as_ref(),
                &ticket.id,
            )?;
            Ok(Some((session, against, halt_epoch)))
        })
        .await?;
    let (session, against, halt_epoch) = found.ok_or(Refusal::SessionNotFound)?;
    if by.organization.as_ref() != Some(&session.organization) {
        let what = format!("session/{}", ticket.session);
        return Err(state
            .admission
            .deny_as_not_found(ctx, &what, Refusal::SessionNotFound));
    }
    Ok(proto::VerifyAuthorizationResponse {
        redeemable: against.is_none(),
        reason: against.map_or(String::new(), |reason| reason.word().into_owned()),
        log_index,
        halt_epoch,
    })
}

/// Reads a ticket and checks its signature with the keys that this node knows, else with those of the cluster.
async fn read(state: &Arc<ServerState>, ctx: &RequestContext, bytes: &[u8]) -> Result<Ticket, RpcError> {
    let keys = |view: &store::StateView<'_>| {
        let chain_id = view.cluster()?.map(|cluster| cluster.chain_id);
        Ok((view.keys()?.unwrap_or_default(), chain_id.unwrap_or_default()))
    };
    let (ring, chain_id) = state.read_local(keys)?;
    match wire::agent::ticket::ticket(bytes, &chain_id, &ring) {
        Ok(ticket) => Ok(ticket),
        // A node that has just joined may have signed it.
        Err(_) => {
            let (ring, chain_id) = state.read(ctx, keys).await?;
            Ok(wire::agent::ticket::ticket(bytes, &chain_id, &ring)?)
        }
    }
}
