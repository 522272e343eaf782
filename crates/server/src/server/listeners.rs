//! Binds the ports and sockets of a node.

use std::net::SocketAddr;
use std::path::Path;

use tokio::net::{TcpListener, UnixListener};

use crate::config::ListenSection;
use crate::net::listener::{Listener, listen};
use crate::server::private_node::PrivateOptions;
use crate::server::{Addresses, RunError};

/// The bound listeners. A private node has no `peers` and no `http`.
pub struct Listeners {
    pub clients: Listener,
    pub peers: Option<TcpListener>,
    pub http: Option<TcpListener>,
    pub https: Option<TcpListener>,
    pub socket: Option<UnixListener>,
}

impl Listeners {
    pub async fn bind(listen: &ListenSection, private: Option<&PrivateOptions>) -> Result<Self, RunError> {
        let (clients, peers, http) = match private {
            Some(private) => {
                let socket = bind_socket("the admin socket", &private.admin_socket).await?;
                (Listener::Unix(socket), None, None)
            }
            None => (
                Listener::Tcp(bind_port("listen.grpc", listen.grpc)?),
                Some(bind_port("listen.peer", listen.peer)?),
                Some(bind_port("listen.http", listen.http)?),
            ),
        };
        let https = listen.https.map(|address| bind_port("listen.https", address));
        Ok(Self {
            clients,
            peers,
            http,
            https: https.transpose()?,
            socket: match &listen.socket {
                Some(path) => Some(bind_socket("listen.socket", path).await?),
                None => None,
            },
        })
    }

    /// Returns the bound addresses, or the configured ones for ports that are not bound.
    pub fn addresses(&self, listen: &ListenSection) -> Addresses {
        let address = |listener: Option<&TcpListener>| listener?.local_addr().ok();
        let clients = match &self.clients {
            Listener::Tcp(listener) => Some(listener),
            Listener::Unix(_) => None,
        };
        Addresses {
            grpc: address(clients).unwrap_or(listen.grpc),
            https: address(self.https.as_ref()),
            peer: address(self.peers.as_ref()).unwrap_or(listen.peer),
            http: address(self.http.as_ref()).unwrap_or(listen.http),
        }
    }
}

fn bind_port(key: &str, address: SocketAddr) -> Result<TcpListener, RunError> {
    let listener = format!("{key} {address}");
    listen(address).map_err(|source| RunError::Bind { listener, source })
}

async fn bind_socket(key: &str, path: &Path) -> Result<UnixListener, RunError> {
    let listener = format!("{key} {}", path.display());
    let failed = |source| RunError::Bind { listener, source };
    haltgate_http_api::unix_socket::bind(path).await.map_err(failed)
}
