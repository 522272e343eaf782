//! Tickets: used up by whoever runs the call.

use axum::Json;
use axum::extract::State;
use base64ct::{Base64, Encoding as _};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use wire::ValidationError;
use wire::proto::shackle::v1 as proto;

use crate::extract::RequestMeta;
use crate::extract::json::Body;
use crate::json_types::some;
use crate::problem::{Problem, Written};
use crate::rpc_client::RpcClient;

/// As an answer had it.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    /// Base64.
    ticket: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Redeemed {
    /// The call may run, now and once, only on true.
    redeemed: bool,
    reason: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Redeemable {
    redeemable: bool,
    reason: Option<String>,
}

/// Uses a ticket up, before its call runs.
#[utoipa::path(
    post, path = "/v1/tickets/redeem", request_body = Ticket,
    params(("Idempotency-Key" = String, Header)),
    responses((status = OK, body = Redeemed), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn redeem(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Body(ticket): Body<Ticket>,
) -> Result<Json<Redeemed>, Problem> {
    let redeem = proto::RedeemRequest {
        authorization: bytes(&ticket)?,
        request_id: asked.needed_id()?,
    };
    let told = cluster.ask(&asked, redeem).await?;
    Ok(Json(Redeemed {
        redeemed: told.redeemed,
        reason: some(told.reason),
    }))
}

/// Says whether a ticket could be redeemed now.
#[utoipa::path(
    post, path = "/v1/tickets/verify", request_body = Ticket,
    responses((status = OK, body = Redeemable), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn verify(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Body(ticket): Body<Ticket>,
) -> Result<Json<Redeemable>, Problem> {
    let verify = proto::VerifyAuthorizationRequest {
        authorization: bytes(&ticket)?,
    };
    let told = cluster.ask(&asked, verify).await?;
    Ok(Json(Redeemable {
        redeemable: told.redeemable,
        reason: some(told.reason),
    }))
}

pub fn text(ticket: &[u8]) -> String {
    Base64::encode_string(ticket)
}

fn bytes(Ticket { ticket }: &Ticket) -> Result<Vec<u8>, ValidationError> {
    Base64::decode_vec(ticket)
        .map_err(|_| ValidationError::new("ticket", "must be the ticket of an answer, in base64"))
}
