//! Redeems and verifies tickets.

use std::time::Duration;

use axum::Json;
use base64ct::{Base64, Encoding as _};
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::shackle::v1 as proto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::extract::json::Body;
use crate::json_types::{Checked, checked, non_empty};
use crate::problem_details::{Problem, ProblemDetails};
use crate::rpc_client::CallerClient;

/// A ticket from an ALLOW decision.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    /// The ticket, in Base64.
    ticket: String,
}

/// The result of redeeming a ticket.
#[derive(Debug, Serialize, ToSchema)]
pub struct Redeemed {
    /// Run the call only if this is true. Run it immediately, and only once.
    redeemed: bool,
    /// Whether this is the stored response to an earlier request with the same `Idempotency-Key`.
    /// If so, run the call only if you sent that request yourself and did not receive its response.
    replayed: bool,
    reason: Option<String>,
}

/// The result of verifying a ticket.
#[derive(Debug, Serialize, ToSchema)]
pub struct Redeemable {
    redeemable: bool,
    reason: Option<String>,
}

/// Redeem a ticket
///
/// Consumes the ticket. Call this immediately before you run the tool.
#[utoipa::path(
    post, path = "/v1/tickets/redeem", request_body = Ticket,
    params(("Idempotency-Key" = String, Header)),
    responses((status = OK, body = Redeemed), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn redeem_ticket(
    client: CallerClient,
    Body(ticket): Body<Ticket>,
) -> Result<Checked<Redeemed>, Problem> {
    let redeem = proto::RedeemRequest {
        authorization: decode(&ticket)?,
        request_id: client.required_request_id()?,
    };
    let response = client.call(redeem).await?;
    let body = Redeemed {
        redeemed: response.redeemed,
        replayed: response.replayed,
        reason: non_empty(response.reason),
    };
    Ok(checked(Duration::from_millis(response.checked_after_ms), body))
}

/// Verify a ticket
///
/// Checks whether the ticket can be redeemed now, without consuming it.
#[utoipa::path(
    post, path = "/v1/tickets/verify", request_body = Ticket,
    responses((status = OK, body = Redeemable), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn verify_ticket(
    client: CallerClient,
    Body(ticket): Body<Ticket>,
) -> Result<Json<Redeemable>, Problem> {
    let verify = proto::VerifyAuthorizationRequest {
        authorization: decode(&ticket)?,
    };
    let response = client.call(verify).await?;
    Ok(Json(Redeemable {
        redeemable: response.redeemable,
        reason: non_empty(response.reason),
    }))
}

pub fn encode(ticket: &[u8]) -> String {
    Base64::encode_string(ticket)
}

fn decode(Ticket { ticket }: &Ticket) -> Result<Vec<u8>, ValidationError> {
    Base64::decode_vec(ticket)
        .map_err(|_| ValidationError::new("ticket", "must be the Base64 ticket from an ALLOW decision"))
}
