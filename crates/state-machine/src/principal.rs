//! The authenticated caller of a command.

use std::fmt;

use haltgate_decision::identity::{AgentPattern, Identity, SERVICE_SEPARATOR, member_identity, parse_user};
use haltgate_decision::{
    AgentId, Attribute, AttributeValue, Attribution, CredentialId, Keyword, OrganizationId, SessionId,
};

haltgate_decision::stored! {
    /// A caller's identity, which the receiving node took from a client certificate, an API key or
    /// a console session.
    pub struct Principal {
        /// The identity's path, such as `org/acme/agent/bot-1` or `cluster/admin/root`.
        0 name: String,
        /// The caller's organization, or `None` for a cluster-wide role.
        1 organization: Option<OrganizationId>,
        /// The agents that the caller may act as.
        2 agents: Vec<AgentPattern>,
        /// The API key or console token that the caller presented instead of a certificate.
        3 credential: Option<CredentialId>,
        /// The keys other than `name` under which a certificate can be revoked: its serial
        /// number and its public key. To keep commands small, an agent has them only in PreExec and
        /// Delegate.
        /// A user also has the member identity here, and a service key has `key/ID`. An API key that
        /// a user has issued in their own name has the keys of that user.
        5 certificate_keys: Option<Vec<String>>,
        /// The identity of the LLM proxy that sent the command. It equals `name` if the proxy acts
        /// for itself, and not for the holder of an API key.
        6 proxy: Option<String>,
        /// The team, the user and the tags that the credential sets.
        7 attribution: Option<Box<Attribution>>,
        /// The issuer of the workload token that the caller presented.
        8 issuer: Option<Box<IssuerRef>>,
    }

    /// An issuer and one of its revisions. The *revision* changes whenever a token that was
    /// accepted could be refused or mapped differently, and is never reused.
    pub struct IssuerRef {
        /// The name of the issuer.
        0 name: Keyword,
        /// The revision.
        1 revision: u64,
    }

    /// The team and the user whose sessions, runs and request IDs are separate from those of others
    /// with the same agent name. Its text form is the part of a path, such as `/team/data/user/ada`.
    #[derive(Default, PartialOrd, Ord, Hash)]
    pub struct SessionOwner {
        /// The team.
        0 team: Option<AttributeValue>,
        /// The user.
        1 user: Option<AttributeValue>,
    }
}

impl From<&Identity> for Principal {
    fn from(identity: &Identity) -> Self {
        Self {
            name: identity.to_string(),
            organization: identity.organization().cloned(),
            agents: match identity {
                Identity::Agent(_, agent) => vec![AgentPattern::Exact(agent.clone())],
                Identity::Sidecar { agents, .. } => agents.clone(),
                Identity::Proxy { .. } | Identity::User { .. } | Identity::Node(_) => Vec::new(),
            },
            credential: None,
            certificate_keys: None,
            proxy: matches!(identity, Identity::Proxy { .. }).then(|| identity.to_string()),
            attribution: None,
            issuer: None,
        }
    }
}

impl SessionOwner {
    /// Returns the team and the user of an attribution, or `None` if it has neither.
    pub fn of(attribution: &Attribution) -> Option<Box<Self>> {
        Self::new(attribution.team.clone(), attribution.user.clone())
    }

    /// Returns the owner of a caller's runs. Those of a personal key belong to its user alone, so
    /// that they keep their stops and limits if the issuer reports another team. Any other
    /// credential's team is part of the owner, because two teams can use the same user names.
    pub(crate) fn of_runs(attribution: &Attribution, is_personal: bool) -> Option<Box<Self>> {
        Self::new(
            attribution
                .team
                .clone()
                .filter(|_| !is_personal || attribution.user.is_none()),
            attribution.user.clone(),
        )
    }

    /// Creates an owner, unless both the team and the user are missing.
    pub fn new(team: Option<AttributeValue>, user: Option<AttributeValue>) -> Option<Box<Self>> {
        (team.is_some() || user.is_some()).then(|| Box::new(Self { team, user }))
    }
}

impl fmt::Display for SessionOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.team.iter().try_for_each(|team| write!(f, "/team/{team}"))?;
        self.user.iter().try_for_each(|user| write!(f, "/user/{user}"))
    }
}

impl Principal {
    /// Creates the principal of a node, or of a user with a cluster-wide role.
    pub fn cluster_wide(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            organization: None,
            agents: Vec::new(),
            credential: None,
            certificate_keys: None,
            proxy: None,
            attribution: None,
            issuer: None,
        }
    }

    /// Creates the principal of an agent that uses its own certificate.
    pub fn agent(organization: &OrganizationId, agent: &AgentId) -> Self {
        Self {
            name: format!("org/{organization}/agent/{agent}"),
            organization: Some(organization.clone()),
            agents: vec![AgentPattern::Exact(agent.clone())],
            credential: None,
            certificate_keys: None,
            proxy: None,
            attribution: None,
            issuer: None,
        }
    }

    /// Returns the organization and the name of a detector, or `None` for any other role. A detector
    /// that uses a service key has the name of the service.
    pub fn detector_id(&self) -> Option<(OrganizationId, AgentId)> {
        parse_user(&self.name).filter(|(_, role)| *role == "detector")?;
        let name = self.name.rsplit(['/', SERVICE_SEPARATOR]).next()?;
        Some((self.organization.clone()?, AgentId::parse(name).ok()?))
    }

    /// Iterates over the keys whose revocation applies to this principal. If its credential names a
    /// user, they include that user's member identity.
    pub fn revocation_keys(&self) -> impl Iterator<Item = String> {
        let user = self.organization.as_ref().zip(self.attribution().user.as_ref());
        std::iter::once(&self.name)
            .chain(self.certificate_keys.iter().flatten())
            .chain(&self.proxy)
            .cloned()
            .chain(user.map(|(organization, name)| member_identity(organization, name)))
    }

    /// Returns whether the caller is an LLM proxy that acts for itself.
    pub fn is_proxy_itself(&self) -> bool {
        self.proxy.as_ref() == Some(&self.name)
    }

    /// Returns the delegated session whose credential the caller presented, if it did.
    pub fn delegated_session(&self) -> Option<&SessionId> {
        match self.agents.as_slice() {
            [AgentPattern::Delegated(id)] => Some(id),
            _ => None,
        }
    }

    /// Returns whether this principal may act as more than one agent.
    pub fn can_choose_agent(&self) -> bool {
        matches!(self.agents.as_slice(), [AgentPattern::Prefix(_)] | [_, _, ..])
    }

    /// Returns whether the credential sets an attribute, so that the caller cannot choose it.
    pub(crate) fn credential_sets(&self, attribute: &Attribute) -> bool {
        match attribute {
            Attribute::Agent => !self.can_choose_agent(),
            _ => self.attribution().get(attribute).is_some(),
        }
    }

    /// Returns whether this principal may act as the agent.
    pub fn may_act_as(&self, organization: &OrganizationId, agent: &AgentId) -> bool {
        self.organization.as_ref() == Some(organization)
            && self.agents.iter().any(|pattern| pattern.matches(agent))
    }

    /// Returns the team, the user and the tags that the credential sets.
    pub fn attribution(&self) -> &Attribution {
        self.attribution.as_deref().unwrap_or(Attribution::EMPTY)
    }

    /// Returns the name followed by a team and a user, such as `org/acme/agent/bot-1/user/ada`.
    pub fn name_for(&self, attribution: &Attribution) -> String {
        SessionOwner::of(attribution)
            .map_or_else(|| self.name.clone(), |owner| format!("{}{owner}", self.name))
    }

    /// Returns whether the caller acts in the role `member`.
    pub fn is_member(&self) -> bool {
        parse_user(&self.name).is_some_and(|(_, role)| role == "member")
    }

    /// Returns whether the caller acts in the role `operator` or `admin`.
    pub(crate) fn is_operator(&self) -> bool {
        matches!(parse_user(&self.name), Some((_, "operator" | "admin")))
    }

    /// Returns the ID of the organization, or an empty string for a cluster-wide role.
    pub(crate) fn organization_name(&self) -> String {
        self.organization
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    }

    /// Returns whether the caller is a sidecar.
    pub fn is_sidecar(&self) -> bool {
        self.name.split('/').nth(2) == Some("sidecar")
    }

    /// Returns whether this principal may act for the team and the user. Each must be that of the
    /// credential, except that a sidecar chooses what its credential omits.
    pub fn may_act_for(&self, other: &Attribution) -> bool {
        let own = self.attribution();
        [(&own.team, &other.team), (&own.user, &other.user)]
            .into_iter()
            .all(|(own, other)| own == other || own.is_none() && self.is_sidecar())
    }

    /// Returns whether this principal may access the organization. A cluster-wide role may access
    /// all organizations.
    pub fn may_access(&self, organization: &OrganizationId) -> bool {
        self.organization.as_ref().is_none_or(|id| id == organization)
    }
}
