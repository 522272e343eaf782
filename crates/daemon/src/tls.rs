//! TLS 1.3 with certificates on both sides, re-read when their files change.

pub(crate) mod chain_limit;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use audit::signed_command::{marks, serial_mark};
use cluster::{Connecting, Connector, Io};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    version,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime};
use store::Member;
use tokio::net::TcpStream;
use tokio::sync::watch;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use crate::config::TlsSection;
use crate::identity::Identity;
use crate::telemetry::metrics::{Metrics, Port};

/// How often the files are looked at: a fifth of the 10 s within which new handshakes use a new pair.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long a connection to a peer may take, handshake included.
const CONNECT: Duration = Duration::from_secs(3);
const ALPN: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// The node's certificate and the authorities it trusts: the last good ones.
#[derive(Debug)]
pub struct Tls {
    section: TlsSection,
    node_id: u32,
    current: watch::Sender<Arc<Material>>,
    /// By what certificates are revoked: peers show theirs, too.
    revoked: Mutex<Arc<BTreeSet<String>>>,
    /// By what each peer can be revoked, as of the certificate that it showed last.
    shown: Arc<Mutex<Shown>>,
    /// Counts the readings that were taken over, and the peers that were revoked.
    generation: AtomicU64,
}

type Shown = BTreeMap<String, Vec<String>>;

/// What one reading of the files gave.
struct Material {
    server: Arc<ServerConfig>,
    /// The same, where a certificate may be left out.
    https: Arc<ServerConfig>,
    callers: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    /// The serial numbers on the authorities' lists: of certificates that are not shown again, as a browser's is not.
    listed: BTreeSet<String>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// End of the certificate's validity, seconds since the epoch.
    not_after: i64,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {source}", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{}: {message}", .path.display())]
    Malformed { path: PathBuf, message: String },
    #[error("{}: the certificate is {found}, this node needs spiffe://{trust_domain}/node/{node_id}", .path.display())]
    OtherNode {
        path: PathBuf,
        found: String,
        trust_domain: String,
        node_id: u32,
    },
}

impl Tls {
    /// Reads the files; the certificate must be this node's.
    ///
    /// # Errors
    /// A file that is missing or malformed, a key of another certificate, a certificate of somebody else.
    pub fn load(section: &TlsSection, node_id: u32) -> Result<Self, TlsError> {
        let material = Material::read(section, node_id)?;
        Ok(Self {
            section: section.clone(),
            node_id,
            current: watch::Sender::new(Arc::new(material)),
            revoked: Mutex::default(),
            shown: Arc::default(),
            generation: AtomicU64::new(0),
        })
    }

    pub fn trust_domain(&self) -> &str {
        &self.section.trust_domain
    }

    /// What a new handshake at a port uses.
    pub fn server(&self, port: Port) -> Arc<ServerConfig> {
        let current = self.current.borrow();
        Arc::clone(match port {
            Port::Clients | Port::Peers => &current.server,
            Port::Https => &current.https,
        })
    }

    /// Takes what the cluster has revoked: no connection to such a node is made, and none that is open is used any more.
    pub fn set_revoked(&self, marks: &Arc<BTreeSet<String>>) {
        let mut revoked = self.revoked.lock().unwrap_or_else(PoisonError::into_inner);
        let shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        // Tenants revoke, too: that is nothing to peers.
        let is_of_peer = marks
            .difference(&revoked)
            .any(|mark| shown.values().flatten().any(|own| own == mark));
        revoked.clone_from(marks);
        if is_of_peer {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// By what a node can be revoked; its name alone where it has shown no certificate here.
    pub fn node_revocation_keys(&self, node: &str) -> Vec<String> {
        let mut known = if node == self.node_id.to_string() {
            self.current
                .borrow()
                .chain
                .first()
                .map(|own| marks(own))
                .unwrap_or_default()
        } else {
            let shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
            shown.get(node).cloned().unwrap_or_default()
        };
        known.push(format!("node/{node}"));
        known
    }

    /// Changes with the files, and where a peer is revoked: what was verified under another count has to be verified again.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Says whether a caller's chain leads to an authority that is trusted now.
    pub fn trusts(&self, chain: &[CertificateDer<'static>]) -> bool {
        let Some((own, intermediates)) = chain.split_first() else {
            return false;
        };
        let verifier = Arc::clone(&self.current.borrow().callers);
        verifier
            .verify_client_cert(own, intermediates, UnixTime::now())
            .is_ok()
    }

    /// Whether an authority's list has one of these marks.
    pub fn crl_contains(&self, marks: &[String]) -> bool {
        let current = self.current.borrow();
        marks.iter().any(|mark| current.listed.contains(mark))
    }

    /// End of the certificate's validity, seconds since the epoch.
    pub fn not_after(&self) -> i64 {
        self.current.borrow().not_after
    }

    /// Looks at the files every two seconds, without end. A pair that cannot be used is left alone.
    pub async fn run_reload_loop(&self, metrics: &Metrics) {
        let mut read = fingerprint(&self.section);
        let mut complained = String::new();
        loop {
            metrics.certificate_expiry_seconds.set(self.not_after());
            tokio::time::sleep(LOOK_EVERY).await;
            let now = fingerprint(&self.section);
            if now == read {
                continue;
            }
            match Material::read(&self.section, self.node_id) {
                Ok(material) => {
                    self.current.send_replace(Arc::new(material));
                    self.generation.fetch_add(1, Ordering::AcqRel);
                    metrics
                        .certificate_reloads_total
                        .with_label_values(&["used"])
                        .inc();
                    tracing::info!("certificates were read again");
                    read = now;
                    complained.clear();
                }
                // Looked at again in two seconds: it may be half-written.
                Err(error) => {
                    metrics
                        .certificate_reloads_total
                        .with_label_values(&["ignored"])
                        .inc();
                    let error = error.to_string();
                    if error != complained {
                        tracing::warn!(error, "new certificates cannot be used: the last good ones stay");
                        complained = error;
                    }
                }
            }
        }
    }

    /// What a connection to one peer uses: it shows this node's certificate and takes that peer's only.
    fn client(&self, peer: &str) -> Result<ClientConfig, rustls::Error> {
        let material = Arc::clone(&self.current.borrow());
        let verifier = PeerVerifier {
            roots: Arc::clone(&material.roots),
            callers: Arc::clone(&material.callers),
            provider: provider(),
            trust_domain: self.section.trust_domain.clone(),
            revoked: Arc::clone(&self.revoked.lock().unwrap_or_else(PoisonError::into_inner)),
            shown: Arc::clone(&self.shown),
            peer: peer.to_owned(),
        };
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(material.chain.clone(), material.key.clone_key())?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.enable_sni = false;
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

impl Material {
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
            roots.add(authority).map_err(|error| malformed(ca)(&error))?;
        }
        let roots = Arc::new(roots);
        let chain = read_certificates(cert)?;
        check_owner_only(key_file)?;
        let key =
            PrivateKeyDer::from_pem_slice(&bytes(key_file)?).map_err(|error| malformed(key_file)(&error))?;
        let (own, intermediates) = chain
            .split_first()
            .ok_or_else(|| malformed(cert)(&"holds no certificate"))?;
        wire::cert_chain_limit::check(intermediates).map_err(|error| malformed(cert)(&error))?;
        let identity =
            Identity::from_certificate(trust_domain, own).map_err(|error| malformed(cert)(&error))?;
        if identity != Identity::Node(node_id) {
            return Err(TlsError::OtherNode {
                path: cert.clone(),
                found: identity.to_string(),
                trust_domain: trust_domain.clone(),
                node_id,
            });
        }
        let revoked = crl.as_deref().map_or(Ok(Vec::new()), lists)?;
        let verifying = || WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let unlisted = verifying().build().map_err(|error| malformed(ca)(&error))?;
        let listed = || {
            verifying()
                .with_crls(revoked.clone())
                .allow_unknown_revocation_status()
        };
        let verifier = listed().build().map(chain_limit::wrap);
        let verifier = verifier.map_err(|error| malformed(ca)(&error))?;
        let optional = listed().allow_unauthenticated().build().map(chain_limit::wrap);
        let optional = optional.map_err(|error| malformed(ca)(&error))?;
        // A list that this node's own certificate does not pass would part it from the others.
        let passes = |by: &dyn ClientCertVerifier| by.verify_client_cert(own, intermediates, UnixTime::now());
        if let Some(crl) = crl
            && passes(&*unlisted).is_ok()
        {
            passes(&*verifier).map_err(|error| malformed(crl)(&error))?;
        }
        let serving = |verifier: &Arc<dyn ClientCertVerifier>, alpn: &[u8]| {
            let mut server = ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[&version::TLS13])
                .map_err(|error| malformed(cert)(&error))?
                .with_client_cert_verifier(Arc::clone(verifier))
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(|error| malformed(key_file)(&error))?;
            server.alpn_protocols = vec![alpn.to_vec()];
            // A resumed session would outlive the certificate that opened it.
            server.send_tls13_tickets = 0;
            server.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, TlsError>(Arc::new(server))
        };
        let not_after = not_after(own).ok_or_else(|| malformed(cert)(&"has no end of validity"))?;
        Ok(Self {
            server: serving(&verifier, ALPN)?,
            https: serving(&optional, HTTP1)?,
            callers: verifier,
            roots,
            listed: revoked.iter().flat_map(|list| serials(list)).collect(),
            chain,
            key,
            not_after,
        })
    }
}

fn malformed(path: &Path) -> impl Fn(&dyn std::fmt::Display) -> TlsError + '_ {
    |error| TlsError::Malformed {
        path: path.to_owned(),
        message: error.to_string(),
    }
}

/// The authorities' revocation lists. Half-written, or not PEM: nobody must come back by it.
fn lists(crl: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let lists = CertificateRevocationListDer::pem_slice_iter(&bytes(crl)?).collect::<Result<Vec<_>, _>>();
    let lists = lists.map_err(|error| malformed(crl)(&error))?;
    match lists.is_empty() {
        true => Err(malformed(crl)(&"holds no revocation list")),
        false => Ok(lists),
    }
}

fn serials(list: &[u8]) -> Vec<String> {
    let list = CertificateRevocationList::from_der(list);
    let revoked = list.map(|(_, list)| {
        let certificates = list.iter_revoked_certificates();
        certificates.map(|one| serial_mark(one.raw_serial())).collect()
    });
    // The verifier of connections has read the same list.
    revoked.unwrap_or_default()
}

impl std::fmt::Debug for Material {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Material")
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// Reads the end of a certificate's validity, seconds since the epoch.
pub(crate) fn not_after(der: &[u8]) -> Option<i64> {
    X509Certificate::from_der(der)
        .ok()
        .map(|(_, certificate)| certificate.validity().not_after.timestamp())
}

/// Whether a certificate says that its holder may serve; one that says nothing of uses does not.
pub(crate) fn allows_server_auth(der: &[u8]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return false;
    };
    let uses = certificate.extended_key_usage().ok().flatten();
    uses.is_some_and(|uses| uses.value.server_auth || uses.value.any)
}

/// Seconds since the epoch by this machine's clock, which certificates are judged by.
pub(crate) fn unix_now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Without the key exchange over P-384: it costs six times as much, and anybody could ask for it. Every client of TLS 1.3 has
/// P-256 (RFC 8446, 9.1).
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![ring::kx_group::X25519, ring::kx_group::SECP256R1],
        ..ring::default_provider()
    })
}

fn bytes(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|source| TlsError::Unreadable {
        path: path.to_owned(),
        source,
    })
}

/// Refuses a key that every user of the machine can read or replace. A group may: Kubernetes gives a volume one.
pub(crate) fn check_owner_only(key: &Path) -> Result<(), TlsError> {
    const OTHERS: u32 = 0o007;
    let about = fs::metadata(key).map_err(|source| TlsError::Unreadable {
        path: key.to_owned(),
        source,
    })?;
    if about.mode() & OTHERS == 0 {
        return Ok(());
    }
    Err(TlsError::Malformed {
        path: key.to_owned(),
        message: "every user of this machine can read or replace the key: chmod 600".to_owned(),
    })
}

pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let malformed = |message: String| TlsError::Malformed {
        path: path.to_owned(),
        message,
    };
    let found = CertificateDer::pem_slice_iter(&bytes(path)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| malformed(error.to_string()))?;
    if found.is_empty() {
        return Err(malformed("holds no certificate".to_owned()));
    }
    Ok(found)
}

/// Tells one state of the files from another, links followed: Kubernetes swaps a link.
fn fingerprint(section: &TlsSection) -> Vec<Option<FileState>> {
    let files = [&section.ca, &section.cert, &section.key];
    let state = |path: &PathBuf| {
        let about = fs::metadata(path).ok()?;
        Some(FileState {
            inode: (about.dev(), about.ino()),
            modified: (about.mtime(), about.mtime_nsec()),
            length: about.len(),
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

/// Takes exactly one peer: a certificate of our authorities with that node's name in it.
#[derive(Debug)]
struct PeerVerifier {
    roots: Arc<RootCertStore>,
    /// A node is a caller, too; this knows who was revoked.
    callers: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
    trust_domain: String,
    revoked: Arc<BTreeSet<String>>,
    shown: Arc<Mutex<Shown>>,
    /// The node's id, as its member is named.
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
        // First: it looks at the chain's length.
        self.callers.verify_client_cert(end_entity, intermediates, now)?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        let identity = Identity::from_certificate(&self.trust_domain, end_entity);
        let mut marks = marks(end_entity);
        marks.extend(identity.as_ref().ok().map(ToString::to_string));
        if marks.iter().any(|mark| self.revoked.contains(mark)) {
            return Err(CertificateError::Revoked.into());
        }
        match identity {
            Ok(Identity::Node(id)) if id.to_string() == self.peer => {
                let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
                shown.insert(self.peer.clone(), marks);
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
        verify_tls13_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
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
            // Never sent and never compared: the verifier knows the peer.
            let name = ServerName::try_from("peer").map_err(io::Error::other)?;
            let connecting = async {
                let tcp = TcpStream::connect(&address).await?;
                tcp.set_nodelay(true)?;
                tokio_rustls::TlsConnector::from(Arc::new(config))
                    .connect(name, tcp)
                    .await
            };
            match tokio::time::timeout(CONNECT, connecting).await {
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

    struct Authority(Certificate, Issuer<'static, KeyPair>);

    impl Authority {
        fn new() -> Self {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            Self(params.self_signed(&key).unwrap(), Issuer::new(params, key))
        }

        fn issue(&self, path: &str) -> (Certificate, KeyPair) {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            let uri = Ia5String::try_from(format!("spiffe://haltgate/{path}")).unwrap();
            params.subject_alt_names.push(SanType::URI(uri));
            let key = KeyPair::generate().unwrap();
            (params.signed_by(&key, &self.1).unwrap(), key)
        }
    }

    #[test]
    fn a_peer_is_the_node_that_was_called_and_nobody_else() {
        let (authority, foreign) = (Authority::new(), Authority::new());
        let mut roots = RootCertStore::empty();
        roots.add(authority.0.der().clone()).unwrap();
        let roots = Arc::new(roots);
        let callers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let verifier = PeerVerifier {
            roots,
            callers: callers.build().unwrap(),
            provider: provider(),
            trust_domain: "haltgate".to_owned(),
            revoked: Arc::new(BTreeSet::from(["node/4".to_owned()])),
            shown: Arc::default(),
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
        let of_revoked = PeerVerifier {
            roots: Arc::clone(&verifier.roots),
            callers: Arc::clone(&verifier.callers),
            provider: provider(),
            trust_domain: verifier.trust_domain.clone(),
            revoked: Arc::clone(&verifier.revoked),
            shown: Arc::default(),
            peer: "4".to_owned(),
        };
        let (revoked, _) = authority.issue("node/4");
        let refused = of_revoked.verify_server_cert(revoked.der(), &[], &name, &[], UnixTime::now());
        assert_eq!(refused.unwrap_err(), CertificateError::Revoked.into());
        for (by, path, taken) in rows {
            let (cert, _) = by.issue(path);
            let verified = verifier.verify_server_cert(cert.der(), &[], &name, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), taken, "{path}: {verified:?}");
        }
    }

    #[test]
    fn a_certificate_that_may_serve_is_told_from_others() {
        let issued = |uses: &[ExtendedKeyUsagePurpose]| {
            let mut params = CertificateParams::default();
            params.extended_key_usages = uses.to_vec();
            let key = KeyPair::generate().unwrap();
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
    fn files_that_cannot_be_trusted_are_refused() {
        let dir = std::env::temp_dir().join(format!("haltgate-tls-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let authority = Authority::new();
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
        for (mode, taken) in [
            (0o600, true),
            (0o640, true),
            (0o644, false),
            (0o606, false),
            (0o666, false),
        ] {
            fs::set_permissions(&section.key, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(Tls::load(&section, 1).is_ok(), taken, "{mode:o}");
        }
        fs::set_permissions(&section.key, fs::Permissions::from_mode(0o600)).unwrap();
        for (further, taken) in [(5, false), (4, true)] {
            fs::write(&section.cert, cert.pem() + &authority.0.pem().repeat(further)).unwrap();
            assert_eq!(Tls::load(&section, 1).is_ok(), taken, "{further}");
        }
        let tls = Tls::load(&section, 1).unwrap();
        let chain = |further| [vec![cert.der().clone()], vec![authority.0.der().clone(); further]].concat();
        assert!(tls.trusts(&chain(4)) && !tls.trusts(&chain(5)));
        // Nobody who was revoked comes back by a file that is half-written, or none of ours.
        let listed = TlsSection {
            crl: Some(dir.join("revoked.pem")),
            ..section
        };
        for text in ["", "-----BEGIN X509 CRL-----\nMIIB", "\u{30}\u{82}"] {
            fs::write(dir.join("revoked.pem"), text).unwrap();
            assert!(Tls::load(&listed, 1).is_err(), "{text:?}");
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}
