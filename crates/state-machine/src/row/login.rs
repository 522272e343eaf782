//! The parts of a [`Credential`](crate::row::Credential) that only logins have, and the requests
//! with which the CLI asks a user to sign in or to confirm an action in a browser.

use haltgate_decision::{Digest, DurationNs, Keyword, Timestamp};

/// The maximum number of logins per user. One command may have to end all of them.
pub const LOGINS_MAX: usize = 32;
/// How long an unused login that has a refresh token is kept, unless the sign-in interval is longer.
pub const LOGIN_IDLE_TIMEOUT: DurationNs = DurationNs::from_secs(30 * 24 * 3600);
/// The time that a user has to answer a [`LoginRequest`].
pub const LOGIN_REQUEST_TTL: DurationNs = DurationNs::from_secs(600);
/// The lifetime of a console link, which only has to be copied from a terminal into a browser.
pub const CONSOLE_LINK_TTL: DurationNs = DurationNs::from_secs(60);
/// The time after which an unused console session expires.
pub const CONSOLE_IDLE_TIMEOUT: DurationNs = DurationNs::from_secs(30 * 60);
/// The maximum lifetime of a console session: one working day.
pub const CONSOLE_SESSION_TTL: DurationNs = DurationNs::from_secs(8 * 3600);
/// The minimum interval between log writes that extend one console session.
pub const CONSOLE_TOUCH_INTERVAL: DurationNs = DurationNs::from_secs(60);

haltgate_decision::stored! {
    /// A login to the console. It starts as a link and becomes the session of the browser that
    /// opens the link.
    pub struct ConsoleSession {
        /// The revocation keys of the certificate that requested the link.
        0 revocation_keys: Vec<String>,
        /// The absolute expiry time, regardless of activity.
        1 until: Timestamp,
        /// Whether this is a link that has not been opened yet.
        2 is_link: bool,
    }

    /// A login that the CLI has saved.
    #[derive(Default)]
    pub struct SavedLogin {
        /// The issuer's refresh token, if it has sent one.
        0 refresh: Option<Refresh>,
        /// The log time of the user's last confirmation, and the digest of its [`Action`].
        1 confirmed: Option<(Timestamp, Digest)>,
    }

    /// A refresh token. An issuer may accept it only once, so a node claims it before using it.
    pub struct Refresh {
        /// The token, encrypted with a key that is derived from the login's secret.
        #[cbor(with = "minicbor::bytes")]
        0 encrypted_token: Vec<u8>,
        /// The log time at which the issuer last authenticated the user with this login.
        1 refreshed_at: Timestamp,
        /// The time at which the latest attempt since then started or failed, or zero.
        2 attempted_at: Timestamp,
        /// A random number that identifies that attempt while it runs.
        3 claim: Option<u64>,
    }

    /// A request from the CLI that waits for a user's browser. Its ID is the code that both show.
    pub struct LoginRequest {
        /// The digest of the secret of the login, which may not exist yet.
        0 secret: Digest,
        /// The PKCE challenge. Its verifier is derived from that secret, which is never stored.
        1 challenge: Digest,
        /// The IP address that sent the request.
        2 address: String,
        /// The time at which the request expires.
        3 expires_at: Timestamp,
        /// The action to confirm, or `None` for a new login.
        4 action: Option<Action>,
        /// The issuer's response to the browser.
        5 answer: Option<LoginAnswer>,
    }

    /// A request that a saved login may send only after its user has confirmed it.
    pub struct Action {
        /// The issuer of the login.
        0 issuer: Keyword,
        /// The RPC, such as `Halts/Release`.
        1 method: String,
        /// The names and values that the user sees.
        2 details: Vec<(String, String)>,
        /// The digest of the RPC and the whole request.
        3 digest: Digest,
    }

    /// An issuer's response to a [`LoginRequest`].
    pub enum LoginAnswer {
        /// The name of the issuer and its authorization code, which is useless without the verifier.
        0 Code(Keyword, String),
        /// The issuer's reason for refusing.
        1 Refused(String),
    }
}
