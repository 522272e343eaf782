//! Checks that a caller's credential is still valid.
//!
//! A connection or stream can outlive the certificate that opened it. The certificate may expire or
//! be revoked, or its CA may be removed. The TLS handshake is therefore not sufficient, and the
//! node repeats this check for every request and every streamed event.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use haltgate_cluster::{Clock as _, Node, SystemClock};
use haltgate_decision::CredentialId;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query;
use haltgate_state_machine::row::issuer::IssuerState;
use haltgate_state_machine::row::{Credential, Read as _, RevokedCredential, User};
use haltgate_store::injected_bug;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

use crate::auth::failure_audit::AuthFailureLog;
use crate::identity::caller::{Caller, PresentedCredential, WorkloadToken};
use crate::tls::{Tls, unix_now};

/// Checks callers against expiry times, the current CAs and the cluster's revocation list.
pub struct RevocationChecker {
    node: Node,
    pub tls: Arc<Tls>,
    revoked: Mutex<Revoked>,
}

/// The cached revocation list. It contains revocation keys, each of which is an identity path, a
/// certificate serial number or a public key hash.
///
/// Every revocation increments the halt epoch, the cluster's counter of kill switch changes. The
/// cache is reloaded when that counter changes.
#[derive(Default)]
struct Revoked {
    halt_epoch: Option<u64>,
    keys: Arc<BTreeSet<String>>,
}

/// The reason why a credential is no longer accepted.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("the client certificate of this connection has expired; reconnect with a new one")]
    CertificateExpired,
    #[error(
        "the client certificate is no longer trusted: the CA that issued the certificate was removed, or has revoked the certificate"
    )]
    CertificateUntrusted,
    #[error("the API key has expired or was revoked; create a new one with `haltgate access api-key issue`")]
    ApiKeyEnded,
    #[error("the credential of this delegated session has expired or was revoked; delegate again")]
    DelegationEnded,
    #[error("this login has expired or was ended; sign in again with `haltgate login`")]
    LoginEnded,
    #[error("this user has lost a role; reconnect")]
    RolesChanged,
    #[error(
        "this personal key is suspended until its owner signs in again; run `haltgate login`, and issue a new key if that does not help"
    )]
    SignInDue,
    #[error("the team, the tags or the agent of this personal key have changed; reconnect")]
    KeyHolderChanged,
    #[error("the token has expired, or its issuer has withdrawn its signing key; get a new token")]
    JwtEnded,
    #[error("the token's issuer is no longer trusted")]
    IssuerDeleted,
    #[error("the settings of the token's issuer have changed; reconnect")]
    IssuerChanged,
    #[error("this console session has ended; sign in again")]
    ConsoleSessionEnded,
    #[error("the certificate that opened this console session was revoked")]
    ConsoleCertificateRevoked,
    #[error("this identity was revoked (the revocation list contains {0})")]
    Revoked(String),
    #[error(transparent)]
    Store(#[from] haltgate_store::StoreError),
    #[error(transparent)]
    State(#[from] haltgate_state_machine::row::Fault),
}

impl RevocationChecker {
    pub fn new(node: Node, tls: Arc<Tls>) -> Self {
        Self {
            node,
            tls,
            revoked: Mutex::default(),
        }
    }

    /// Checks the caller's credential like [`Self::check`], and records the use of a revoked one in
    /// the audit log.
    pub fn check_and_record(
        &self,
        caller: &Caller,
        log: &Arc<AuthFailureLog>,
    ) -> Result<(), CredentialError> {
        let Err(error) = self.check(caller) else {
            return Ok(());
        };
        let revoked = match (&error, &caller.credential) {
            (CredentialError::Revoked(key), _) => Some(key.clone()),
            (CredentialError::CertificateUntrusted | CredentialError::ConsoleCertificateRevoked, _) => {
                caller.revocation_keys.first().cloned()
            }
            (CredentialError::ApiKeyEnded, PresentedCredential::ApiKey(id, _)) => self
                .node
                .reader()
                .row::<RevokedCredential>(id)?
                .map(|_| format!("API key {id}")),
            _ => None,
        };
        if let (Some(credential), Ok(identity)) = (revoked, &caller.identity) {
            log.record_revoked(Principal::from(identity), &credential);
        }
        Err(error)
    }

    /// Checks the caller's credential.
    ///
    /// # Errors
    /// Fails if the credential has expired, was revoked or was issued by a CA that is no longer
    /// trusted. It also fails if the replicated state cannot be read (fail closed).
    pub fn check(&self, caller: &Caller) -> Result<(), CredentialError> {
        match &caller.credential {
            PresentedCredential::Absent => {}
            PresentedCredential::Jwt(token) => self.check_jwt(token, caller.proxy.is_some())?,
            PresentedCredential::Certificate {
                not_after,
                chain,
                verified_at,
            } => self.check_certificate(*not_after, chain, verified_at)?,
            PresentedCredential::ApiKey(id, attribution) => {
                let Some(key) = self.valid_credential(id)? else {
                    return Err(match self.unexpired_personal_key(id) {
                        Some(_) => CredentialError::SignInDue,
                        None => CredentialError::ApiKeyEnded,
                    });
                };
                // A stream keeps the holder that the key had when the stream was opened.
                if key.is_personal_key()
                    && (key.holder.attribution != *attribution
                        || !caller.revocation_keys.contains(&key.holder.name))
                {
                    return Err(CredentialError::KeyHolderChanged);
                }
            }
            PresentedCredential::Login(id) => self.check_login(id, caller, CredentialError::LoginEnded)?,
            PresentedCredential::Delegation(id, _) => {
                if self.valid_credential(id)?.is_none() || self.tls.crl_contains(&caller.revocation_keys) {
                    return Err(CredentialError::DelegationEnded);
                }
            }
            PresentedCredential::ServiceKey(id, _) => {
                self.valid_credential(id)?.ok_or(CredentialError::ApiKeyEnded)?;
            }
            PresentedCredential::Console(id) => {
                self.check_login(id, caller, CredentialError::ConsoleSessionEnded)?;
                if self.tls.crl_contains(&caller.revocation_keys) {
                    return Err(CredentialError::ConsoleCertificateRevoked);
                }
            }
        }
        let revoked = self.revoked()?;
        match caller.revocation_keys.iter().find(|key| revoked.contains(*key)) {
            Some(key) => Err(CredentialError::Revoked(key.clone())),
            None => Ok(()),
        }
    }

    fn check_jwt(&self, token: &WorkloadToken, is_proxied: bool) -> Result<(), CredentialError> {
        if !token.is_valid(is_proxied) {
            return Err(CredentialError::JwtEnded);
        }
        let issuer = token
            .holder
            .issuer
            .as_ref()
            .ok_or(CredentialError::IssuerDeleted)?;
        match self.node.reader().cached().get::<IssuerState>(&issuer.name)? {
            Some(current) if current.revision == issuer.revision => Ok(()),
            Some(_) => Err(CredentialError::IssuerChanged),
            None => Err(CredentialError::IssuerDeleted),
        }
    }

    /// Checks the expiry time and, if necessary, the chain of a certificate. `verified_at` is the
    /// TLS generation in which the chain was last verified. Verification is expensive, so it is
    /// repeated only after the generation has changed, for example because the CAs were reloaded.
    fn check_certificate(
        &self,
        not_after: i64,
        chain: &[CertificateDer<'static>],
        verified_at: &AtomicU64,
    ) -> Result<(), CredentialError> {
        // `injected_bug!` is false unless a test has deliberately enabled that bug.
        if not_after < unix_now() && !injected_bug!(StreamNotRevalidated) {
            return Err(CredentialError::CertificateExpired);
        }
        let generation = self.tls.generation();
        if verified_at.load(Ordering::Acquire) != generation {
            if !self.tls.trusts(chain) {
                return Err(CredentialError::CertificateUntrusted);
            }
            verified_at.store(generation, Ordering::Release);
        }
        Ok(())
    }

    /// Checks that a login is valid, and that its user still has the roles with which it connected.
    fn check_login(
        &self,
        id: &CredentialId,
        caller: &Caller,
        ended: CredentialError,
    ) -> Result<(), CredentialError> {
        let Some(origin) = self.valid_credential(id)?.ok_or(ended)?.user else {
            return Ok(());
        };
        let user = self.node.reader().cached().get::<User>(&origin.member)?;
        let has_roles = user.is_some_and(|user| {
            caller
                .revocation_keys
                .iter()
                .all(|role| user.identities.contains(role))
        });
        has_roles.ok_or(CredentialError::RolesChanged)
    }

    /// Returns a credential if it is valid.
    pub fn valid_credential(&self, id: &CredentialId) -> Result<Option<Credential>, CredentialError> {
        let rows = self.node.reader().cached();
        Ok(match query::credential(&rows, id)? {
            // Log time stands still on a node without a leader. An agent's key is useless there, and
            // a wrong system clock must not stop a fleet, but other credentials must still expire.
            Some(found)
                if found.user.is_some()
                    || found.is_service_key()
                    || found.holder.delegated_session().is_some() =>
            {
                query::credential_at(&rows, id, SystemClock::default().now())?
            }
            found => found,
        })
    }

    /// Returns a personal key that has neither expired nor been revoked. If such a key is not valid,
    /// its owner must sign in again.
    pub fn unexpired_personal_key(&self, id: &CredentialId) -> Option<Credential> {
        let stored = self.node.reader().row::<Credential>(id).ok().flatten();
        stored.filter(|key| key.is_personal_key() && key.expires_at > SystemClock::default().now())
    }

    /// Returns the revocation list that this node has applied, and passes changes on to the TLS
    /// layer.
    fn revoked(&self) -> Result<Arc<BTreeSet<String>>, CredentialError> {
        let epoch = self.node.progress().halt_epoch;
        let mut cache = self.revoked.lock();
        if cache.halt_epoch != Some(epoch) {
            let keys = Arc::new(self.node.reader().at(|view| query::revocation_keys(view))??);
            self.tls.set_revoked(&keys);
            cache.keys = keys;
            cache.halt_epoch = Some(epoch);
        }
        Ok(Arc::clone(&cache.keys))
    }
}
