//! `Redeem` and `VerifyAuthorization`, which check tickets.
//!
//! An agent receives a [ticket](haltgate_state_machine::row::Ticket) with an ALLOW verdict. A
//! [halt](haltgate_state_machine::row::Halt) prevents the ticket from being redeemed.

use std::sync::Arc;

use haltgate_audit::Ticket;
use haltgate_conversions::session_not_found;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::row::Read as _;

use crate::auth::admission::RequestContext;
use crate::state::ServerState;
use crate::state::cluster_access::ClusterAccess;
use crate::verdict_pipeline::halt_check;

/// Consumes a ticket. The call may run only if the response has `redeemed` set.
pub async fn redeem(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::RedeemRequest,
) -> Result<proto::RedeemResponse, RpcError> {
    state.emergency.check()?;
    let ticket = verify_ticket(&state.cluster, ctx, &message.authorization).await?;
    let redeem = haltgate_conversions::agent::ticket::redeem(&message, &ticket, ctx.principal())?;
    let reply = state.propose(ctx, redeem).await?;
    let mut response = haltgate_conversions::agent::ticket::redeem_response(&reply);
    if response.redeemed {
        let (session, epoch) = (&ticket.session, response.halt_epoch);
        let checked_at = halt_check::recheck(state, ctx, session, epoch, ctx.arrived).await?;
        response.checked_after_ms = halt_check::checked_after_ms(ctx, checked_at);
    }
    Ok(response)
}

/// Reports whether `Redeem` would succeed now, without consuming the ticket.
pub async fn verify_authorization(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::VerifyAuthorizationRequest,
) -> Result<proto::VerifyAuthorizationResponse, RpcError> {
    let ticket = verify_ticket(&state.cluster, ctx, &message.authorization).await?;
    let principal = ctx.principal();
    let (found, log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            let Some(session) = view.session(&ticket.session)? else {
                return Ok(None);
            };
            let cluster = view.cluster()?.unwrap_or_default();
            let call = view.call(&ticket.session, ticket.call_number)?;
            let rejection = haltgate_state_machine::ticket_check::rejection_reason(
                view,
                cluster.now,
                &ticket.session,
                &session,
                call.as_ref(),
                &ticket.id,
            )?;
            Ok(Some((session, rejection, cluster.halt_epoch)))
        })
        .await?;
    let (session, rejection, halt_epoch) = found.ok_or_else(session_not_found)?;
    if !session.accepts_redeemer(&ticket.session, &principal) {
        return Err(state.admission.deny_foreign_session(ctx, &ticket.session));
    }
    Ok(proto::VerifyAuthorizationResponse {
        redeemable: rejection.is_none(),
        reason: rejection.map_or(String::new(), |reason| reason.code().into_owned()),
        log_index,
        halt_epoch,
    })
}

/// Parses a ticket and verifies its signature, first with the local keys and then with the
/// cluster's current ones.
async fn verify_ticket(
    access: &ClusterAccess,
    ctx: &RequestContext,
    bytes: &[u8],
) -> Result<Ticket, RpcError> {
    // A ticket is verified against the nodes' public keys and the ID of this cluster's audit chain.
    let keys = |view: &haltgate_store::StateView<'_>| {
        let chain_id = view.cluster()?.map(|cluster| cluster.chain_id);
        Ok((view.keys()?.unwrap_or_default(), chain_id.unwrap_or_default()))
    };
    let (ring, chain_id) = access.read_local(keys)?;
    if let Ok(ticket) = haltgate_conversions::agent::ticket::ticket(bytes, &chain_id, &ring) {
        return Ok(ticket);
    }
    // The ticket may have been signed by a new node, and this node may not have applied the
    // registration of that node's key yet.
    let (ring, chain_id) = access.read(ctx, keys).await?;
    Ok(haltgate_conversions::agent::ticket::ticket(
        bytes, &chain_id, &ring,
    )?)
}
