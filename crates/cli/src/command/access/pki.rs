//! `haltgate pki`: a certificate authority for development and small installations.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use audit::signed_command::marks;
use daemon::identity::Identity;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, string::Ia5String,
};
use serde_json::json;
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::args::{Output, Pki};
use crate::error::{CliError, file_error};
use crate::output;

/// The trust domain of certificates made here; a configuration can name another.
pub const TRUST_DOMAIN: &str = "haltgate";
/// How long an authority made here lasts.
const AUTHORITY_DAYS: i64 = 3_650;
/// The name of its files.
const AUTHORITY: &str = "ca";

pub fn run(command: Pki, output: Output) -> Result<(), CliError> {
    match command {
        Pki::Init { dir } => {
            let authority = Authority::create(&dir)?;
            let files = json!({ "ca": authority.cert_path(), "key": dir.join("ca.key") });
            output::object(output, &files, "ca key");
        }
        Pki::Issue(issue) => {
            let name = Path::new(&issue.name);
            // `ca` is the authority's own pair, which not even --force replaces.
            if name.file_name() != Some(name.as_os_str()) || issue.name == AUTHORITY {
                let wrong = format!(
                    "--name {:?}: must be a file's name, and not {AUTHORITY:?}",
                    issue.name
                );
                return Err(CliError::usage(wrong));
            }
            let days = Duration::days(i64::from(issue.days));
            let lasts = match issue.ttl {
                Some(lasts) => {
                    Duration::try_from(lasts).map_err(|_| CliError::usage("--ttl is too long"))?
                }
                None => days,
            };
            let authority = Authority::open(&issue.dir)?;
            let files = authority.issue(
                &CertificateSpec {
                    identity: &issue.identity,
                    agents: &issue.agent,
                    hosts: &issue.host,
                    lasts,
                    replace: issue.force,
                },
                &issue.dir.join(name),
            )?;
            let shown = json!({ "cert": files.cert, "key": files.key });
            output::object(output, &shown, "cert key");
        }
        Pki::Inspect { cert } => inspect(&cert, output)?,
    }
    Ok(())
}

/// A certificate authority in a directory: `ca.crt`, `ca.key`.
pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// What a certificate shall say.
pub struct CertificateSpec<'w> {
    /// A path below the trust domain.
    pub identity: &'w str,
    /// Agents, by name or by a prefix with `*`, that a sidecar may speak for.
    pub agents: &'w [String],
    pub hosts: &'w [String],
    pub lasts: Duration,
    /// Whether one of the same name may be replaced.
    pub replace: bool,
}

/// The files of a certificate.
#[derive(Debug, Clone)]
pub struct Files {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    /// Makes an authority, and its directory; refuses to replace one.
    pub fn create(dir: &Path) -> Result<Self, CliError> {
        folder(dir)?;
        let files = Files::named(&dir.join(AUTHORITY));
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = CertificateParams::default();
        // Two that count side by side are told apart by their names.
        let own = decision::Digest::of(key.public_key_raw()).to_string();
        let name = format!(
            "Haltgate development authority {}",
            own.get(..8).unwrap_or_default()
        );
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        valid(&mut params, Duration::days(AUTHORITY_DAYS));
        let cert = params.self_signed(&key).map_err(failed)?;
        write(&files, &cert.pem(), &key.serialize_pem())?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer: Issuer::new(params, key),
        })
    }

    /// Opens the authority of a directory.
    pub fn open(dir: &Path) -> Result<Self, CliError> {
        let (cert, key) = (dir.join("ca.crt"), dir.join("ca.key"));
        let cert = std::fs::read_to_string(&cert).map_err(file_error(&cert))?;
        let key = std::fs::read_to_string(&key).map_err(file_error(&key))?;
        let key = KeyPair::from_pem(&key).map_err(failed)?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer: Issuer::from_ca_cert_pem(&cert, key).map_err(failed)?,
        })
    }

    pub fn cert_path(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Issues a certificate into `NAME.crt` and `NAME.key`. Only a node's can answer as a server.
    pub fn issue(&self, wanted: &CertificateSpec<'_>, name: &Path) -> Result<Files, CliError> {
        let (identity, uris) = identity(wanted)?;
        let mut params = CertificateParams::new(wanted.hosts.to_vec()).map_err(failed)?;
        params
            .distinguished_name
            .push(DnType::CommonName, wanted.identity);
        for uri in uris {
            let uri = Ia5String::try_from(uri).map_err(failed)?;
            params.subject_alt_names.push(SanType::URI(uri));
        }
        params.is_ca = IsCa::NoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(identity, Identity::Node(_)) {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        valid(&mut params, wanted.lasts);
        let key = KeyPair::generate().map_err(failed)?;
        let cert = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let files = Files::named(name);
        if wanted.replace {
            files.remove()?;
        }
        write(&files, &cert.pem(), &key.serialize_pem())?;
        Ok(files)
    }
}

/// The URI names that a certificate shall have; refuses those that no node would take for anybody.
fn identity(wanted: &CertificateSpec<'_>) -> Result<(Identity, Vec<String>), CliError> {
    let uri = |path: &str| format!("spiffe://{TRUST_DOMAIN}/{path}");
    let mut uris = vec![uri(wanted.identity)];
    if !wanted.agents.is_empty() {
        let organization = wanted
            .identity
            .strip_prefix("org/")
            .and_then(|rest| rest.split('/').next())
            .ok_or_else(|| CliError::usage("only an identity org/ORG/sidecar/NAME speaks for agents"))?;
        let agents = wanted.agents.iter();
        uris.extend(agents.map(|agent| uri(&format!("org/{organization}/agent/{agent}"))));
    }
    let identity = Identity::from_uris(TRUST_DOMAIN, uris.iter().map(String::as_str));
    let identity = identity.map_err(|error| CliError::usage(format!("{}: {error}", wanted.identity)))?;
    Ok((identity, uris))
}

impl Files {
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

fn inspect(path: &Path, output: Output) -> Result<(), CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    let invalid = |error: &dyn std::fmt::Display| CliError::usage(format!("{}: {error}", path.display()));
    let (_, pem) = x509_parser::pem::parse_x509_pem(&bytes).map_err(|error| invalid(&error))?;
    let (_, cert) = X509Certificate::from_der(&pem.contents).map_err(|error| invalid(&error))?;
    let names = cert.subject_alternative_name().map_err(|error| invalid(&error))?;
    let mut identities = Vec::new();
    let mut hosts = Vec::new();
    for name in names.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::URI(uri) => identities.push((*uri).to_owned()),
            GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
            GeneralName::IPAddress(bytes) => hosts.push(address(bytes)),
            _ => {}
        }
    }
    let (serial_and_key, validity) = (marks(&pem.contents), cert.validity());
    let shown = json!({
        "identities": identities,
        "hosts": hosts,
        "issuer": cert.issuer().to_string(),
        "not_before": validity.not_before.to_string(),
        "not_after": validity.not_after.to_string(),
        "valid_now": validity.is_valid(),
        "marks": serial_and_key,
    });
    let fields = "identities valid_now not_before not_after hosts issuer marks";
    output::object(output, &shown, fields);
    let further = Pem::iter_from_buffer(&bytes)
        .map_while(Result::ok)
        .filter(|pem| pem.label == "CERTIFICATE");
    let further: Vec<_> = further.skip(1).map(|pem| pem.contents).collect();
    // A file of authorities may be as long as it likes.
    match wire::cert_chain_limit::check(&further) {
        Err(long) if !cert.is_ca() => Err(CliError::failure(format!("{}: {long}", path.display()))),
        _ => Ok(()),
    }
}

fn address(bytes: &[u8]) -> String {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return std::net::Ipv4Addr::from(four).to_string();
    }
    <[u8; 16]>::try_from(bytes).map_or_else(
        |_| "?".to_owned(),
        |six| std::net::Ipv6Addr::from(six).to_string(),
    )
}

/// From an hour ago, for clocks that differ.
fn valid(params: &mut CertificateParams, lasts: Duration) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now.saturating_sub(Duration::hours(1));
    params.not_after = now.saturating_add(lasts);
}

/// Makes a directory that only its owner may look into; one that is there stays as it is.
pub fn folder(path: &Path) -> Result<(), CliError> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(path).map_err(file_error(path))
}

/// Writes a certificate and its key, and replaces neither.
fn write(files: &Files, cert: &str, key: &str) -> Result<(), CliError> {
    if let Some(there) = [&files.key, &files.cert].into_iter().find(|path| path.exists()) {
        let there = there.display();
        return Err(CliError::failure(format!("{there} exists, and is not replaced")));
    }
    own(&files.key, key)?;
    own(&files.cert, cert)
}

/// Writes a new file that is its owner's alone.
pub fn own(path: &Path, text: &str) -> Result<(), CliError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut opened = options.open(path).map_err(file_error(path))?;
    opened.write_all(text.as_bytes()).map_err(file_error(path))
}

fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::failure(error)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::{Path, PathBuf};

    use client::request_id;
    use time::Duration;
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::{Authority, CertificateSpec, Pki, run};
    use crate::args::Output;
    use crate::args::PkiIssue;

    struct Folder(PathBuf);

    impl Folder {
        fn new() -> Self {
            Self(std::env::temp_dir().join(format!("haltgate-pki-{}", request_id())))
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _removed = std::fs::remove_dir_all(&self.0);
        }
    }

    fn wanted(identity: &str) -> CertificateSpec<'_> {
        CertificateSpec {
            identity,
            agents: &[],
            hosts: &[],
            lasts: Duration::days(1),
            replace: false,
        }
    }

    #[test]
    fn only_a_nodes_certificate_can_answer_as_a_server() {
        let dir = Folder::new();
        let authority = Authority::create(&dir.0).unwrap();
        for (place, (identity, serves)) in [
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
                .issue(&wanted(identity), &dir.0.join(place.to_string()))
                .unwrap();
            let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(files.cert).unwrap()).unwrap();
            let (_, cert) = X509Certificate::from_der(&pem.contents).unwrap();
            let uses = cert.extended_key_usage().unwrap().unwrap().value;
            assert_eq!((uses.client_auth, uses.server_auth), (true, serves), "{identity}");
        }
    }

    #[test]
    fn what_no_node_would_know_is_not_issued() {
        let dir = Folder::new();
        let authority = Authority::create(&dir.0).unwrap();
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
                authority.issue(&wanted(identity), &dir.0.join("x")).is_err(),
                "{identity}"
            );
        }
        let person = CertificateSpec {
            agents: &agents,
            ..wanted("org/acme/admin/ann")
        };
        assert!(authority.issue(&person, &dir.0.join("x")).is_err());
        assert!(!dir.0.join("x.key").exists());
    }

    #[test]
    fn nothing_is_replaced_unasked_and_files_are_their_owners() {
        let dir = Folder::new();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let issue = |name: &str, force| {
            let issue = PkiIssue {
                dir: dir.0.clone(),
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
        let init = || run(Pki::Init { dir: dir.0.clone() }, Output::Json);
        init().unwrap();
        assert_eq!(mode(&dir.0), 0o700);
        let authority = std::fs::read(dir.0.join("ca.key")).unwrap();
        issue("node", false).unwrap();
        let key = dir.0.join("node.key");
        let first = std::fs::read(&key).unwrap();
        assert!(init().is_err());
        assert!(issue("node", false).is_err());
        for name in ["ca", "", ".", "..", "../ca", "./ca", "x/ca"] {
            assert!(issue(name, true).is_err(), "{name}");
        }
        assert_eq!(std::fs::read(&key).unwrap(), first);
        assert_eq!(std::fs::read(dir.0.join("ca.key")).unwrap(), authority);

        // A replaced file is a new one: it does not keep a mode that others could read.
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
        issue("node", true).unwrap();
        assert_ne!(std::fs::read(&key).unwrap(), first);
        for name in ["ca.key", "ca.crt", "node.key", "node.crt"] {
            assert_eq!(mode(&dir.0.join(name)), 0o600, "{name}");
        }
    }
}
