//! The `Channels` service.

use std::sync::Arc;

use haltgate_conversions::admin::channel;
use haltgate_conversions::pagination;
use haltgate_conversions::refusal_error;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::command::ChannelAction;
use haltgate_state_machine::row::channel::ChannelId;
use haltgate_state_machine::row::refusal::{AccessError, NotFoundError};
use haltgate_state_machine::row::{Read as _, StoredChannel};
use haltgate_state_machine::{Refusal, query};

use crate::auth::admission::RequestContext;
use crate::auth::rbac::scope_target;
use crate::state::ServerState;

pub async fn set(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ChannelsSetRequest,
) -> Result<proto::ChannelsSetResponse, RpcError> {
    let command = channel::set(&message, ctx.principal())?;
    let old = read_as_owner(state, ctx, &command.id).await?;
    if let ChannelAction::Set {
        destination: Some(destination),
        ..
    } = &command.action
    {
        state.notifier.check(destination)?;
    }
    let new = command
        .action
        .apply_to(&command.id, old.as_ref())
        .map_err(refusal_error)?;
    let log_index = match message.dry_run {
        true => 0,
        false => state.propose(ctx, command).await?.log_index,
    };
    Ok(proto::ChannelsSetResponse {
        log_index,
        channel: new.as_ref().map(channel::to_message),
        changed: new != old,
    })
}

pub async fn delete(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ChannelsDeleteRequest,
) -> Result<proto::ChannelsDeleteResponse, RpcError> {
    let command = channel::delete(&message, ctx.principal())?;
    let log_index = state.propose(ctx, command).await?.log_index;
    Ok(proto::ChannelsDeleteResponse { log_index })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ChannelsListRequest,
) -> Result<proto::ChannelsListResponse, RpcError> {
    let (page, by) = (
        pagination::page(message.page_size, &message.page_token)?,
        ctx.principal(),
    );
    let listed = state
        .cluster
        .read(ctx, |view| query::channels(view, by.organization.as_ref(), page))
        .await?;
    Ok(proto::ChannelsListResponse {
        channels: listed.items.iter().map(channel::to_message).collect(),
        next_page_token: listed.next.unwrap_or_default(),
    })
}

pub async fn test(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ChannelsTestRequest,
) -> Result<proto::ChannelsTestResponse, RpcError> {
    let id = channel::parse_id(&message.channel)?;
    let channel = read_as_owner(state, ctx, &id).await?;
    let channel = channel.ok_or_else(|| refusal_error(NotFoundError::Channel(id.to_string()).into()))?;
    // Answer before the deadline, or the client would blame the cluster for a slow receiver.
    let timeout = ctx.time_left().mul_f32(0.8);
    let result = state.notifier.test(&channel, &ctx.principal(), timeout).await;
    Ok(proto::ChannelsTestResponse {
        error: result.err().map_or(String::new(), |error| error.to_string()),
    })
}

/// Reads a channel that the caller may change. Tests and dry runs never reach the state machine, so
/// they depend on this check.
async fn read_as_owner(
    state: &ServerState,
    ctx: &RequestContext,
    id: &ChannelId,
) -> Result<Option<StoredChannel>, RpcError> {
    state.admission.check_role(ctx, scope_target(&id.scope()))?;
    let key = id.to_string();
    if !id.owner.permits(&ctx.principal()) {
        let reason = Refusal::PermissionDenied(AccessError::OwnedByCluster(key)).to_string();
        return Err(state.admission.deny(ctx, "role", reason));
    }
    state
        .cluster
        .read(ctx, |view| view.get::<StoredChannel>(&key))
        .await
}
