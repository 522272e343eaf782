//! Handles RenewProxyLease, which maintains the [leases](crate::row::proxy_lease) of LLM proxies.

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::RenewProxyLease;
use crate::row::proxy_lease::{LEASES_MAX, ORGANIZATION_LEASES_MAX, ProxyLease, ProxyLeases};
use crate::row::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;

pub(crate) fn renew(ctx: &mut ApplyContext<'_>, command: &RenewProxyLease) -> ApplyResult {
    let by = &command.by;
    if !by.is_proxy_itself() {
        return Err(ctx.permission_denied(by, AccessError::Cluster));
    }
    let mut leases = ctx.find_or_default::<ProxyLeases>(&())?;
    let is_own = |lease: &ProxyLease| lease.identity == by.name && lease.instance == command.instance;
    leases
        .all
        .retain(|lease| ctx.now() < lease.expires_at() && !is_own(lease));
    if let Some(outage_timeout) = command.outage_timeout {
        let tenants = || leases.all.iter().filter_map(|lease| lease.organization.as_ref());
        let exceeds_share = by.organization.as_ref().is_some_and(|own| {
            tenants().count() >= LEASES_MAX / 2
                || tenants().filter(|id| *id == own).count() >= ORGANIZATION_LEASES_MAX
        });
        if exceeds_share || leases.all.len() >= LEASES_MAX {
            return Err(PreconditionError::TooManyProxyLeases.into());
        }
        leases.all.push(ProxyLease {
            identity: by.name.clone(),
            instance: command.instance.clone(),
            organization: by.organization.clone(),
            outage_timeout,
            // A proxy cannot confirm a halt in advance.
            halt_epoch: command.halt_epoch.min(ctx.cluster.halt_epoch),
            renewed_at: ctx.now(),
        });
    }
    ctx.save_unless_empty(leases);
    Ok(Reply::Done(ctx.position(0)))
}
