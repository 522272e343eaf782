//! The key with which this node signs the audit log.
//!
//! The leader signs ranges of audit entries, which is called sealing them. Each node has its own
//! key and registers the public half in the key ring, which is the replicated list of signing keys.
//!
//! Auditors initially trust only the key of the node that created the cluster. They trust any other
//! key once a trusted key has sealed the audit entry that registers it.

use std::collections::BTreeSet;
use std::sync::Arc;

use haltgate_audit::{KeyRing, PublicKey, Signer};
use tokio::sync::watch;

use crate::replica::Replica;

/// This node's current audit signing key.
#[expect(missing_debug_implementations, reason = "holds a private key")]
pub struct SigningKey {
    replica: Arc<Replica>,
    signer: watch::Sender<Arc<Signer>>,
}

impl SigningKey {
    pub(crate) fn new(replica: &Arc<Replica>, signer: Signer) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            signer: watch::Sender::new(Arc::new(signer)),
        })
    }

    /// Returns the current signer.
    pub fn signer(&self) -> Arc<Signer> {
        self.signer.borrow().clone()
    }

    /// Switches to a new key. A background task registers it in the key ring.
    pub fn replace(&self, signer: Signer) {
        self.signer.send_replace(Arc::new(signer));
    }

    /// Returns whether the key ring marks the current key as retired.
    pub fn is_retired(&self) -> bool {
        // Ask whether the key may sign entries with any future sequence number.
        let check = |keys: KeyRing| keys.signing(self.signer().key_id(), u64::MAX).map(|_| ());
        let checked = self.replica.reader.keys().map(check);
        matches!(checked, Ok(Err(haltgate_audit::Error::RetiredKey { .. })))
    }

    /// Returns a receiver that is notified when the key is replaced.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Signer>> {
        self.signer.subscribe()
    }

    /// Returns the Raft ID of a voter that can make this node's key trusted, by becoming the leader
    /// and sealing the key's registration.
    ///
    /// Returns `None` if this node's key is already trusted, or if no other voter has a trusted
    /// key.
    pub(crate) fn required_endorser(&self) -> Option<u64> {
        let reader = &self.replica.reader;
        let (keys, chain) = (reader.keys().ok()?, reader.chain().ok()??);
        // A key is trusted if it created the cluster, or if the audit entry that registered it has
        // been sealed. `sealed_to` is the sequence number of the last sealed entry.
        let is_trusted = |key: &&PublicKey| {
            let bootstrapped =
                haltgate_audit::crypto::signer::is_bootstrap_key(&chain.head.chain_id, &key.public);
            key.retired_at.is_none() && (bootstrapped || key.registered_at <= chain.sealed_to)
        };
        let trusted: BTreeSet<&str> = keys
            .iter()
            .filter(is_trusted)
            .map(|key| key.node.as_str())
            .collect();
        // The maintenance tasks handle unregistered and retired keys separately.
        let local_key = keys.signing(self.signer().key_id(), u64::MAX).ok()?;
        let mut others = self.replica.other_members().into_iter();
        let endorser = others.find(|other| other.voter && trusted.contains(other.member.name.as_str()))?;
        (!is_trusted(&local_key)).then_some(endorser.raft_id)
    }
}
