//! API keys and logins, which are the credentials that the cluster stores.
//!
//! A *key* has an [owner](Credential::owner) and ends with it. It acts as an agent or a sidecar,
//! unless it is a *service key*, which has a role. A *login* belongs to a user. It is either saved
//! by the CLI or kept by a browser, where it is called a console session.

use haltgate_decision::identity::is_service_key;
use haltgate_decision::{CredentialId, Digest, DurationNs, Timestamp};

use crate::owner::Owner;
use crate::principal::Principal;
use crate::row::key::Key;
use crate::row::login::{ConsoleSession, SavedLogin};
use crate::row::user::UserCredential;

/// The maximum number of an organization's keys for agents and sidecars.
pub const AGENT_KEYS_MAX: usize = 4_096;
/// The maximum number of service keys of one owner in one organization.
pub const SERVICE_KEYS_MAX: usize = 256;
/// The maximum number of personal keys per user. One command may have to change all of them.
pub const PERSONAL_KEYS_MAX: usize = 16;
/// The group, in the index, of the keys that operators issue to agents and sidecars.
pub const AGENT_KEYS: &str = "agents";
/// The shortest lifetime of an API key.
pub const CREDENTIAL_TTL_MIN: DurationNs = DurationNs::from_secs(3600);
/// The longest lifetime of an API key. Every key expires.
pub const CREDENTIAL_TTL_MAX: DurationNs = DurationNs::from_secs(400 * 24 * 3600);
/// The minimum interval between updates of an API key's last use.
pub const LAST_USE_INTERVAL: DurationNs = DurationNs::from_secs(600);

haltgate_decision::stored! {
    /// An API key or a login. The row is deleted when it expires or is revoked.
    pub struct Credential {
        /// The identity that it authenticates.
        0 holder: Principal,
        /// The SHA-256 digest of its secret.
        1 secret: Digest,
        /// The identity that issued it.
        2 issued_by: String,
        /// The log time at which it was issued.
        3 issued_at: Timestamp,
        /// The log time at which it expires.
        4 expires_at: Timestamp,
        /// Whether this key permits its holder to open shared sessions.
        5 shared_sessions: bool,
        /// Whether this service key can only engage halts.
        6 halts_only: bool,
        /// The revocation keys of the caller that created a key. Revoking one of them lists the key.
        7 creator_keys: Vec<String>,
        /// The description of a key.
        8 label: Option<String>,
        /// The log time of a key's last verdict, registration or change, to within [`LAST_USE_INTERVAL`].
        9 last_used_at: Option<Timestamp>,
        /// The user, if the credential derives from a sign-in with an issuer.
        10 user: Option<Box<UserCredential>>,
        /// The details of a login that the CLI has saved.
        11 saved_login: Option<Box<SavedLogin>>,
        /// The details of a console session or link.
        12 console: Option<ConsoleSession>,
    }

    /// A revoked API key. It is kept until it would have expired, so that attempts to use it can be
    /// attributed to its holder in the audit log. It never authenticates anyone.
    pub struct RevokedCredential {
        /// The identity to which the key was issued.
        0 holder: Principal,
        /// The SHA-256 digest of the key's secret.
        1 secret: Digest,
    }
}

impl Credential {
    /// Creates a credential that has no optional fields.
    pub(crate) fn new(holder: Principal, secret: Digest, now: Timestamp, expires_at: Timestamp) -> Self {
        Self {
            issued_by: holder.name.clone(),
            holder,
            secret,
            issued_at: now,
            expires_at,
            console: None,
            shared_sessions: false,
            halts_only: false,
            label: None,
            last_used_at: None,
            user: None,
            saved_login: None,
            creator_keys: Vec::new(),
        }
    }

    /// Returns whether this is an API key, and not a login.
    pub const fn is_api_key(&self) -> bool {
        self.console.is_none() && self.saved_login.is_none()
    }

    /// Returns whether this is a key that a signed-in user has issued for their own calls.
    pub const fn is_personal_key(&self) -> bool {
        self.is_api_key() && self.user.is_some()
    }

    /// Returns whether this is a key that has a role.
    pub fn is_service_key(&self) -> bool {
        is_service_key(&self.holder.name)
    }

    /// Returns the owner of a key: `session/ID`, `org/ORG/user/NAME`, `org/ORG` or `cluster`.
    pub fn owner(&self) -> String {
        let holder = &self.holder;
        let is_of_cluster = self.is_service_key() && Owner::of_identity(&self.issued_by) == Owner::Cluster;
        match (
            holder.delegated_session(),
            &holder.organization,
            &holder.attribution().user,
        ) {
            (Some(session), ..) => format!("session/{session}"),
            (_, Some(organization), Some(user)) => format!("org/{organization}/user/{user}"),
            (_, Some(organization), None) if !is_of_cluster => format!("org/{organization}"),
            _ => "cluster".to_owned(),
        }
    }

    /// Returns the group in which a key is counted within its organization, and the group's limit.
    /// Agents, each user and each owner of service keys have a group, so none can displace another.
    pub(crate) fn key_group(&self) -> (&str, usize) {
        match &self.user {
            Some(origin) => (&origin.member, PERSONAL_KEYS_MAX),
            None if self.is_service_key() => (Owner::of_identity(&self.issued_by).as_str(), SERVICE_KEYS_MAX),
            None => (AGENT_KEYS, AGENT_KEYS_MAX),
        }
    }

    /// Returns the credential's entry in its index. The key of a delegated session has none.
    pub(crate) fn index_key(&self, id: &CredentialId) -> Option<Key> {
        let (holder, id) = (&self.holder, id.clone());
        holder
            .delegated_session()
            .is_none()
            .then(|| match self.is_api_key() {
                true => Key::KeyIndex(holder.organization_name(), self.key_group().0.to_owned(), id),
                false => Key::LoginIndex(holder.name.clone(), id),
            })
    }

    /// Returns the API key from which a delegated session's credential derives. The credential is
    /// valid only as long as that key is.
    pub(crate) fn issuing_key(&self) -> Option<&CredentialId> {
        self.holder
            .delegated_session()
            .and(self.holder.credential.as_ref())
    }
}
