//! The hierarchical names of [halts](crate::row::Halt) and guards.

use std::fmt;
use std::str::FromStr;

use haltgate_decision::value::id::GuardId;
use haltgate_decision::{AgentId, AttributeValue, Attribution, OrganizationId, SessionId, SessionKey};

use crate::owner::Owner;
use crate::principal::SessionOwner;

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
        /// The sessions of a team, written as `org/acme/team/data`.
        6 Team(OrganizationId, AttributeValue),
        /// The sessions of a user in any team, written as `org/acme/user/ada`.
        7 User(OrganizationId, AttributeValue),
    }

    /// Identifies a run. Its text form is `org/acme/agent/bot-1/run/job-7`, or with an owner
    /// `org/acme/team/data/user/ada/agent/bot-1/run/job-7`.
    #[derive(PartialOrd, Ord, Hash)]
    pub struct RunId {
        /// The agent's organization.
        0 organization: OrganizationId,
        /// The agent that the run belongs to.
        1 agent: AgentId,
        /// The session key that the agent chose for the run.
        2 key: SessionKey,
        /// The team and the user, or `None` if the run has neither.
        3 owner: Option<Box<SessionOwner>>,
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
        /// A user, who has only a latch.
        4 User(OrganizationId, AttributeValue),
    }

    /// The scope under which a guard is stored. Its text form is `ceiling`, `default`, `org/acme`,
    /// `org/acme/team/data`, `org/acme/agent/bot-1` or `org/acme/guard/research`. An organization's
    /// own guards have `org/acme/own` in place of `org/acme`.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum GuardScope {
        /// The guard that every other guard inherits from, except the ceiling.
        0 Default,
        /// The guard of an organization's agents.
        1 Organization(OrganizationId, Owner),
        /// The guard of the sessions that are attributed to a team.
        6 Team(OrganizationId, AttributeValue, Owner),
        /// The guard of one agent.
        2 Agent(OrganizationId, AgentId, Owner),
        /// A guard in a tree, which sessions register under by name. Each owner has separate trees.
        3 Named(OrganizationId, GuardId, Owner),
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
            | Self::Team(organization, _)
            | Self::User(organization, _)
            | Self::Guard(organization, _) => Some(organization),
            Self::Run(run) => Some(&run.organization),
            Self::Global | Self::Session(_) => None,
        }
    }
}

impl RunId {
    fn parse(text: &str) -> Option<Self> {
        let mut rest = text;
        let mut take = |prefix: &str| {
            let (value, after) = rest.strip_prefix(prefix)?.split_once('/')?;
            rest = after;
            Some(value)
        };
        let organization = OrganizationId::parse(take("org/")?).ok()?;
        let team = take("team/").map(AttributeValue::parse).transpose().ok()?;
        let user = take("user/").map(AttributeValue::parse).transpose().ok()?;
        Some(Self {
            organization,
            agent: AgentId::parse(take("agent/")?).ok()?,
            // A session key can contain slashes.
            key: SessionKey::parse(rest.strip_prefix("run/")?).ok()?,
            owner: SessionOwner::new(team, user),
        })
    }

    /// Returns the attribution that all sessions of the run have.
    pub(crate) fn attribution(&self) -> Option<Box<Attribution>> {
        let SessionOwner { team, user } = self.owner.as_deref()?.clone();
        Attribution {
            team,
            user,
            ..Attribution::default()
        }
        .into_stored()
    }

    /// Returns the bounds for scanning the runs of one agent, of one organization, or of all
    /// organizations.
    pub(crate) fn range(organization: Option<&OrganizationId>, agent: Option<&AgentId>) -> (Self, Self) {
        let first = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::below_all),
            agent: agent.cloned().unwrap_or_else(AgentId::below_all),
            key: SessionKey::below_all(),
            owner: None,
        };
        let last = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::above_all),
            agent: agent.cloned().unwrap_or_else(AgentId::above_all),
            key: SessionKey::above_all(),
            owner: None,
        };
        (first, last)
    }

    /// Returns the ID under which the shared state of the run's agent is stored.
    pub(crate) fn agent_scope(&self) -> ScopeId {
        ScopeId::Agent(self.organization.clone(), self.agent.clone())
    }
}

impl ScopeId {
    /// Returns the ID of a scope. The global scope, runs and teams have none.
    pub fn from_scope(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global | Scope::Run(_) | Scope::Team(..) => None,
            Scope::Organization(organization) => Some(Self::Organization(organization)),
            Scope::Agent(organization, agent) => Some(Self::Agent(organization, agent)),
            Scope::Session(id) => Some(Self::Session(id)),
            Scope::Guard(organization, guard) => Some(Self::Guard(organization, guard)),
            Scope::User(organization, user) => Some(Self::User(organization, user)),
        }
    }

    /// Returns the scope's organization. It is `None` for a session, whose ID does not contain
    /// it.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Organization(organization)
            | Self::Agent(organization, _)
            | Self::User(organization, _)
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
            ScopeId::User(organization, user) => Self::User(organization, user),
            ScopeId::Guard(organization, guard) => Self::Guard(organization, guard),
        }
    }
}

impl From<GuardScope> for Scope {
    fn from(scope: GuardScope) -> Self {
        match scope {
            GuardScope::Ceiling | GuardScope::Default => Self::Global,
            GuardScope::Organization(organization, _) => Self::Organization(organization),
            GuardScope::Team(organization, team, _) => Self::Team(organization, team),
            GuardScope::Agent(organization, agent, _) => Self::Agent(organization, agent),
            GuardScope::Named(organization, guard, _) => Self::Guard(organization, guard),
            GuardScope::Run(run, _) => Self::Run(run),
            GuardScope::Delegation(_, session) => Self::Session(session),
        }
    }
}

impl GuardScope {
    /// Returns the scope of the cluster's guard for a scope. Users, sessions and runs have none.
    pub fn from_scope(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global => Some(Self::Default),
            Scope::Organization(organization) => Some(Self::Organization(organization, Owner::Cluster)),
            Scope::Team(organization, team) => Some(Self::Team(organization, team, Owner::Cluster)),
            Scope::Agent(organization, agent) => Some(Self::Agent(organization, agent, Owner::Cluster)),
            Scope::Guard(organization, guard) => Some(Self::Named(organization, guard, Owner::Cluster)),
            Scope::User(..) | Scope::Session(_) | Scope::Run(_) => None,
        }
    }

    /// Returns the party that the guard belongs to.
    pub fn owner(&self) -> Owner {
        match self {
            Self::Default | Self::Ceiling => Owner::Cluster,
            Self::Organization(_, owner)
            | Self::Team(.., owner)
            | Self::Agent(.., owner)
            | Self::Named(.., owner) => *owner,
            Self::Run(..) | Self::Delegation(..) => Owner::Organization,
        }
    }

    /// Returns the scope of the guard that `new` has for the same sessions. A scope that has only
    /// one possible owner is returned unchanged.
    #[must_use]
    pub fn with_owner(mut self, new: Owner) -> Self {
        if let Self::Organization(_, owner)
        | Self::Team(.., owner)
        | Self::Agent(.., owner)
        | Self::Named(.., owner) = &mut self
        {
            *owner = new;
        }
        self
    }

    /// Returns the scope of the named guard `id` that has the same organization and owner.
    pub fn with_name(&self, id: &GuardId) -> Option<Self> {
        Some(Self::Named(
            self.organization()?.clone(),
            id.clone(),
            self.owner(),
        ))
    }

    /// Returns the guard's organization. It is `None` for the default guard and the ceiling.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Default | Self::Ceiling => None,
            Self::Run(run, _) => Some(&run.organization),
            Self::Organization(organization, _)
            | Self::Team(organization, ..)
            | Self::Agent(organization, ..)
            | Self::Delegation(organization, _)
            | Self::Named(organization, ..) => Some(organization),
        }
    }

    /// Returns the ID of a named guard, or `None` for any other scope.
    pub fn named(&self) -> Option<&GuardId> {
        match self {
            Self::Named(_, id, _) => Some(id),
            _ => None,
        }
    }

    /// Returns the inclusive bounds of each kind of guard that users write for one organization, or
    /// for all organizations, in key order.
    pub(crate) fn ranges(organization: Option<&OrganizationId>) -> [(Self, Self); 4] {
        let first = || organization.cloned().unwrap_or_else(OrganizationId::below_all);
        let last = || organization.cloned().unwrap_or_else(OrganizationId::above_all);
        let [high, low] = Owner::HIGHEST_FIRST;
        [
            (Self::Organization(first(), low), Self::Organization(last(), high)),
            (
                Self::Team(first(), AttributeValue::below_all(), low),
                Self::Team(last(), AttributeValue::above_all(), high),
            ),
            (
                Self::Agent(first(), AgentId::below_all(), low),
                Self::Agent(last(), AgentId::above_all(), high),
            ),
            (
                Self::Named(first(), GuardId::below_all(), low),
                Self::Named(last(), GuardId::above_all(), high),
            ),
        ]
    }

    /// Returns whether this is the scope of limits that a caller supplied for its run, or for a
    /// delegated session within that run.
    pub fn is_caller_supplied(&self) -> bool {
        matches!(self, Self::Run(..) | Self::Delegation(..))
    }
}

const SCOPES: &str = "global, org/ORG, org/ORG/team/TEAM, org/ORG/user/USER, \
    org/ORG/agent/AGENT, org/ORG/agent/AGENT/run/KEY, org/ORG/guard/GUARD, session/SESSION";
const RUNS: &str = "org/ORG[/team/TEAM][/user/USER]/agent/AGENT/run/KEY";
const SCOPE_IDS: &str = "org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD, session/SESSION";
const GUARDS: &str = "ceiling, default, org/ORG, org/ORG/team/TEAM, org/ORG/agent/AGENT, org/ORG/guard/GUARD";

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
        let parts: Vec<&str> = text.splitn(5, '/').collect();
        let organization = |name| OrganizationId::parse(name).ok();
        Some(match parts.as_slice() {
            ["global"] => Self::Global,
            ["session", id] => Self::Session(SessionId::parse(id).ok()?),
            ["org", org] => Self::Organization(organization(org)?),
            ["org", org, "agent", agent] => Self::Agent(organization(org)?, AgentId::parse(agent).ok()?),
            ["org", org, "guard", guard] => Self::Guard(organization(org)?, GuardId::parse(guard).ok()?),
            ["org", org, "team", team] => Self::Team(organization(org)?, AttributeValue::parse(team).ok()?),
            ["org", org, "user", user] => Self::User(organization(org)?, AttributeValue::parse(user).ok()?),
            _ => Self::Run(RunId::parse(text)?),
        })
    }
}

impl FromStr for RunId {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        Self::parse(text).ok_or_else(|| InvalidScope::new(text, RUNS))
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
        let parse = |text: &str| Scope::parse(text).and_then(Self::from_scope);
        let parsed = match Vec::from_iter(text.splitn(4, '/')).as_slice() {
            ["ceiling"] => Some(Self::Ceiling),
            ["default"] => Some(Self::Default),
            ["global"] => None,
            ["org", org, "own"] => {
                parse(&format!("org/{org}")).map(|scope| scope.with_owner(Owner::Organization))
            }
            ["org", org, "own", rest] => {
                parse(&format!("org/{org}/{rest}")).map(|scope| scope.with_owner(Owner::Organization))
            }
            _ => parse(text),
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
            Self::Team(org, team) => write!(f, "org/{org}/team/{team}"),
            Self::User(org, user) => write!(f, "org/{org}/user/{user}"),
        }
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "org/{}", self.organization)?;
        self.owner.iter().try_for_each(|owner| owner.fmt(f))?;
        write!(f, "/agent/{}/run/{}", self.agent, self.key)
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
            Self::Organization(org, Owner::Organization) => write!(f, "org/{org}/own"),
            Self::Team(org, team, Owner::Organization) => write!(f, "org/{org}/own/team/{team}"),
            Self::Agent(org, agent, Owner::Organization) => write!(f, "org/{org}/own/agent/{agent}"),
            Self::Named(org, guard, Owner::Organization) => write!(f, "org/{org}/own/guard/{guard}"),
            other => Scope::from(other.clone()).fmt(f),
        }
    }
}
