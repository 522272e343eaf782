//! Who is at the other end of a connection.

use std::net::IpAddr;
use std::sync::atomic::AtomicU64;

use audit::Signer;
use cluster::QuotaKey;
use decision::CredentialId;
use rustls_pki_types::CertificateDer;

use crate::identity::{Identity, IdentityError};

/// In the extensions of each request.
#[derive(Debug)]
pub struct Caller {
    pub identity: Result<Identity, IdentityError>,
    pub address: IpAddr,
    /// Whose share it takes of everything that many share.
    pub quota_key: QuotaKey,
    pub credential: PresentedCredential,
    /// Everything that it can be revoked by.
    pub revocation_keys: Vec<String>,
}

/// What says who it is.
#[derive(Debug)]
pub enum PresentedCredential {
    Absent,
    /// Whoever signs people in has just named them (`oidc`): they get a link, and nothing else.
    Oidc,
    Certificate {
        /// End of its validity, seconds since the epoch: a connection does not outlive it.
        not_after: i64,
        /// Its own first.
        chain: Vec<CertificateDer<'static>>,
        /// Under which reading of the authorities ([`Tls::generation`]) the chain was found good last.
        verified_at: AtomicU64,
    },
    /// Asked for each order, too, at its place in the log.
    ApiKey(CredentialId),
    /// The same of a person's session in a browser, or of the link that opens one; and the key that follows from what it showed.
    Console(CredentialId, Box<Signer>),
}

impl Caller {
    pub fn is_agent(&self) -> bool {
        matches!(self.identity, Ok(Identity::Agent(..) | Identity::Sidecar { .. }))
    }
}
