//! The Unix socket listener (`listen.socket`), which serves the HTTP API to local clients.
//!
//! The traffic does not leave the machine, so it is not encrypted. Clients authenticate with API
//! keys.

use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use haltgate_cluster::QuotaKey;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use crate::auth::admission::Admission;
use crate::identity::IdentityError;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::net::listener::{ACCEPT_RETRY_INTERVAL, Connection};

/// Every local user may connect, as with a TCP port. API keys provide the access control.
const SOCKET_MODE: u32 = 0o666;
/// The value of the `port` metric label.
const PORT_LABEL: &str = "socket";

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

/// Accepts connections until the receiver is dropped.
pub fn incoming(
    listener: UnixListener,
    admission: &Admission,
) -> mpsc::UnboundedReceiver<Connection<UnixStream>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let (table, metrics) = (Arc::clone(&admission.connections), Arc::clone(&admission.metrics));
    tokio::spawn(async move {
        loop {
            let accepted = tokio::select! {
                () = sender.closed() => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, _)) = accepted else {
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            // Clients whose user ID is unavailable share one quota.
            let user = stream.peer_cred().map_or(u32::MAX, |peer| peer.uid());
            let caller = Arc::new(Caller {
                roles: Vec::new(),
                proxy: None,
                identity: Err(IdentityError::Missing),
                address: IpAddr::V4(Ipv4Addr::LOCALHOST),
                quota_key: QuotaKey::new(None, &format!("user {user}")),
                credential: PresentedCredential::Absent,
                revocation_keys: Vec::new(),
            });
            let Some(slot) = table.open(&caller, metrics.connections.with_label_values(&[PORT_LABEL])) else {
                let failures = &metrics.handshake_failures_total;
                failures.with_label_values(&[PORT_LABEL, "full"]).inc();
                continue;
            };
            let _stopping = sender.send(Connection {
                stream,
                caller,
                slot,
                label: None,
            });
        }
    });
    receiver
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
