//! Who speaks.

use std::fmt;

use audit::signed_command::Signature;
use decision::{AgentId, CredentialId, OrganizationId};

/// The organization of drills. No certificate is of it.
pub const PROBE_ORGANIZATION: &str = "haltgate.probe";

decision::stored! {
    /// Who speaks: the identity that the ingress node read from the client's certificate, or found by its key.
    pub struct Principal {
        /// The certificate's path, such as `org/acme/agent/bot-1` or `cluster/admin/root`.
        0 name: String,
        /// The organization it is bound to; none for a cluster-wide role.
        1 organization: Option<OrganizationId>,
        /// The agents it may speak for.
        2 agents: Vec<AgentPattern>,
        /// The key that was shown, where no certificate was.
        3 credential: Option<CredentialId>,
        /// A person's own, over the command that this is part of. It rests in no row.
        4 signature: Option<Box<Signature>>,
    }

    /// Agents of the principal's organization: one name, or all that start with a prefix.
    pub enum AgentPattern {
        0 Exact(AgentId),
        1 Prefix(String),
    }
}

impl AgentPattern {
    /// Says whether the agent is one of those named.
    pub fn matches(&self, agent: &AgentId) -> bool {
        match self {
            AgentPattern::Exact(id) => id == agent,
            AgentPattern::Prefix(prefix) => agent.as_str().starts_with(prefix.as_str()),
        }
    }
}

/// As a certificate has it: `bot-1`, or `bot-*`.
impl fmt::Display for AgentPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AgentPattern::Exact(id) => id.fmt(f),
            AgentPattern::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl Principal {
    /// A node, or somebody with a role in the whole cluster.
    pub fn of_cluster(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            organization: None,
            agents: Vec::new(),
            credential: None,
            signature: None,
        }
    }

    /// An agent as its own certificate names it.
    pub fn agent(organization: &OrganizationId, agent: &AgentId) -> Self {
        Self {
            name: format!("org/{organization}/agent/{agent}"),
            organization: Some(organization.clone()),
            agents: vec![AgentPattern::Exact(agent.clone())],
            credential: None,
            signature: None,
        }
    }

    /// Says whether this principal may speak for the agent.
    pub fn speaks_for(&self, organization: &OrganizationId, agent: &AgentId) -> bool {
        self.organization.as_ref() == Some(organization)
            && self.agents.iter().any(|pattern| pattern.matches(agent))
    }

    /// Says whether this principal's reach includes the organization (cluster-wide roles reach all).
    pub fn reaches(&self, organization: &OrganizationId) -> bool {
        self.organization.as_ref().is_none_or(|own| own == organization)
    }
}
