//! Collects CA certificates in PEM format, for the trust settings of another program.

use std::collections::BTreeSet;
use std::path::Path;

use base64ct::{Base64, Encoding as _};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use rustls_pki_types::CertificateDer;

/// The bytes that a line of 64 characters encodes (RFC 7468, section 2).
const LINE_BYTES: usize = 48;

/// Returns the CAs of the system, and those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn system_roots() -> String {
    let mut certificates = load_native_certs().certs;
    // With these variables, the library skips the system's store, but many clients ignore them.
    if ["SSL_CERT_FILE", "SSL_CERT_DIR"]
        .iter()
        .any(|name| std::env::var_os(name).is_some())
    {
        let (file, dir) = (Path::new("/etc/ssl/cert.pem"), Path::new("/etc/ssl/certs"));
        certificates.extend(load_certs_from_paths(Some(file), Some(dir)).certs);
    }
    encode(&certificates)
}

/// Returns the CAs in a file or a directory. One that cannot be read has none.
pub fn roots_at(path: &Path) -> String {
    let (file, dir) = if path.is_dir() {
        (None, Some(path))
    } else {
        (Some(path), None)
    };
    encode(&load_certs_from_paths(file, dir).certs)
}

fn encode(certificates: &[CertificateDer<'_>]) -> String {
    let mut text = String::new();
    for certificate in certificates
        .iter()
        .map(AsRef::as_ref)
        .collect::<BTreeSet<&[u8]>>()
    {
        text += "-----BEGIN CERTIFICATE-----\n";
        for line in certificate.chunks(LINE_BYTES) {
            text += &Base64::encode_string(line);
            text += "\n";
        }
        text += "-----END CERTIFICATE-----\n";
    }
    text
}
