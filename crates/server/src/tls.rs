//! Mutual TLS 1.3 for client and peer connections.
//!
//! The node polls its certificate, key, CA and certificate revocation list (CRL) files and reloads
//! them when they change, so rotation needs no restart. If the new files are invalid, it keeps the
//! last valid ones. Each reload increments a generation counter, which makes open connections
//! verify their certificate chains again.

pub(crate) mod client_verifier;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haltgate_cluster::{Connecting, Connector, Io};
use haltgate_decision::identity::Identity;
use haltgate_store::Member;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    version,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio::sync::watch;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use crate::config::TlsSection;
use crate::identity;
use crate::identity::revocation_key::{revocation_keys, serial_revocation_key};
use crate::telemetry::metrics::{Metrics, Port};

/// How often the files are checked for changes. New handshakes must use a new certificate within 10
/// seconds.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for connecting to a peer, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const ALPN_HTTP2: &[u8] = b"h2";
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The node's current certificate and trusted CAs.
#[derive(Debug)]
pub struct Tls {
    section: TlsSection,
    node_id: u32,
    current: watch::Sender<Arc<TlsMaterial>>,
    /// The cluster's revocation list, which also applies to peer certificates. Each element is a
    /// revocation key: an identity path, a certificate serial number or a public key hash.
    revoked: Mutex<Arc<BTreeSet<String>>>,
    /// The revocation keys of the certificate that each peer last presented. They show whether a
    /// new revocation affects a peer.
    peer_keys: Arc<Mutex<PeerKeys>>,
    /// Incremented when the files are reloaded or a peer is revoked.
    generation: AtomicU64,
}

/// Maps a peer's member name, which is its node ID as text, to its revocation keys.
type PeerKeys = BTreeMap<String, Vec<String>>;

/// The TLS configuration built from one version of the files.
struct TlsMaterial {
    /// The configuration of the gRPC and peer ports, which require a client certificate.
    server: Arc<ServerConfig>,
    /// The configuration of the HTTPS port, on which client certificates are optional.
    https: Arc<ServerConfig>,
    /// The verifier that `server` uses. It also verifies the chains of open connections again.
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// The trusted CAs.
    roots: Arc<RootCertStore>,
    /// The serial numbers in the CRLs. They are checked for console sessions, which do not present
    /// their certificate again.
    crl_serials: BTreeSet<String>,
    /// This node's certificate, followed by any intermediate CA certificates.
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// The expiry time of the node's certificate in Unix seconds.
    not_after: i64,
}

/// The reason why a certificate, key or CRL file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {}: {source}", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{}: {message}", .path.display())]
    Malformed { path: PathBuf, message: String },
    #[error("{}: the certificate identifies {found}, but this node requires spiffe://{trust_domain}/node/{node_id}", .path.display())]
    OtherNode {
        path: PathBuf,
        found: String,
        trust_domain: String,
        node_id: u32,
    },
}

impl Tls {
    /// Loads the files named in `[tls]`.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, if the key does not match the certificate, or if
    /// the certificate does not identify this node.
    pub fn load(section: &TlsSection, node_id: u32) -> Result<Self, TlsError> {
        let material = TlsMaterial::read(section, node_id)?;
        Ok(Self {
            section: section.clone(),
            node_id,
            current: watch::Sender::new(Arc::new(material)),
            revoked: Mutex::default(),
            peer_keys: Arc::default(),
            generation: AtomicU64::new(0),
        })
    }

    pub fn trust_domain(&self) -> &str {
        &self.section.trust_domain
    }

    /// Returns the configuration for a new handshake on `port`.
    pub fn server(&self, port: Port) -> Arc<ServerConfig> {
        let current = self.current.borrow();
        Arc::clone(match port {
            Port::Clients | Port::Peers => &current.server,
            Port::Https => &current.https,
        })
    }

    /// Updates the set of revoked keys. The node opens no new connections to a revoked peer and
    /// stops using existing ones.
    pub fn set_revoked(&self, keys: &Arc<BTreeSet<String>>) {
        let mut revoked = self.revoked.lock();
        let peer_keys = self.peer_keys.lock();
        // Reconnect to the peers only if one of them was revoked. Otherwise, any tenant could force
        // reconnections by revoking its own identities.
        let affects_peer = keys
            .difference(&revoked)
            .any(|key| peer_keys.values().flatten().any(|peer_key| peer_key == key));
        revoked.clone_from(keys);
        if affects_peer {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns the keys by which a node can be revoked. If that node has not presented a
    /// certificate to this one, the only key is its identity path.
    pub fn node_revocation_keys(&self, node: &str) -> Vec<String> {
        let keys = if node == self.node_id.to_string() {
            self.current
                .borrow()
                .chain
                .first()
                .map(|leaf| revocation_keys(leaf))
        } else {
            self.peer_keys.lock().get(node).cloned()
        };
        let mut keys = keys.unwrap_or_default();
        keys.push(format!("node/{node}"));
        keys
    }

    /// Returns the current generation. A chain that was verified in another generation must be
    /// verified again.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Returns whether a client's certificate chain is valid under the current CAs and CRLs.
    pub fn trusts(&self, chain: &[CertificateDer<'static>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return false;
        };
        let verifier = Arc::clone(&self.current.borrow().client_verifier);
        verifier
            .verify_client_cert(leaf, intermediates, UnixTime::now())
            .is_ok()
    }

    /// Returns whether a CRL lists any of the revocation keys.
    pub fn crl_contains(&self, keys: &[String]) -> bool {
        let current = self.current.borrow();
        keys.iter().any(|key| current.crl_serials.contains(key))
    }

    /// Returns the expiry time of the node's certificate in Unix seconds.
    pub fn not_after(&self) -> i64 {
        self.current.borrow().not_after
    }

    /// Polls the files forever and reloads them when they change. Invalid files are ignored.
    pub async fn run_reload_loop(&self, metrics: &Metrics) {
        let reloads = &metrics.certificate_reloads_total;
        let mut loaded = fingerprint(&self.section);
        let mut last_error = String::new();
        loop {
            metrics.certificate_expiry_seconds.set(self.not_after());
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let latest = fingerprint(&self.section);
            if latest == loaded {
                continue;
            }
            match TlsMaterial::read(&self.section, self.node_id) {
                Ok(material) => {
                    self.current.send_replace(Arc::new(material));
                    self.generation.fetch_add(1, Ordering::AcqRel);
                    reloads.with_label_values(&["succeeded"]).inc();
                    tracing::info!("reloaded the TLS certificates");
                    loaded = latest;
                    last_error.clear();
                }
                // The files may be only partly written, so the next poll tries again.
                Err(error) => {
                    reloads.with_label_values(&["failed"]).inc();
                    let error = error.to_string();
                    if error != last_error {
                        tracing::warn!(
                            error,
                            "cannot load the new TLS certificates; keeping the previous ones"
                        );
                        last_error = error;
                    }
                }
            }
        }
    }

    /// Returns a client configuration that presents this node's certificate and accepts only the
    /// certificate of `peer`.
    fn client(&self, peer: &str) -> Result<ClientConfig, rustls::Error> {
        let material = Arc::clone(&self.current.borrow());
        let verifier = PeerVerifier {
            roots: Arc::clone(&material.roots),
            client_verifier: Arc::clone(&material.client_verifier),
            provider: provider(),
            trust_domain: self.section.trust_domain.clone(),
            revoked: Arc::clone(&self.revoked.lock()),
            peer_keys: Arc::clone(&self.peer_keys),
            peer: peer.to_owned(),
        };
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(material.chain.clone(), material.key.clone_key())?;
        config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        config.enable_sni = false;
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

impl TlsMaterial {
    /// Reads and validates the files, and builds the configurations of all ports.
    fn read(section: &TlsSection, node_id: u32) -> Result<Self, TlsError> {
        let TlsSection {
            ca,
            cert,
            key: key_file,
            crl,
            trust_domain,
        } = section;
        let mut roots = RootCertStore::empty();
        for authority in read_certificates(ca)? {
            roots.add(authority).map_err(malformed(ca))?;
        }
        let roots = Arc::new(roots);
        let chain = read_certificates(cert)?;
        check_owner_only(key_file)?;
        let pem = fs::read(key_file).map_err(unreadable(key_file))?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(malformed(key_file))?;
        let no_certificate = || malformed(cert)("the file contains no certificate");
        let (leaf, intermediates) = chain.split_first().ok_or_else(no_certificate)?;
        haltgate_protocol::cert_chain_limit::check(intermediates).map_err(malformed(cert))?;
        let identity = identity::from_certificate(trust_domain, leaf).map_err(malformed(cert))?;
        if identity != Identity::Node(node_id) {
            return Err(TlsError::OtherNode {
                path: cert.clone(),
                found: identity.to_string(),
                trust_domain: trust_domain.clone(),
                node_id,
            });
        }
        // An empty, truncated or non-PEM CRL file is an error, because accepting it would reinstate
        // revoked certificates.
        let crls: Vec<CertificateRevocationListDer<'static>> = match crl {
            Some(crl) => read_pem(crl, "certificate revocation list")?,
            None => Vec::new(),
        };
        let verifier_builder = || WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let without_crls = verifier_builder().build().map_err(malformed(ca))?;
        // A CA that has no CRL in the file is still trusted, so its certificates are accepted
        // although their revocation status is unknown.
        let with_crls = || {
            verifier_builder()
                .with_crls(crls.clone())
                .allow_unknown_revocation_status()
        };
        let wrap = |verifier| client_verifier::wrap(verifier, Arc::clone(&without_crls));
        let verifier = wrap(with_crls().build().map_err(malformed(ca))?);
        let optional_verifier = with_crls().allow_unauthenticated().build();
        let optional_verifier = wrap(optional_verifier.map_err(malformed(ca))?);
        // Reject a CRL under which this node's own certificate is invalid, because it would isolate
        // the node from its peers. The CRL is to blame only if the certificate is valid without it.
        let verify_own_certificate = |verifier: &dyn ClientCertVerifier| {
            verifier.verify_client_cert(leaf, intermediates, UnixTime::now())
        };
        if let Some(crl) = crl
            && verify_own_certificate(&*without_crls).is_ok()
        {
            verify_own_certificate(&*verifier).map_err(malformed(crl))?;
        }
        let server_config = |verifier: &Arc<dyn ClientCertVerifier>, alpn: &[&[u8]]| {
            let mut server = ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[&version::TLS13])
                .map_err(malformed(cert))?
                .with_client_cert_verifier(Arc::clone(verifier))
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(malformed(key_file))?;
            server.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
            // Session resumption is disabled, because a resumed session could outlive its
            // certificate.
            server.send_tls13_tickets = 0;
            server.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, TlsError>(Arc::new(server))
        };
        let not_after =
            not_after(leaf).ok_or_else(|| malformed(cert)("the certificate has no expiry time"))?;
        Ok(Self {
            server: server_config(&verifier, &[ALPN_HTTP2])?,
            // The server's order decides. Browsers and HTTP libraries offer both protocols and get
            // HTTP/1.1, while gRPC libraries offer only HTTP/2.
            https: server_config(
                &optional_verifier,
                &[haltgate_protocol::rpc::NODE_ALPN, ALPN_HTTP1, ALPN_HTTP2],
            )?,
            client_verifier: verifier,
            roots,
            crl_serials: crls.iter().flat_map(|list| serials(list)).collect(),
            chain,
            key,
            not_after,
        })
    }
}

/// Returns a function that converts an error to a [`TlsError::Malformed`] about the file `path`.
fn malformed<E: ToString>(path: &Path) -> impl Fn(E) -> TlsError {
    move |error| TlsError::Malformed {
        path: path.to_owned(),
        message: error.to_string(),
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> TlsError {
    move |source| TlsError::Unreadable {
        path: path.to_owned(),
        source,
    }
}

/// Returns the revocation keys of the certificates in a DER-encoded CRL.
fn serials(der: &[u8]) -> Vec<String> {
    // The client certificate verifier has already parsed this CRL successfully.
    let Ok((_, crl)) = CertificateRevocationList::from_der(der) else {
        return Vec::new();
    };
    let revoked = crl.iter_revoked_certificates();
    revoked
        .map(|entry| serial_revocation_key(entry.raw_serial()))
        .collect()
}

impl std::fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsMaterial")
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// Returns the expiry time of a DER certificate in Unix seconds.
pub(crate) fn not_after(der: &[u8]) -> Option<i64> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// Returns whether a certificate's extended key usage explicitly allows server authentication.
pub(crate) fn allows_server_auth(der: &[u8]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return false;
    };
    let usages = certificate.extended_key_usage().ok().flatten();
    usages.is_some_and(|usages| usages.value.server_auth || usages.value.any)
}

/// Returns the system time in Unix seconds. Certificate validity uses this clock, not log time.
pub(crate) fn unix_now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Returns the crypto provider without P-384 key exchange. P-384 needs six times as much CPU time,
/// and unauthenticated clients could select it for a denial-of-service attack. Every TLS 1.3 client
/// supports P-256 (RFC 8446, section 9.1).
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![ring::kx_group::X25519, ring::kx_group::SECP256R1],
        ..haltgate_http_client::crypto_provider()
    })
}

/// Rejects a secret file that other users can access. Group access is allowed, because Kubernetes
/// assigns a group to mounted volumes.
pub(crate) fn check_owner_only(key: &Path) -> Result<(), TlsError> {
    const OTHERS: u32 = 0o007;
    if fs::metadata(key).map_err(unreadable(key))?.mode() & OTHERS == 0 {
        return Ok(());
    }
    let reason = "the file is accessible to all users of this machine; restrict it with `chmod 600`";
    Err(malformed(key)(reason))
}

/// Reads all certificates from a PEM file, which must contain at least one.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_pem(path, "certificate")
}

/// Reads all items of one kind from a PEM file, which must contain at least one.
fn read_pem<T: PemObject>(path: &Path, kind: &str) -> Result<Vec<T>, TlsError> {
    let pem = fs::read(path).map_err(unreadable(path))?;
    let items: Result<Vec<T>, _> = T::pem_slice_iter(&pem).collect();
    let items = items.map_err(malformed(path))?;
    if items.is_empty() {
        return Err(malformed(path)(format!("the file contains no {kind}")));
    }
    Ok(items)
}

/// Returns metadata that changes when any of the files changes. It follows symbolic links, because
/// Kubernetes updates a secret by replacing a link.
fn fingerprint(section: &TlsSection) -> Vec<Option<FileState>> {
    let files = [&section.ca, &section.cert, &section.key];
    let state = |path: &PathBuf| {
        let metadata = fs::metadata(path).ok()?;
        Some(FileState {
            inode: (metadata.dev(), metadata.ino()),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            length: metadata.len(),
        })
    };
    files.into_iter().chain(&section.crl).map(state).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct FileState {
    inode: (u64, u64),
    modified: (i64, i64),
    length: u64,
}

/// Accepts only a certificate that a trusted CA issued to the expected peer.
#[derive(Debug)]
struct PeerVerifier {
    roots: Arc<RootCertStore>,
    /// The client certificate verifier, which also applies the CRLs and the chain length limit.
    client_verifier: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
    trust_domain: String,
    /// The cluster's revocation list at the time when the connection was started.
    revoked: Arc<BTreeSet<String>>,
    /// Receives the peer's revocation keys once its certificate has been accepted.
    peer_keys: Arc<Mutex<PeerKeys>>,
    /// The expected node ID, in the form of a member name.
    peer: String,
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // A node uses one certificate as both client and server, so the client verifier can check
        // it against the CRLs. This must run first, because it also limits the length of the chain.
        self.client_verifier
            .verify_client_cert(end_entity, intermediates, now)?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        let identity = identity::from_certificate(&self.trust_domain, end_entity);
        let mut keys = revocation_keys(end_entity);
        keys.extend(identity.as_ref().ok().map(ToString::to_string));
        if keys.iter().any(|key| self.revoked.contains(key)) {
            return Err(CertificateError::Revoked.into());
        }
        match identity {
            Ok(Identity::Node(id)) if id.to_string() == self.peer => {
                let mut peer_keys = self.peer_keys.lock();
                peer_keys.insert(self.peer.clone(), keys);
                Ok(ServerCertVerified::assertion())
            }
            Ok(_) | Err(_) => Err(CertificateError::NotValidForName.into()),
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
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Opens connections to peers over TCP and TLS.
#[derive(Debug)]
pub struct TlsConnector(pub Arc<Tls>);

impl Connector for TlsConnector {
    fn generation(&self) -> u64 {
        self.0.generation()
    }

    fn connect(&self, peer: &Member) -> Connecting {
        let config = self.0.client(&peer.name);
        let address = peer.peer.clone();
        Box::pin(async move {
            let config = config.map_err(io::Error::other)?;
            // This name is a placeholder. SNI is disabled, and the verifier checks the SPIFFE ID
            // instead.
            let name = ServerName::try_from("peer").map_err(io::Error::other)?;
            let connecting = async {
                let tcp = TcpStream::connect(&address).await?;
                tcp.set_nodelay(true)?;
                tokio_rustls::TlsConnector::from(Arc::new(config))
                    .connect(name, tcp)
                    .await
            };
            match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(connected) => connected.map(|stream| -> Box<dyn Io> { Box::new(stream) }),
                Err(_elapsed) => Err(io::ErrorKind::TimedOut.into()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use rcgen::string::Ia5String;
    use rcgen::{
        BasicConstraints, Certificate, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
        SanType,
    };

    use super::*;

    struct TestCa(Certificate, Issuer<'static, KeyPair>);

    impl TestCa {
        fn new() -> Self {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            Self(params.self_signed(&key).unwrap(), Issuer::new(params, key))
        }

        fn issue(&self, path: &str) -> (Certificate, KeyPair) {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            let uri = Ia5String::try_from(format!("spiffe://haltgate/{path}")).unwrap();
            params.subject_alt_names.push(SanType::URI(uri));
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            (params.signed_by(&key, &self.1).unwrap(), key)
        }
    }

    #[test]
    fn peer_verifier_accepts_only_expected_node() {
        let (authority, foreign) = (TestCa::new(), TestCa::new());
        let mut roots = RootCertStore::empty();
        roots.add(authority.0.der().clone()).unwrap();
        let roots = Arc::new(roots);
        let client_verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let verifier = PeerVerifier {
            roots,
            client_verifier: client_verifier.build().unwrap(),
            provider: provider(),
            trust_domain: "haltgate".to_owned(),
            revoked: Arc::new(BTreeSet::from(["node/4".to_owned()])),
            peer_keys: Arc::default(),
            peer: "2".to_owned(),
        };
        let rows = [
            (&authority, "node/2", true),
            (&authority, "node/3", false),
            (&authority, "org/acme/agent/bot-1", false),
            (&authority, "cluster/admin/root", false),
            (&foreign, "node/2", false),
        ];
        let name = ServerName::try_from("peer").unwrap();
        let revoked_verifier = PeerVerifier {
            roots: Arc::clone(&verifier.roots),
            client_verifier: Arc::clone(&verifier.client_verifier),
            provider: provider(),
            trust_domain: verifier.trust_domain.clone(),
            revoked: Arc::clone(&verifier.revoked),
            peer_keys: Arc::default(),
            peer: "4".to_owned(),
        };
        let (revoked, _) = authority.issue("node/4");
        let refused = revoked_verifier.verify_server_cert(revoked.der(), &[], &name, &[], UnixTime::now());
        assert_eq!(refused.unwrap_err(), CertificateError::Revoked.into());
        for (issuer, path, accepted) in rows {
            let (cert, _) = issuer.issue(path);
            let verified = verifier.verify_server_cert(cert.der(), &[], &name, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), accepted, "{path}: {verified:?}");
        }
    }

    #[test]
    fn server_auth_usage_is_detected() {
        let issued = |usages: &[ExtendedKeyUsagePurpose]| {
            let mut params = CertificateParams::default();
            params.extended_key_usages = usages.to_vec();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        let (client, server) = (
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        );
        assert!(!allows_server_auth(&issued(&[])));
        assert!(!allows_server_auth(&issued(std::slice::from_ref(&client))));
        assert!(allows_server_auth(&issued(&[client, server])));
        assert!(allows_server_auth(&issued(&[ExtendedKeyUsagePurpose::Any])));
    }

    #[test]
    fn insecure_or_malformed_files_are_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let authority = TestCa::new();
        let (cert, key) = authority.issue("node/1");
        let section = TlsSection {
            ca: dir.join("ca.pem"),
            cert: dir.join("node.pem"),
            key: dir.join("node.key"),
            crl: None,
            trust_domain: "haltgate".to_owned(),
        };
        fs::write(&section.ca, authority.0.pem()).unwrap();
        fs::write(&section.cert, cert.pem()).unwrap();
        fs::write(&section.key, key.serialize_pem()).unwrap();
        for (mode, accepted) in [
            (0o600, true),
            (0o640, true),
            (0o644, false),
            (0o606, false),
            (0o666, false),
        ] {
            fs::set_permissions(&section.key, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(Tls::load(&section, 1).is_ok(), accepted, "{mode:o}");
        }
        fs::set_permissions(&section.key, fs::Permissions::from_mode(0o600)).unwrap();
        for (intermediates, accepted) in [(5, false), (4, true)] {
            fs::write(
                &section.cert,
                cert.pem() + &authority.0.pem().repeat(intermediates),
            )
            .unwrap();
            assert_eq!(Tls::load(&section, 1).is_ok(), accepted, "{intermediates}");
        }
        let tls = Tls::load(&section, 1).unwrap();
        let chain = |intermediates| {
            [
                vec![cert.der().clone()],
                vec![authority.0.der().clone(); intermediates],
            ]
            .concat()
        };
        assert!(tls.trusts(&chain(4)) && !tls.trusts(&chain(5)));
        // An empty, truncated or non-PEM CRL must not reinstate revoked certificates.
        let listed = TlsSection {
            crl: Some(dir.join("revoked.pem")),
            ..section
        };
        for text in ["", "-----BEGIN X509 CRL-----\nMIIB", "\u{30}\u{82}"] {
            fs::write(dir.join("revoked.pem"), text).unwrap();
            assert!(Tls::load(&listed, 1).is_err(), "{text:?}");
        }
    }
}
