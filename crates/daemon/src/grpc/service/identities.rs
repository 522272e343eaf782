//! `Identities`: certificates that no longer count.

use std::sync::Arc;

use audit::signed_command::TrustStore;
use machine::command::SetRevocation;
use machine::query;
use machine::reply::CommitPosition;
use machine::row::Read as _;
use store::StateView;
use wire::admin::{self, signed_command};
use wire::pagination::page;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError, ValidationError};

use crate::auth::admission::RequestContext;
use crate::grpc::service::cluster::{require_leader, list_members};
use crate::grpc::service::halts::{confirm, node_epoch};
use crate::identity::parse_uri;
use crate::state::ServerState;

/// How often the revocation of a node is judged anew because something else was stopped meanwhile.
const JUDGED_MAX: usize = 4;

pub async fn revoke(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IdentitiesRevokeRequest,
) -> Result<proto::IdentitiesRevokeResponse, RpcError> {
    let order = SetRevocation {
        own: ctx.caller.revocation_keys.clone(),
        ..admin::revoke(&message, ctx.principal())?
    };
    may_be_somebody(&order.mark)?;
    let (place, _) = in_turn(state, ctx, order).await?;
    let nodes = confirm(state, ctx, ctx.arrived, place.halt_epoch).await;
    Ok(proto::IdentitiesRevokeResponse {
        log_index: place.log_index,
        halt_epoch: place.halt_epoch,
        nodes: nodes.iter().map(node_epoch).collect(),
    })
}

/// Refuses what no certificate can have: a name that is mistyped so would seem to be cut off.
fn may_be_somebody(mark: &str) -> Result<(), ValidationError> {
    let is_hex = |digits: &str, least: usize| {
        digits.len() >= least && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    let may_be = match (mark.strip_prefix("serial/"), mark.strip_prefix("spki/")) {
        (Some(serial), _) => is_hex(serial, 1),
        (_, Some(key)) => is_hex(key, 64),
        (None, None) => parse_uri("x", &format!("spiffe://x/{mark}")).is_ok(),
    };
    match may_be {
        true => Ok(()),
        false => Err(ValidationError::new(
            "identity",
            "is none that a certificate can have: org/ORG/ROLE/NAME, cluster/ROLE/NAME, node/ID, serial/HEX or spki/HEX",
        )),
    }
}

/// Has a revocation recorded. That of a node is judged again where another order came between.
async fn in_turn(
    state: &ServerState,
    ctx: &RequestContext,
    order: SetRevocation,
) -> Result<(CommitPosition, bool), RpcError> {
    let mut tries = JUDGED_MAX;
    loop {
        tries -= 1;
        let judged_at = leaves_a_quorum(state, ctx, &order.mark).await?;
        let judged = SetRevocation {
            judged_at,
            ..order.clone()
        };
        match state.propose(ctx, judged).await {
            Err(failure) if tries > 0 && judged_at.is_some() && failure.code == Code::FailedPrecondition => {}
            recorded => return recorded,
        }
    }
}

/// Nodes that are cut off reach each other no more, and it takes a quorum of them to undo that. Answers at which halt epoch
/// enough would be left; nothing where no node is meant.
async fn leaves_a_quorum(
    state: &ServerState,
    ctx: &RequestContext,
    mark: &str,
) -> Result<Option<u64>, RpcError> {
    let trust = &state.admission.revocation;
    let known = state.node.status().members;
    let names = |name: &str| trust.node_revocation_keys(name).iter().any(|own| own == mark);
    // Nobody else's revocation waits for nodes that do not answer.
    if ctx.identity.organization().is_some() || !known.iter().any(|known| names(&known.member.name)) {
        return Ok(None);
    }
    let judge = |view: &StateView<'_>| {
        let epoch = view.cluster()?.map_or(0, |cluster| cluster.halt_epoch);
        Ok((epoch, query::revoked_marks(view)?))
    };
    let (epoch, revoked) = state.read(ctx, judge).await?;
    let marks_of = |node: &proto::Member| trust.node_revocation_keys(&node.node_id.to_string());
    let counts = |node: &proto::Member| !marks_of(node).iter().any(|own| revoked.contains(own));
    let members = list_members(state).await;
    let voters = || members.iter().filter(|member| member.voter);
    let all = voters().count();
    let able = voters().filter(|voter| voter.reachable && counts(voter));
    let (lost, left): (Vec<_>, Vec<_>) = able.partition(|voter| names(&voter.node_id.to_string()));
    if lost.is_empty() || left.len() > all / 2 {
        return Ok(Some(epoch));
    }
    let reason = format!(
        "{} of {all} voters would be left that answer, which is no quorum, and nothing could undo it: start the others, or \
         remove the node first",
        left.len()
    );
    Err(RpcError::new(Code::FailedPrecondition, reason))
}

pub async fn reinstate(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IdentitiesReinstateRequest,
) -> Result<proto::IdentitiesReinstateResponse, RpcError> {
    let order = SetRevocation {
        own: ctx.caller.revocation_keys.clone(),
        ..admin::reinstate(&message, ctx.principal())?
    };
    let (place, needs_second_approver) = state.propose(ctx, order).await?;
    let nodes = confirm(state, ctx, ctx.arrived, place.halt_epoch).await;
    Ok(proto::IdentitiesReinstateResponse {
        needs_second_approver,
        log_index: place.log_index,
        halt_epoch: place.halt_epoch,
        nodes: nodes.iter().map(node_epoch).collect(),
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IdentitiesListRequest,
) -> Result<proto::IdentitiesListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let by = ctx.principal();
    let (listed, log_index) = state
        .read_at(ctx, |view, _| query::revoked(view, &by, page))
        .await?;
    Ok(proto::IdentitiesListResponse {
        identities: listed
            .items
            .iter()
            .map(|(mark, revoked)| admin::revoked(mark, revoked))
            .collect(),
        next_page_token: listed.next.unwrap_or_default(),
        log_index,
    })
}

pub async fn get_authorities(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::IdentitiesGetAuthoritiesRequest,
) -> Result<proto::IdentitiesGetAuthoritiesResponse, RpcError> {
    let (found, log_index) = state.read_at(ctx, |view, _| view.get::<TrustStore>(&())).await?;
    // Nobody learns the names of another organization's people.
    let own = ctx
        .identity
        .organization()
        .map_or(String::new(), |own| format!("org/{own}/"));
    let shown = found.map(|mut found| {
        found.signing_exempt.retain(|name| name.starts_with(&own));
        signed_command::authorities(found)
    });
    Ok(proto::IdentitiesGetAuthoritiesResponse {
        cluster_id: state.node.cluster_id(),
        authorities: shown,
        log_index,
    })
}

pub async fn set_authorities(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IdentitiesSetAuthoritiesRequest,
) -> Result<proto::IdentitiesSetAuthoritiesResponse, RpcError> {
    let set = signed_command::set_authorities(&message, ctx.principal())?;
    require_leader(state)?;
    let log_index = state.propose(ctx, set).await?.log_index;
    Ok(proto::IdentitiesSetAuthoritiesResponse { log_index })
}
