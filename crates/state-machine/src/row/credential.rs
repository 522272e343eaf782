//! Credentials other than certificates: API keys, service tokens, and console links and sessions.
//!
//! The console is the web interface for users. A sidecar is a proxy that may act as several agents
//! of one organization. A revocation key is a name under which a certificate can be revoked, such
//! as its serial number.

use haltgate_decision::{CredentialId, Digest, DurationNs, Timestamp};

use crate::principal::Principal;
use crate::row::user::UserCredential;

/// The maximum number of API keys per organization. Issuing a key scans the existing ones, so their
/// number must be bounded.
pub const CREDENTIALS_MAX: usize = 4_096;
/// The maximum number of service tokens per organization, and of cluster-wide ones. Issuing a token
/// scans the existing ones, so their number must be bounded.
pub const TOKENS_MAX: usize = 256;
/// The shortest lifetime of an API key.
pub const CREDENTIAL_TTL_MIN: DurationNs = DurationNs::from_secs(3600);
/// The longest lifetime of an API key. Every key expires.
pub const CREDENTIAL_TTL_MAX: DurationNs = DurationNs::from_secs(400 * 24 * 3600);
/// The minimum interval between updates of an API key's last use.
pub const LAST_USE_INTERVAL: DurationNs = DurationNs::from_secs(600);

/// The maximum number of console sessions and links per user. Creating a link scans the existing
/// ones, so their number must be bounded.
pub const CONSOLE_SESSIONS_MAX: usize = 32;
/// The lifetime of a console link, which only has to be copied from a terminal into a browser.
pub const CONSOLE_LINK_TTL: DurationNs = DurationNs::from_secs(60);
/// The time after which an unused console session expires.
pub const CONSOLE_IDLE_TIMEOUT: DurationNs = DurationNs::from_secs(30 * 60);
/// The maximum lifetime of a console session: one working day.
pub const CONSOLE_SESSION_TTL: DurationNs = DurationNs::from_secs(8 * 3600);
/// The minimum interval between log writes that extend one console session.
pub const CONSOLE_TOUCH_INTERVAL: DurationNs = DurationNs::from_secs(60);

haltgate_decision::stored! {
    /// An API key, service token, login, console link or console session. The row is deleted when
    /// it expires or is revoked.
    pub struct Credential {
        /// The identity that it authenticates: an agent or sidecar for an API key, and a user for
        /// the console.
        0 holder: Principal,
        /// The SHA-256 digest of its secret.
        1 secret: Digest,
        /// The identity that issued it.
        2 issued_by: String,
        /// The log time at which it was issued.
        3 issued_at: Timestamp,
        /// The log time at which it expires.
        4 expires_at: Timestamp,
        /// The console details, or `None` for an API key or a service token.
        5 console: Option<ConsoleSession>,
        /// Whether this API key permits its holder to open shared sessions.
        6 shared_sessions: bool,
        /// What a service token may do, or `None` for any other credential.
        7 token_access: Option<TokenAccess>,
        /// The description of an API key.
        8 label: Option<String>,
        /// The log time of an API key's last verdict or registration, to within
        /// [`LAST_USE_INTERVAL`].
        9 last_used_at: Option<Timestamp>,
        /// The user, if the credential derives from a sign-in with an issuer.
        10 user: Option<Box<UserCredential>>,
    }

    /// A user's console login. It starts as a link and becomes the session of the browser that
    /// opens the link.
    pub struct ConsoleSession {
        /// The revocation keys of the certificate that requested the link, besides its identity.
        0 revocation_keys: Vec<String>,
        /// The absolute expiry time, regardless of activity.
        1 until: Timestamp,
        /// Whether this is a link that has not been opened yet.
        2 is_link: bool,
    }
}

haltgate_decision::stored! {
    /// A revoked API key or service token. It is kept until it would have expired, so that attempts
    /// to use it can be attributed to its holder in the audit log. It never authenticates anyone.
    pub struct RevokedCredential {
        /// The identity to which the key was issued.
        0 holder: Principal,
        /// The SHA-256 digest of the key's secret.
        1 secret: Digest,
    }
}

haltgate_decision::string_enum! {
    /// The part of its role's permissions that a service token has. No token can issue tokens or
    /// sign in to the console.
    pub enum TokenAccess {
        /// Everything that the role permits, except issuing API keys, which can outlive the token.
        1 Standard "standard",
        /// Everything that the role permits, including issuing API keys.
        2 WithApiKeys "with_api_keys",
        /// Only engaging halts.
        3 HaltsOnly "halts_only",
    }
}

impl Credential {
    /// Returns whether this is an API key, which can be personal or belong to a delegated session.
    pub fn is_api_key(&self) -> bool {
        self.console.is_none() && self.token_access.is_none() && !self.is_login()
    }

    /// Returns whether this is an API key that a user has issued for their own calls.
    pub fn is_personal_key(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.is_personal_key)
    }

    /// Returns whether this is a login, with which a user calls the admin API.
    pub fn is_login(&self) -> bool {
        self.user.is_some() && self.console.is_none() && !self.is_personal_key()
    }

    /// Returns the API key from which a delegated session's credential derives. The credential is
    /// valid only as long as that key is.
    pub(crate) fn issuing_key(&self) -> Option<&CredentialId> {
        self.holder
            .delegated_session()
            .and(self.holder.credential.as_ref())
    }
}
