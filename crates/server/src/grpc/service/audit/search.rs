//! The RPCs of the `Audit` service that use the search index.
//!
//! Every user role may call them, because they show what agents did. A role that may not read the
//! audit log receives only the entries about sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_conversions::audit_search;
use haltgate_decision::OrganizationId;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::rpc::Rpc;
use haltgate_search::{AuditIndex, IndexError};
use haltgate_state_machine::row::Read as _;
use haltgate_store::StateReader;

use crate::auth::admission::RequestContext;
use crate::auth::rbac::{self, Target};
use crate::state::ServerState;

/// The longest time that a request waits for a quorum, and then for the index to catch up.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn search(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::AuditSearchRequest,
) -> Result<proto::AuditSearchResponse, RpcError> {
    let mut search = audit_search::search(&message)?;
    restrict_to_tenant(state, ctx, &mut search.filter.organization)?;
    let organization = search.filter.organization.as_ref();
    let ctx = &ctx.with_role_for(
        Rpc::AuditStream,
        organization.map_or(Target::Cluster, Target::Organization),
    );
    let sessions_only = !rbac::permits(&ctx.identity, Rpc::AuditStream, Target::CheckedLater);
    search.filter.sessions_only = sessions_only;
    let (response, head_sequence) = query(state, ctx, move |index, log| index.search(log, &search)).await?;
    Ok(proto::AuditSearchResponse {
        head_sequence,
        index_problem: index_problem(state),
        sessions_only,
        ..response
    })
}

pub async fn count_denials(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::AuditCountDenialsRequest,
) -> Result<proto::AuditCountDenialsResponse, RpcError> {
    let mut request = audit_search::count_denials(&message)?;
    restrict_to_tenant(state, ctx, &mut request.filter.organization)?;
    let deadline = Instant::now() + ctx.time_left();
    let count = move |index: &AuditIndex, log: &StateReader| index.count_denials(log, &request, deadline);
    let (response, head_sequence) = query(state, ctx, count).await?;
    Ok(proto::AuditCountDenialsResponse {
        head_sequence,
        index_problem: index_problem(state),
        ..response
    })
}

pub async fn find_sessions(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::AuditFindSessionsRequest,
) -> Result<proto::AuditFindSessionsResponse, RpcError> {
    let mut request = audit_search::find_sessions(&message)?;
    restrict_to_tenant(state, ctx, &mut request.organization)?;
    let (response, head_sequence) = query(state, ctx, move |index, _| index.find_sessions(&request)).await?;
    Ok(proto::AuditFindSessionsResponse {
        head_sequence,
        index_problem: index_problem(state),
        ..response
    })
}

/// Checks that the caller may access the requested organization. If the request names none, this
/// sets it to the caller's own.
fn restrict_to_tenant(
    state: &ServerState,
    ctx: &RequestContext,
    organization: &mut Option<OrganizationId>,
) -> Result<(), RpcError> {
    match organization {
        Some(organization) => state
            .admission
            .check_role(ctx, Target::Organization(organization))?,
        None => *organization = ctx.identity.organization().cloned(),
    }
    Ok(())
}

/// Waits briefly for the index to catch up, and runs a query on a blocking thread. Returns its
/// result and the sequence number of the newest entry when the request arrived.
pub async fn query<T: Send + 'static>(
    state: &ServerState,
    ctx: &RequestContext,
    query: impl FnOnce(&AuditIndex, &StateReader) -> Result<T, IndexError> + Send + 'static,
) -> Result<(T, u64), RpcError> {
    let timeout = WAIT_TIMEOUT.min(ctx.time_left() / 4);
    // Searching must also work during an outage. Without a quorum, it covers this node's entries.
    let head = match state.node.read(timeout, |view| view.chain()).await {
        Ok(Ok(Some(chain))) => chain.head.sequence,
        _ => state.node.progress().head_sequence,
    };
    let (indexer, log) = (Arc::clone(&state.indexer), state.node.reader().clone());
    indexer.wait_for(head, timeout).await;
    let permit = tokio::time::timeout(ctx.time_left(), Arc::clone(&indexer.queries).acquire_owned()).await;
    let permit =
        permit.map_err(|_| RpcError::unavailable("the node is busy with other searches; try again"))?;
    let result = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        query(&indexer.index, &log)
    });
    match result.await.map_err(RpcError::internal)? {
        Ok(response) => Ok((response, head)),
        Err(error) => {
            tracing::warn!(%error, "a search of the audit log failed");
            Err(RpcError::unavailable(error.explanation()))
        }
    }
}

/// Returns why the search index is not advancing, or an empty string.
pub fn index_problem(state: &ServerState) -> String {
    state
        .indexer
        .index
        .status()
        .problem
        .unwrap_or_default()
        .to_owned()
}
