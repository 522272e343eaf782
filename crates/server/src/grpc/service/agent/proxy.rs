//! The RPCs of an LLM proxy that forwards requests while the cluster is unreachable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_cluster::Unavailable;
use haltgate_decision::CredentialId;
use haltgate_pipeline::request::{self, ReportedModel};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query;
use haltgate_state_machine::row::proxy_lease::LEASE_WRITE_INTERVAL;
use haltgate_state_machine::row::{Fault, Read as _};
use haltgate_store::StateView;
use haltgate_wire::RpcError;
use haltgate_wire::agent::proxy;
use haltgate_wire::proto::shackle::v1 as proto;

use crate::auth::admission::RequestContext;
use crate::state::ServerState;
use crate::state::cluster_access::storage_error;

/// How long a probe waits for a quorum. A proxy waits longer for the response.
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
/// How often a waiting renewal looks at the halt epoch.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub async fn probe_node(
    state: &Arc<ServerState>,
    _: &RequestContext,
    _: proto::ProbeNodeRequest,
) -> Result<proto::ProbeNodeResponse, RpcError> {
    let lacks_quorum = match state.node.read(PROBE_TIMEOUT, |_| ()).await {
        Err(Unavailable::NoLeader | Unavailable::NoQuorum | Unavailable::Stopped(_)) => true,
        // Load can also make a read slow, and callers control the load.
        Err(Unavailable::Deadline) => state.node.status().leader.is_none(),
        Ok(()) | Err(_) => false,
    };
    Ok(proto::ProbeNodeResponse {
        lacks_quorum,
        emergency_stop: state.emergency.is_engaged(),
        halt_epoch: state.node.progress().halt_epoch,
    })
}

/// INVARIANT: the lease is committed before the permits are read, so every halt is either reflected
/// in the permits or finds the lease.
pub async fn renew_proxy_lease(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::RenewProxyLeaseRequest,
) -> Result<proto::RenewProxyLeaseResponse, RpcError> {
    let by = ctx.principal();
    let renewal = proxy::renewal(&message, by.clone())?;
    let leases = state.cluster.read_local(|view| query::proxy_leases(view, None))?;
    let is_recorded = leases.iter().any(|lease| {
        (&lease.identity, &lease.instance) == (&by.name, &renewal.instance)
            && (Some(lease.outage_timeout), lease.halt_epoch) == (renewal.outage_timeout, renewal.halt_epoch)
            && state.cluster.now() < lease.renewed_at.plus(LEASE_WRITE_INTERVAL)
    });
    if !is_recorded {
        state.propose(ctx, renewal).await?;
    }
    if message.outage_timeout_ms == 0 {
        return Ok(proto::RenewProxyLeaseResponse::default());
    }
    let until = Instant::now() + Duration::from_millis(message.wait_ms.into()).min(ctx.time_left() / 2);
    while state.node.progress().halt_epoch == message.halt_epoch && Instant::now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    state.emergency.check()?;
    let cluster = state
        .cluster
        .read(ctx, |view| view.cluster())
        .await?
        .unwrap_or_default();
    let (node, in_flight) = (state.node.clone(), ctx.permit.clone());
    // There can be many callers, and this runtime also serves verdicts.
    let permits = tokio::task::spawn_blocking(move || {
        let _in_flight = in_flight;
        let read = |view: &StateView<'_>| -> Result<Vec<_>, Fault> {
            message
                .callers
                .iter()
                .map(|caller| Ok(permit(view, &by, caller)?.unwrap_or_default()))
                .collect()
        };
        node.reader()
            .at_time(cluster.now, read)
            .map_err(storage_error)?
            .map_err(storage_error)
    });
    Ok(proto::RenewProxyLeaseResponse {
        halt_epoch: cluster.halt_epoch,
        permits: permits.await.map_err(storage_error)??,
    })
}

fn permit(
    view: &StateView<'_>,
    by: &Principal,
    message: &proto::ProxyCaller,
) -> Result<Option<proto::OutagePermit>, Fault> {
    if let Ok(id) = CredentialId::parse(&message.key_id)
        && let Some(key) = query::credential(view, &id)?
        && let Ok(caller) = proxy::caller(message, &key.holder)
        && by.may_access(&caller.organization)
        && let Some(stopped_runs) = query::outage_permit(view, &key.holder, &caller)?
    {
        let now = view.cluster()?.unwrap_or_default().now;
        return Ok(Some(proto::OutagePermit {
            caller: Some(proxy::caller_message(&caller)),
            expires_in_ms: key.expires_at.since(now).nanos() / 1_000_000,
            stopped_runs: stopped_runs.iter().map(ToString::to_string).collect(),
        }));
    }
    Ok(None)
}

pub async fn report_outage_usage(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ReportOutageUsageRequest,
) -> Result<proto::ReportOutageUsageResponse, RpcError> {
    let (mut charge, details) = proxy::outage_usage(&message, ctx.principal())?;
    let prices = state.prices()?;
    charge.model_aliases = prices.aliases(&message.model, &details.provider);
    if request::quote_report(&mut charge.report, &details, &prices) == ReportedModel::Unlisted {
        request::quote_requested_model(&mut charge.report, &details, &prices, charge.model.clone());
    }
    let charged_nanos = state.propose(ctx, charge).await?.charged.nanos();
    Ok(proto::ReportOutageUsageResponse { charged_nanos })
}
