//! The certificate authority (CA) of one run. Its key is never written anywhere.

use std::collections::BTreeSet;

use haltgate_decision::Digest;
use haltgate_model_api::Provider;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use time::{Duration, OffsetDateTime};

/// Some clients reject a server certificate that is valid for more than 398 days.
const LIFETIME: Duration = Duration::days(365);
/// How long before its creation a certificate is valid, in case the clock is set back.
const BACKDATING: Duration = Duration::hours(1);

pub struct Authority {
    /// The CA's certificate in PEM format.
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA that is valid only for the domains of the providers that are intercepted.
    pub fn generate() -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        // A command under nested runs trusts several of these CAs, so each needs its own name.
        let fingerprint = Digest::sha256(key.public_key_raw()).to_string();
        let mut params = params(&format!("Haltgate run CA {fingerprint:.8}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let providers = Provider::all()
            .iter()
            .filter(|provider| !provider.has_shared_hosts);
        let domains: BTreeSet<_> = providers
            .flat_map(|provider| &provider.hosts)
            .map(|host| domain(host))
            .collect();
        let permitted = domains
            .into_iter()
            .map(|domain| GeneralSubtree::DnsName(domain.to_owned()));
        let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: permitted.collect(),
            excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
        });
        Ok(Self {
            certificate: params.self_signed(&key)?.pem(),
            issuer: Issuer::new(params, key),
        })
    }

    /// Returns a server certificate for a host, and its key.
    pub fn issue(
        &self,
        host: &str,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = params("Haltgate run");
        params.subject_alt_names = vec![rcgen::SanType::DnsName(host.try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // These add the key identifiers, which Python requires since version 3.13.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        Ok((params.signed_by(&key, &self.issuer)?.into(), key.into()))
    }
}

fn params(name: &str) -> CertificateParams {
    let (mut params, now) = (CertificateParams::default(), OffsetDateTime::now_utc());
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now.saturating_sub(BACKDATING);
    params.not_after = now.saturating_add(LIFETIME);
    params
}

/// Returns the labels after the last wildcard of a pattern, because a name constraint has no
/// wildcards.
fn domain(pattern: &str) -> &str {
    let after_wildcard = pattern
        .rsplit_once('*')
        .and_then(|(_, rest)| rest.split_once('.'));
    after_wildcard.map_or(pattern, |(_, domain)| domain)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, UnixTime};

    use super::Authority;

    #[test]
    fn authority_is_valid_only_for_the_domains_of_intercepted_providers() {
        let authority = Authority::generate().unwrap();
        let mut roots = rustls::RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(authority.certificate.as_bytes());
        roots.add(root.unwrap()).unwrap();
        let provider = Arc::new(haltgate_http_client::crypto_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider)
            .build()
            .unwrap();
        for (host, expected) in [
            ("api.openai.com", true),
            ("bedrock-runtime.eu-west-1.amazonaws.com", true),
            ("us-east5-aiplatform.googleapis.com", true),
            ("auth.openai.com", false),
            ("api.cloudflare.com", false),
            ("github.com", false),
        ] {
            let (certificate, _) = authority.issue(host).unwrap();
            let name = host.try_into().unwrap();
            let verified = verifier.verify_server_cert(&certificate, &[], &name, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), expected, "{host}");
        }
    }
}
