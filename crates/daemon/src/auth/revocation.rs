//! Whether a caller whose handshake was good still counts. A connection and its streams may outlive the certificate that
//! opened them, its authority, or the trust in whoever holds it: so this is asked for each request and each event.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use cluster::Node;
use decision::CredentialId;
use machine::query;
use rustls_pki_types::CertificateDer;
use store::Bug;

use crate::identity::caller::{Caller, PresentedCredential};
use crate::tls::{Tls, unix_now};

/// What callers are judged by, besides their handshake.
pub struct RevocationChecker {
    node: Node,
    tls: Arc<Tls>,
    revoked: Mutex<Revoked>,
}

/// The marks of revoked certificates, as of a halt epoch: each revocation raises it.
#[derive(Default)]
struct Revoked {
    as_of: Option<u64>,
    marks: Arc<BTreeSet<String>>,
}

impl std::fmt::Debug for RevocationChecker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

impl RevocationChecker {
    pub fn new(node: Node, tls: Arc<Tls>) -> Self {
        Self {
            node,
            tls,
            revoked: Mutex::default(),
        }
    }

    /// Refuses a caller whose certificate has ended, was revoked, or comes from an authority that is trusted no more.
    ///
    /// # Errors
    /// Why it does not count, for whoever holds it.
    pub fn check(&self, caller: &Caller) -> Result<(), String> {
        match &caller.credential {
            PresentedCredential::Absent | PresentedCredential::Oidc => {}
            PresentedCredential::Certificate {
                not_after,
                chain,
                verified_at,
            } => self.vouched(*not_after, chain, verified_at)?,
            PresentedCredential::ApiKey(id) => {
                let reason = "this key was revoked, or its time is over: `haltgate api-key issue` makes another";
                self.holds(id, reason)?;
            }
            PresentedCredential::Console(id, _) => {
                self.holds(id, "this browser session has ended: sign in again")?;
                if self.tls.crl_contains(&caller.revocation_keys) {
                    return Err("the certificate that opened this browser session was revoked".to_owned());
                }
            }
        }
        let revoked = self.revoked()?;
        match caller.revocation_keys.iter().find(|mark| revoked.contains(*mark)) {
            Some(mark) => Err(format!("this identity was revoked, by {mark}")),
            None => Ok(()),
        }
    }

    fn vouched(
        &self,
        not_after: i64,
        chain: &[CertificateDer<'static>],
        verified_at: &AtomicU64,
    ) -> Result<(), String> {
        if not_after < unix_now() && !Bug::StreamNotAskedAgain.is_planted() {
            return Err("the certificate of this connection has expired: connect again".to_owned());
        }
        let generation = self.tls.generation();
        if verified_at.load(Ordering::Acquire) != generation {
            if !self.tls.trusts(chain) {
                return Err("no trusted authority vouches for this certificate any more".to_owned());
            }
            verified_at.store(generation, Ordering::Release);
        }
        Ok(())
    }

    fn holds(&self, id: &CredentialId, otherwise: &str) -> Result<(), String> {
        let read = self.node.reader().at(|view| query::credential(view, id));
        let found = read.map_err(|error| error.to_string())?;
        match found.map_err(|fault| fault.to_string())? {
            Some(_) => Ok(()),
            None => Err(otherwise.to_owned()),
        }
    }

    /// When this node's own certificate ends, seconds since the epoch.
    pub fn own_not_after(&self) -> i64 {
        self.tls.not_after()
    }

    /// By what a node can be revoked, as far as this one has seen its certificate.
    pub fn node_revocation_keys(&self, node: &str) -> Vec<String> {
        self.tls.node_revocation_keys(node)
    }

    /// The marks as this node has applied them. Where they cannot be read, nobody counts.
    fn revoked(&self) -> Result<Arc<BTreeSet<String>>, String> {
        let epoch = self.node.progress().halt_epoch;
        let mut known = self.revoked.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_of != Some(epoch) {
            let read = self.node.reader().at(|view| query::revoked_marks(view));
            let marks = read.map_err(|error| error.to_string())?;
            let marks = Arc::new(marks.map_err(|fault| fault.to_string())?);
            self.tls.set_revoked(&marks);
            *known = Revoked {
                as_of: Some(epoch),
                marks,
            };
        }
        Ok(Arc::clone(&known.marks))
    }
}
