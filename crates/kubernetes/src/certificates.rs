//! The Job that prepares a release and the CronJob that renews its certificates.

use std::path::Path;

use haltgate_local_node::files::private_temp_dir;
use haltgate_local_node::pki::{self, CertificateAuthority, CertificateSpec};
use haltgate_server::Config;
use haltgate_terminal::output::outln;
use rcgen::{Issuer, KeyPair};
use serde_json::json;

use super::api::{Api, Kind, SecretData};
use super::release::NODES_MAX;
use crate::args::ReleaseCertificates;
use crate::error::CliError;

const LOST_CA_HINT: &str = "follow \"If the CA is lost\" in docs/runbooks/restore-kubernetes.md";

/// Validates the configuration, and creates the objects that Helm does not manage.
pub async fn prepare(args: &ReleaseCertificates, config: &Path, is_external: bool) -> Result<(), CliError> {
    check_config(config).map_err(|error| error.context("the chart's `config` value is invalid"))?;
    let (api, release) = (Api::in_cluster()?, &args.release);
    if api.secret(&release.ca_secret()).await?.is_none() {
        // A new CA would lock out every client, and the bootstrap marker would be forgotten.
        if api
            .get(Kind::ConfigMap, &release.state_config_map())
            .await?
            .is_some()
        {
            let message = format!(
                "the Secret {} is missing from an existing installation",
                release.ca_secret()
            );
            return Err(CliError::failure(message).with_hint(LOST_CA_HINT));
        }
        let data = if is_external { SecretData::new() } else { new_ca()? };
        api.create(Kind::Secret, &release.ca_secret(), json!({ "stringData": data }))
            .await?;
        outln!("created the Secret {}", release.ca_secret());
    }
    match is_external {
        true => {
            api.upsert(Kind::ConfigMap, &release.state_config_map(), json!({}))
                .await
        }
        false => renew(args).await,
    }
}

/// Checks the configuration as a node would. The real certificates may not exist yet, so temporary
/// ones take their place.
fn check_config(path: &Path) -> Result<(), CliError> {
    let mut config = Config::load(path)?;
    super::node::check_chart_settings(&config)?;
    let dir = private_temp_dir(&std::env::temp_dir(), "haltgate-")?;
    let authority = CertificateAuthority::create(dir.path())?;
    let identity = format!("node/{}", config.node.id);
    let files = authority.issue(
        &spec(&identity, &[], time::Duration::HOUR),
        &dir.path().join("node"),
    )?;
    (config.tls.ca, config.tls.cert, config.tls.key) = (authority.cert_path(), files.cert, files.key);
    pki::TRUST_DOMAIN.clone_into(&mut config.tls.trust_domain);
    haltgate_server::check(&config).map_err(CliError::usage)
}

fn new_ca() -> Result<SecretData, CliError> {
    let (cert, issuer) = pki::generate_authority()?;
    let key = issuer.key().serialize_pem();
    Ok(SecretData::from([
        ("ca.crt".to_owned(), cert),
        ("ca.key".to_owned(), key),
    ]))
}

/// Issues new certificates from the release's CA, and publishes the CA's certificate.
pub async fn renew(args: &ReleaseCertificates) -> Result<(), CliError> {
    let (api, release) = (Api::in_cluster()?, &args.release);
    let ca = api.secret(&release.ca_secret()).await?.unwrap_or_default();
    let current = api.secret(&release.nodes_secret()).await?.unwrap_or_default();
    let names = [
        release.nodes_secret(),
        release.admin_secret(),
        release.proxy_secret(),
    ];
    for (name, data) in names.into_iter().zip(issue_all(args, &ca, &current)?) {
        api.upsert(Kind::Secret, &name, json!({ "stringData": data }))
            .await?;
        outln!("issued the certificates in the Secret {name}");
    }
    let public = json!({ "data": { "ca.crt": ca.get("ca.crt") } });
    api.upsert(Kind::ConfigMap, &release.state_config_map(), public)
        .await
}

/// Returns the new contents of the Secrets of the nodes, the admin and the LLM proxy.
///
/// A node keeps its key. Its container mounts only that one file, through a `subPath`, and
/// Kubernetes does not update such a mount.
fn issue_all(
    args: &ReleaseCertificates,
    ca: &SecretData,
    current: &SecretData,
) -> Result<[SecretData; 3], CliError> {
    let release = &args.release;
    let (bundle, issuer) = open_ca(ca).map_err(|error| {
        error
            .context(format!("cannot use the CA in the Secret {}", release.ca_secret()))
            .with_hint(LOST_CA_HINT)
    })?;
    let lifetime = time::Duration::try_from(args.ttl).map_err(|_| CliError::usage("--ttl is too long"))?;
    let issue = |name: &str, identity: &str, hosts: &[String]| {
        let key_name = format!("{name}.key");
        let key = current
            .get(&key_name)
            .map_or_else(KeyPair::generate, |pem| KeyPair::from_pem(pem));
        let key = key.map_err(|error| CliError::failure(error).context(&key_name))?;
        let cert = pki::sign(&issuer, &spec(identity, hosts, lifetime), &key)?;
        Ok::<_, CliError>([
            ("ca.crt".to_owned(), bundle.to_owned()),
            (format!("{name}.crt"), cert),
            (key_name, key.serialize_pem()),
        ])
    };
    let mut nodes = SecretData::new();
    for node in 1..=NODES_MAX {
        let hosts = [&[release.host(node)], args.host.as_slice()].concat();
        nodes.extend(issue(&format!("node-{node}"), &format!("node/{node}"), &hosts)?);
    }
    let admin = issue("tls", &format!("cluster/admin/{}", release.name), &[])?;
    let proxy = issue("tls", &format!("cluster/proxy/{}", release.name), &[])?;
    Ok([nodes, admin.into(), proxy.into()])
}

/// Returns the trusted CA certificates and the issuer, which is the first of them.
fn open_ca(ca: &SecretData) -> Result<(&str, Issuer<'static, KeyPair>), CliError> {
    let (Some(bundle), Some(key)) = (ca.get("ca.crt"), ca.get("ca.key")) else {
        return Err(CliError::failure("ca.crt or ca.key is missing"));
    };
    let key = KeyPair::from_pem(key).map_err(CliError::failure)?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(bundle.as_bytes()).map_err(CliError::failure)?;
    let first = pem.parse_x509().map_err(CliError::failure)?;
    // The nodes would load certificates with a wrong signature, and then reject each other.
    if *first.public_key().subject_public_key.data != *key.public_key_raw() {
        return Err(CliError::failure(
            "ca.key does not belong to the first certificate in ca.crt",
        ));
    }
    Ok((
        bundle,
        Issuer::from_ca_cert_pem(bundle, key).map_err(CliError::failure)?,
    ))
}

fn spec<'a>(identity: &'a str, hosts: &'a [String], lifetime: time::Duration) -> CertificateSpec<'a> {
    CertificateSpec {
        identity,
        agents: &[],
        hosts,
        lifetime,
        replace: false,
    }
}

#[cfg(test)]
mod tests {
    use super::{ReleaseCertificates, SecretData, issue_all, new_ca, open_ca};
    use crate::args::Release;

    #[test]
    fn renewal_keeps_node_keys_and_replaces_the_admin_key() {
        let args = ReleaseCertificates {
            release: Release {
                name: "haltgate".to_owned(),
                domain: "default.svc".to_owned(),
            },
            host: Vec::new(),
            ttl: std::time::Duration::from_secs(60),
        };
        let ca = new_ca().unwrap();
        let [nodes, admin, _] = issue_all(&args, &ca, &SecretData::new()).unwrap();
        let [new_nodes, new_admin, _] = issue_all(&args, &ca, &nodes).unwrap();
        assert_ne!(nodes["node-1.key"], nodes["node-7.key"]);
        assert_eq!(nodes["node-7.key"], new_nodes["node-7.key"]);
        assert_ne!(nodes["node-7.crt"], new_nodes["node-7.crt"]);
        assert_ne!(admin["tls.key"], new_admin["tls.key"]);
        assert!(
            nodes
                .values()
                .chain(admin.values())
                .all(|value| *value != ca["ca.key"])
        );
    }

    #[test]
    fn ca_key_must_match_the_first_certificate() {
        let (mut ca, other) = (new_ca().unwrap(), new_ca().unwrap()["ca.crt"].clone());
        let own = ca["ca.crt"].clone();
        ca.insert("ca.crt".to_owned(), format!("{own}{other}"));
        assert!(open_ca(&ca).is_ok());
        ca.insert("ca.crt".to_owned(), format!("{other}{own}"));
        assert!(open_ca(&ca).is_err());
    }
}
