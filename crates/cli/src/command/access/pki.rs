//! `haltgate access pki`: creates a certificate authority (CA), and issues and inspects
//! certificates.

use std::net::IpAddr;
use std::path::Path;

use haltgate_connection::pki::{CA_FILE_NAME, CertificateAuthority, CertificateSpec};
use haltgate_server::identity::revocation_key::revocation_keys;
use haltgate_terminal::CliError;
use serde_json::json;
use time::Duration;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::args::{Output, Pki};
use crate::error::file_error;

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
            let lifetime = Duration::try_from(issue.ttl).map_err(|_| CliError::usage("--ttl is too long"))?;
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
    match haltgate_protocol::cert_chain_limit::check(&chain) {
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::run;
    use crate::args::{Output, Pki, PkiIssue};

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
                ttl: std::time::Duration::from_hours(24),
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
