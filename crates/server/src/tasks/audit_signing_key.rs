//! Loads, creates and renews the secret key with which this node signs the audit log.
//!
//! An admin can retire a key, after which the cluster accepts no new signatures from it. The node
//! then generates a replacement.

use std::fs;
use std::path::Path;
use std::time::Duration;

use haltgate_archive::key_file::{KeyError, load_or_create};
use haltgate_audit::{KeyRing, Signer};
use haltgate_cluster::Node;

/// How often the node checks whether its key has been retired. It cannot sign until the key is
/// replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed renewal, which usually needs an operator to provide a new key.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Loads or creates the key. If the audit log has retired it, this renames the file to `*.retired`
/// and generates a new key.
///
/// # Errors
/// Fails in the same cases as [`load_or_create`].
pub fn load_or_renew(path: &Path, key_ring: &KeyRing) -> Result<Signer, KeyError> {
    let signer = Signer::from_seed(&load_or_create(path)?);
    // Ask whether the key may sign entries at any future position of the audit log.
    let usable = key_ring.signing(signer.key_id(), u64::MAX);
    if !matches!(usable, Err(haltgate_audit::Error::RetiredKey { .. })) {
        return Ok(signer);
    }
    match fs::rename(path, path.with_extension("retired")) {
        Ok(()) => Ok(Signer::from_seed(&load_or_create(path)?)),
        // A mounted secret is read-only and must be replaced at its source.
        Err(error) => {
            tracing::error!(%error, path = %path.display(), "this node's signing key was retired and cannot be replaced automatically; provide a new key");
            Ok(signer)
        }
    }
}

/// Replaces the node's key at `path` whenever it is retired.
pub async fn run_renewal_loop(node: &Node, path: &Path) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !node.signing_key().is_retired() {
            continue;
        }
        let key_ring = node.reader().keys().unwrap_or_default();
        match load_or_renew(path, &key_ring) {
            Ok(signer) if signer.key_id() != node.signing_key().signer().key_id() => {
                tracing::info!(key_id = signer.key_id(), "switched to a new signing key");
                node.signing_key().replace(signer);
            }
            Ok(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            Err(error) => {
                tracing::error!(%error, "cannot replace this node's retired signing key");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use haltgate_audit::KeyRing;

    use super::load_or_renew;

    #[test]
    fn retired_key_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.key");
        let mut key_ring = KeyRing::default();
        let public = |key_ring: &KeyRing| load_or_renew(&path, key_ring).unwrap().public();
        let first = load_or_renew(&path, &key_ring).unwrap();
        key_ring.trust(first.public(), "1").unwrap();
        assert_eq!(public(&key_ring), first.public());
        key_ring.retire(first.key_id(), 7).unwrap();
        let second = public(&key_ring);
        assert_ne!(second, first.public());
        assert_eq!(public(&key_ring), second);
        assert!(path.with_extension("retired").exists());
    }
}
