//! A certificate authority (CA) for development and small installations.
//!
//! A certificate carries its identity as a SPIFFE URI in a subject alternative name, such as
//! `spiffe://haltgate/org/acme/agent/bot-1`. A sidecar is a proxy that acts for several agents, and
//! its certificate has an additional URI for each of them.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use haltgate_decision::identity::{Identity, IdentityError};
use haltgate_terminal::{Diagnostic, ExitStatus, FileError, file_error, input_file};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::string::Ia5String;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType};
use serde::Serialize;
use time::{Duration, OffsetDateTime};

use crate::files::{create_private_dir, write_private_file};

/// The SPIFFE trust domain of the certificates that this CA issues. Nodes can be configured to use
/// another.
pub const TRUST_DOMAIN: &str = "haltgate";
/// The lifetime of the CA certificate.
const CA_LIFETIME_DAYS: i64 = 3_650;
/// The base name of the CA's certificate and key files.
pub const CA_FILE_NAME: &str = "ca";

/// A CA whose certificate and key are stored in a directory as `ca.crt` and `ca.key`.
#[derive(Debug)]
pub struct CertificateAuthority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// The contents of a certificate to issue.
#[derive(Debug)]
pub struct CertificateSpec<'w> {
    /// The path of the SPIFFE ID, such as `org/acme/agent/bot-1`.
    pub identity: &'w str,
    /// The agents that a sidecar may act as. A trailing `*` matches any suffix.
    pub agents: &'w [String],
    /// The DNS names and IP addresses of a node or an LLM proxy.
    pub hosts: &'w [String],
    /// The time until the certificate expires.
    pub lifetime: Duration,
    /// Whether to overwrite existing files.
    pub replace: bool,
}

/// The paths of a certificate and its private key.
#[derive(Debug, Clone, Serialize)]
pub struct CertificateFiles {
    /// The certificate, in PEM format.
    pub cert: PathBuf,
    /// The private key, in PEM format.
    pub key: PathBuf,
}

impl CertificateAuthority {
    /// Creates a CA and its directory. Fails if the directory already contains a CA.
    pub fn create(dir: &Path) -> Result<Self, PkiError> {
        create_private_dir(dir)?;
        let files = CertificateFiles::named(&dir.join(CA_FILE_NAME));
        let (cert, issuer) = generate_authority()?;
        write(&files, &cert, &issuer.key().serialize_pem())?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer,
        })
    }

    /// Loads an existing CA.
    pub fn open(dir: &Path) -> Result<Self, PkiError> {
        let (cert, key) = (dir.join("ca.crt"), dir.join("ca.key"));
        let cert = std::fs::read_to_string(&cert)
            .map_err(|error| PkiError::NoAuthority(file_error(&cert)(error)))?;
        let key = KeyPair::from_pem(&input_file::read_text(&key)?)?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer: Issuer::from_ca_cert_pem(&cert, key)?,
        })
    }

    /// Returns the path of the CA's certificate.
    pub fn cert_path(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Issues a certificate and writes it to `NAME.crt` and `NAME.key`. Only node certificates are
    /// valid for server authentication.
    pub fn issue(&self, spec: &CertificateSpec<'_>, name: &Path) -> Result<CertificateFiles, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = sign(&self.issuer, spec, &key)?;
        let files = CertificateFiles::named(name);
        if spec.replace {
            files.remove()?;
        }
        write(&files, &cert, &key.serialize_pem())?;
        Ok(files)
    }
}

/// The reason why a CA or a certificate cannot be created or loaded.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The CA's certificate cannot be read.
    #[error(transparent)]
    NoAuthority(FileError),
    /// A certificate or key would be overwritten.
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    /// Agents were listed for an identity that cannot act for them.
    #[error("--agent is valid only for an identity of the form org/ORG/sidecar/NAME")]
    AgentsWithoutSidecar,
    /// Nodes would reject this identity.
    #[error("invalid identity {0:?}: {1}")]
    InvalidIdentity(String, IdentityError),
    /// A key or certificate cannot be generated or parsed.
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
}

impl Diagnostic for PkiError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) | Self::NoAuthority(error) => error.exit_status(),
            Self::AgentsWithoutSidecar | Self::InvalidIdentity(..) => ExitStatus::Usage,
            Self::Exists(_) | Self::Certificate(_) => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoAuthority(_) => "create a CA with `haltgate access pki init DIR`",
            Self::Exists(_) => {
                "choose another name or directory; `haltgate access pki issue --force` replaces a certificate"
            }
            Self::InvalidIdentity(..) => "use node/ID, cluster/ROLE/NAME or org/ORG/ROLE/NAME",
            Self::File(_) | Self::AgentsWithoutSidecar | Self::Certificate(_) => return None,
        };
        Some(hint.to_owned())
    }
}

/// Generates a CA in memory. Returns its certificate in PEM format, and its name and key.
pub fn generate_authority() -> Result<(String, Issuer<'static, KeyPair>), PkiError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    // Two CAs are trusted at once during a rotation, so each needs a distinct subject name.
    let fingerprint = haltgate_decision::Digest::sha256(key.public_key_raw()).to_string();
    let short_fingerprint = fingerprint.get(..8).unwrap_or_default();
    let name = format!("Haltgate authority {short_fingerprint}");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, Duration::days(CA_LIFETIME_DAYS));
    let cert = params.self_signed(&key)?;
    Ok((cert.pem(), Issuer::new(params, key)))
}

/// Returns a certificate for `key` in PEM format.
pub fn sign(
    issuer: &Issuer<'_, KeyPair>,
    spec: &CertificateSpec<'_>,
    key: &KeyPair,
) -> Result<String, PkiError> {
    let (identity, uris) = identity_and_uris(spec)?;
    let mut params = CertificateParams::new(spec.hosts.to_vec())?;
    params.distinguished_name.push(DnType::CommonName, spec.identity);
    for uri in uris {
        let uri = Ia5String::try_from(uri)?;
        params.subject_alt_names.push(SanType::URI(uri));
    }
    params.is_ca = IsCa::NoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match identity {
        Identity::Node(_) => vec![ClientAuth, ServerAuth],
        Identity::Proxy { .. } if !spec.hosts.is_empty() => vec![ClientAuth, ServerAuth],
        _ => vec![ClientAuth],
    };
    set_validity(&mut params, spec.lifetime);
    Ok(params.signed_by(key, issuer)?.pem())
}

/// Returns the certificate's identity and URI names. Fails if nodes would reject the identity.
fn identity_and_uris(spec: &CertificateSpec<'_>) -> Result<(Identity, Vec<String>), PkiError> {
    let uri = |path: &str| format!("spiffe://{TRUST_DOMAIN}/{path}");
    let mut uris = vec![uri(spec.identity)];
    if !spec.agents.is_empty() {
        let path = spec.identity.strip_prefix("org/");
        let organization = path
            .and_then(|path| path.split('/').next())
            .ok_or(PkiError::AgentsWithoutSidecar)?;
        let agents = spec.agents.iter();
        uris.extend(agents.map(|agent| uri(&format!("org/{organization}/agent/{agent}"))));
    }
    let identity = Identity::from_uris(TRUST_DOMAIN, uris.iter().map(String::as_str));
    let identity = identity.map_err(|error| PkiError::InvalidIdentity(spec.identity.to_owned(), error))?;
    Ok((identity, uris))
}

impl CertificateFiles {
    fn named(name: &Path) -> Self {
        Self {
            cert: name.with_added_extension("crt"),
            key: name.with_added_extension("key"),
        }
    }

    fn remove(&self) -> Result<(), FileError> {
        for path in [&self.key, &self.cert] {
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error(path)(error)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Sets the validity period. It starts an hour in the past to tolerate clock skew.
fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now.saturating_sub(Duration::hours(1));
    params.not_after = now.saturating_add(lifetime);
}

/// Writes a certificate and its key. Fails if either file exists.
fn write(files: &CertificateFiles, cert: &str, key: &str) -> Result<(), PkiError> {
    if let Some(existing) = [&files.key, &files.cert].into_iter().find(|path| path.exists()) {
        return Err(PkiError::Exists(existing.clone()));
    }
    write_private_file(&files.key, key)?;
    Ok(write_private_file(&files.cert, cert)?)
}

#[cfg(test)]
mod tests {

    use time::Duration;
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::{CertificateAuthority, CertificateSpec};

    fn spec(identity: &str) -> CertificateSpec<'_> {
        CertificateSpec {
            identity,
            agents: &[],
            hosts: &[],
            lifetime: Duration::days(1),
            replace: false,
        }
    }

    #[test]
    fn only_node_certificates_allow_server_auth() {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(dir.path()).unwrap();
        for (index, (identity, is_server)) in [
            ("node/1", true),
            ("org/acme/agent/bot-1", false),
            ("org/acme/sidecar/s", false),
            ("org/acme/admin/ann", false),
            ("cluster/admin/root", false),
        ]
        .into_iter()
        .enumerate()
        {
            let files = authority
                .issue(&spec(identity), &dir.path().join(index.to_string()))
                .unwrap();
            let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(files.cert).unwrap()).unwrap();
            let (_, cert) = X509Certificate::from_der(&pem.contents).unwrap();
            let uses = cert.extended_key_usage().unwrap().unwrap().value;
            assert_eq!(
                (uses.client_auth, uses.server_auth),
                (true, is_server),
                "{identity}"
            );
        }
    }

    /// Signatures with other curves make each handshake much slower.
    #[test]
    fn authority_and_nodes_have_p256_keys() {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(dir.path()).unwrap();
        let files = authority
            .issue(&spec("node/1"), &dir.path().join("node"))
            .unwrap();
        let node_key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(files.key).unwrap()).unwrap();
        for key in [authority.issuer.key(), &node_key] {
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }

    #[test]
    fn invalid_identities_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(dir.path()).unwrap();
        let agents = ["bot-*".to_owned()];
        for identity in [
            "",
            "node/0",
            "org/acme/root/ann",
            "cluster/agent/a",
            "org/a b/agent/c",
            "org/acme/agent/*",
        ] {
            assert!(
                authority.issue(&spec(identity), &dir.path().join("x")).is_err(),
                "{identity}"
            );
        }
        let admin = CertificateSpec {
            agents: &agents,
            ..spec("org/acme/admin/ann")
        };
        assert!(authority.issue(&admin, &dir.path().join("x")).is_err());
        assert!(!dir.path().join("x.key").exists());
    }
}
