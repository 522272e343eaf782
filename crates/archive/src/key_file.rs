//! The file with a secret signing key, such as that of a node or a witness.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use haltgate_decision::Digest;

/// The reason why the signing key cannot be used. The node does not fall back to a temporary key,
/// because its signatures could not be verified later.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read or created.
    #[error("cannot access the signing key {path}: {source}", path = .0.display(), source = .1)]
    File(PathBuf, #[source] io::Error),
    /// The file has this mode, which is not private.
    #[error("the signing key {path} is accessible to other users (mode {mode:o}); restrict it with `chmod 600`", path = .0.display(), mode = .1)]
    Permissions(PathBuf, u32),
    /// The file does not contain a seed.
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

    use super::{KeyError, load_or_create};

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
