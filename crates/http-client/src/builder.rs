//! The settings that all clients share.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use reqwest::ClientBuilder;
use rustls::crypto::{CryptoProvider, ring};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject as _};

/// The reason why a client cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The CA file is unreadable or is not valid PEM.
    #[error("cannot read {file}: {1}", file = .0.display())]
    UnreadableCa(PathBuf, pem::Error),
    /// The CA file has no certificates.
    #[error("{} contains no certificates", .0.display())]
    EmptyCa(PathBuf),
    /// The TLS library rejected a certificate or the configuration.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    /// The HTTP library rejected the configuration.
    #[error(transparent)]
    Client(#[from] reqwest::Error),
}

/// Returns the algorithms of ring, which all of Haltgate's TLS clients and servers use.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but AWS-LC would be a second cryptography library"
)]
pub fn crypto_provider() -> CryptoProvider {
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};
    CryptoProvider {
        // A client sends a key share only for the first group. rustls lists P-384 first, which is
        // slow, and costs another round trip because nodes reject it.
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..ring::default_provider()
    }
}

/// Starts to build an HTTP/1.1 client that trusts `roots`, follows no redirects and never retries.
pub fn client_builder(roots: RootCertStore) -> Result<ClientBuilder, BuildError> {
    let provider = Arc::new(crypto_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    // With HTTP/2, one slow reader could use up the flow control window that all streams share.
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .redirect(reqwest::redirect::Policy::none())
        // A model call that is sent twice is billed twice, but has only one verdict.
        .retry(reqwest::retry::never())
        .tcp_nodelay(true))
}

/// Loads the CAs in the PEM file or the directory `ca`, or else those of the system.
pub fn load_roots(ca: Option<&Path>) -> Result<RootCertStore, BuildError> {
    let mut roots = RootCertStore::empty();
    let Some(file) = ca else {
        // An empty system trust store is not an error here. Each HTTPS request fails instead.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(roots);
    };
    let unreadable = |error| BuildError::UnreadableCa(file.to_owned(), error);
    if file.is_dir() {
        roots.add_parsable_certificates(rustls_native_certs::load_certs_from_paths(None, ca).certs);
    } else {
        for certificate in CertificateDer::pem_file_iter(file).map_err(unreadable)? {
            roots.add(certificate.map_err(unreadable)?)?;
        }
    }
    if roots.is_empty() {
        return Err(BuildError::EmptyCa(file.to_owned()));
    }
    Ok(roots)
}
