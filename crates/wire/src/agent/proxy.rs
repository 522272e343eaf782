//! Definitions for both the nodes and an LLM proxy: session keys, the form of a JWT, and the
//! messages for forwarding requests during an outage.

use std::time::Duration;

use haltgate_decision::{CredentialId, DurationNs, GuardId, ModelAliases};
use haltgate_state_machine::command::{ChargeOutageUsage, Principal, ProxyCaller, RenewProxyLease};

use super::report::{self, PriceDetails};
use super::{named_agent, optional_name};
use crate::attribution;
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, id, max_items, optional, reject, visible_name};

/// The maximum number of callers in one renewal, so that it fits in a message.
pub const CALLERS_MAX: usize = 1_024;
/// The longest time for which a proxy may work without contact to its cluster.
pub const OUTAGE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
const INSTANCE_BYTES_MAX: usize = 128;
/// The start of the session key for the requests that name no run. The ID of the API key follows.
pub const SESSION_KEY_PREFIX: &str = "proxy:";
/// The session key for those requests if they have a JWT or a personal key.
pub const IDENTITY_SESSION_KEY: &str = "proxy:default";
/// The encoded start of a JWT whose header is compact JSON.
pub const JWT_PREFIX: &str = "eyJ";

/// Returns whether a credential has the form of a signed JWT. Haltgate's own contain no dots.
pub fn is_jwt(credential: &str) -> bool {
    credential.starts_with(JWT_PREFIX) && credential.matches('.').count() == 2
}

/// Returns the session key to use with a credential that its holder can replace. It does not
/// depend on the credential, so a new one resets no limit or stop.
pub fn identity_session_key(requested: &str) -> &str {
    match requested.starts_with(SESSION_KEY_PREFIX) {
        true => IDENTITY_SESSION_KEY,
        false => requested,
    }
}

/// Parses the renewal of a lease.
pub fn renewal(
    message: &proto::RenewProxyLeaseRequest,
    by: Principal,
) -> Result<RenewProxyLease, ValidationError> {
    visible_name("instance", &message.instance, 1, INSTANCE_BYTES_MAX)?;
    max_items("callers", message.callers.len(), CALLERS_MAX)?;
    let seconds = message.outage_timeout_ms.div_ceil(1_000);
    if seconds > OUTAGE_TIMEOUT_MAX.as_secs() {
        return reject("outage_timeout_ms", "must be at most one hour");
    }
    Ok(RenewProxyLease {
        by,
        instance: message.instance.clone(),
        outage_timeout: (seconds > 0).then(|| DurationNs::from_secs(seconds)),
        halt_epoch: message.halt_epoch,
    })
}

/// Parses a caller, and takes omitted fields from the credential of `holder`.
pub fn caller(message: &proto::ProxyCaller, holder: &Principal) -> Result<ProxyCaller, ValidationError> {
    let (organization, agent) = named_agent(&message.organization_id, &message.agent_id, holder)?;
    let mut attribution = attribution::parse(&message.team, &message.user, &message.key_tags)?;
    let own = holder.attribution().clone();
    attribution.team = attribution.team.or(own.team);
    attribution.user = attribution.user.or(own.user);
    attribution.tags.extend(own.tags);
    Ok(ProxyCaller {
        key: id("key_id", CredentialId::parse(&message.key_id))?,
        organization,
        agent,
        guard: optional("guard_id", &message.guard_id, GuardId::parse)?,
        attribution,
    })
}

/// Converts a caller to its wire form.
pub fn caller_message(caller: &ProxyCaller) -> proto::ProxyCaller {
    let attribution = &caller.attribution;
    proto::ProxyCaller {
        key_id: caller.key.to_string(),
        organization_id: caller.organization.to_string(),
        agent_id: caller.agent.to_string(),
        team: attribution
            .team
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        user: attribution
            .user
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        guard_id: caller.guard.as_ref().map(ToString::to_string).unwrap_or_default(),
        key_tags: attribution
            .tags
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect(),
    }
}

/// Checks the name of a requested model, which the proxy must do before it forwards a request.
pub fn model(name: &str) -> Result<Option<String>, ValidationError> {
    optional_name("model", name)
}

/// Parses the usage of a request that had no verdict. The node must still add the prices.
pub fn outage_usage(
    message: &proto::ReportOutageUsageRequest,
    by: Principal,
) -> Result<(ChargeOutageUsage, PriceDetails), ValidationError> {
    let (Some(sender), Some(report)) = (&message.caller, &message.report) else {
        return reject("report", "is required, together with its caller");
    };
    let parsed = report::parse(report, by.clone())?;
    if parsed.report.request.is_none() || parsed.report.partial {
        return reject("report", "must be final and have a request_id");
    }
    // The proxy adds the end user to the caller's tags.
    max_items("tags", message.tags.len(), attribution::TAGS_MAX + 1)?;
    let command = ChargeOutageUsage {
        caller: Box::new(caller(sender, &by)?),
        by,
        model: model(&message.model)?,
        model_aliases: ModelAliases::default(),
        tags: attribution::of_call(&message.tags),
        report: Box::new(parsed.report),
    };
    Ok((command, parsed.details))
}
