//! The certificate of the listener, which can be renewed while the proxy is running.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_http_client::crypto_provider;
use parking_lot::Mutex;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::config::{StartError, TlsFiles};

/// The shortest time between two reads of the files, so that most handshakes need none.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Creates an acceptor that presents the latest valid certificate in `files`.
pub fn acceptor(files: &TlsFiles) -> Result<TlsAcceptor, StartError> {
    let certificate = ReloadingCertificate {
        files: files.clone(),
        loaded: Mutex::new(Loaded {
            key: read(files)?,
            read_at: Instant::now(),
            has_read_error: false,
        }),
    };
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| StartError::invalid("tls", error))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificate));
    Ok(TlsAcceptor::from(Arc::new(config)))
}

#[derive(Debug)]
struct ReloadingCertificate {
    files: TlsFiles,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    read_at: Instant,
    has_read_error: bool,
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut loaded = self.loaded.lock();
        if loaded.read_at.elapsed() >= RELOAD_INTERVAL {
            loaded.read_at = Instant::now();
            let result = read(&self.files);
            let was_reported = std::mem::replace(&mut loaded.has_read_error, result.is_err());
            match result {
                Ok(key) => loaded.key = key,
                Err(_) if was_reported => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the certificate; keeping the previous one")
                }
            }
        }
        Some(Arc::clone(&loaded.key))
    }
}

/// Reads the files. Fails if they do not match, as happens when only one has been renewed so far.
fn read(files: &TlsFiles) -> Result<Arc<CertifiedKey>, StartError> {
    let chain = CertificateDer::pem_file_iter(&files.cert)
        .and_then(Iterator::collect)
        .map_err(|error| StartError::invalid(files.cert.display(), error))?;
    let key = PrivateKeyDer::from_pem_file(&files.key)
        .map_err(|error| StartError::invalid(files.key.display(), error))?;
    CertifiedKey::from_der(chain, key, &crypto_provider())
        .map(Arc::new)
        .map_err(|error| StartError::invalid("tls", error))
}
