//! The Job that prepares a release and the CronJob that renews its certificates.
//!
//! Every possible node has a certificate from the start, so scaling does not change the pod
//! template. A StatefulSet cannot name a Secret for each pod, so rotating a key in a running pod
//! would need a sidecar that can read all keys.

use haltgate_connection::pki::{self, CertificateSpec};
use haltgate_terminal::output::outln;
use rcgen::{Issuer, KeyPair};
use serde_json::json;

use crate::api::{Api, Kind, SecretData};
use crate::error::{CaError, KubernetesError};
use crate::release::{NODES_MAX, Release};

/// The certificates to issue.
#[derive(Debug)]
pub struct Options {
    /// The release that uses the certificates.
    pub release: Release,
    /// The DNS names and IP addresses to add to every node's certificate.
    pub hosts: Vec<String>,
    /// The DNS names and IP addresses in the LLM proxy's certificate.
    pub proxy_hosts: Vec<String>,
    /// The lifetime of the certificates.
    pub ttl: std::time::Duration,
}

/// Creates the objects that Helm does not manage. With `is_external`, the CA and the certificates
/// come from another source and are not created. Certificates that are still suitable are kept, so
/// that a sync with the same values changes nothing.
pub async fn prepare(options: &Options, is_external: bool) -> Result<(), KubernetesError> {
    let (api, release) = (Api::in_cluster()?, &options.release);
    if api.secret(&release.ca_secret()).await?.is_none() {
        // A new CA would lock out every client, and the bootstrap marker would be forgotten.
        if api
            .get(Kind::ConfigMap, &release.state_config_map())
            .await?
            .is_some()
        {
            return Err(KubernetesError::CaLost(release.ca_secret()));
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
        false => issue(&api, options, true).await,
    }
}

fn new_ca() -> Result<SecretData, KubernetesError> {
    let (cert, issuer) = pki::generate_authority()?;
    let key = issuer.key().serialize_pem();
    Ok(SecretData::from([
        ("ca.crt".to_owned(), cert),
        ("ca.key".to_owned(), key),
    ]))
}

/// Issues new certificates from the release's CA, and publishes the CA's certificate.
pub async fn renew(options: &Options) -> Result<(), KubernetesError> {
    issue(&Api::in_cluster()?, options, false).await
}

async fn issue(api: &Api, options: &Options, keep_current: bool) -> Result<(), KubernetesError> {
    let release = &options.release;
    let ca = api.secret(&release.ca_secret()).await?.unwrap_or_default();
    let current = api.secret(&release.nodes_secret()).await?.unwrap_or_default();
    let names = [
        release.nodes_secret(),
        release.admin_secret(),
        release.proxy_secret(),
    ];
    for (name, data) in names.into_iter().zip(issue_all(options, &ca, &current)?) {
        if keep_current && is_current(&api.secret(&name).await?.unwrap_or_default(), &data) {
            continue;
        }
        api.upsert(Kind::Secret, &name, json!({ "stringData": data }))
            .await?;
        outln!("issued the certificates in the Secret {name}");
    }
    let public = json!({ "data": { "ca.crt": ca.get("ca.crt") } });
    api.upsert(Kind::ConfigMap, &release.state_config_map(), public)
        .await
}

/// Returns whether the `old` contents of a Secret are as good as the `new` ones. Each certificate
/// must have the same names, and between half and all of the new one's lifetime left.
fn is_current(old: &SecretData, new: &SecretData) -> bool {
    let describe = |text: &str| {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).ok()?;
        let cert = pem.parse_x509().ok()?;
        let names = format!("{:?}", cert.subject_alternative_name().ok()?);
        Some((names, cert.validity().time_to_expiration()?))
    };
    new.iter().all(|(file, new)| {
        old.get(file)
            .is_some_and(|old| match (describe(old), describe(new)) {
                _ if file == "ca.crt" => old == new,
                (Some((old_names, left)), Some((names, lifetime))) => {
                    old_names == names
                        && (lifetime / 2_u32..=lifetime + time::Duration::MINUTE).contains(&left)
                }
                _ => file.ends_with(".key"),
            })
    })
}

/// Returns the new contents of the Secrets of the nodes, the admin and the LLM proxy.
///
/// A node keeps its key. Its container mounts only that one file, through a `subPath`, and
/// Kubernetes does not update such a mount.
fn issue_all(
    options: &Options,
    ca: &SecretData,
    current: &SecretData,
) -> Result<[SecretData; 3], KubernetesError> {
    let release = &options.release;
    let (bundle, issuer) = open_ca(ca).map_err(|cause| KubernetesError::CaUnusable {
        secret: release.ca_secret(),
        cause,
    })?;
    let lifetime = time::Duration::try_from(options.ttl).map_err(|_| KubernetesError::TtlTooLong)?;
    let issue = |name: &str, identity: &str, hosts: &[String]| {
        let key_name = format!("{name}.key");
        let key = current.get(&key_name).map_or_else(
            || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
            |pem| KeyPair::from_pem(pem),
        );
        let key = key.map_err(|cause| KubernetesError::Key {
            name: key_name.clone(),
            cause,
        })?;
        let cert = pki::sign(&issuer, &spec(identity, hosts, lifetime), &key)?;
        Ok::<_, KubernetesError>([
            ("ca.crt".to_owned(), bundle.to_owned()),
            (format!("{name}.crt"), cert),
            (key_name, key.serialize_pem()),
        ])
    };
    let mut nodes = SecretData::new();
    for node in 1..=NODES_MAX {
        let hosts = [&[release.host(node)], options.hosts.as_slice()].concat();
        nodes.extend(issue(&format!("node-{node}"), &format!("node/{node}"), &hosts)?);
    }
    let admin = issue("tls", &format!("cluster/admin/{}", release.name), &[])?;
    let proxy = issue(
        "tls",
        &format!("cluster/proxy/{}", release.name),
        &options.proxy_hosts,
    )?;
    Ok([nodes, admin.into(), proxy.into()])
}

/// Returns the trusted CA certificates and the issuer, which is the first of them.
fn open_ca(ca: &SecretData) -> Result<(&str, Issuer<'static, KeyPair>), CaError> {
    let (Some(bundle), Some(key)) = (ca.get("ca.crt"), ca.get("ca.key")) else {
        return Err(CaError::Incomplete);
    };
    let key = KeyPair::from_pem(key)?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(bundle.as_bytes()).map_err(CaError::Pem)?;
    let first = pem.parse_x509().map_err(CaError::Certificate)?;
    // The nodes would load certificates with a wrong signature, and then reject each other.
    if *first.public_key().subject_public_key.data != *key.public_key_raw() {
        return Err(CaError::WrongKey);
    }
    Ok((bundle, Issuer::from_ca_cert_pem(bundle, key)?))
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
    use super::{Options, SecretData, is_current, issue_all, new_ca, open_ca};
    use crate::release::Release;

    fn options(domain: &str, days: u64) -> Options {
        Options {
            release: Release {
                name: "haltgate".to_owned(),
                domain: domain.to_owned(),
            },
            hosts: Vec::new(),
            proxy_hosts: Vec::new(),
            ttl: std::time::Duration::from_secs(days * 86_400),
        }
    }

    #[test]
    fn certificates_are_kept_unless_their_names_ca_or_lifetime_must_change() {
        let (ca, other_ca) = (new_ca().unwrap(), new_ca().unwrap());
        let [old, _, _] = issue_all(&options("a.svc", 90), &ca, &SecretData::new()).unwrap();
        for (domain, days, ca, expected) in [
            ("a.svc", 90, &ca, true),
            ("b.svc", 90, &ca, false),
            ("a.svc", 30, &ca, false),
            ("a.svc", 200, &ca, false),
            ("a.svc", 90, &other_ca, false),
        ] {
            let [new, _, _] = issue_all(&options(domain, days), ca, &old).unwrap();
            assert_eq!(is_current(&old, &new), expected, "{domain} {days}");
        }
    }

    #[test]
    fn renewal_keeps_node_keys_and_replaces_the_admin_key() {
        let (options, ca) = (options("default.svc", 1), new_ca().unwrap());
        let [nodes, admin, _] = issue_all(&options, &ca, &SecretData::new()).unwrap();
        let [new_nodes, new_admin, _] = issue_all(&options, &ca, &nodes).unwrap();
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
