//! The client of a connection or request, and the credential that it presented.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use haltgate_cluster::{Clock as _, SystemClock};
use haltgate_decision::identity::{Identity, IdentityError, Role};
use haltgate_decision::{Attribution, CredentialId, DurationNs, Timestamp};
use haltgate_limits::QuotaKey;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::row::Credential;
use rustls_pki_types::CertificateDer;

use crate::identity::quota_key;

/// The client that sent a request. It is stored in the request's extensions.
#[derive(Debug)]
pub struct Caller {
    pub identity: Result<Identity, IdentityError>,
    /// All identities of a user who signed in through an issuer, starting with `identity`, which is
    /// the most privileged. It is empty for all other callers.
    pub roles: Vec<Identity>,
    pub address: IpAddr,
    /// The key under which the caller's use of shared resources is counted.
    pub quota_key: QuotaKey,
    pub credential: PresentedCredential,
    /// All identifiers by which the caller can be revoked: those of its identity and, for a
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
    /// The JWT of a workload.
    Jwt(Arc<WorkloadToken>),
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
    /// A service key and its stored form. The caller's `identity` has the key's role and
    /// organization, and the user name of its creator.
    ServiceKey(CredentialId, Box<Credential>),
    /// A saved login, which is checked like an API key.
    Login(CredentialId),
    /// A console session or login link, which is checked like an API key.
    Console(CredentialId),
}

/// A workload's JWT that this node has verified.
#[derive(Debug)]
pub struct WorkloadToken {
    pub identity: Identity,
    /// The agent with its team and user, and the revision of the issuer that mapped the claims.
    pub holder: Principal,
    pub expires_at: Timestamp,
    /// Set when the issuer no longer publishes the key that signed the token.
    pub is_key_withdrawn: Arc<AtomicBool>,
}

impl WorkloadToken {
    /// Returns how long a token is accepted after it has expired. An LLM proxy refuses new requests
    /// with an expired token itself, but needs the token until the responses in progress have ended.
    pub const fn grace(is_proxied: bool) -> DurationNs {
        DurationNs::from_secs(if is_proxied { 3_600 } else { 0 })
    }

    /// Returns whether the token can start a model call or a delegation.
    pub fn may_start(&self) -> bool {
        /// A proxy checks the token with its own clock, and before it reads the request's body.
        const PROXY_DELAY_MAX: DurationNs = DurationNs::from_secs(60);
        SystemClock::default().now() < self.expires_at.plus(PROXY_DELAY_MAX)
    }

    /// Returns whether the token has not expired and its key is still published.
    pub fn is_valid(&self, is_proxied: bool) -> bool {
        SystemClock::default().now() < self.expires_at.plus(Self::grace(is_proxied))
            && !self.is_key_withdrawn.load(Ordering::Acquire)
    }
}

impl Caller {
    /// Creates an authenticated caller that has only the revocation keys of its identity.
    pub fn new(identity: Identity, address: IpAddr, credential: PresentedCredential) -> Self {
        Self {
            address,
            quota_key: quota_key::for_identity(&identity),
            credential,
            revocation_keys: identity.revocation_keys(),
            identity: Ok(identity),
            roles: Vec::new(),
            proxy: None,
        }
    }

    /// Creates the caller for a user who signed in through an issuer and has these identity paths.
    pub fn signed_in(
        paths: &[String],
        address: IpAddr,
        credential: PresentedCredential,
    ) -> Result<Self, IdentityError> {
        const ORDER: [Role; 5] = [
            Role::Admin,
            Role::Operator,
            Role::Auditor,
            Role::Approver,
            Role::Member,
        ];

        let roles = paths.iter().map(|path| Identity::parse_user(path));
        let mut roles = roles.collect::<Result<Vec<_>, _>>()?;
        roles.sort_by_key(|identity| {
            let has_role = |other: &Role| matches!(identity, Identity::User { role, .. } if role == other);
            (identity.organization().is_some(), ORDER.iter().position(has_role))
        });
        let first = roles.first().cloned().ok_or(IdentityError::Missing)?;
        Ok(Self {
            roles,
            revocation_keys: paths.to_vec(),
            ..Self::new(first, address, credential)
        })
    }

    /// Returns whether the caller is a user who signed in through an issuer.
    pub fn is_signed_in(&self) -> bool {
        !self.roles.is_empty()
    }

    pub fn is_agent(&self) -> bool {
        matches!(
            self.identity,
            Ok(Identity::Agent(..) | Identity::Sidecar { .. } | Identity::Proxy { .. })
        )
    }
}
