//! Erasures of recorded arguments (section 8.5 of the specification).
//!
//! The arguments themselves are stored outside the replicated state. An erasure is a tombstone that
//! remains in the state, so that it also reaches a node that was down, and so that nodes reject
//! copies that arrive later.

use haltgate_decision::{AgentId, OrganizationId, SessionId, Timestamp};

/// The maximum number of erasures of single agents and sessions in one organization. Each new
/// erasure reads all of them.
pub const ERASURES_PER_ORGANIZATION_MAX: usize = 5_000;

haltgate_decision::stored! {
    /// A tombstone that prevents the arguments of some calls from being stored or shown.
    pub struct Erasure {
        /// The calls whose arguments are erased.
        0 scope: ErasureScope,
        /// The erasure applies to the calls that were made at or before this log time.
        1 until: Timestamp,
    }

    /// The calls that an erasure applies to.
    pub enum ErasureScope {
        /// All calls.
        0 Global,
        /// The calls of one organization.
        1 Organization(OrganizationId),
        /// The calls of one agent.
        2 Agent(OrganizationId, AgentId),
        /// The calls of one session. The session's own row may no longer exist.
        3 Session(OrganizationId, SessionId),
    }
}

impl ErasureScope {
    /// Returns the ID of the scope's row. The IDs of an organization's agents and sessions start
    /// with the ID of the organization and a slash.
    pub fn id(&self) -> String {
        match self {
            Self::Global => "global".to_owned(),
            Self::Organization(organization) => format!("org/{organization}"),
            Self::Agent(organization, agent) => format!("org/{organization}/agent/{agent}"),
            Self::Session(organization, session) => format!("org/{organization}/session/{session}"),
        }
    }

    /// Returns the organization, or `None` for the global scope.
    pub fn organization(&self) -> Option<&OrganizationId> {
        match self {
            Self::Global => None,
            Self::Organization(id) | Self::Agent(id, _) | Self::Session(id, _) => Some(id),
        }
    }
}
