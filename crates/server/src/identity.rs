//! Finds a caller's [`Identity`] in its certificate or its stored credential.

pub(crate) mod bearer_credential;
pub(crate) mod caller;
pub(crate) mod quota_key;
pub mod revocation_key;

use haltgate_decision::identity::{Identity, IdentityError, SERVICE_SEPARATOR};
use haltgate_state_machine::command::Principal;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Extracts the identity from a DER certificate. The caller must already have verified its
/// chain.
///
/// # Errors
/// Fails if the certificate is malformed or does not contain exactly one identity of this trust
/// domain.
pub fn from_certificate(trust_domain: &str, der: &[u8]) -> Result<Identity, IdentityError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| IdentityError::Unreadable)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| IdentityError::Unreadable)?;
    let names = || names.iter().flat_map(|names| &names.value.general_names);
    // A malformed SAN could contain a second identity.
    if names().any(|name| matches!(name, GeneralName::Invalid(..))) {
        return Err(IdentityError::Unreadable);
    }
    let uris = names().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    Identity::from_uris(trust_domain, uris)
}

/// Rebuilds the identity of an API key's holder from its stored form.
pub fn from_holder(holder: &Principal) -> Result<Identity, IdentityError> {
    let path = holder.name.split(SERVICE_SEPARATOR).next().unwrap_or_default();
    let mut identity = Identity::for_api_key(path, &[])?;
    if let Identity::Sidecar { agents, .. } = &mut identity {
        agents.clone_from(&holder.agents);
    }
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use haltgate_decision::identity::{Identity, IdentityError, Name, parse_uri};
    use haltgate_decision::{AgentId, OrganizationId};

    use super::{Principal, from_certificate};

    #[test]
    fn identity_paths_round_trip() {
        let rows = [
            "org/acme/agent/bot-1",
            "org/acme/sidecar/s.1",
            "org/acme/approver/ann",
            "org/acme/operator/ann",
            "org/acme/auditor/ann",
            "org/acme/admin/ann",
            "cluster/approver/ann",
            "cluster/operator/ann",
            "cluster/auditor/ann",
            "cluster/admin/ann",
            "node/1",
            "node/4294967295",
        ];
        for path in rows {
            let uri = format!("spiffe://haltgate/{path}");
            let identity = Identity::from_uris("haltgate", [uri.as_str()].into_iter()).unwrap();
            assert_eq!(identity.to_string(), path);
            assert_eq!(Principal::from(&identity).name, path);
        }
    }

    #[test]
    fn malformed_uris_are_rejected() {
        let long = "a".repeat(65);
        let rows = [
            "",
            "spiffe://haltgate",
            "spiffe://haltgate/",
            "spiffe:///org/acme/agent/bot-1",
            "SPIFFE://haltgate/org/acme/agent/bot-1",
            "https://haltgate/org/acme/agent/bot-1",
            "spiffe://haltgate.example/org/acme/agent/bot-1",
            "spiffe://haltgat/org/acme/agent/bot-1",
            "spiffe://other/org/acme/agent/bot-1",
            "spiffe://haltgate//org/acme/agent/bot-1",
            "spiffe://haltgate/org/acme/agent/bot-1/",
            "spiffe://haltgate/org/acme/agent/bot-1/x",
            "spiffe://haltgate/org/acme/agent/",
            "spiffe://haltgate/org/acme/agent",
            "spiffe://haltgate/org/haltgate.probe/agent/drill",
            "spiffe://haltgate/org/Haltgate.Probe/agent/drill",
            "spiffe://haltgate/org//agent/bot-1",
            "spiffe://haltgate/org/acme/Agent/bot-1",
            "spiffe://haltgate/org/acme/root/ann",
            "spiffe://haltgate/org/acme/node/1",
            "spiffe://haltgate/org/acme/agent/.bot",
            "spiffe://haltgate/org/acme/agent/bot%2d1",
            "spiffe://haltgate/org/acme/agent/bot 1",
            "spiffe://haltgate/org/acme/agent/bot?1",
            "spiffe://haltgate/org/acme/agent/bot#1",
            "spiffe://haltgate/org/acme/agent/bötchen",
            "spiffe://haltgate/org/acme/agent/*bot",
            "spiffe://haltgate/org/acme/agent/b*t",
            "spiffe://haltgate/org/acme/agent/b**",
            "spiffe://haltgate/org/acme/agent/.*",
            "spiffe://haltgate/org/acme/operator/*",
            "spiffe://haltgate/org/*/agent/bot",
            "spiffe://haltgate/org/../agent/bot",
            "spiffe://haltgate/cluster/agent/bot-1",
            "spiffe://haltgate/cluster/sidecar/s",
            "spiffe://haltgate/cluster/member/ann",
            "spiffe://haltgate/cluster/admin",
            "spiffe://haltgate/cluster/admin/",
            "spiffe://haltgate/cluster/admin/root/",
            "spiffe://haltgate/cluster/admin/root/x",
            "spiffe://haltgate/cluster/admin//root",
            "spiffe://haltgate/node",
            "spiffe://haltgate/node/",
            "spiffe://haltgate/node/0",
            "spiffe://haltgate/node/01",
            "spiffe://haltgate/node/+1",
            "spiffe://haltgate/node/-1",
            "spiffe://haltgate/node/one",
            "spiffe://haltgate/node/4294967296",
            "spiffe://haltgate/node/1/",
            "spiffe://haltgate/node/1//",
            "spiffe://haltgate/node/1/x",
        ];
        for uri in rows {
            assert!(parse_uri("haltgate", uri).is_err(), "{uri}");
        }
        assert!(parse_uri("haltgate", &format!("spiffe://haltgate/org/{long}/agent/b")).is_err());
        assert!(parse_uri("haltgate", &format!("spiffe://haltgate/org/acme/agent/{long}*")).is_err());
    }

    #[test]
    fn sidecar_may_act_only_as_listed_agents() {
        let read = |paths: &[&str]| {
            let uris: Vec<String> = paths
                .iter()
                .map(|path| format!("spiffe://haltgate/{path}"))
                .collect();
            Identity::from_uris("haltgate", uris.iter().map(String::as_str))
        };
        let sidecar = read(&[
            "org/acme/sidecar/s",
            "org/acme/agent/bot-1",
            "org/acme/agent/agt-*",
        ])
        .unwrap();
        let principal = Principal::from(&sidecar);
        let rows = [
            ("acme", "bot-1", true),
            ("acme", "agt-000001", true),
            ("acme", "agt-", true),
            ("acme", "bot-10", false),
            ("acme", "agt", false),
            ("globex", "bot-1", false),
            ("globex", "agt-1", false),
        ];
        for (organization, agent, allowed) in rows {
            let organization = OrganizationId::parse(organization).unwrap();
            assert_eq!(
                principal.may_act_as(&organization, &AgentId::parse(agent).unwrap()),
                allowed,
                "{agent}"
            );
        }
        let all = Principal::from(&read(&["org/acme/agent/*", "org/acme/sidecar/s"]).unwrap());
        assert!(all.may_act_as(
            &OrganizationId::parse("acme").unwrap(),
            &AgentId::parse("any").unwrap()
        ));
        // The sidecar's own name does not count as an agent.
        let none = Principal::from(&read(&["org/acme/sidecar/s"]).unwrap());
        assert!(none.agents.is_empty());
    }

    /// A malformed SAN could contain a second identity.
    #[test]
    fn malformed_san_invalidates_certificate() {
        let valid_uri = b"spiffe://haltgate/org/acme/agent/bot-1";
        let identity = |names: &[&[u8]]| {
            // 0x86 is the DER tag of a URI in a GeneralName.
            let tagged = |tag: u8, bytes: &[u8]| [&[tag, u8::try_from(bytes.len()).unwrap()], bytes].concat();
            let names: Vec<u8> = names.iter().flat_map(|name| tagged(0x86, name)).collect();
            let mut params = rcgen::CertificateParams::default();
            let names = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 17], tagged(0x30, &names));
            params.custom_extensions.push(names);
            let cert = params
                .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap();
            from_certificate("haltgate", cert.der()).map(|identity| identity.to_string())
        };
        assert_eq!(identity(&[valid_uri]), Ok("org/acme/agent/bot-1".to_owned()));
        assert_eq!(
            identity(&[valid_uri, b"\xff\xfe"]),
            Err(IdentityError::Unreadable)
        );
    }

    #[test]
    fn certificate_must_contain_exactly_one_identity() {
        let rows: [(&[&str], IdentityError); 8] = [
            (&[], IdentityError::NoUri),
            (
                &["org/acme/agent/a", "org/acme/agent/b"],
                IdentityError::Ambiguous,
            ),
            (
                &["org/acme/agent/a", "org/acme/admin/a"],
                IdentityError::Ambiguous,
            ),
            (&["node/1", "cluster/admin/root"], IdentityError::Ambiguous),
            (
                &["org/acme/sidecar/s", "org/acme/sidecar/t"],
                IdentityError::Ambiguous,
            ),
            (
                &["org/acme/sidecar/s", "org/globex/agent/a"],
                IdentityError::Ambiguous,
            ),
            (&["org/acme/sidecar/s", "node/1"], IdentityError::Ambiguous),
            (
                &["org/acme/agent/agt-*"],
                IdentityError::InvalidUri("an agent pattern is valid only together with a sidecar identity"),
            ),
        ];
        for (paths, expected) in rows {
            let uris: Vec<String> = paths
                .iter()
                .map(|path| format!("spiffe://haltgate/{path}"))
                .collect();
            let read = Identity::from_uris("haltgate", uris.iter().map(String::as_str));
            assert_eq!(read, Err(expected), "{paths:?}");
        }
        let mut many = vec!["spiffe://haltgate/org/acme/sidecar/s".to_owned()];
        many.extend((0..65).map(|number| format!("spiffe://haltgate/org/acme/agent/a{number}")));
        let read = Identity::from_uris("haltgate", many.iter().map(String::as_str));
        assert_eq!(read, Err(IdentityError::TooManyAgents));
        // A single foreign URI invalidates the certificate.
        let mixed = ["spiffe://haltgate/org/acme/agent/a", "https://example.org/"];
        assert!(Identity::from_uris("haltgate", mixed.into_iter()).is_err());
        assert_eq!(
            from_certificate("haltgate", b"no certificate"),
            Err(IdentityError::Unreadable)
        );
        assert!(matches!(
            parse_uri("haltgate", "spiffe://haltgate/org/acme/agent/agt-*"),
            Ok(Name::Agents(..))
        ));
    }
}
