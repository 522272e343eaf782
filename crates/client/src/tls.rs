//! TLS 1.3 for the client.
//!
//! If the client has a certificate, the server must present a node certificate from the client's
//! own SPIFFE trust domain. Checking only the issuer would not be enough: the same CA issues
//! certificates to tenants, so an agent could impersonate a node and return ALLOW.

use std::fmt;
use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use haltgate_http_client::{TunnelClient, crypto_provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme,
    version,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The error kind for a connection that was accepted and then closed during the TLS handshake.
pub(crate) const HANDSHAKE_DROPPED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The paths of the PEM files for one identity. The files are read again for each new connection,
/// so they can be renewed while the client is running.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The CA certificates that the nodes' certificates must chain to.
    pub ca: PathBuf,
    /// The client's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The client's private key.
    pub key: PathBuf,
}

/// An error in the client's configuration.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum OpenError {
    /// The file at `path` cannot be read because of the I/O error `source`.
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    /// The certificate or key at `path` is unusable for the given `reason`.
    #[error("{}: {reason}", .path.display())]
    Malformed { path: PathBuf, reason: String },
    /// The address `endpoint` is invalid for the given `reason`.
    #[error("invalid endpoint {endpoint:?}: {reason}")]
    Endpoint { endpoint: String, reason: String },
    /// The list of endpoints is empty.
    #[error("at least one endpoint is required")]
    NoEndpoint,
}

/// The modification time and size of each file, for detecting changes. Symbolic links are followed,
/// because Kubernetes updates secrets by swapping a link.
pub(crate) type FileVersions = [Option<(SystemTime, u64)>; 3];

pub(crate) fn file_version(path: &Path) -> Option<(SystemTime, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

impl Credentials {
    /// Builds a TLS configuration from the current contents of the files.
    pub(crate) fn tls(&self) -> Result<ClientConfig, OpenError> {
        let roots = roots(&self.ca)?;
        let (chain, key) = (certificates(&self.cert)?, self.private_key()?);
        let intermediates = chain.get(1..).unwrap_or_default();
        haltgate_protocol::cert_chain_limit::check(intermediates)
            .map_err(|error| malformed(&self.cert, error))?;
        let (domain, _) = self.name()?;
        let verifier = NodeVerifier {
            roots,
            algorithms: crypto_provider().signature_verification_algorithms,
            domain,
        };
        ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| malformed(&self.cert, error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain, key)
            .map_err(|error| malformed(&self.key, error))
    }

    /// Returns the trust domain and the identity path from the certificate's SPIFFE ID.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read or has no SPIFFE ID.
    pub fn name(&self) -> Result<(String, String), OpenError> {
        let id = certificates(&self.cert)?.first().and_then(|leaf| spiffe_id(leaf));
        let reason = "the certificate has no SPIFFE ID, such as spiffe://DOMAIN/org/ORG/agent/AGENT";
        id.ok_or_else(|| malformed(&self.cert, reason))
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, OpenError> {
        PrivateKeyDer::from_pem_slice(&read(&self.key)?).map_err(|error| malformed(&self.key, error))
    }
}

/// Builds a TLS configuration without a client certificate. It verifies the server's host name, as
/// any HTTPS client does. An empty `ca` selects the system's CA certificates.
pub(crate) fn without_certificate(ca: &Path) -> Result<ClientConfig, OpenError> {
    static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    let roots = match ca.is_empty() {
        true => Arc::clone(&SYSTEM_ROOTS),
        false => Arc::new(roots(ca)?),
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&version::TLS13])
        .map_err(|error| malformed(ca, error))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Connects to `host:port` and negotiates HTTP/2.
pub(crate) async fn connect(config: ClientConfig, address: &str) -> io::Result<TlsStream<TcpStream>> {
    handshake(
        config,
        host(address),
        &[ALPN_HTTP2],
        connect_directly(address).await?,
    )
    .await
}

/// Connects to `host:port` as other HTTPS clients do, through the proxy in `HTTPS_PROXY` if there is
/// one. It offers the ALPN `protocols`.
pub(crate) async fn connect_https(
    ca: &Path,
    address: &str,
    protocols: &[&[u8]],
) -> io::Result<TlsStream<TcpStream>> {
    let config = without_certificate(ca).map_err(io::Error::other)?;
    let tcp = match TunnelClient::from_env() {
        Ok(client) => match client.connect_if_proxied(&format!("https://{address}")).await {
            Some(tunnel) => tunnel.map_err(|error| {
                io::Error::other(format!("the proxy in HTTPS_PROXY did not connect to {address} ({error}); allow that address there, or add its host to NO_PROXY"))
            })?,
            None => connect_directly(address).await?,
        },
        // A direct connection may still work.
        Err(unsupported) => connect_directly(address).await.map_err(|error| io::Error::new(error.kind(), format!("{error}; {unsupported}")))?,
    };
    handshake(config, host(address), protocols, tcp).await
}

fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

async fn connect_directly(address: &str) -> io::Result<TcpStream> {
    let resolved = Vec::from_iter(tokio::net::lookup_host(address).await?);
    let tcp = connect_tcp(&resolved).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Opens a TCP connection, and starts a further attempt every 250 ms until one of them finishes.
///
/// If a flood fills a node's listen backlog, the node's kernel ignores new connections. The
/// client's kernel retries only after one and three seconds, which is too late for a halt.
async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    // RFC 8305 recommends this delay between connection attempts.
    const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(TcpStream::connect(addresses));
        if let Ok(Some(result)) = tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
            return result;
        }
    }
}

/// Performs the TLS handshake on an open connection, and offers the ALPN `protocols`.
pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    mut config: ClientConfig,
    host: &str,
    protocols: &[&[u8]],
    stream: S,
) -> io::Result<TlsStream<S>> {
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config.resumption = Resumption::disabled();
    // `NodeVerifier` ignores the host name, which then serves only for SNI routing.
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    connected.map_err(
        |error| match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForName)) => io::Error::other(
                "the server's certificate does not identify a Haltgate node in this trust domain",
            ),
            None if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => io::Error::new(
                HANDSHAKE_DROPPED,
                "connection closed during the handshake: the node has too many pending handshakes from this \
                 address, or a proxy could not reach any node",
            ),
            _ => error,
        },
    )
}

/// A server certificate verifier that accepts only the nodes of one trust domain.
#[derive(Debug)]
struct NodeVerifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
    domain: String,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        haltgate_protocol::cert_chain_limit::check(intermediates)
            .map_err(|error| OtherError(Arc::new(error)))?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        match uri_names(end_entity).as_slice() {
            [name] if is_node(&self.domain, name) => Ok(ServerCertVerified::assertion()),
            _ => Err(CertificateError::NotValidForName.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns a certificate's URI subject alternative names. The list is empty if the certificate is
/// malformed.
fn uri_names(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return Vec::new();
    };
    let Ok(Some(names)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    });
    uris.collect()
}

/// Returns the trust domain and the path of a certificate's SPIFFE ID.
fn spiffe_id(leaf: &[u8]) -> Option<(String, String)> {
    let names = uri_names(leaf);
    let (domain, path) = names.first()?.strip_prefix("spiffe://")?.split_once('/')?;
    Some((domain.to_owned(), path.to_owned()))
}

/// Returns whether `name` is `spiffe://DOMAIN/node/ID`, where `ID` is a positive integer in
/// canonical form.
fn is_node(domain: &str, name: &str) -> bool {
    let Some(id) = name.strip_prefix(&format!("spiffe://{domain}/node/")) else {
        return false;
    };
    matches!(id.parse::<u32>(), Ok(number) if number > 0 && number.to_string() == id)
}

fn roots(ca: &Path) -> Result<RootCertStore, OpenError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(ca)? {
        roots.add(authority).map_err(|error| malformed(ca, error))?;
    }
    Ok(roots)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, OpenError> {
    let certificates = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    match certificates.map_err(|error| malformed(path, error))? {
        certificates if certificates.is_empty() => Err(malformed(path, "the file contains no certificate")),
        certificates => Ok(certificates),
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, OpenError> {
    std::fs::read(path).map_err(|source| OpenError::File {
        path: path.to_owned(),
        source,
    })
}

pub(crate) fn malformed(path: &Path, reason: impl fmt::Display) -> OpenError {
    OpenError::Malformed {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::string::Ia5String;
    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
    };
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::{CertificateError, RootCertStore};
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
    use tokio::net::TcpSocket;
    use tokio::time::{Duration, sleep, timeout};

    use super::{NodeVerifier, connect_tcp, crypto_provider, spiffe_id};

    /// The clock is paused, so the test ends before the kernel repeats the ignored attempt.
    #[cfg(target_os = "linux")]
    #[tokio::test(start_paused = true)]
    async fn connection_is_attempted_again_when_the_backlog_was_full() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap().into_std().unwrap();
        listener.set_nonblocking(false).unwrap();
        let addresses = [listener.local_addr().unwrap()];
        let _fills_backlog = std::net::TcpStream::connect(addresses[0]).unwrap();
        let empty_backlog = async {
            sleep(Duration::from_millis(100)).await;
            listener.accept().unwrap()
        };
        let connect = timeout(Duration::from_secs(2), connect_tcp(&addresses));
        let (connected, _accepted) = tokio::join!(connect, empty_backlog);
        connected
            .expect("the connection should not wait for the kernel's retry")
            .unwrap();
    }

    /// A test CA's issuer and its self-signed certificate.
    struct Authority(Issuer<'static, KeyPair>, CertificateDer<'static>);

    impl Authority {
        fn new() -> Self {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            let cert = params.self_signed(&key).unwrap().der().clone();
            Self(Issuer::new(params, key), cert)
        }

        fn issue(&self, uris: &[&str], uses: &[ExtendedKeyUsagePurpose]) -> CertificateDer<'static> {
            let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
            let uris = uris
                .iter()
                .map(|uri| SanType::URI(Ia5String::try_from(*uri).unwrap()));
            params.subject_alt_names.extend(uris);
            params.extended_key_usages = uses.to_vec();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            params.signed_by(&key, &self.0).unwrap().der().clone()
        }
    }

    #[test]
    fn verifier_accepts_only_nodes_of_the_same_trust_domain() {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (authority, other) = (Authority::new(), Authority::new());
        let mut roots = RootCertStore::empty();
        roots.add(authority.1.clone()).unwrap();
        let leaf = authority.issue(&["spiffe://haltgate/org/acme/agent/bot-1"], &[ClientAuth]);
        let verifier = NodeVerifier {
            roots,
            algorithms: crypto_provider().signature_verification_algorithms,
            domain: spiffe_id(&leaf).unwrap().0,
        };
        let verify = |certificate: &CertificateDer<'_>| {
            let host = ServerName::try_from("127.0.0.1").unwrap();
            verifier.verify_server_cert(certificate, &[], &host, &[], UnixTime::now())
        };
        let both = [ClientAuth, ServerAuth];
        let node = "spiffe://haltgate/node/1";
        assert!(verify(&authority.issue(&[node], &both)).is_ok());
        assert!(verify(&other.issue(&[node], &both)).is_err(), "another authority");
        assert!(
            verify(&authority.issue(&[node], &[ClientAuth])).is_err(),
            "a client-only certificate must be rejected"
        );
        for (intermediates, accepted) in [(4, true), (5, false)] {
            let (leaf, intermediates) = (
                authority.issue(&[node], &both),
                vec![other.1.clone(); intermediates],
            );
            let host = ServerName::try_from("127.0.0.1").unwrap();
            let verified = verifier.verify_server_cert(&leaf, &intermediates, &host, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), accepted);
        }
        // A certificate that permits server authentication must still have exactly one valid node
        // ID.
        for uris in [
            &[][..],
            &["spiffe://haltgate/org/acme/agent/bot-1"],
            &["spiffe://haltgate/cluster/admin/root"],
            &["spiffe://haltgate/node/0"],
            &["spiffe://haltgate/node/01"],
            &["spiffe://haltgate/node/1/x"],
            &["spiffe://haltgate.example/node/1"],
            &["spiffe://other/node/1"],
            &[node, "spiffe://haltgate/org/acme/agent/bot-1"],
        ] {
            let result = verify(&authority.issue(uris, &both));
            assert_eq!(
                result.err(),
                Some(CertificateError::NotValidForName.into()),
                "{uris:?}"
            );
        }
    }
}
