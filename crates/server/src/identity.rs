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

pub(crate) mod bearer_credential;
pub(crate) mod caller;
pub(crate) mod quota_key;
pub(crate) mod revocation_key;

use std::fmt;

use haltgate_audit::signed_command::TOKEN_SEPARATOR;
use haltgate_decision::{AgentId, OrganizationId};
use haltgate_state_machine::command::{AgentPattern, Principal};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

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
        /// The user name.
        name: AgentId,
    },
    /// A cluster node, identified by its `node.id`.
    Node(u32),
}

/// The role of a user. [`crate::auth::rbac`] maps roles to RPCs.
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
            name: agent_id(name)?,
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
    /// Extracts the identity from a DER certificate. The caller must already have verified its
    /// chain.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or does not contain exactly one identity of this trust
    /// domain.
    pub fn from_certificate(trust_domain: &str, der: &[u8]) -> Result<Self, IdentityError> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_| IdentityError::Unreadable)?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|_| IdentityError::Unreadable)?;
        let names = || names.iter().flat_map(|names| &names.value.general_names);
        // A malformed SAN could contain a second identity.
        if names().any(|name| matches!(name, GeneralName::Invalid(..))) {
            return Err(IdentityError::Unreadable);
        }
        let uris = names().filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });
        Self::from_uris(trust_domain, uris)
    }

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
            Self::Proxy { .. } | Self::User { .. } | Self::Node(_) => Err(IdentityError::InvalidUri(
                "an API key can be issued only to an agent or a sidecar",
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

    /// Returns the user whose role applies to a service token such as `cluster/operator/ada:pager`.
    pub fn for_token(path: &str) -> Result<Self, IdentityError> {
        Self::parse_user(path.split_once(TOKEN_SEPARATOR).map_or(path, |(user, _)| user))
    }

    /// Rebuilds the identity of an API key's holder from its stored form.
    pub fn from_holder(holder: &Principal) -> Result<Self, IdentityError> {
        let mut identity = Self::for_api_key(&holder.name, &[])?;
        if let Self::Sidecar { agents, .. } = &mut identity {
            agents.clone_from(&holder.agents);
        }
        Ok(identity)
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

    /// Converts the identity to the form that is stored in Raft commands.
    pub fn principal(&self) -> Principal {
        Principal {
            name: self.to_string(),
            organization: self.organization().cloned(),
            agents: match self {
                Self::Agent(_, agent) => vec![AgentPattern::Exact(agent.clone())],
                Self::Sidecar { agents, .. } => agents.clone(),
                Self::Proxy { .. } | Self::User { .. } | Self::Node(_) => Vec::new(),
            },
            credential: None,
            signature: None,
            certificate_keys: None,
            proxy: matches!(self, Self::Proxy { .. }).then(|| self.to_string()),
            attribution: None,
            issuer: None,
        }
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

pub(crate) fn organization_id(text: &str) -> Result<OrganizationId, IdentityError> {
    if text.eq_ignore_ascii_case(haltgate_cluster::PROBE_ORGANIZATION) {
        return Err(IdentityError::InvalidUri(
            "this organization is reserved for kill switch drills",
        ));
    }
    OrganizationId::parse(text).map_err(|error| IdentityError::InvalidUri(error.rule))
}

/// Parses the name of an agent, a sidecar or a user. All three have the same syntax.
fn agent_id(text: &str) -> Result<AgentId, IdentityError> {
    AgentId::parse(text).map_err(|error| IdentityError::InvalidUri(error.rule))
}

/// Returns the prefix of a pattern of the form `PREFIX*`. The pattern `*` matches every agent.
fn prefix(text: &str) -> Result<String, IdentityError> {
    let prefix = text.strip_suffix('*').unwrap_or(text);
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

#[cfg(test)]
mod tests {
    use haltgate_decision::{AgentId, OrganizationId};

    use super::{Identity, IdentityError, Name, parse_uri};

    #[test]
    fn identity_paths_round_trip() {
        let rows = [
            "org/acme/agent/bot-1",
            "org/acme/sidecar/s.1",
            "org/acme/approver/ann",
            "org/acme/operator/ann",
            "org/acme/auditor/ann",
            "org/acme/admin/ann",
            "cluster/approver/ann",
            "cluster/operator/ann",
            "cluster/auditor/ann",
            "cluster/admin/ann",
            "node/1",
            "node/4294967295",
        ];
        for path in rows {
            let uri = format!("spiffe://haltgate/{path}");
            let identity = Identity::from_uris("haltgate", [uri.as_str()].into_iter()).unwrap();
            assert_eq!(identity.to_string(), path);
            assert_eq!(identity.principal().name, path);
        }
    }

    #[test]
    fn malformed_uris_are_rejected() {
        let long = "a".repeat(65);
        let rows = [
            "",
            "spiffe://haltgate",
            "spiffe://haltgate/",
            "spiffe:///org/acme/agent/bot-1",
            "SPIFFE://haltgate/org/acme/agent/bot-1",
            "https://haltgate/org/acme/agent/bot-1",
            "spiffe://haltgate.example/org/acme/agent/bot-1",
            "spiffe://haltgat/org/acme/agent/bot-1",
            "spiffe://other/org/acme/agent/bot-1",
            "spiffe://haltgate//org/acme/agent/bot-1",
            "spiffe://haltgate/org/acme/agent/bot-1/",
            "spiffe://haltgate/org/acme/agent/bot-1/x",
            "spiffe://haltgate/org/acme/agent/",
            "spiffe://haltgate/org/acme/agent",
            "spiffe://haltgate/org/haltgate.probe/agent/drill",
            "spiffe://haltgate/org/Haltgate.Probe/agent/drill",
            "spiffe://haltgate/org//agent/bot-1",
            "spiffe://haltgate/org/acme/Agent/bot-1",
            "spiffe://haltgate/org/acme/root/ann",
            "spiffe://haltgate/org/acme/node/1",
            "spiffe://haltgate/org/acme/agent/.bot",
            "spiffe://haltgate/org/acme/agent/bot%2d1",
            "spiffe://haltgate/org/acme/agent/bot 1",
            "spiffe://haltgate/org/acme/agent/bot?1",
            "spiffe://haltgate/org/acme/agent/bot#1",
            "spiffe://haltgate/org/acme/agent/bötchen",
            "spiffe://haltgate/org/acme/agent/*bot",
            "spiffe://haltgate/org/acme/agent/b*t",
            "spiffe://haltgate/org/acme/agent/b**",
            "spiffe://haltgate/org/acme/agent/.*",
            "spiffe://haltgate/org/acme/operator/*",
            "spiffe://haltgate/org/*/agent/bot",
            "spiffe://haltgate/org/../agent/bot",
            "spiffe://haltgate/cluster/agent/bot-1",
            "spiffe://haltgate/cluster/sidecar/s",
            "spiffe://haltgate/cluster/member/ann",
            "spiffe://haltgate/cluster/admin",
            "spiffe://haltgate/cluster/admin/",
            "spiffe://haltgate/cluster/admin/root/",
            "spiffe://haltgate/cluster/admin/root/x",
            "spiffe://haltgate/cluster/admin//root",
            "spiffe://haltgate/node",
            "spiffe://haltgate/node/",
            "spiffe://haltgate/node/0",
            "spiffe://haltgate/node/01",
            "spiffe://haltgate/node/+1",
            "spiffe://haltgate/node/-1",
            "spiffe://haltgate/node/one",
            "spiffe://haltgate/node/4294967296",
            "spiffe://haltgate/node/1/",
            "spiffe://haltgate/node/1//",
            "spiffe://haltgate/node/1/x",
        ];
        for uri in rows {
            assert!(parse_uri("haltgate", uri).is_err(), "{uri}");
        }
        assert!(parse_uri("haltgate", &format!("spiffe://haltgate/org/{long}/agent/b")).is_err());
        assert!(parse_uri("haltgate", &format!("spiffe://haltgate/org/acme/agent/{long}*")).is_err());
    }

    #[test]
    fn sidecar_may_act_only_as_listed_agents() {
        let read = |paths: &[&str]| {
            let uris: Vec<String> = paths
                .iter()
                .map(|path| format!("spiffe://haltgate/{path}"))
                .collect();
            Identity::from_uris("haltgate", uris.iter().map(String::as_str))
        };
        let sidecar = read(&[
            "org/acme/sidecar/s",
            "org/acme/agent/bot-1",
            "org/acme/agent/agt-*",
        ])
        .unwrap();
        let principal = sidecar.principal();
        let rows = [
            ("acme", "bot-1", true),
            ("acme", "agt-000001", true),
            ("acme", "agt-", true),
            ("acme", "bot-10", false),
            ("acme", "agt", false),
            ("globex", "bot-1", false),
            ("globex", "agt-1", false),
        ];
        for (organization, agent, allowed) in rows {
            let organization = OrganizationId::parse(organization).unwrap();
            assert_eq!(
                principal.may_act_as(&organization, &AgentId::parse(agent).unwrap()),
                allowed,
                "{agent}"
            );
        }
        let all = read(&["org/acme/agent/*", "org/acme/sidecar/s"])
            .unwrap()
            .principal();
        assert!(all.may_act_as(
            &OrganizationId::parse("acme").unwrap(),
            &AgentId::parse("any").unwrap()
        ));
        // The sidecar's own name does not count as an agent.
        let none = read(&["org/acme/sidecar/s"]).unwrap().principal();
        assert!(none.agents.is_empty());
    }

    /// A malformed SAN could contain a second identity.
    #[test]
    fn malformed_san_invalidates_certificate() {
        let valid_uri = b"spiffe://haltgate/org/acme/agent/bot-1";
        let identity = |names: &[&[u8]]| {
            // 0x86 is the DER tag of a URI in a GeneralName.
            let tagged = |tag: u8, bytes: &[u8]| [&[tag, u8::try_from(bytes.len()).unwrap()], bytes].concat();
            let names: Vec<u8> = names.iter().flat_map(|name| tagged(0x86, name)).collect();
            let mut params = rcgen::CertificateParams::default();
            let names = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 17], tagged(0x30, &names));
            params.custom_extensions.push(names);
            let cert = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            Identity::from_certificate("haltgate", cert.der()).map(|identity| identity.to_string())
        };
        assert_eq!(identity(&[valid_uri]), Ok("org/acme/agent/bot-1".to_owned()));
        assert_eq!(
            identity(&[valid_uri, b"\xff\xfe"]),
            Err(IdentityError::Unreadable)
        );
    }

    #[test]
    fn certificate_must_contain_exactly_one_identity() {
        let rows: [(&[&str], IdentityError); 8] = [
            (&[], IdentityError::NoUri),
            (
                &["org/acme/agent/a", "org/acme/agent/b"],
                IdentityError::Ambiguous,
            ),
            (
                &["org/acme/agent/a", "org/acme/admin/a"],
                IdentityError::Ambiguous,
            ),
            (&["node/1", "cluster/admin/root"], IdentityError::Ambiguous),
            (
                &["org/acme/sidecar/s", "org/acme/sidecar/t"],
                IdentityError::Ambiguous,
            ),
            (
                &["org/acme/sidecar/s", "org/globex/agent/a"],
                IdentityError::Ambiguous,
            ),
            (&["org/acme/sidecar/s", "node/1"], IdentityError::Ambiguous),
            (
                &["org/acme/agent/agt-*"],
                IdentityError::InvalidUri("an agent pattern is valid only together with a sidecar identity"),
            ),
        ];
        for (paths, expected) in rows {
            let uris: Vec<String> = paths
                .iter()
                .map(|path| format!("spiffe://haltgate/{path}"))
                .collect();
            let read = Identity::from_uris("haltgate", uris.iter().map(String::as_str));
            assert_eq!(read, Err(expected), "{paths:?}");
        }
        let mut many = vec!["spiffe://haltgate/org/acme/sidecar/s".to_owned()];
        many.extend((0..65).map(|number| format!("spiffe://haltgate/org/acme/agent/a{number}")));
        let read = Identity::from_uris("haltgate", many.iter().map(String::as_str));
        assert_eq!(read, Err(IdentityError::TooManyAgents));
        // A single foreign URI invalidates the certificate.
        let mixed = ["spiffe://haltgate/org/acme/agent/a", "https://example.org/"];
        assert!(Identity::from_uris("haltgate", mixed.into_iter()).is_err());
        assert_eq!(
            Identity::from_certificate("haltgate", b"no certificate"),
            Err(IdentityError::Unreadable)
        );
        assert!(matches!(
            parse_uri("haltgate", "spiffe://haltgate/org/acme/agent/agt-*"),
            Ok(Name::Agents(..))
        ));
    }
}
