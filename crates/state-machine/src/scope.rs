//! The hierarchical names of [halts](crate::row::Halt) and guards.

use std::fmt;
use std::str::FromStr;

use haltgate_decision::value::id::GuardId;
use haltgate_decision::{AgentId, OrganizationId, SessionId, SessionKey};

haltgate_decision::stored! {
    /// The scope of a halt. Its text form is `global`, `org/acme`, `org/acme/agent/bot-1`,
    /// `session/ses_…`, `org/acme/guard/research` or `org/acme/agent/bot-1/run/job-7`.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum Scope {
        /// All sessions.
        0 Global,
        /// The sessions of an organization.
        1 Organization(OrganizationId),
        /// The sessions of an agent.
        2 Agent(OrganizationId, AgentId),
        /// One session, and the other sessions of its run.
        3 Session(SessionId),
        /// The sessions under a named guard or its descendants.
        4 Guard(OrganizationId, GuardId),
        /// The sessions that an agent opens with one session key.
        5 Run(RunId),
    }

    /// Identifies a run. Its text form is `org/acme/agent/bot-1/run/job-7`.
    #[derive(PartialOrd, Ord, Hash)]
    pub struct RunId {
        /// The agent's organization.
        0 organization: OrganizationId,
        /// The agent that the run belongs to.
        1 agent: AgentId,
        /// The session key that the agent chose for the run.
        2 key: SessionKey,
    }

    /// A [`Scope`] that can have a balance and count its sessions.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum ScopeId {
        /// An organization.
        0 Organization(OrganizationId),
        /// An agent.
        1 Agent(OrganizationId, AgentId),
        /// A session.
        2 Session(SessionId),
        /// A named guard.
        3 Guard(OrganizationId, GuardId),
    }

    /// The scope under which a guard is stored. Its text form is `ceiling`, `default`, `org/acme`,
    /// `org/acme/agent/bot-1` or `org/acme/guard/research`.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum GuardScope {
        /// The guard for agents that have neither their own nor an organization's guard.
        0 Default,
        /// The guard for an organization's agents that have none of their own.
        1 Organization(OrganizationId),
        /// The guard of one agent.
        2 Agent(OrganizationId, AgentId),
        /// A guard in a tree, which sessions register under by name.
        3 Named(OrganizationId, GuardId),
        /// One of the guards that store the limits that a caller supplied for its run, by its
        /// index. Only a registration writes these, so no text is parsed as this scope.
        5 Run(RunId, u8),
        /// The restrictions of a delegated session. This scope cannot be parsed from text.
        140 Delegation(OrganizationId, SessionId),
        /// The cluster operator's guard. Its non-default settings apply to every session, whatever
        /// guards the tenants set.
        4 Ceiling,
    }
}

/// The error for a string that is not a valid scope or guard scope.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid scope {given:?}; expected one of: {expected}")]
pub struct InvalidScope {
    given: String,
    expected: &'static str,
}

impl Scope {
    /// Returns the scope's organization. It is `None` for the global scope and for a session, whose
    /// ID does not contain it.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Organization(organization)
            | Self::Agent(organization, _)
            | Self::Guard(organization, _) => Some(organization),
            Self::Run(run) => Some(&run.organization),
            Self::Global | Self::Session(_) => None,
        }
    }
}

impl RunId {
    /// Returns the bounds for scanning the runs of one agent, of one organization, or of all
    /// organizations.
    pub(crate) fn range(organization: Option<&OrganizationId>, agent: Option<&AgentId>) -> (Self, Self) {
        let first = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::below_all),
            agent: agent.cloned().unwrap_or_else(AgentId::below_all),
            key: SessionKey::below_all(),
        };
        let last = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::above_all),
            agent: agent.cloned().unwrap_or_else(AgentId::above_all),
            key: SessionKey::above_all(),
        };
        (first, last)
    }

    /// Returns the ID under which the shared state of the run's agent is stored.
    pub(crate) fn agent_scope(&self) -> ScopeId {
        ScopeId::Agent(self.organization.clone(), self.agent.clone())
    }
}

impl ScopeId {
    /// Returns the ID of a scope. The global scope and runs have none.
    pub fn from_scope(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global | Scope::Run(_) => None,
            Scope::Organization(organization) => Some(Self::Organization(organization)),
            Scope::Agent(organization, agent) => Some(Self::Agent(organization, agent)),
            Scope::Session(id) => Some(Self::Session(id)),
            Scope::Guard(organization, guard) => Some(Self::Guard(organization, guard)),
        }
    }

    /// Returns the scope's organization. It is `None` for a session, whose ID does not contain
    /// it.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Organization(organization)
            | Self::Agent(organization, _)
            | Self::Guard(organization, _) => Some(organization),
            Self::Session(_) => None,
        }
    }
}

impl From<ScopeId> for Scope {
    fn from(id: ScopeId) -> Self {
        match id {
            ScopeId::Organization(organization) => Self::Organization(organization),
            ScopeId::Agent(organization, agent) => Self::Agent(organization, agent),
            ScopeId::Session(id) => Self::Session(id),
            ScopeId::Guard(organization, guard) => Self::Guard(organization, guard),
        }
    }
}

impl From<GuardScope> for Scope {
    fn from(scope: GuardScope) -> Self {
        match scope {
            GuardScope::Ceiling | GuardScope::Default => Self::Global,
            GuardScope::Organization(organization) => Self::Organization(organization),
            GuardScope::Agent(organization, agent) => Self::Agent(organization, agent),
            GuardScope::Named(organization, guard) => Self::Guard(organization, guard),
            GuardScope::Run(run, _) => Self::Run(run),
            GuardScope::Delegation(_, session) => Self::Session(session),
        }
    }
}

impl GuardScope {
    /// Returns the guard scope for a scope. Sessions and runs have none.
    pub fn from_scope(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global => Some(Self::Default),
            Scope::Organization(organization) => Some(Self::Organization(organization)),
            Scope::Agent(organization, agent) => Some(Self::Agent(organization, agent)),
            Scope::Session(_) | Scope::Run(_) => None,
            Scope::Guard(organization, guard) => Some(Self::Named(organization, guard)),
        }
    }

    /// Returns the guard's organization. It is `None` for the default guard and the ceiling.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Default | Self::Ceiling => None,
            Self::Run(run, _) => Some(&run.organization),
            Self::Organization(organization)
            | Self::Agent(organization, _)
            | Self::Delegation(organization, _)
            | Self::Named(organization, _) => Some(organization),
        }
    }

    /// Returns the ID of a named guard, or `None` for any other scope.
    pub fn named(&self) -> Option<&GuardId> {
        match self {
            Self::Named(_, id) => Some(id),
            Self::Ceiling
            | Self::Default
            | Self::Organization(_)
            | Self::Agent(..)
            | Self::Run(..)
            | Self::Delegation(..) => None,
        }
    }

    /// Returns whether this is the scope of limits that a caller supplied for its run, or for a
    /// delegated session within that run.
    pub fn is_caller_supplied(&self) -> bool {
        matches!(self, Self::Run(..) | Self::Delegation(..))
    }
}

const SCOPES: &str =
    "global, org/ORG, org/ORG/agent/AGENT, org/ORG/agent/AGENT/run/KEY, org/ORG/guard/GUARD, session/SESSION";
const RUNS: &str = "org/ORG/agent/AGENT/run/KEY";
const SCOPE_IDS: &str = "org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD, session/SESSION";
const GUARDS: &str = "ceiling, default, org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD";

impl InvalidScope {
    pub(crate) fn new(given: &str, expected: &'static str) -> Self {
        let given = given.to_owned();
        Self { given, expected }
    }
}

impl FromStr for Scope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        Self::parse(text).ok_or_else(|| InvalidScope::new(text, SCOPES))
    }
}

impl Scope {
    fn parse(text: &str) -> Option<Self> {
        // The sixth part is a session key, which can contain slashes.
        let parts: Vec<&str> = text.splitn(6, '/').collect();
        let organization = |name| OrganizationId::parse(name).ok();
        Some(match parts.as_slice() {
            ["global"] => Self::Global,
            ["session", id] => Self::Session(SessionId::parse(id).ok()?),
            ["org", org] => Self::Organization(organization(org)?),
            ["org", org, "agent", agent] => Self::Agent(organization(org)?, AgentId::parse(agent).ok()?),
            ["org", org, "guard", guard] => Self::Guard(organization(org)?, GuardId::parse(guard).ok()?),
            ["org", org, "agent", agent, "run", key] => Self::Run(RunId {
                organization: organization(org)?,
                agent: AgentId::parse(agent).ok()?,
                key: SessionKey::parse(key).ok()?,
            }),
            _ => return None,
        })
    }
}

impl FromStr for RunId {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        match Scope::parse(text) {
            Some(Scope::Run(run)) => Ok(run),
            Some(_) | None => Err(InvalidScope::new(text, RUNS)),
        }
    }
}

impl FromStr for ScopeId {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        let parsed = Scope::parse(text).and_then(Self::from_scope);
        parsed.ok_or_else(|| InvalidScope::new(text, SCOPE_IDS))
    }
}

impl FromStr for GuardScope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        let parsed = match text {
            "ceiling" => Some(Self::Ceiling),
            "default" => Some(Self::Default),
            "global" => None,
            _ => Scope::parse(text).and_then(Self::from_scope),
        };
        parsed.ok_or_else(|| InvalidScope::new(text, GUARDS))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("global"),
            Self::Organization(org) => write!(f, "org/{org}"),
            Self::Agent(org, agent) => write!(f, "org/{org}/agent/{agent}"),
            Self::Guard(org, guard) => write!(f, "org/{org}/guard/{guard}"),
            Self::Session(id) => write!(f, "session/{id}"),
            Self::Run(run) => run.fmt(f),
        }
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "org/{}/agent/{}/run/{}",
            self.organization, self.agent, self.key
        )
    }
}

impl fmt::Display for ScopeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Scope::from(self.clone()).fmt(f)
    }
}

impl fmt::Display for GuardScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ceiling => f.write_str("ceiling"),
            Self::Default => f.write_str("default"),
            named => Scope::from(named.clone()).fmt(f),
        }
    }
}
