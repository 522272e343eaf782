//! What names a row.

use decision::{
    AgentId, ApprovalId, CredentialId, OrganizationId, RequestId, SessionId, SessionKey, Timestamp,
};

use crate::principal::Principal;
use crate::scope::{AccountId, GuardScope, Scope};

decision::stored! {
    /// Names one row. The order of the variants and of their parts is the order of the bytes on disk (`store::keys`),
    /// so that a scan gives the same rows from a map and from RocksDB. Its encoding here is hashed with the changes of
    /// the state, and rests nowhere.
    #[derive(PartialOrd, Ord)]
    pub enum Key {
        0 Cluster,
        1 Chain,
        2 Guard(GuardScope),
        3 Halt(Scope),
        4 Account(AccountId),
        5 Session(SessionId),
        6 SessionOf(OrganizationId, AgentId, SessionId),
        7 Call(SessionId, u64),
        8 Hold(SessionId, u64),
        /// A block of 256 nonces: `nonce >> 8`.
        9 Nonces(SessionId, u64),
        10 Request(Requester, RequestId),
        11 Due(Timestamp, Timer),
        12 Keys,
        /// Signatures over the entries up to this sequence.
        13 Seal(u64),
        14 Approval(ApprovalId),
        15 ApprovalOf(OrganizationId, ApprovalId),
        /// Sessions of an organization, an agent, or directly under a guard.
        16 Tally(AccountId),
        /// A mark by which certificates are refused.
        17 Revoked(String),
        /// An agent's own name of a run.
        18 Run(OrganizationId, AgentId, SessionKey),
        19 Credential(CredentialId),
        20 CredentialOf(OrganizationId, CredentialId),
        /// Browser sessions and links of a person, by the person's name.
        21 ConsoleOf(String, CredentialId),
        /// Of the nodes' settings, by its name.
        22 Channel(String),
        23 Authorities,
    }
}

decision::stored! {
    /// Whose request ids are told apart: tenants cannot collide.
    #[derive(PartialOrd, Ord)]
    pub enum Requester {
        0 Session(SessionId),
        1 Identity(String),
    }

    /// What log time makes due.
    #[derive(PartialOrd, Ord)]
    pub enum Timer {
        0 HoldExpiry(SessionId, u64),
        /// Looks whether the session was heard from; re-arms itself when it was.
        1 SessionIdle(SessionId),
        /// Settles what an ended session still holds.
        2 SessionEnd(SessionId),
        /// Removes an ended session's rows.
        3 SessionRemoval(SessionId),
        4 RequestExpiry(Requester, RequestId),
        5 ApprovalExpiry(ApprovalId),
        /// Forgets an approval that is over.
        6 ApprovalRemoval(ApprovalId),
        /// A drain is over by itself.
        7 DrainEnd(Scope),
        /// A key's time is over.
        8 CredentialExpiry(CredentialId),
        /// Looks whether an agent still has labels held; re-arms itself where it has.
        9 LabelsExpiry(OrganizationId, AgentId),
        /// Puts guards on record that are older than the version that records them.
        13 OlderGuards,
        /// A period of one of its meters is over.
        14 PeriodEnd(AccountId),
    }
}

impl Requester {
    /// The retry scope of an identity's writes.
    pub fn identity(by: &Principal) -> Self {
        Self::Identity(by.name.clone())
    }
}

impl Timer {
    /// The least of all works: where a scan of one instant begins.
    pub fn first() -> Self {
        Self::HoldExpiry(SessionId::below_all(), 0)
    }
}
