//! Tickets, which are signed, single-use authorizations to run one call.
//!
//! The node that returns an ALLOW signs the ticket. The component that runs the tool then redeems
//! it with the cluster (docs/internals/specification.md, section 21).
//!
//! The `chain_id` of a ticket is the ID of the cluster that issued it. In messages, an encoded
//! ticket is called an `authorization`.
//!
//! Only the ticket's state is replicated, so replicas do not have to agree on a signature.

use haltgate_audit::{KeyRing, Signer, Ticket};
use haltgate_decision::{Digest, Reason};
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, reject, text_or_empty};
use haltgate_state_machine::command::{Principal, Redeem};
use haltgate_state_machine::reply::Redeemed;
use haltgate_state_machine::row::Authorization;

use crate::request_fingerprint::Fingerprint;

/// Encodes and signs the ticket for an ALLOW.
pub fn authorization(allowed: &Authorization, chain_id: &str, signer: &Signer) -> Vec<u8> {
    Ticket {
        id: allowed.ticket.id.clone(),
        chain_id: chain_id.to_owned(),
        session: allowed.session.clone(),
        call_number: allowed.call_number,
        tool: allowed.tool.clone(),
        digest: allowed.digest,
        policy_digest: allowed.ticket.policy_digest,
        issued_at: allowed.ticket.issued_at,
        expires_at: allowed.ticket.expires_at,
        proposal: allowed.proposal,
    }
    .sign(signer)
}

/// Decodes a ticket and verifies that this cluster signed it.
///
/// # Errors
/// Fails if the ticket is malformed, is not signed by one of `keys`, or belongs to another cluster.
pub fn ticket(bytes: &[u8], chain_id: &str, keys: &KeyRing) -> Result<Ticket, ValidationError> {
    let ticket = Ticket::verify(bytes, keys)
        .map_err(|error| ValidationError::new("authorization", error.to_string()))?;
    if ticket.chain_id != chain_id {
        return reject(
            "authorization",
            "contains a ticket that was issued by another cluster",
        );
    }
    Ok(ticket)
}

/// Parses a Redeem request. `ticket` must be the verified contents of its `authorization` field.
///
/// # Errors
/// Fails if the request ID is missing or malformed.
pub fn redeem(
    message: &proto::RedeemRequest,
    ticket: &Ticket,
    caller: Principal,
) -> Result<Redeem, ValidationError> {
    let digest = Digest::sha256(&message.authorization);
    let fingerprint = Fingerprint::new("redeem").bytes(digest.as_bytes());
    Ok(Redeem {
        by: caller,
        session: ticket.session.clone(),
        call_number: ticket.call_number,
        ticket: ticket.id.clone(),
        request: fingerprint.finish(&message.request_id)?,
    })
}

/// Builds the response to a Redeem request.
pub fn redeem_response(reply: &Redeemed) -> proto::RedeemResponse {
    proto::RedeemResponse {
        redeemed: reply.refused.is_none(),
        replayed: reply.replayed,
        reason: text_or_empty(reply.refused.as_ref().map(Reason::code)),
        log_index: reply.position.log_index,
        halt_epoch: reply.position.halt_epoch,
        audit_sequence: reply.position.sequence,
        checked_after_ms: 0,
    }
}
