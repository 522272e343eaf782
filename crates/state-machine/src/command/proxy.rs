//! The commands of an LLM proxy that forwards requests while the cluster is unreachable.

use std::collections::BTreeMap;

use haltgate_decision::{
    AgentId, Attribution, CredentialId, DurationNs, GuardId, ModelAliases, OrganizationId, Timestamp,
};

use super::PostExec;
use crate::principal::Principal;
use crate::row::{Fault, Read as _, Rows, Session};

haltgate_decision::stored! {
    /// Creates, renews or ends a [lease](crate::row::proxy_lease::ProxyLease).
    pub struct RenewProxyLease {
        /// The proxy.
        0 by: Principal,
        /// The name of its process.
        1 instance: String,
        /// How long it forwards requests after its last contact, or `None` to end the lease.
        2 outage_timeout: Option<DurationNs>,
        /// The halt epoch that it has applied.
        3 halt_epoch: u64,
    }

    /// Charges a model request that a proxy has forwarded without a verdict.
    pub struct ChargeOutageUsage {
        /// The proxy.
        0 by: Principal,
        /// The sender of the request.
        1 caller: Box<ProxyCaller>,
        /// The requested model.
        2 model: Option<String>,
        /// The other names of that model.
        3 model_aliases: ModelAliases,
        /// The tags of the request.
        4 tags: Option<Box<Attribution>>,
        /// The usage. Its session only groups the calls of a run.
        5 report: Box<PostExec>,
    }

    /// An API key, and the names with which it was used at a proxy.
    pub struct ProxyCaller {
        /// The ID of the key.
        0 key: CredentialId,
        /// The organization.
        1 organization: OrganizationId,
        /// The agent.
        2 agent: AgentId,
        /// The named guard.
        3 guard: Option<GuardId>,
        /// The team, the user and the tags of the key.
        4 attribution: Attribution,
    }
}

impl ProxyCaller {
    /// Returns the session that the caller would open, without its guard if that was deleted.
    pub(crate) fn session(&self, rows: &(impl Rows + ?Sized), now: Timestamp) -> Result<Session, Fault> {
        let mut session = Session::new(
            self.organization.clone(),
            self.agent.clone(),
            BTreeMap::new(),
            now,
        );
        session.attribution = self.attribution.clone().into_stored();
        if let Some(guard) = &self.guard {
            session.guard = rows
                .named_guard(&self.organization, guard)?
                .map(|_| guard.clone());
        }
        Ok(session)
    }
}
