//! This node's secret key for the audit chain: a file that only its owner can read.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use audit::{KeyRing, Signer};
use decision::Digest;

use crate::state::ServerState;

/// How often a node looks whether its key was retired: as soon as it is, the node signs nothing.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause where no other key was found: that comes from elsewhere.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// Why the key cannot be used. Without one that outlives the process, what it signs cannot be verified later.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: others may read it (mode {mode:o}): chmod 600", .path.display())]
    Permissions { path: PathBuf, mode: u32 },
    #[error("{}: must be 64 hexadecimal digits in lower case", .path.display())]
    Malformed { path: PathBuf },
}

/// Reads the key, or makes one where there is no file.
pub fn load_or_create(path: &Path) -> Result<[u8; 32], KeyError> {
    let failed = |source| KeyError::File {
        path: path.to_owned(),
        source,
    };
    match fs::metadata(path) {
        Ok(about) => {
            // A mounted secret is often readable by the service's group; never by everyone.
            let mode = about.permissions().mode() & 0o777;
            if mode & 0o037 != 0 {
                return Err(KeyError::Permissions {
                    path: path.to_owned(),
                    mode,
                });
            }
            let text = fs::read_to_string(path).map_err(failed)?;
            let digits = Digest::from_hex(text.trim());
            digits
                .map(|digest| *digest.as_bytes())
                .ok_or_else(|| KeyError::Malformed {
                    path: path.to_owned(),
                })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => make(path).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

/// Reads the key, or makes one where there is no file. Where the chain has retired the key, a new one takes its place, and
/// the old file stays beside it.
///
/// # Errors
/// The file is malformed, or open to others, or cannot be made.
pub fn load_or_renew(path: &Path, known: &KeyRing) -> Result<Signer, KeyError> {
    let signer = Signer::from_seed(&load_or_create(path)?);
    let signs = known.signing(signer.key_id(), u64::MAX);
    if !matches!(signs, Err(audit::Error::RetiredKey { .. })) {
        return Ok(signer);
    }
    match fs::rename(path, path.with_extension("retired")) {
        Ok(()) => Ok(Signer::from_seed(&load_or_create(path)?)),
        // A mounted secret is renewed where it comes from.
        Err(error) => {
            tracing::error!(%error, path = %path.display(), "this node's signing key was retired: give it another");
            Ok(signer)
        }
    }
}

/// Gives the node another key as soon as its own is retired.
pub async fn run_renewal_loop(state: &ServerState) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if !state.node.signing_key().is_retired() {
            continue;
        }
        let known = state.node.reader().keys().unwrap_or_default();
        match load_or_renew(&state.config.signing_key(), &known) {
            Ok(signer) if signer.key_id() != state.node.signing_key().signer().key_id() => {
                tracing::info!(key_id = signer.key_id(), "this node signs with a new key");
                state.node.signing_key().replace(signer);
            }
            Ok(_) => tokio::time::sleep(LOOK_AGAIN).await,
            Err(error) => {
                tracing::error!(%error, "this node has no signing key in place of its retired one");
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
    }
}

fn make(path: &Path) -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(|error| io::Error::other(error.to_string()))?;
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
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
    use super::{KeyError, load_or_create, load_or_renew};
    use audit::KeyRing;
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_retired_key_gives_way_to_a_new_one() {
        let folder = std::env::temp_dir().join(format!("haltgate-retired-{}", std::process::id()));
        let path = folder.join("audit.key");
        let mut known = KeyRing::default();
        let public = |known: &KeyRing| load_or_renew(&path, known).unwrap().public();
        let first = load_or_renew(&path, &known).unwrap();
        known.trust(first.public(), "1").unwrap();
        assert_eq!(public(&known), first.public());
        known.retire(first.key_id(), 7).unwrap();
        let second = public(&known);
        assert_ne!(second, first.public());
        assert_eq!(public(&known), second);
        assert!(path.with_extension("retired").exists());
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_key_is_made_once_and_read_only_where_it_is_kept_secret() {
        let folder = std::env::temp_dir().join(format!("haltgate-key-{}", std::process::id()));
        let path = folder.join("deep/audit.key");
        let made = load_or_create(&path).unwrap();
        assert_eq!(load_or_create(&path).unwrap(), made);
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
                matches!(load_or_create(&path), Err(KeyError::Malformed { .. })),
                "{text}"
            );
        }
        fs::remove_dir_all(&folder).unwrap();
    }
}
