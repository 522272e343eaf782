//! The client of a connection or request, and the credential that it presented.

use std::net::IpAddr;
use std::sync::atomic::AtomicU64;

use haltgate_audit::Signer;
use haltgate_cluster::QuotaKey;
use haltgate_decision::{Attribution, CredentialId};
use haltgate_state_machine::row::Credential;
use rustls_pki_types::CertificateDer;

use crate::identity::{Identity, IdentityError, quota_key};

/// The client that sent a request. It is stored in the request's extensions.
#[derive(Debug)]
pub struct Caller {
    pub identity: Result<Identity, IdentityError>,
    pub address: IpAddr,
    /// The key under which the caller's use of shared resources is counted.
    pub quota_key: QuotaKey,
    pub credential: PresentedCredential,
    /// All identifiers by which the caller can be revoked: its identity path and, for a
    /// certificate, the serial number and the public key hash.
    pub revocation_keys: Vec<String>,
    /// The identity of the LLM proxy through which the caller presented its API key.
    pub proxy: Option<String>,
}

/// The credential that establishes a caller's identity.
#[derive(Debug)]
pub enum PresentedCredential {
    /// The client presented no credential of its own.
    Absent,
    /// The OIDC identity provider has just authenticated the user. This is used only to create a
    /// console login link.
    Oidc,
    /// A TLS client certificate.
    Certificate {
        /// The expiry time in Unix seconds. Open connections are rejected after it.
        not_after: i64,
        /// The certificate chain, leaf first.
        chain: Vec<CertificateDer<'static>>,
        /// The value of `Tls::generation` when the chain was last verified. That counter changes
        /// when the CAs are reloaded, and the chain must then be verified again.
        verified_at: AtomicU64,
    },
    /// An API key and its attribution. The state machine checks the key again for each command.
    ApiKey(CredentialId, Option<Box<Attribution>>),
    /// The credential of a delegated session and its stored form. The caller's `identity` is that
    /// of the agent that delegated, so only its principal shows which sessions it may use.
    Delegation(CredentialId, Box<Credential>),
    /// A service token and its stored form. The caller's `identity` has the token's role and
    /// organization and the issuer's user name.
    Token(CredentialId, Box<Credential>),
    /// A console session or login link, which is checked like an API key. The `Signer` is derived
    /// from the console token and signs the user's admin commands.
    Console(CredentialId, Box<Signer>),
}

impl Caller {
    /// Creates an authenticated caller whose only revocation key is its identity path.
    pub fn new(identity: Identity, address: IpAddr, credential: PresentedCredential) -> Self {
        Self {
            address,
            quota_key: quota_key::for_identity(&identity),
            credential,
            revocation_keys: vec![identity.to_string()],
            identity: Ok(identity),
            proxy: None,
        }
    }

    pub fn is_agent(&self) -> bool {
        matches!(
            self.identity,
            Ok(Identity::Agent(..) | Identity::Sidecar { .. } | Identity::Proxy { .. })
        )
    }
}
