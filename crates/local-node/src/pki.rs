//! `haltgate pki`: a certificate authority (CA) for development and small installations.
//!
//! A certificate carries its identity as a SPIFFE URI in a subject alternative name, such as
//! `spiffe://haltgate/org/acme/agent/bot-1`. A sidecar is a proxy that acts for several agents, and
//! its certificate has an additional URI for each of them.

use std::io::{ErrorKind, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use haltgate_audit::signed_command::revocation_keys;
use haltgate_server::identity::Identity;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::string::Ia5String;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType};
use serde::Serialize;
use serde_json::json;
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::args::{Output, Pki};
use crate::error::{CliError, file_error};
use crate::input_file;

/// The SPIFFE trust domain of the certificates that this CA issues. Nodes can be configured to use
/// another.
pub const TRUST_DOMAIN: &str = "haltgate";
/// The lifetime of the CA certificate.
const CA_LIFETIME_DAYS: i64 = 3_650;
/// The base name of the CA's certificate and key files.
const CA_FILE_NAME: &str = "ca";

pub fn run(command: Pki, output: Output) -> Result<(), CliError> {
    match command {
        Pki::Init { dir } => {
            let authority = CertificateAuthority::create(&dir)?;
            let files = json!({ "ca": authority.cert_path(), "key": dir.join("ca.key") });
            output.object(&files, "ca key");
        }
        Pki::Issue(issue) => {
            let name = Path::new(&issue.name);
            // Not even --force may overwrite the CA's own files.
            if name.file_name() != Some(name.as_os_str()) || issue.name == CA_FILE_NAME {
                let hint = format!("use a file name without a directory, other than {CA_FILE_NAME:?}");
                return Err(CliError::usage(format!("invalid --name {:?}", issue.name)).with_hint(hint));
            }
            let lifetime = match issue.ttl {
                Some(ttl) => Duration::try_from(ttl).map_err(|_| CliError::usage("--ttl is too long"))?,
                None => Duration::days(i64::from(issue.days)),
            };
            let spec = CertificateSpec {
                identity: &issue.identity,
                agents: &issue.agent,
                hosts: &issue.host,
                lifetime,
                replace: issue.force,
            };
            let files = CertificateAuthority::open(&issue.dir)?.issue(&spec, &issue.dir.join(name))?;
            output.object(&json!(files), "cert key");
        }
        Pki::Inspect { cert } => inspect(&cert, output)?,
    }
    Ok(())
}

/// A CA whose certificate and key are stored in a directory as `ca.crt` and `ca.key`.
pub struct CertificateAuthority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// The contents of a certificate to issue.
pub struct CertificateSpec<'w> {
    /// The path of the SPIFFE ID, such as `org/acme/agent/bot-1`.
    pub identity: &'w str,
    /// The agents that a sidecar may act as. A trailing `*` matches any suffix.
    pub agents: &'w [String],
    pub hosts: &'w [String],
    pub lifetime: Duration,
    /// Whether to overwrite existing files.
    pub replace: bool,
}

/// The paths of a certificate and its private key.
#[derive(Debug, Clone, Serialize)]
pub struct CertificateFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl CertificateAuthority {
    /// Creates a CA and its directory. Fails if the directory already contains a CA.
    pub fn create(dir: &Path) -> Result<Self, CliError> {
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
    pub fn open(dir: &Path) -> Result<Self, CliError> {
        let (cert, key) = (dir.join("ca.crt"), dir.join("ca.key"));
        let cert = std::fs::read_to_string(&cert).map_err(|error| {
            file_error(&cert)(error).with_hint("create a CA with `haltgate pki init DIR`")
        })?;
        let key = KeyPair::from_pem(&input_file::read_text(&key)?).map_err(CliError::failure)?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer: Issuer::from_ca_cert_pem(&cert, key).map_err(CliError::failure)?,
        })
    }

    pub fn cert_path(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Issues a certificate and writes it to `NAME.crt` and `NAME.key`. Only node certificates are
    /// valid for server authentication.
    pub fn issue(&self, spec: &CertificateSpec<'_>, name: &Path) -> Result<CertificateFiles, CliError> {
        let key = KeyPair::generate().map_err(CliError::failure)?;
        let cert = sign(&self.issuer, spec, &key)?;
        let files = CertificateFiles::named(name);
        if spec.replace {
            files.remove()?;
        }
        write(&files, &cert, &key.serialize_pem())?;
        Ok(files)
    }
}

/// Generates a CA in memory. Returns its certificate in PEM format, and its name and key.
pub fn generate_authority() -> Result<(String, Issuer<'static, KeyPair>), CliError> {
    let key = KeyPair::generate().map_err(CliError::failure)?;
    let mut params = CertificateParams::default();
    // Two CAs are trusted at once during a rotation, so each needs a distinct subject name.
    let fingerprint = haltgate_decision::Digest::sha256(key.public_key_raw()).to_string();
    let short_fingerprint = fingerprint.get(..8).unwrap_or_default();
    let name = format!("Haltgate authority {short_fingerprint}");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, Duration::days(CA_LIFETIME_DAYS));
    let cert = params.self_signed(&key).map_err(CliError::failure)?;
    Ok((cert.pem(), Issuer::new(params, key)))
}

/// Returns a certificate for `key` in PEM format.
pub fn sign(
    issuer: &Issuer<'_, KeyPair>,
    spec: &CertificateSpec<'_>,
    key: &KeyPair,
) -> Result<String, CliError> {
    let (identity, uris) = identity_and_uris(spec)?;
    let mut params = CertificateParams::new(spec.hosts.to_vec()).map_err(CliError::failure)?;
    params.distinguished_name.push(DnType::CommonName, spec.identity);
    for uri in uris {
        let uri = Ia5String::try_from(uri).map_err(CliError::failure)?;
        params.subject_alt_names.push(SanType::URI(uri));
    }
    params.is_ca = IsCa::NoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match identity {
        Identity::Node(_) => vec![ClientAuth, ServerAuth],
        _ => vec![ClientAuth],
    };
    set_validity(&mut params, spec.lifetime);
    Ok(params.signed_by(key, issuer).map_err(CliError::failure)?.pem())
}

/// Returns the certificate's identity and URI names. Fails if nodes would reject the identity.
fn identity_and_uris(spec: &CertificateSpec<'_>) -> Result<(Identity, Vec<String>), CliError> {
    let uri = |path: &str| format!("spiffe://{TRUST_DOMAIN}/{path}");
    let mut uris = vec![uri(spec.identity)];
    if !spec.agents.is_empty() {
        let path = spec.identity.strip_prefix("org/");
        let organization = path.and_then(|path| path.split('/').next()).ok_or_else(|| {
            CliError::usage("--agent is valid only for an identity of the form org/ORG/sidecar/NAME")
        })?;
        let agents = spec.agents.iter();
        uris.extend(agents.map(|agent| uri(&format!("org/{organization}/agent/{agent}"))));
    }
    let identity = Identity::from_uris(TRUST_DOMAIN, uris.iter().map(String::as_str));
    let identity = identity.map_err(|error| {
        CliError::usage(format!("invalid identity {:?}: {error}", spec.identity))
            .with_hint("use node/ID, cluster/ROLE/NAME or org/ORG/ROLE/NAME")
    })?;
    Ok((identity, uris))
}

impl CertificateFiles {
    fn named(name: &Path) -> Self {
        Self {
            cert: name.with_added_extension("crt"),
            key: name.with_added_extension("key"),
        }
    }

    fn remove(&self) -> Result<(), CliError> {
        for path in [&self.key, &self.cert] {
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error(path)(error)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Prints the first certificate in a PEM file. It then fails if the intermediate certificates that
/// follow exceed the limit that nodes accept.
fn inspect(path: &Path, output: Output) -> Result<(), CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&bytes).map_err(file_error(path))?;
    let (_, cert) = X509Certificate::from_der(&pem.contents).map_err(file_error(path))?;
    let names = cert.subject_alternative_name().map_err(file_error(path))?;
    let mut identities = Vec::new();
    let mut hosts = Vec::new();
    for name in names.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::URI(uri) => identities.push((*uri).to_owned()),
            GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
            GeneralName::IPAddress(bytes) => hosts.push(format_ip_address(bytes)),
            _ => {}
        }
    }
    let validity = cert.validity();
    let value = json!({
        "identities": identities,
        "hosts": hosts,
        "issuer": cert.issuer().to_string(),
        "not_before": validity.not_before.to_string(),
        "not_after": validity.not_after.to_string(),
        "valid_now": validity.is_valid(),
        "revocation_keys": revocation_keys(&pem.contents),
    });
    let fields = "identities valid_now not_before not_after hosts issuer revocation_keys";
    output.object(&value, fields);
    let chain = Pem::iter_from_buffer(&bytes)
        .map_while(Result::ok)
        .filter(|pem| pem.label == "CERTIFICATE");
    let chain: Vec<_> = chain.skip(1).map(|pem| pem.contents).collect();
    // The limit on chain length does not apply to a bundle of CA certificates.
    match haltgate_wire::cert_chain_limit::check(&chain) {
        Err(error) if !cert.is_ca() => Err(CliError::failure(format!("{}: {error}", path.display()))),
        _ => Ok(()),
    }
}

fn format_ip_address(bytes: &[u8]) -> String {
    match (<[u8; 4]>::try_from(bytes), <[u8; 16]>::try_from(bytes)) {
        (Ok(v4), _) => IpAddr::from(v4).to_string(),
        (_, Ok(v6)) => IpAddr::from(v6).to_string(),
        _ => "?".to_owned(),
    }
}

/// Sets the validity period. It starts an hour in the past to tolerate clock skew.
fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now.saturating_sub(Duration::hours(1));
    params.not_after = now.saturating_add(lifetime);
}

/// Creates a directory that only its owner can access. An existing directory is left unchanged.
pub fn create_private_dir(path: &Path) -> Result<(), CliError> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(path).map_err(file_error(path))
}

/// Creates a temporary directory in `parent` that only its owner can access.
pub fn private_temp_dir(parent: &Path, prefix: &str) -> Result<TempDir, CliError> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(prefix)
        .permissions(std::fs::Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(file_error(parent))
}

/// Writes a certificate and its key. Fails if either file exists.
fn write(files: &CertificateFiles, cert: &str, key: &str) -> Result<(), CliError> {
    if let Some(existing) = [&files.key, &files.cert].into_iter().find(|path| path.exists()) {
        let existing = existing.display();
        return Err(CliError::failure(format!("{existing} already exists")).with_hint(
            "choose another name or directory; `haltgate pki issue --force` replaces a certificate",
        ));
    }
    write_private_file(&files.key, key)?;
    write_private_file(&files.cert, cert)
}

/// Creates a file that only its owner can access. Fails if the file exists.
pub fn write_private_file(path: &Path, text: &str) -> Result<(), CliError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path).map_err(file_error(path))?;
    file.write_all(text.as_bytes()).map_err(file_error(path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use time::Duration;
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::{CertificateAuthority, CertificateSpec, Pki, run};
    use crate::args::Output;
    use crate::args::PkiIssue;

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

    #[test]
    fn files_are_private_and_replaced_only_with_force() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("pki");
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let issue = |name: &str, force| {
            let issue = PkiIssue {
                dir: dir.clone(),
                identity: "node/1".to_owned(),
                agent: Vec::new(),
                host: Vec::new(),
                name: name.to_owned(),
                days: 1,
                ttl: None,
                force,
            };
            run(Pki::Issue(issue), Output::Json)
        };
        let init = || run(Pki::Init { dir: dir.clone() }, Output::Json);
        init().unwrap();
        assert_eq!(mode(&dir), 0o700);
        let authority = std::fs::read(dir.join("ca.key")).unwrap();
        issue("node", false).unwrap();
        let key = dir.join("node.key");
        let first = std::fs::read(&key).unwrap();
        assert!(init().is_err());
        assert!(issue("node", false).is_err());
        for name in ["ca", "", ".", "..", "../ca", "./ca", "x/ca"] {
            assert!(issue(name, true).is_err(), "{name}");
        }
        assert_eq!(std::fs::read(&key).unwrap(), first);
        assert_eq!(std::fs::read(dir.join("ca.key")).unwrap(), authority);

        // --force creates new files, so they do not inherit permissive modes.
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
        issue("node", true).unwrap();
        assert_ne!(std::fs::read(&key).unwrap(), first);
        for name in ["ca.key", "ca.crt", "node.key", "node.crt"] {
            assert_eq!(mode(&dir.join(name)), 0o600, "{name}");
        }
    }
}
