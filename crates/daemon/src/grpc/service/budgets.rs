//! `Budgets`: accounts of organizations, agents and sessions.

use std::sync::Arc;

use decision::Timestamp;
use machine::reply::CommitPosition;
use machine::row::{Account, Fault, Read as _};
use machine::{AccountId, query};
use store::StateView;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError, admin};

use crate::auth::admission::RequestContext;
use crate::auth::rbac;
use crate::state::ServerState;
use crate::state::proposal::Proposal;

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

pub async fn grant(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsGrantRequest,
) -> Result<proto::BudgetsGrantResponse, RpcError> {
    let grant = admin::grant_budget(&message, ctx.principal())?;
    let (account, log_index) = change(state, ctx, grant.account.clone(), grant).await?;
    Ok(proto::BudgetsGrantResponse { account, log_index })
}

pub async fn adjust(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsAdjustRequest,
) -> Result<proto::BudgetsAdjustResponse, RpcError> {
    let adjust = admin::adjust_budget(&message, ctx.principal())?;
    let (account, log_index) = change(state, ctx, adjust.account.clone(), adjust).await?;
    Ok(proto::BudgetsAdjustResponse { account, log_index })
}

pub async fn allocate(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsAllocateRequest,
) -> Result<proto::BudgetsAllocateResponse, RpcError> {
    let allocate = admin::allocate(&message, ctx.principal())?;
    let (id, guard) = (allocate.account.clone(), allocate.guard.clone());
    let (source, allocation, place) = state.propose(ctx, allocate).await?;
    let (account, log_index) = changed(state, ctx, &id, &source, place).await?;
    let of_guard = id.organization().map(|of| AccountId::Guard(of.clone(), guard));
    let allocation = of_guard.map(|id| admin::account(&id, &allocation, 0, place.time));
    Ok(proto::BudgetsAllocateResponse {
        account,
        allocation,
        log_index,
    })
}

pub async fn r#return(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsReturnRequest,
) -> Result<proto::BudgetsReturnResponse, RpcError> {
    let order = admin::return_allocation(&message, ctx.principal())?;
    let (id, source, place) = state.propose(ctx, order).await?;
    let (account, log_index) = changed(state, ctx, &id, &source, place).await?;
    Ok(proto::BudgetsReturnResponse { account, log_index })
}

async fn change(
    state: &ServerState,
    ctx: &RequestContext,
    id: AccountId,
    order: impl Proposal<Answer = (Account, CommitPosition)>,
) -> Result<(Option<proto::Account>, u64), RpcError> {
    let (account, place) = state.propose(ctx, order).await?;
    changed(state, ctx, &id, &account, place).await
}

async fn changed(
    state: &ServerState,
    ctx: &RequestContext,
    id: &AccountId,
    account: &Account,
    place: CommitPosition,
) -> Result<(Option<proto::Account>, u64), RpcError> {
    state.wait_applied(ctx, place.log_index).await;
    let open_holds = state.read_local(|view| query::open_holds(view, id, account))?;
    Ok((
        Some(admin::account(id, account, open_holds, place.time)),
        place.log_index,
    ))
}

pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::BudgetsGetRequest,
) -> Result<proto::BudgetsGetResponse, RpcError> {
    let id = admin::account_id("scope", &message.scope)?;
    state.admission.check_role(ctx, rbac::account_target(&id))?;
    let by = ctx.principal();
    let ((reached, found), log_index) = state
        .read_at(ctx, |view, _| {
            let found = match view.account(&id)? {
                Some(account) => {
                    let open_holds = query::open_holds(view, &id, &account)?;
                    Some(admin::account(&id, &account, open_holds, now(view)?))
                }
                None => None,
            };
            Ok((query::reaches_account(view, &by, &id)?, found))
        })
        .await?;
    if !reached {
        return Err(state
            .admission
            .deny(ctx, "organization", format!("this identity may not see {id}")));
    }
    let account = found.ok_or_else(|| RpcError::new(Code::NotFound, format!("{id} has no account")))?;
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
    let wanted = admin::accounts_wanted(&message)?;
    if let Some(below) = &wanted.below {
        state.admission.check_role(ctx, rbac::account_target(below))?;
    }
    let by = ctx.principal();
    let ((accounts, next), log_index) = state
        .read_at(ctx, |view, _| {
            let listed = query::accounts(view, &by, wanted)?;
            let accounts = listed.items.iter().map(|(id, account)| shown(view, id, account));
            Ok((accounts.collect::<Result<_, _>>()?, listed.next))
        })
        .await?;
    Ok(proto::BudgetsListResponse {
        accounts,
        next_page_token: next.map(|id| id.to_string()).unwrap_or_default(),
        log_index,
    })
}

/// One account of a list.
fn shown(view: &StateView<'_>, id: &AccountId, account: &Account) -> Result<proto::Account, Fault> {
    // Counted where it is one look-up; an organization's are counted by Get.
    let open_holds = match id {
        AccountId::Session(_) => query::open_holds(view, id, account)?,
        AccountId::Organization(_) | AccountId::Agent(..) | AccountId::Guard(..) => 0,
    };
    Ok(admin::account(id, account, open_holds, now(view)?))
}

fn now(view: &StateView<'_>) -> Result<Timestamp, Fault> {
    Ok(view.cluster()?.unwrap_or_default().now)
}
