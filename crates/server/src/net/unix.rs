//! The Unix socket listener (`listen.socket`), which serves the HTTP API to local clients.
//!
//! The traffic does not leave the machine, so it is not encrypted. Clients authenticate with API
//! keys.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use haltgate_decision::identity::IdentityError;
use haltgate_limits::QuotaKey;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use crate::auth::admission::Admission;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::net::listener::{ACCEPT_RETRY_INTERVAL, Connection};

/// The value of the `port` metric label.
const PORT_LABEL: &str = "socket";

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
                wants_progress: false,
            });
        }
    });
    receiver
}
