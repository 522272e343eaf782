//! Reports the balances that apply to the caller.

use axum::Json;
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::shackle::v1 as proto;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::extract::Query;
use crate::json_types::{non_empty, time};
use crate::problem_details::{Problem, ProblemDetails};
use crate::rpc_client::CallerClient;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Selection {
    /// The agent. It is required if the credential can act as several agents.
    agent: Option<String>,
}

/// The balances that apply to a caller.
#[derive(Debug, Serialize, ToSchema)]
pub struct CallerBalances {
    balances: Vec<CallerBalance>,
}

/// What is left of a budget for the caller.
#[derive(Debug, Serialize, ToSchema)]
pub struct CallerBalance {
    /// The budget, such as `org/acme/budget/developers`, or the scope of a guard's `budget_usd`.
    budget: String,
    /// The user, team or other value that the balance belongs to, or null if it is shared.
    value: Option<String>,
    /// `usd`, `tokens`, `calls`, or `units` for the total of an argument.
    unit: String,
    /// `total`, `minute`, `hour`, `day`, `week` or `month`.
    period: String,
    /// The limit as a decimal number, or `unlimited`.
    amount: String,
    /// What is left, without subtracting the holds of running calls, or `unlimited`.
    remaining: String,
    #[schema(format = DateTime)]
    resets_at: Option<String>,
}

impl From<proto::BalanceStatus> for CallerBalance {
    fn from(status: proto::BalanceStatus) -> Self {
        Self {
            budget: status.budget,
            value: non_empty(status.value),
            unit: status.unit,
            period: status.period,
            amount: status.amount,
            remaining: status.remaining,
            resets_at: time(status.resets_at_ns),
        }
    }
}

/// List your balances
///
/// Returns what is left of each budget that applies to the credential's agent, team, user and tags.
#[utoipa::path(
    get, path = "/v1/budgets", params(Selection),
    responses((status = OK, body = CallerBalances), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn list_balances(
    client: CallerClient,
    Query(selection): Query<Selection>,
) -> Result<Json<CallerBalances>, Problem> {
    if selection.agent.as_deref() == Some("") {
        return Err(ValidationError::new("agent", "must not be empty").into());
    }
    let request = proto::ListBalancesRequest {
        organization_id: String::new(),
        agent_id: selection.agent.unwrap_or_default(),
    };
    let balances = client
        .call(request)
        .await?
        .balances
        .into_iter()
        .map(Into::into)
        .collect();
    Ok(Json(CallerBalances { balances }))
}
