//! From a listening socket to verified connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cluster::{Permit, QuotaPool};
use rustls_pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::auth::revocation::RevocationChecker;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::identity::{Identity, IdentityError};
use crate::limits::token_bucket::BoundedSet;
use crate::net::handshake_limit::{HandshakePermit, Handshakes};
use crate::telemetry::metrics::{Metrics, Port};
use crate::tls::{Tls, allows_server_auth, not_after};

/// How long a handshake may take: one that stalls holds a connection's place.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Connections that wait to be served.
pub const ACCEPT_QUEUE_MAX: usize = 1_024;
/// Connections that the system keeps until they are accepted; Linux allows so many by default. Whoever finds them full hears
/// nothing, and tries again after a second.
const BACKLOG: u32 = 4_096;
/// Of a port's places, in sixteenths, those that agents never take, and those of them that no tenant's people take:
/// whoever has to stop everything comes in when all the others are full.
const PEOPLE_SIXTEENTHS: usize = 2;
const CLUSTER_SIXTEENTHS: usize = 1;
/// The pause after a failed accept: out of file descriptors, it would spin.
pub const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A connection whose certificate was verified, where it has one.
#[derive(Debug)]
pub struct Connection<S = TlsStream<TcpStream>> {
    pub stream: S,
    pub caller: Arc<Caller>,
    pub permit: ConnectionPermit,
}

/// What a connection takes as long as it is open.
#[derive(Debug)]
pub struct ConnectionPermit {
    _place: Permit,
    _counted: GaugeGuard,
}

impl ConnectionPermit {
    /// `port`: the label under which it is counted.
    pub fn new(place: Permit, metrics: &Metrics, port: &str) -> Self {
        Self {
            _place: place,
            _counted: GaugeGuard::one(metrics, port),
        }
    }
}

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // A restart does not wait for the connections of before.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Takes connections until the receiver is dropped. Above `most` at once, further ones are closed: agents' first,
/// a part of the places is kept from them.
pub fn incoming(
    listener: TcpListener,
    port: Port,
    tls: Arc<Tls>,
    trust: Arc<RevocationChecker>,
    metrics: Metrics,
    max: usize,
) -> mpsc::Receiver<Connection> {
    let (sender, receiver) = mpsc::channel(ACCEPT_QUEUE_MAX);
    let acceptor = Arc::new(Acceptor {
        places: ConnectionQuotas::new(port, max),
        may_serve: BoundedSet::default(),
        port,
        tls,
        trust,
        metrics,
    });
    tokio::spawn(acceptor.accept(listener, Handshakes::new(max), sender));
    receiver
}

/// One port, and what its connections are judged by.
struct Acceptor {
    places: ConnectionQuotas,
    /// Whose certificates were complained of.
    may_serve: BoundedSet<String>,
    port: Port,
    tls: Arc<Tls>,
    trust: Arc<RevocationChecker>,
    metrics: Metrics,
}

impl Acceptor {
    async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        mut handshakes: Handshakes,
        sender: mpsc::Sender<Connection>,
    ) {
        loop {
            let accepted = tokio::select! {
                () = sender.closed() => return,
                accepted = listener.accept() => accepted,
            };
            let (tcp, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            };
            let (acceptor, sender) = (Arc::clone(&self), sender.clone());
            let shake = |shaking| async move {
                match acceptor.let_in(tcp, address, shaking).await {
                    // Where the server is that far behind, the client connects again.
                    Ok(connection) => {
                        if sender.try_send(connection).is_err() {
                            acceptor.failed("full");
                        }
                    }
                    Err(reason) => acceptor.failed(reason),
                }
            };
            if handshakes.start(address.ip(), shake).await {
                self.failed("full");
            }
        }
    }

    /// A verified connection in its place; or why there is none, in the metric's word.
    async fn let_in(
        &self,
        tcp: TcpStream,
        from: SocketAddr,
        shaking: HandshakePermit,
    ) -> Result<Connection, &'static str> {
        let shaken =
            tokio::time::timeout(HANDSHAKE, shake(tcp, from.ip(), &self.tls, self.port, &shaking)).await;
        drop(shaking);
        let (stream, caller) = shaken.map_err(|_elapsed| "timeout")?.map_err(|error| {
            tracing::debug!(%error, peer = %from, "no handshake");
            "tls"
        })?;
        // A certificate that names nobody may ask nothing: it takes no place. Nor does one that was revoked.
        let place = match (&caller.identity, &caller.credential) {
            (Ok(identity), _) => {
                self.trust.check(&caller).map_err(|_| "revoked")?;
                self.look_at_uses(identity, &caller.credential);
                self.places.place(identity)
            }
            // Its requests bring keys.
            (Err(_), PresentedCredential::Absent) if self.port == Port::Https => {
                self.places.agents.take(&caller.quota_key, 1)
            }
            (Err(_), _) => return Err("nameless"),
        };
        let place = place.ok_or("full")?;
        Ok(Connection {
            stream,
            caller,
            permit: ConnectionPermit::new(place, &self.metrics, self.port.as_str()),
        })
    }

    /// A client's certificate that may also serve could pose as a node to clients that do not look at names.
    fn look_at_uses(&self, identity: &Identity, shown: &PresentedCredential) {
        let PresentedCredential::Certificate { chain, .. } = shown else {
            return;
        };
        let name = identity.to_string();
        if matches!(identity, Identity::Node(_))
            || !chain.first().is_some_and(|own| allows_server_auth(own))
            || self.may_serve.contains(&name)
        {
            return;
        }
        tracing::warn!(%name, "this client's certificate allows serverAuth, too: issue one for clientAuth alone");
        self.may_serve.insert(name);
    }

    fn failed(&self, reason: &str) {
        let failures = &self.metrics.handshake_failures_total;
        failures.with_label_values(&[self.port.as_str(), reason]).inc();
    }
}

/// The places of a port.
struct ConnectionQuotas {
    agents: Arc<QuotaPool>,
    people: Arc<QuotaPool>,
    /// Cluster-wide roles, and nodes.
    cluster: Arc<QuotaPool>,
}

impl ConnectionQuotas {
    fn new(port: Port, max: usize) -> Self {
        let part = |sixteenths| (max / 16).saturating_mul(sixteenths).max(1);
        let (people, cluster) = match port {
            Port::Clients | Port::Https => (part(PEOPLE_SIXTEENTHS), part(CLUSTER_SIXTEENTHS)),
            // Whoever is no node is turned away there.
            Port::Peers => (1, max),
        };
        Self {
            agents: QuotaPool::new(max.saturating_sub(people.saturating_add(cluster)).max(1)),
            people: QuotaPool::new(people),
            cluster: QuotaPool::new(cluster),
        }
    }

    /// A place for a connection; none where those of its kind, or its share of them, are taken.
    fn place(&self, identity: &Identity) -> Option<Permit> {
        let room = match identity {
            Identity::Agent(..) | Identity::Sidecar { .. } => &self.agents,
            Identity::User {
                organization: Some(_),
                ..
            } => &self.people,
            Identity::User {
                organization: None, ..
            }
            | Identity::Node(_) => &self.cluster,
        };
        room.take(&quota_key::for_identity(identity), 1)
    }
}

/// Parts agents' connections from everyone else's: each kind is served by threads of its own.
pub fn split_agent_connections(
    mut incoming: mpsc::Receiver<Connection>,
) -> (mpsc::Receiver<Connection>, mpsc::Receiver<Connection>) {
    let (to_agents, agents) = mpsc::channel(ACCEPT_QUEUE_MAX);
    let (to_others, others) = mpsc::channel(ACCEPT_QUEUE_MAX);
    tokio::spawn(async move {
        while let Some(connection) = incoming.recv().await {
            let to = if connection.caller.is_agent() {
                &to_agents
            } else {
                &to_others
            };
            // Never waits for one kind on account of the other: who finds no room connects again.
            if let Err(mpsc::error::TrySendError::Closed(_)) = to.try_send(connection) {
                return;
            }
        }
    });
    (agents, others)
}

async fn shake(
    tcp: TcpStream,
    address: IpAddr,
    tls: &Tls,
    port: Port,
    shaking: &HandshakePermit,
) -> io::Result<(TlsStream<TcpStream>, Arc<Caller>)> {
    tcp.set_nodelay(true)?;
    let greeted = Box::pin(LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp)).await?;
    let generation = tls.generation();
    let stream = shaking.respond(|| greeted.into_stream(tls.server(port))).await?;
    let chain: Vec<CertificateDer<'static>> = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .iter()
        .map(|certificate| certificate.clone().into_owned())
        .collect();
    let certificate = chain.first();
    let identity = match certificate {
        Some(certificate) => Identity::from_certificate(tls.trust_domain(), certificate),
        None => Err(IdentityError::Missing),
    };
    let shown = match certificate {
        Some(certificate) => PresentedCredential::Certificate {
            not_after: not_after(certificate).unwrap_or(0),
            chain: chain.clone(),
            verified_at: AtomicU64::new(generation),
        },
        None => PresentedCredential::Absent,
    };
    let mut marks = certificate
        .map(|certificate| audit::signed_command::marks(certificate))
        .unwrap_or_default();
    marks.extend(identity.as_ref().ok().map(ToString::to_string));
    let caller = Arc::new(Caller {
        quota_key: match &identity {
            Ok(identity) => quota_key::for_identity(identity),
            Err(_) => quota_key::for_address(address),
        },
        identity,
        address,
        credential: shown,
        revocation_keys: marks,
    });
    Ok((stream, caller))
}

/// One open connection in the metric, for as long as it lives.
#[derive(Debug)]
struct GaugeGuard(prometheus::IntGauge);

impl GaugeGuard {
    fn one(metrics: &Metrics, port: &str) -> Self {
        let gauge = metrics.connections.with_label_values(&[port]);
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::{ConnectionQuotas, Port};
    use crate::identity::Identity;

    fn somebody(path: &str) -> Identity {
        Identity::from_uris("haltgate", [&*format!("spiffe://haltgate/{path}")].into_iter()).unwrap()
    }

    #[tokio::test]
    async fn a_crowd_that_is_not_accepted_yet_is_not_left_without_a_word() {
        let listener = super::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| std::net::TcpStream::connect_timeout(&address, super::HANDSHAKE);
        // tokio's own listener keeps 128.
        assert!((0..300).map(connect).all(|stream| stream.is_ok()));
    }

    #[test]
    fn whoever_takes_all_they_can_leaves_places_for_everybody_else() {
        let acceptor = ConnectionQuotas::new(Port::Clients, 4_096);
        let mut taken = Vec::new();
        for greedy in ["agent/a", "sidecar/s", "auditor/a", "auditor/b", "admin/a"] {
            let greedy = somebody(&format!("org/acme/{greedy}"));
            taken.extend(std::iter::from_fn(|| acceptor.place(&greedy)));
        }
        assert!(
            taken.len() > 2_048,
            "a fleet under one certificate finds room: {}",
            taken.len()
        );
        for next in [
            "org/globex/agent/a",
            "org/globex/operator/o",
            "cluster/operator/omar",
            "cluster/admin/root",
            "node/2",
        ] {
            assert!(acceptor.place(&somebody(next)).is_some(), "{next}");
        }
    }
}
