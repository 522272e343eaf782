//! The Unix socket on which a node or a sidecar serves the API.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;

use tokio::net::{UnixListener, UnixStream};

/// Every local user may connect, as with a TCP port. API keys provide the access control.
const SOCKET_MODE: u32 = 0o666;

/// Binds the socket, replacing a stale one that a killed process left behind.
pub async fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
    // Only a refused connection proves that the socket is stale. A slow server keeps it.
    let is_stale = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).await.is_err_and(is_stale) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::bind;

    #[tokio::test]
    async fn bind_replaces_only_stale_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let (file, socket) = (dir.path().join("file"), dir.path().join("socket"));
        std::fs::write(&file, "a key").unwrap();
        assert!(bind(&file).await.is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "a key");
        drop(UnixListener::bind(&socket).unwrap());
        let served = bind(&socket).await.unwrap();
        assert!(bind(&socket).await.is_err());
        drop(served);
        bind(&socket).await.unwrap();
    }
}
