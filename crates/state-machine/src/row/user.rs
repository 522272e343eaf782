//! The people who have signed in with an [issuer](crate::row::issuer).
//!
//! A user's ID is the *member identity*, `org/ORG/member/NAME`. Budgets and stops belong to the
//! name, so users are never deleted: another subject could otherwise take the name.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::identity::member_identity;
use haltgate_decision::{
    AgentId, AttributeValue, Attribution, Digest, DurationNs, Keyword, OrganizationId, Timestamp,
};

use crate::owner::Owner;
use crate::principal::{IssuerRef, Principal};

/// The maximum number of users that one issuer can create, which bounds the stored rows.
pub const USERS_MAX: u32 = 100_000;
/// The maximum number of sessions that a user's personal keys can open per UTC day. Users share an
/// agent, and one of them must not use up its sessions and runs.
pub const DAILY_SESSIONS_MAX: u32 = 2_000;
/// The number of previous teams that are kept. Each registration reads one row for each of them.
pub const EARLIER_TEAMS_MAX: usize = 16;

haltgate_decision::stored! {
    /// A person, as of the last sign-in.
    pub struct User {
        /// The user's organization.
        0 organization: OrganizationId,
        /// The user's name.
        1 name: AttributeValue,
        /// The issuer with which the user signed in.
        2 issuer: IssuerRef,
        /// The [ID of the subject](Subject::id) that has this name.
        3 subject_id: String,
        /// The agent of the user's personal keys.
        4 agent: AgentId,
        /// The user's team.
        5 team: Option<AttributeValue>,
        /// The member identity, followed by one identity for each role. If the organization has
        /// revoked the user, only the cluster-wide ones remain.
        6 identities: Vec<String>,
        /// The log time of the sign-in.
        7 signed_in_at: Timestamp,
        /// The end of the sign-in interval that applied then, or `None` if the user is suspended.
        8 sign_in_due: Option<Timestamp>,
        /// The identities that the organization's revocation has removed from `identities`.
        9 removed_identities: BTreeSet<String>,
        /// The number of days from the Unix epoch to a day, and the sessions opened on that day.
        10 daily_sessions: (u64, u32),
        /// The user's previous teams, latest first.
        11 earlier_teams: Vec<AttributeValue>,
        /// The tags of the user's personal keys.
        12 tags: BTreeMap<Keyword, AttributeValue>,
        /// The issuer's template for `name`. If an admin changes it, the user can get a new name.
        13 name_template: Option<String>,
    }

    /// Pins an account at an identity provider to a user.
    pub struct Subject {
        /// The member identity.
        0 user: String,
    }

    /// The part of a login or a personal key that ties it to a [`User`].
    pub struct UserCredential {
        /// The member identity.
        0 member: String,
        /// The issuer at the time when the credential was created or refreshed.
        1 issuer: IssuerRef,
    }
}

impl User {
    /// Returns the member identity.
    pub fn id(&self) -> String {
        member_identity(&self.organization, &self.name)
    }

    /// Returns the holder of the user's logins.
    pub fn member(&self) -> Principal {
        Principal {
            organization: Some(self.organization.clone()),
            ..Principal::cluster_wide(self.id())
        }
    }

    /// Returns the holder of the user's personal keys.
    pub fn key_holder(&self) -> Principal {
        Principal {
            attribution: Some(Box::new(Attribution {
                team: self.team.clone(),
                user: Some(self.name.clone()),
                tags: self.tags.clone(),
            })),
            ..Principal::agent(&self.organization, &self.agent)
        }
    }

    /// Returns the time at which the user's credentials stop working, given the issuer's current
    /// sign-in interval. Raising the interval does not extend an earlier sign-in.
    pub fn sign_in_deadline(&self, interval: DurationNs) -> Timestamp {
        self.sign_in_due
            .map_or(Timestamp::ZERO, |due| due.min(self.signed_in_at.plus(interval)))
    }

    /// Removes the user's identities in the organization.
    pub(crate) fn keep_only_cluster_roles(&mut self) {
        self.removed_identities.extend(
            self.identities
                .iter()
                .filter(|identity| Owner::of_identity(identity) != Owner::Cluster)
                .cloned(),
        );
        self.identities
            .retain(|identity| Owner::of_identity(identity) == Owner::Cluster);
    }

    /// Returns whether the user may act as a member, which personal keys require.
    pub(crate) fn is_member(&self) -> bool {
        self.identities.contains(&self.id())
    }

    /// Returns the identities under which the user can be revoked.
    pub(crate) fn revocation_keys(&self) -> BTreeSet<String> {
        self.identities
            .iter()
            .chain(&self.removed_identities)
            .cloned()
            .chain([self.id()])
            .collect()
    }

    /// Returns the party that may end all access of the user: the cluster, if a role is cluster-wide.
    pub(crate) fn owner(&self) -> Owner {
        let owners = self
            .identities
            .iter()
            .map(|identity| Owner::of_identity(identity));
        owners.max().unwrap_or_default()
    }
}

impl Subject {
    /// Returns the ID for the `iss` and `sub` claims. They are hashed, because they can be any text.
    pub fn id(url: &str, subject: &str) -> String {
        format!("{}{}", Self::prefix(url), Digest::sha256(subject.as_bytes()))
    }

    /// Returns the start of all IDs with this `iss` claim.
    pub(crate) fn prefix(url: &str) -> String {
        format!("{}/", Digest::sha256(url.as_bytes()))
    }
}
