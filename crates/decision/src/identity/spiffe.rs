//! Caller identities, parsed from the SPIFFE URIs in client certificates.
//!
//! An identity comes only from the URI subject alternative names (SANs) of a verified certificate.
//! The subject and all other fields are ignored. A URI has the form `spiffe://DOMAIN/PATH`, where
//! the path is one of the following:
//!
//! | Path | Identity |
//! |---|---|
//! | `org/ORG/agent/NAME` | an agent |
//! | `org/ORG/sidecar/NAME` | a sidecar; further `agent` URIs list the agents that it may act as |
//! | `org/ORG/proxy/NAME`, `cluster/proxy/NAME` | an LLM proxy for one organization or for all |
//! | `org/ORG/ROLE/NAME` | a user of one organization |
//! | `cluster/ROLE/NAME` | a cluster-wide user |
//! | `node/ID` | a cluster node |
//!
//! The parser is strict so that no two components can interpret a certificate differently. API keys
//! and console sessions use the same paths.

use std::fmt;

use super::SERVICE_SEPARATOR;
use crate::{AgentId, AttributeValue, OrganizationId, SessionId};

/// The reserved organization in which kill switch drills run. No certificate belongs to it.
pub const PROBE_ORGANIZATION: &str = "haltgate.probe";

/// The maximum number of agents in a sidecar certificate. The list is copied into each command that
/// the sidecar sends.
pub const SIDECAR_AGENTS_MAX: usize = 64;

/// An authenticated caller (docs/internals/specification.md, section 3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// An agent, identified by its organization and its name.
    Agent(OrganizationId, AgentId),
    /// A proxy that may act as the agents listed in its certificate.
    Sidecar {
        /// The organization of the sidecar and of all its agents.
        organization: OrganizationId,
        /// The sidecar's own name, which does not authorize it to act as any agent.
        name: AgentId,
        /// The agents that it may act as.
        agents: Vec<AgentPattern>,
    },
    /// An LLM proxy. It makes calls with its callers' API keys, and only it can settle those calls.
    Proxy {
        /// The organization whose keys it may use, or `None` for all organizations.
        organization: Option<OrganizationId>,
        /// The name that all replicas of the proxy share.
        name: AgentId,
    },
    /// A human user or a service account with an administrative role.
    User {
        /// The organization that the role is limited to, or `None` for a cluster-wide role.
        organization: Option<OrganizationId>,
        /// The role that determines which RPCs the user may call.
        role: Role,
        /// The user's name, which is also the `user` of that person's calls.
        name: AttributeValue,
    },
    /// A cluster node, identified by its `node.id`.
    Node(u32),
}

crate::stored! {
    /// A set of agents within one organization.
    pub enum AgentPattern {
        /// The agent with this ID.
        0 Exact(AgentId),
        /// All agents whose IDs start with this prefix.
        1 Prefix(String),
        /// Permits only this delegated session and its descendants. The pattern matches no agent
        /// ID, so `may_act_as` rejects the caller.
        140 Delegated(SessionId),
    }
}

impl AgentPattern {
    /// Returns whether the agent is in the set.
    pub fn matches(&self, agent: &AgentId) -> bool {
        match self {
            AgentPattern::Exact(id) => id == agent,
            AgentPattern::Delegated(_) => false,
            AgentPattern::Prefix(prefix) => agent.as_str().starts_with(prefix.as_str()),
        }
    }
}

/// Formats the pattern as it appears in a certificate, such as `bot-1` or `bot-*`.
impl fmt::Display for AgentPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AgentPattern::Exact(id) => id.fmt(f),
            AgentPattern::Delegated(id) => write!(f, "session/{id}"),
            AgentPattern::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

/// The role of a user. The server maps roles to RPCs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Approves or rejects pending calls.
    Approver,
    /// Engages the kill switch and performs routine operations.
    Operator,
    /// Reads the audit log.
    Auditor,
    /// Releases halts and manages credentials, in addition to everything that an operator may do.
    Admin,
    /// Reads the audit log of one organization, and sends reports that can stop its agents.
    Detector,
    /// Gives access to the user's own account. Every sign-in through an issuer grants this role.
    Member,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 6] = [
        Self::Approver,
        Self::Operator,
        Self::Auditor,
        Self::Admin,
        Self::Detector,
        Self::Member,
    ];

    /// Returns the name of the role as it appears in a SPIFFE URI.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Approver => "approver",
            Self::Operator => "operator",
            Self::Auditor => "auditor",
            Self::Admin => "admin",
            Self::Detector => "detector",
            Self::Member => "member",
        }
    }

    fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }
}

/// The reason why a caller has no valid identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The caller presented neither a certificate nor an API key.
    #[error(
        "authentication required: present a client certificate or an API key (`Authorization: Bearer hg_…`)"
    )]
    Missing,
    /// The certificate or one of its SANs is malformed.
    #[error("cannot parse the certificate")]
    Unreadable,
    /// The certificate has no URI SAN.
    #[error("the certificate has no URI SAN; it needs one such as spiffe://DOMAIN/org/ORG/agent/AGENT")]
    NoUri,
    /// A URI does not follow the identity grammar. The value names the violated rule.
    #[error("invalid identity: {0}")]
    InvalidUri(&'static str),
    /// The URIs do not add up to exactly one identity.
    #[error("the certificate contains more than one identity")]
    Ambiguous,
    /// A sidecar lists more than [`SIDECAR_AGENTS_MAX`] agents.
    #[error("the certificate lists more than {SIDECAR_AGENTS_MAX} agents")]
    TooManyAgents,
}

/// One parsed SPIFFE URI. A sidecar certificate contains several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    /// An identity. A sidecar has no agents yet, because those are listed in further URIs.
    Identity(Identity),
    /// `org/ORG/agent/PREFIX*`, which is valid only in a sidecar certificate.
    Agents(OrganizationId, String),
}

/// Parses one SPIFFE URI (docs/internals/specification.md, section 3).
///
/// # Errors
/// Fails if the URI belongs to another trust domain or does not match the grammar exactly.
/// Percent-encoding and trailing path segments are rejected.
pub fn parse_uri(trust_domain: &str, uri: &str) -> Result<Name, IdentityError> {
    use IdentityError::InvalidUri;

    let path = uri.strip_prefix(&format!("spiffe://{trust_domain}/"));
    let path = path.ok_or(InvalidUri("the URI is not in this cluster's trust domain"))?;
    let user = |organization: Option<&str>, role: &str, name: &str| {
        Ok::<_, IdentityError>(Name::Identity(Identity::User {
            role: Role::parse(role).ok_or(InvalidUri("unknown role"))?,
            organization: organization.map(organization_id).transpose()?,
            name: parse_user_name(name)?,
        }))
    };
    let mut parts = path.split('/');
    let mut next = || parts.next().unwrap_or_default();
    // A missing segment and an empty one both appear as "". The `ends_with` conditions tell them
    // apart, so that a trailing slash is rejected.
    let name = match (next(), next(), next(), next()) {
        ("org", organization, "agent", agents) if agents.ends_with('*') => {
            Name::Agents(organization_id(organization)?, prefix(agents)?)
        }
        ("org", organization, "agent", agent) => {
            Name::Identity(Identity::Agent(organization_id(organization)?, agent_id(agent)?))
        }
        ("org", organization, "sidecar", name) => Name::Identity(Identity::Sidecar {
            organization: organization_id(organization)?,
            name: agent_id(name)?,
            agents: Vec::new(),
        }),
        ("org", organization, "proxy", name) => Name::Identity(Identity::Proxy {
            organization: Some(organization_id(organization)?),
            name: agent_id(name)?,
        }),
        ("cluster", "proxy", name, "") if path.ends_with(name) => Name::Identity(Identity::Proxy {
            organization: None,
            name: agent_id(name)?,
        }),
        // A detector is a program, whose name also identifies its check-ins.
        ("org", organization, "detector", name) => {
            user(Some(organization), "detector", agent_id(name)?.as_str())?
        }
        ("org", organization, role, name) => user(Some(organization), role, name)?,
        ("cluster", "detector", ..) => return Err(InvalidUri("a detector must belong to an organization")),
        ("cluster", "member", ..) => return Err(InvalidUri("a member must belong to an organization")),
        ("cluster", role, name, "") if path.ends_with(name) => user(None, role, name)?,
        ("node", id, "", "") if path.ends_with(id) => Name::Identity(Identity::Node(node_id(id)?)),
        _ => {
            let rule = "the path must be org/ORG/ROLE/NAME, cluster/ROLE/NAME or node/ID";
            return Err(InvalidUri(rule));
        }
    };
    match parts.next() {
        None => Ok(name),
        Some(_) => Err(InvalidUri("the path has too many segments")),
    }
}

impl Identity {
    /// Builds an identity from all URI SANs of a certificate.
    pub fn from_uris<'a>(
        trust_domain: &str,
        uris: impl Iterator<Item = &'a str>,
    ) -> Result<Self, IdentityError> {
        let names = uris
            .map(|uri| parse_uri(trust_domain, uri))
            .collect::<Result<Vec<_>, _>>()?;
        match names.as_slice() {
            [] => Err(IdentityError::NoUri),
            [Name::Identity(identity)] => Ok(identity.clone()),
            [Name::Agents(..)] => Err(IdentityError::InvalidUri(
                "an agent pattern is valid only together with a sidecar identity",
            )),
            names => Self::sidecar(names),
        }
    }

    /// Parses the holder of a new API key from its identity path and, for a sidecar, its agent
    /// patterns.
    pub fn for_api_key(path: &str, agents: &[String]) -> Result<Self, IdentityError> {
        // Build URIs with a placeholder domain so that API keys and certificates share one parser.
        const DOMAIN: &str = "key";
        let organization = path.split('/').nth(1).unwrap_or_default();
        let agents = agents
            .iter()
            .map(|agent| format!("spiffe://{DOMAIN}/org/{organization}/agent/{agent}"));
        let names: Vec<String> = agents.chain([format!("spiffe://{DOMAIN}/{path}")]).collect();
        match Self::from_uris(DOMAIN, names.iter().map(String::as_str))? {
            Self::Proxy { .. }
            | Self::Node(_)
            | Self::User {
                role: Role::Member, ..
            } => Err(IdentityError::InvalidUri(
                "an API key cannot act as a proxy, a node or a member",
            )),
            holder => Ok(holder),
        }
    }

    /// Parses the identity path of a user, such as `org/acme/approver/ada`.
    pub fn parse_user(path: &str) -> Result<Self, IdentityError> {
        const DOMAIN: &str = "console";
        match Self::from_uris(DOMAIN, [&*format!("spiffe://{DOMAIN}/{path}")].into_iter())? {
            user @ Self::User { .. } => Ok(user),
            _ => Err(IdentityError::InvalidUri(
                "expected a user, not an agent, a sidecar or a node",
            )),
        }
    }

    /// Returns the identities whose revocation applies to this one: itself and, for a role in an
    /// organization, the user's member identity.
    pub fn revocation_keys(&self) -> Vec<String> {
        let mut keys = vec![self.to_string()];
        if let Self::User {
            organization: Some(organization),
            role,
            name,
        } = self
            && *role != Role::Member
        {
            keys.push(format!("org/{organization}/member/{name}"));
        }
        keys
    }

    /// Builds a sidecar identity from exactly one sidecar URI and the agent URIs of the same
    /// organization.
    fn sidecar(names: &[Name]) -> Result<Self, IdentityError> {
        let mut sidecar = None;
        let mut agents = Vec::new();
        for name in names {
            match name {
                Name::Identity(identity @ Self::Sidecar { .. }) if sidecar.is_none() => {
                    sidecar = Some(identity.clone());
                }
                Name::Identity(Self::Agent(organization, agent)) => {
                    agents.push((organization, AgentPattern::Exact(agent.clone())));
                }
                Name::Agents(organization, prefix) => {
                    agents.push((organization, AgentPattern::Prefix(prefix.clone())));
                }
                Name::Identity(_) => return Err(IdentityError::Ambiguous),
            }
        }
        let Some(Self::Sidecar {
            organization, name, ..
        }) = sidecar
        else {
            return Err(IdentityError::Ambiguous);
        };
        if agents.iter().any(|(other, _)| **other != organization) {
            return Err(IdentityError::Ambiguous);
        }
        if agents.len() > SIDECAR_AGENTS_MAX {
            return Err(IdentityError::TooManyAgents);
        }
        Ok(Self::Sidecar {
            organization,
            name,
            agents: agents.into_iter().map(|(_, pattern)| pattern).collect(),
        })
    }

    /// Returns the identity's organization, or `None` for cluster-wide users and nodes.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Agent(organization, _) | Self::Sidecar { organization, .. } => Some(organization),
            Self::Proxy { organization, .. } | Self::User { organization, .. } => organization.as_ref(),
            Self::Node(_) => None,
        }
    }

    /// Returns whether this is a user with the role [`Role::Member`].
    pub const fn is_member(&self) -> bool {
        matches!(
            self,
            Self::User {
                role: Role::Member,
                ..
            }
        )
    }
}

/// Formats the identity path, such as `org/acme/agent/bot-1`, `cluster/admin/root` or `node/1`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.organization(), self) {
            (Some(organization), _) => write!(f, "org/{organization}/")?,
            (None, Self::Proxy { .. } | Self::User { .. }) => f.write_str("cluster/")?,
            (None, _) => {}
        }
        match self {
            Self::Agent(_, agent) => write!(f, "agent/{agent}"),
            Self::Sidecar { name, .. } => write!(f, "sidecar/{name}"),
            Self::Proxy { name, .. } => write!(f, "proxy/{name}"),
            Self::User { role, name, .. } => write!(f, "{}/{name}", role.as_str()),
            Self::Node(id) => write!(f, "node/{id}"),
        }
    }
}

/// Parses the organization of an identity, which must not be the reserved one.
pub fn organization_id(text: &str) -> Result<OrganizationId, IdentityError> {
    if text.eq_ignore_ascii_case(PROBE_ORGANIZATION) {
        return Err(IdentityError::InvalidUri(
            "this organization is reserved for kill switch drills",
        ));
    }
    OrganizationId::parse(text).map_err(|error| IdentityError::InvalidUri(error.rule))
}

/// Parses the name of a user who has an identity. An email address is valid.
///
/// # Errors
/// Fails unless the text is a valid [`AttributeValue`] that every URI parser reads in the same way,
/// and has no [`SERVICE_SEPARATOR`].
pub fn parse_user_name(text: &str) -> Result<AttributeValue, IdentityError> {
    let is_plain = !text.starts_with('.') && !text.contains([SERVICE_SEPARATOR, '%', '?', '#', '\\']);
    AttributeValue::parse(text).ok().filter(|_| is_plain).ok_or(IdentityError::InvalidUri(
        "a user name must be 1 to 128 visible ASCII characters other than /,=*:%?#\\ and must not start with a dot",
    ))
}

/// Parses the name of an agent, a sidecar or a proxy.
fn agent_id(text: &str) -> Result<AgentId, IdentityError> {
    AgentId::parse(text).map_err(|error| IdentityError::InvalidUri(error.rule))
}

/// Returns the prefix of a pattern of the form `PREFIX*`. The pattern `*` matches every agent.
fn prefix(text: &str) -> Result<String, IdentityError> {
    let prefix = text.trim_suffix('*');
    if !prefix.is_empty() {
        agent_id(prefix)?;
    }
    Ok(prefix.to_owned())
}

fn node_id(text: &str) -> Result<u32, IdentityError> {
    match text.parse::<u32>() {
        Ok(id) if id > 0 && id.to_string() == text => Ok(id),
        Ok(_) | Err(_) => Err(IdentityError::InvalidUri(
            "a node ID must be a positive integer without leading zeros",
        )),
    }
}
