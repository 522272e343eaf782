//! Keys of callers that have no certificate.

use decision::{Digest, DurationNs, Timestamp};

use crate::principal::Principal;

/// Keys of one organization at once: each is looked at when another is issued.
pub const CREDENTIALS_MAX: usize = 4_096;
/// How long a key may be valid: none is for ever.
pub const CREDENTIAL_LEAST: DurationNs = DurationNs::from_secs(3600);
pub const CREDENTIAL_MOST: DurationNs = DurationNs::from_secs(400 * 24 * 3600);

/// Browser sessions and links of one person at once: each is looked at when another is opened.
pub const CONSOLE_SESSIONS_MAX: usize = 32;
/// How long a link to the console waits to be opened: it is copied from a terminal into a browser.
pub const CONSOLE_LINK: DurationNs = DurationNs::from_secs(60);
/// How long a browser session lasts that nobody uses: somebody left their desk.
pub const CONSOLE_IDLE: DurationNs = DurationNs::from_secs(30 * 60);
/// How long one lasts at most: a working day.
pub const CONSOLE_MOST: DurationNs = DurationNs::from_secs(8 * 3600);
/// How much of its time may pass before a use is written down.
pub const CONSOLE_NOTED: DurationNs = DurationNs::from_secs(60);

decision::stored! {
    /// What names one identity beside certificates: a key, or a browser's session. Gone once it is revoked, or its time is
    /// over.
    pub struct Credential {
        /// An agent, or a sidecar with its agents; of a browser's session, a person.
        0 holder: Principal,
        /// SHA-256 of its secret.
        1 secret: Digest,
        2 issued_by: String,
        3 issued_at: Timestamp,
        4 expires_at: Timestamp,
        /// A person uses it in a browser; none of a key.
        5 console: Option<ConsoleSession>,
    }

    /// A person's way into the console: first a link, then the session of the browser that opened it.
    pub struct ConsoleSession {
        /// By what else the certificate can be revoked that it was made with.
        0 marks: Vec<String>,
        /// Its end, however much it is used.
        1 until: Timestamp,
        /// Nobody has opened it yet.
        2 is_link: bool,
        /// That its key is the person's ([`Proof`](audit::signed_command::Proof)); without one it signs nothing.
        3 proof: Option<String>,
    }
}
