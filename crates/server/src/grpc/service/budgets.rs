//! The `Budgets` service, which manages the accounts of organizations, guards, agents and sessions.

use std::sync::Arc;

use haltgate_decision::Timestamp;
use haltgate_state_machine::reply::CommitPosition;
use haltgate_state_machine::row::{Account, Fault, Read as _};
use haltgate_state_machine::{ScopeId, query};
use haltgate_store::StateView;
use haltgate_wire::proto::haltgate::admin::v1 as proto;
use haltgate_wire::scope::parse_scope;
use haltgate_wire::{Code, RpcError, admin};

use crate::auth::admission::RequestContext;
use crate::auth::rbac;
use crate::state::ServerState;
use crate::state::cluster_access::ClusterAccess;
use crate::state::proposal_target::TargetedProposal;

/// Sets or removes a meter if the message describes one, and otherwise sets the account's limit.
pub async fn set(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsSetRequest,
) -> Result<proto::BudgetsSetResponse, RpcError> {
    let (account, log_index) = if let Some(set) = admin::set_meter(&message, ctx.principal())? {
        change(state, ctx, set.account.clone(), set).await?
    } else {
        let set = admin::set_budget(&message, ctx.principal())?;
        change(state, ctx, set.account.clone(), set).await?
    };
    Ok(proto::BudgetsSetResponse { account, log_index })
}

/// Raises the limit of an account.
pub async fn grant(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsGrantRequest,
) -> Result<proto::BudgetsGrantResponse, RpcError> {
    let grant = admin::grant_budget(&message, ctx.principal())?;
    let (account, log_index) = change(state, ctx, grant.account.clone(), grant).await?;
    Ok(proto::BudgetsGrantResponse { account, log_index })
}

/// Corrects the amount that an account has spent.
pub async fn adjust(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsAdjustRequest,
) -> Result<proto::BudgetsAdjustResponse, RpcError> {
    let adjust = admin::adjust_budget(&message, ctx.principal())?;
    let (account, log_index) = change(state, ctx, adjust.account.clone(), adjust).await?;
    Ok(proto::BudgetsAdjustResponse { account, log_index })
}

/// Sets part of an account's budget aside for a guard. The response contains both the source
/// account, from which the money comes, and the guard's account, which is the allocation.
pub async fn allocate(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsAllocateRequest,
) -> Result<proto::BudgetsAllocateResponse, RpcError> {
    let allocate = admin::allocate(&message, ctx.principal())?;
    let (id, guard) = (allocate.account.clone(), allocate.guard.clone());
    let (source, allocation, position) = state.propose(ctx, allocate).await?;
    let (account, log_index) = updated_account(&state.cluster, ctx, &id, &source, position).await?;
    let guard_account = id
        .organization()
        .map(|organization| ScopeId::Guard(organization.clone(), guard));
    // The allocation is reported with an open hold count of 0.
    let allocation = guard_account.map(|id| admin::account(&id, &allocation, 0, position.time));
    Ok(proto::BudgetsAllocateResponse {
        account,
        allocation,
        log_index,
    })
}

/// Returns an allocation to the source account from which it came, and responds with that account.
pub async fn r#return(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsReturnRequest,
) -> Result<proto::BudgetsReturnResponse, RpcError> {
    let command = admin::return_allocation(&message, ctx.principal())?;
    let (id, source, position) = state.propose(ctx, command).await?;
    let (account, log_index) = updated_account(&state.cluster, ctx, &id, &source, position).await?;
    Ok(proto::BudgetsReturnResponse { account, log_index })
}

/// Deletes an account, and responds with the account as it was.
pub async fn delete(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsDeleteRequest,
) -> Result<proto::BudgetsDeleteResponse, RpcError> {
    let delete = admin::delete_budget(&message, ctx.principal())?;
    let (account, log_index) = change(state, ctx, delete.account.clone(), delete).await?;
    Ok(proto::BudgetsDeleteResponse { account, log_index })
}

/// Checks whether an account can be deleted, and describes the effect.
pub async fn preview_delete(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsPreviewDeleteRequest,
) -> Result<proto::BudgetsPreviewDeleteResponse, RpcError> {
    let id: ScopeId = parse_scope(&message.scope)?;
    // `get` checks that the caller may access the account.
    let account = get(state, ctx, proto::BudgetsGetRequest { scope: message.scope })
        .await?
        .account;
    let read = |view: &StateView<'_>, _| {
        let allows_unbudgeted = view.cluster()?.unwrap_or_default().allow_unbudgeted_organizations;
        Ok((
            query::preview_budget_deletion(view, &ctx.principal(), &id)?,
            allows_unbudgeted,
        ))
    };
    let ((deleted, allows_unbudgeted), log_index) = state.cluster.read_at(ctx, read).await?;
    let has_limit = deleted?.granted().is_some();
    let (less_strict, effect) = match id {
        ScopeId::Organization(_) if !allows_unbudgeted => {
            (false, "every call of the organization is denied")
        }
        _ => (has_limit, "calls are limited only by their other accounts"),
    };
    Ok(proto::BudgetsPreviewDeleteResponse {
        account,
        less_strict,
        effect: format!("without this account, {effect}"),
        log_index,
    })
}

/// Commits a change to an account and returns the updated account and the log index.
async fn change(
    state: &ServerState,
    ctx: &RequestContext,
    id: ScopeId,
    command: impl TargetedProposal<Output = (Account, CommitPosition)>,
) -> Result<(Option<proto::Account>, u64), RpcError> {
    let (account, position) = state.propose(ctx, command).await?;
    updated_account(&state.cluster, ctx, &id, &account, position).await
}

/// Waits until this node has applied a change, and returns the account with its open holds and the
/// log index.
async fn updated_account(
    cluster: &ClusterAccess,
    ctx: &RequestContext,
    id: &ScopeId,
    account: &Account,
    position: CommitPosition,
) -> Result<(Option<proto::Account>, u64), RpcError> {
    cluster.wait_applied(ctx, position.log_index).await;
    let open_holds = cluster.read_local(|view| query::open_holds(view, id, account))?;
    let account = admin::account(id, account, open_holds, position.time);
    Ok((Some(account), position.log_index))
}

pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsGetRequest,
) -> Result<proto::BudgetsGetResponse, RpcError> {
    let id: ScopeId = parse_scope(&message.scope)?;
    state.admission.check_role(ctx, rbac::account_target(&id))?;
    let principal = ctx.principal();
    let ((accessible, found), log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            let found = match view.account(&id)? {
                Some(account) => {
                    let open_holds = query::open_holds(view, &id, &account)?;
                    Some(admin::account(&id, &account, open_holds, now(view)?))
                }
                None => None,
            };
            Ok((query::may_access_account(view, &principal, &id)?, found))
        })
        .await?;
    if !accessible {
        let reason = format!("this identity may not access {id}");
        return Err(state.admission.deny(ctx, "organization", reason));
    }
    let account =
        found.ok_or_else(|| RpcError::new(Code::NotFound, format!("{id} has no budget account")))?;
    Ok(proto::BudgetsGetResponse {
        account: Some(account),
        log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsListRequest,
) -> Result<proto::BudgetsListResponse, RpcError> {
    let filter = admin::account_filter(&message)?;
    if let Some(below) = &filter.below {
        state.admission.check_role(ctx, rbac::account_target(below))?;
    }
    let principal = ctx.principal();
    let ((accounts, next), log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            let listed = query::accounts(view, &principal, filter)?;
            let accounts = listed.map_items(|id, account| list_item(view, id, account));
            Ok((accounts.into_iter().collect::<Result<_, _>>()?, listed.next))
        })
        .await?;
    Ok(proto::BudgetsListResponse {
        accounts,
        next_page_token: next.map(|id| id.to_string()).unwrap_or_default(),
        log_index,
    })
}

/// Converts an account for a list response.
fn list_item(view: &StateView<'_>, id: &ScopeId, account: &Account) -> Result<proto::Account, Fault> {
    // Count open holds only if that takes a single lookup. `Get` counts them for the other
    // accounts.
    let open_holds = match id {
        ScopeId::Session(_) => query::open_holds(view, id, account)?,
        ScopeId::Organization(_) | ScopeId::Agent(..) | ScopeId::Guard(..) => 0,
    };
    Ok(admin::account(id, account, open_holds, now(view)?))
}

fn now(view: &StateView<'_>) -> Result<Timestamp, Fault> {
    Ok(view.cluster()?.unwrap_or_default().now)
}
