//! `listen.socket`: HTTP and JSON for callers on this machine, each with a key. What goes through it stays here: there is no TLS.

use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use cluster::{QuotaKey, QuotaPool};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use crate::identity::IdentityError;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::net::listener::{ACCEPT_RETRY_INTERVAL, Connection, ConnectionPermit, ACCEPT_QUEUE_MAX};
use crate::telemetry::metrics::Metrics;

/// As open as a port of this machine: a key says who asks.
const EVERYBODY: u32 = 0o666;
/// Its label among the ports.
const PORT: &str = "socket";

/// Listens at a path. A socket that a node left there when it was killed is in nobody's way.
pub async fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
    // Somebody who is only slow to answer keeps it.
    let is_left = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).await.is_err_and(is_left) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(EVERYBODY))?;
    Ok(listener)
}

/// Takes connections until the receiver is dropped, `most` at once.
pub fn incoming(
    listener: UnixListener,
    metrics: Metrics,
    max: usize,
) -> mpsc::Receiver<Connection<UnixStream>> {
    let (sender, receiver) = mpsc::channel(ACCEPT_QUEUE_MAX);
    let places = QuotaPool::new(max);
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
            // Those whose user is not told are one.
            let user = stream.peer_cred().map_or(u32::MAX, |peer| peer.uid());
            let caller = Arc::new(Caller {
                identity: Err(IdentityError::Missing),
                address: IpAddr::V4(Ipv4Addr::LOCALHOST),
                quota_key: QuotaKey::new(None, &format!("user {user}")),
                credential: PresentedCredential::Absent,
                revocation_keys: Vec::new(),
            });
            // Who finds no room connects again.
            let room = places.take(&caller.quota_key, 1).zip(sender.try_reserve().ok());
            let Some((place, next)) = room else {
                let failures = &metrics.handshake_failures_total;
                failures.with_label_values(&[PORT, "full"]).inc();
                continue;
            };
            let held = ConnectionPermit::new(place, &metrics, PORT);
            next.send(Connection { stream, caller, permit: held });
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::bind;

    #[tokio::test]
    async fn only_a_socket_that_nobody_serves_is_replaced() {
        let dir = std::env::temp_dir().join(format!("haltgate-socket-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (file, socket) = (dir.join("file"), dir.join("socket"));
        std::fs::write(&file, "a key").unwrap();
        assert!(bind(&file).await.is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "a key");
        drop(UnixListener::bind(&socket).unwrap());
        let served = bind(&socket).await.unwrap();
        assert!(bind(&socket).await.is_err());
        drop(served);
        bind(&socket).await.unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
