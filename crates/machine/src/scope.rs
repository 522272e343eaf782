//! What an operator can name: the reach of a kill switch, an account, a guard.

use std::fmt;
use std::str::FromStr;

use decision::value::id::GuardId;
use decision::{AgentId, OrganizationId, SessionId};

decision::stored! {
    /// The reach of the kill switch. Written `global`, `org/acme`, `org/acme/agent/bot-1`, `session/ses_…`,
    /// `org/acme/guard/research`.
    #[derive(PartialOrd, Ord)]
    pub enum Scope {
        0 Global,
        1 Organization(OrganizationId),
        2 Agent(OrganizationId, AgentId),
        3 Session(SessionId),
        /// A guard and all below it.
        4 Guard(OrganizationId, GuardId),
    }

    /// Whose money: written like a scope, without `global`.
    #[derive(PartialOrd, Ord)]
    pub enum AccountId {
        0 Organization(OrganizationId),
        1 Agent(OrganizationId, AgentId),
        2 Session(SessionId),
        /// Shared by all that run under the guard.
        3 Guard(OrganizationId, GuardId),
    }

    /// Where a guard is put: written `ceiling`, `default`, `org/acme`, `org/acme/agent/bot-1`,
    /// `org/acme/guard/research`.
    #[derive(PartialOrd, Ord)]
    pub enum GuardScope {
        0 Default,
        1 Organization(OrganizationId),
        2 Agent(OrganizationId, AgentId),
        /// A guard of a tree, which sessions name.
        3 Named(OrganizationId, GuardId),
        /// The provider's: what it says beyond the shipped guard holds of every session, whatever tenants put.
        4 Ceiling,
    }
}

/// A text that names no scope, account or guard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not one of: {expected}")]
pub struct InvalidScope {
    given: String,
    expected: &'static str,
}

impl Scope {
    /// The organization that is named; none for all, and for a session, whose id does not say it.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Organization(of) | Self::Agent(of, _) | Self::Guard(of, _) => Some(of),
            Self::Global | Self::Session(_) => None,
        }
    }
}

impl AccountId {
    /// The account of a scope; all have none together.
    pub fn of(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global => None,
            Scope::Organization(of) => Some(Self::Organization(of)),
            Scope::Agent(of, agent) => Some(Self::Agent(of, agent)),
            Scope::Session(id) => Some(Self::Session(id)),
            Scope::Guard(of, guard) => Some(Self::Guard(of, guard)),
        }
    }

    /// The organization that is named; none for a session, whose id does not say it.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Organization(of) | Self::Agent(of, _) | Self::Guard(of, _) => Some(of),
            Self::Session(_) => None,
        }
    }
}

impl From<AccountId> for Scope {
    fn from(id: AccountId) -> Self {
        match id {
            AccountId::Organization(of) => Self::Organization(of),
            AccountId::Agent(of, agent) => Self::Agent(of, agent),
            AccountId::Session(id) => Self::Session(id),
            AccountId::Guard(of, guard) => Self::Guard(of, guard),
        }
    }
}

impl From<GuardScope> for Scope {
    fn from(scope: GuardScope) -> Self {
        match scope {
            GuardScope::Ceiling | GuardScope::Default => Self::Global,
            GuardScope::Organization(of) => Self::Organization(of),
            GuardScope::Agent(of, agent) => Self::Agent(of, agent),
            GuardScope::Named(of, guard) => Self::Guard(of, guard),
        }
    }
}

impl GuardScope {
    /// Where a scope's guard is put; a session has none of its own.
    pub fn of(scope: Scope) -> Option<Self> {
        match scope {
            Scope::Global => Some(Self::Default),
            Scope::Organization(of) => Some(Self::Organization(of)),
            Scope::Agent(of, agent) => Some(Self::Agent(of, agent)),
            Scope::Session(_) => None,
            Scope::Guard(of, guard) => Some(Self::Named(of, guard)),
        }
    }

    /// The organization that the guard is of; none for the default.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Default | Self::Ceiling => None,
            Self::Organization(of) | Self::Agent(of, _) | Self::Named(of, _) => Some(of),
        }
    }

    /// The name of a guard of a tree.
    pub fn named(&self) -> Option<&GuardId> {
        match self {
            Self::Named(_, id) => Some(id),
            Self::Ceiling | Self::Default | Self::Organization(_) | Self::Agent(..) => None,
        }
    }
}

const SCOPES: &str = "global, org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD, session/SESSION";
const ACCOUNTS: &str = "org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD, session/SESSION";
const GUARDS: &str = "ceiling, default, org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD";

impl InvalidScope {
    fn new(given: &str, expected: &'static str) -> Self {
        let given = given.to_owned();
        Self { given, expected }
    }
}

impl FromStr for Scope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        Self::read(text).ok_or_else(|| InvalidScope::new(text, SCOPES))
    }
}

impl Scope {
    fn read(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split('/').collect();
        let organization = |name| OrganizationId::parse(name).ok();
        Some(match parts.as_slice() {
            ["global"] => Self::Global,
            ["session", id] => Self::Session(SessionId::parse(id).ok()?),
            ["org", org] => Self::Organization(organization(org)?),
            ["org", org, "agent", agent] => Self::Agent(organization(org)?, AgentId::parse(agent).ok()?),
            ["org", org, "guard", guard] => Self::Guard(organization(org)?, GuardId::parse(guard).ok()?),
            _ => return None,
        })
    }
}

impl FromStr for AccountId {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        let named = Scope::read(text).and_then(Self::of);
        named.ok_or_else(|| InvalidScope::new(text, ACCOUNTS))
    }
}

impl FromStr for GuardScope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        let named = match text {
            "ceiling" => Some(Self::Ceiling),
            "default" => Some(Self::Default),
            "global" => None,
            _ => Scope::read(text).and_then(Self::of),
        };
        named.ok_or_else(|| InvalidScope::new(text, GUARDS))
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
        }
    }
}

impl fmt::Display for AccountId {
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
