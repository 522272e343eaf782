//! Accepts connections, performs the TLS handshake and adds them to the [`ConnectionTable`], which
//! also bounds the channels that pass them on.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::FutureExt as _;
use haltgate_decision::identity::{Identity, IdentityError};
use haltgate_limits::QuotaKey;
use haltgate_state_machine::command::Principal;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::auth::admission::Admission;
use crate::auth::failure_audit::AuthFailureLog;
use crate::auth::revocation::RevocationChecker;
use crate::identity;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::identity::revocation_key::revocation_keys;
use crate::limits::connections::{ConnectionSlot, ConnectionTable};
use crate::limits::token_bucket::BoundedSet;
use crate::net::handshake_limit::{HandshakePermit, Handshakes};
use crate::net::progress;
use crate::telemetry::metrics::{Metrics, Port};
use crate::tls::client_verifier::with_revoked_leaf;
use crate::tls::{Tls, allows_server_auth, not_after};

/// The timeout of a TLS handshake, which holds a permit while it runs.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The listen backlog, which equals the default maximum on Linux. If it is full, the kernel ignores
/// new clients, and they retry after one second.
const BACKLOG: u32 = 4_096;
/// The delay after a failed `accept`. Without it, the loop would spin when the process runs out of
/// file descriptors.
pub const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A source of connections that use TLS.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    /// The admin socket of a private node.
    Unix(UnixListener),
}

type Socket = Either<TcpStream, UnixStream>;

impl Listener {
    /// Accepts a connection. The clients of a Unix socket count as clients on the loopback address.
    async fn accept(&self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                Ok((Either::Left(stream), address))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Either::Right(stream), (Ipv4Addr::LOCALHOST, 0).into()))
            }
        }
    }
}

/// An accepted connection. Its client certificate, if any, has been verified.
#[derive(Debug)]
pub struct Connection<S = TlsStream<Socket>> {
    pub stream: S,
    pub caller: Arc<Caller>,
    pub slot: ConnectionSlot,
    /// Whether the client accepts interim responses.
    pub wants_progress: bool,
}

/// Binds a TCP listener to `address`.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Allow a restart while old connections are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections until the receiver is dropped.
pub fn incoming(
    listener: Listener,
    port: Port,
    admission: &Admission,
) -> mpsc::UnboundedReceiver<Connection> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let acceptor = Arc::new(Acceptor {
        table: match port {
            Port::Clients | Port::Https => Arc::clone(&admission.connections),
            Port::Peers => ConnectionTable::for_peers(),
        },
        warned: BoundedSet::default(),
        port,
        revocation: Arc::clone(&admission.revocation),
        failures: Arc::clone(&admission.failures),
        metrics: Arc::clone(&admission.metrics),
    });
    let mut handshakes = Handshakes::new(admission.connections.capacity(), &admission.pools);
    // Fleets use the HTTPS port. The queue of the other ports stays short, so that an operator or a
    // peer does not wait long during a flood.
    if port == Port::Https {
        handshakes.borrow_from(Arc::clone(&admission.connections));
    }
    tokio::spawn(acceptor.accept(listener, handshakes, sender));
    receiver
}

/// The reason why a connection was closed before its first request.
#[derive(Clone, Copy)]
enum Rejection {
    /// The handshake took too long, or the client gave up while it waited.
    Timeout,
    /// The handshake failed, for example because the certificate is not trusted.
    Tls,
    /// The certificate or its identity is revoked or no longer valid.
    Revoked,
    /// The certificate contains no valid Haltgate identity.
    NoIdentity,
    /// There was no room for the handshake or the connection.
    Full,
}

/// The accept loop of one port.
struct Acceptor {
    table: Arc<ConnectionTable>,
    /// The identities for which the `serverAuth` warning has been logged.
    warned: BoundedSet<String>,
    port: Port,
    revocation: Arc<RevocationChecker>,
    failures: Arc<AuthFailureLog>,
    metrics: Arc<Metrics>,
}

impl Acceptor {
    /// Accepts connections until `sender` is closed. Each handshake runs in its own task, which
    /// passes the established connection to `sender`.
    async fn accept(
        self: Arc<Self>,
        listener: Listener,
        mut handshakes: Handshakes,
        sender: mpsc::UnboundedSender<Connection>,
    ) {
        loop {
            let accepted = tokio::select! {
                () = sender.closed() => return,
                accepted = listener.accept() => accepted,
            };
            let (socket, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            };
            let (acceptor, sender) = (Arc::clone(&self), sender.clone());
            let handshake = |handshake_permit| async move {
                match acceptor.establish(socket, address, handshake_permit).await {
                    // Sending fails only while the node is stopping.
                    Ok(connection) => drop(sender.send(connection)),
                    Err(rejection) => acceptor.count_failure(rejection),
                }
            };
            let dropped_a_handshake = handshakes.start(address.ip(), handshake).await;
            if dropped_a_handshake {
                self.count_failure(Rejection::Full);
            }
        }
    }

    /// Performs the handshake and adds the connection to the table.
    async fn establish(
        &self,
        socket: Socket,
        from: SocketAddr,
        handshake_permit: HandshakePermit,
    ) -> Result<Connection, Rejection> {
        let handshake = handshake(
            socket,
            from.ip(),
            &self.revocation.tls,
            self.port,
            &handshake_permit,
        );
        let (result, revoked) = with_revoked_leaf(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)).await;
        drop(handshake_permit);
        if let Some(leaf) = revoked
            && let Ok(identity) = identity::from_certificate(self.revocation.tls.trust_domain(), &leaf)
        {
            let key = revocation_keys(&leaf).into_iter().next();
            let credential = format!("{}, which is listed in a CRL", key.unwrap_or_default());
            self.failures
                .record_revoked(Principal::from(&identity), &credential);
        }
        let (stream, caller, wants_progress) =
            result.map_err(|_elapsed| Rejection::Timeout)?.map_err(|error| {
                tracing::debug!(%error, peer = %from, "TLS handshake failed");
                match error.kind() {
                    io::ErrorKind::TimedOut => Rejection::Timeout,
                    _ => Rejection::Tls,
                }
            })?;
        // A revoked certificate, or one without an identity, cannot call any RPC.
        match (&caller.identity, &caller.credential) {
            (Ok(identity), _) => {
                self.revocation
                    .check_and_record(&caller, &self.failures)
                    .map_err(|_| Rejection::Revoked)?;
                self.warn_about_server_auth(identity, &caller.credential);
            }
            // HTTPS clients without a certificate authenticate each request with a token.
            (Err(_), PresentedCredential::Absent) if self.port == Port::Https => {}
            (Err(_), _) => return Err(Rejection::NoIdentity),
        }
        let gauge = self.metrics.connections.with_label_values(&[self.port.as_str()]);
        let slot = self.table.open(&caller, gauge).ok_or(Rejection::Full)?;
        Ok(Connection {
            stream,
            caller,
            slot,
            wants_progress,
        })
    }

    /// Warns once about a client certificate that also allows `serverAuth`. Its holder could
    /// impersonate a node to clients that do not check the server's name.
    fn warn_about_server_auth(&self, identity: &Identity, credential: &PresentedCredential) {
        let PresentedCredential::Certificate { chain, .. } = credential else {
            return;
        };
        let name = identity.to_string();
        if matches!(identity, Identity::Node(_))
            || !chain.first().is_some_and(|leaf| allows_server_auth(leaf))
            || self.warned.contains(&name)
        {
            return;
        }
        tracing::warn!(%name, "this client certificate also allows serverAuth; reissue it for clientAuth only");
        self.warned.insert(name);
    }

    fn count_failure(&self, rejection: Rejection) {
        let reason = match rejection {
            Rejection::Timeout => "timeout",
            Rejection::Tls => "tls",
            Rejection::Revoked => "revoked",
            Rejection::NoIdentity => "no_identity",
            Rejection::Full => "full",
        };
        let failures = &self.metrics.handshake_failures_total;
        failures.with_label_values(&[self.port.as_str(), reason]).inc();
    }
}

/// Splits connections into those of agents and all others, so that each kind can run on its own
/// runtime.
pub fn split_agent_connections(
    mut incoming: mpsc::UnboundedReceiver<Connection>,
) -> (
    mpsc::UnboundedReceiver<Connection>,
    mpsc::UnboundedReceiver<Connection>,
) {
    let (to_agents, agents) = mpsc::unbounded_channel();
    let (to_others, others) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(connection) = incoming.recv().await {
            let is_agent = connection.caller.is_agent();
            let queue = if is_agent { &to_agents } else { &to_others };
            if queue.send(connection).is_err() {
                return;
            }
        }
    });
    (agents, others)
}

/// Returns whether the client of a TCP connection is known to have closed it.
fn is_closed(socket: &Socket) -> bool {
    let Either::Left(tcp) = socket else { return false };
    matches!(tcp.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
}

/// Performs the TLS handshake and identifies the client. The flag is `Connection::wants_progress`.
async fn handshake(
    socket: Socket,
    address: IpAddr,
    tls: &Tls,
    port: Port,
    handshake_permit: &HandshakePermit,
) -> io::Result<(TlsStream<Socket>, Arc<Caller>, bool)> {
    if let Either::Left(tcp) = &socket {
        tcp.set_nodelay(true)?;
    }
    let hello = Box::pin(LazyConfigAcceptor::new(
        rustls::server::Acceptor::default(),
        socket,
    ))
    .await?;
    let wants_progress = hello
        .client_hello()
        .alpn()
        .is_some_and(|mut offered| offered.any(|name| name == progress::ALPN_PROTOCOL));
    let signing_permit = handshake_permit.acquire_signing_permit().await;
    // Read the generation before the configuration. If the certificate files are reloaded in
    // between, the recorded generation is outdated, and the chain is verified again.
    let generation = tls.generation();
    if is_closed(&hello.io) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let finish = Box::pin(hello.into_stream(tls.server(port)));
    // `into_stream` has already signed the response.
    drop(signing_permit);
    handshake_permit.record_response();
    let stream = finish.await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let (identity, credential, mut revocation_keys) = match chain.first() {
        Some(leaf) => (
            identity::from_certificate(tls.trust_domain(), leaf),
            PresentedCredential::Certificate {
                not_after: not_after(leaf).unwrap_or(0),
                chain: chain.to_vec(),
                verified_at: AtomicU64::new(generation),
            },
            revocation_keys(leaf),
        ),
        None => (
            Err(IdentityError::Missing),
            PresentedCredential::Absent,
            Vec::new(),
        ),
    };
    revocation_keys.extend(
        identity
            .iter()
            .flat_map(haltgate_decision::identity::Identity::revocation_keys),
    );
    let caller = Arc::new(Caller {
        roles: Vec::new(),
        proxy: None,
        quota_key: match &identity {
            Ok(identity) => quota_key::for_identity(identity),
            Err(_) => QuotaKey::for_address(address),
        },
        identity,
        address,
        credential,
        revocation_keys,
    });
    Ok((stream, caller, wants_progress))
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn backlog_absorbs_connection_burst() {
        let listener = super::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| std::net::TcpStream::connect_timeout(&address, super::HANDSHAKE_TIMEOUT);
        // Tokio's default backlog is only 128.
        assert!((0..300).map(connect).all(|stream| stream.is_ok()));
    }
}
