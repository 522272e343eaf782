//! Loads, creates and renews the secret key with which this node signs the audit log.
//!
//! An admin can retire a key, after which the cluster accepts no new signatures from it. The node
//! then generates a replacement.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_audit::{KeyRing, Signer};
use haltgate_cluster::Node;
use haltgate_decision::Digest;

/// How often the node checks whether its key has been retired. It cannot sign until the key is
/// replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed renewal, which usually needs an operator to provide a new key.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why the signing key cannot be used. The node does not fall back to a temporary key,
/// because its signatures could not be verified later.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot access the signing key {path}: {source}", path = .0.display(), source = .1)]
    File(PathBuf, #[source] io::Error),
    #[error("the signing key {path} is accessible to other users (mode {mode:o}); restrict it with `chmod 600`", path = .0.display(), mode = .1)]
    Permissions(PathBuf, u32),
    #[error("the signing key {} must consist of 64 lowercase hexadecimal digits", .0.display())]
    Malformed(PathBuf),
}

/// Reads the seed of a signing key, or generates one if the file does not exist.
///
/// # Errors
/// Fails if the file is malformed, is accessible to other users or cannot be created.
pub fn load_or_create(path: &Path) -> Result<[u8; 32], KeyError> {
    let failed = |source| KeyError::File(path.to_owned(), source);
    let mode = match fs::metadata(path) {
        Ok(metadata) => metadata.permissions().mode() & 0o777,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return create(path).map_err(failed),
        Err(error) => return Err(failed(error)),
    };
    // Allow read access for the group, which mounted secrets often have.
    if mode & 0o037 != 0 {
        return Err(KeyError::Permissions(path.to_owned(), mode));
    }
    let text = fs::read_to_string(path).map_err(failed)?;
    let seed = Digest::from_hex(text.trim()).ok_or_else(|| KeyError::Malformed(path.to_owned()))?;
    Ok(*seed.as_bytes())
}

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

fn create(path: &Path) -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(|error| io::Error::other(error.to_string()))?;
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    writeln!(file, "{}", Digest::new(seed))?;
    file.sync_all()?;
    Ok(seed)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use haltgate_audit::KeyRing;

    use super::{KeyError, load_or_create, load_or_renew};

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

    #[test]
    fn key_is_created_once_and_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/audit.key");
        let created = load_or_create(&path).unwrap();
        assert_eq!(load_or_create(&path).unwrap(), created);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        for (mode, passes) in [
            (0o400, true),
            (0o640, true),
            (0o644, false),
            (0o660, false),
            (0o606, false),
        ] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let read = load_or_create(&path);
            assert_eq!(read.is_ok(), passes, "{mode:o} {read:?}");
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        for text in ["", "00", &"g".repeat(64), &"A".repeat(64), &"0".repeat(65)] {
            fs::write(&path, text).unwrap();
            assert!(
                matches!(load_or_create(&path), Err(KeyError::Malformed(_))),
                "{text}"
            );
        }
    }
}
