//! Whose certificates sign orders, and whether a proof leads to one of them.

use core::time::Duration;

use base64ct::{Base64, Encoding as _};
use decision::{Digest, hex, unhex};
use minicbor::bytes::ByteVec;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert, ring};

use super::{AdminCommand, CHAIN_BYTES_MAX, CommandKind, Proof, Statement};
use crate::crypto::signer::verifies;

/// The authorities' certificates together: a dozen usual ones, and an order that names them stays among the small commands.
pub const AUTHORITIES_BYTES_MAX: usize = 16 << 10;
/// Names of people who need not sign; one with `*` stands for many.
pub const SIGNING_EXEMPT_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 256;
/// A certificate opens a link, the link a session, and the session orders.
const SIGNED_MAX: usize = 3;

/// INVARIANT: every replica accepts the same signatures. One more way to sign is another version of the rules.
static WAYS: &[&dyn SignatureVerificationAlgorithm] = &[
    ring::ECDSA_P256_SHA256,
    ring::ECDSA_P256_SHA384,
    ring::ECDSA_P384_SHA256,
    ring::ECDSA_P384_SHA384,
    ring::ED25519,
    ring::RSA_PKCS1_2048_8192_SHA256,
    ring::RSA_PKCS1_2048_8192_SHA384,
    ring::RSA_PKCS1_2048_8192_SHA512,
    ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
];

decision::stored! {
    /// Who says who people are, where they order something. The same on every replica, as files of nodes are not.
    pub struct TrustStore {
        0 trust_domain: String,
        /// DER.
        1 certificates: Vec<ByteVec>,
        /// An order that is not signed is refused.
        2 required: bool,
        /// But of these people, who come through a provider or Slack: a name, or the beginning of names and `*`.
        3 signing_exempt: Vec<String>,
    }
}

/// Why a proof shows nothing. The words are hashed with the refusal, so they are ours and no library's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("its certificate cannot be read, or is too large")]
    Unreadable,
    #[error(
        "its certificate is of none of the cluster's authorities, or not valid then: see `haltgate command-signing show`"
    )]
    Untrusted,
    #[error("its certificate is somebody else's")]
    OtherPerson,
    #[error("its signature is not of this order")]
    Signature,
    #[error("no sign-in of this person leads to the key that signed it")]
    SignIn,
}

impl TrustStore {
    /// # Errors
    /// What no row may have.
    pub fn check_form(&self) -> Result<(), String> {
        let is_authority =
            |der: &ByteVec| anchor_from_trusted_cert(&CertificateDer::from(der.as_slice())).is_ok();
        if !(1..=AUTHORITIES_BYTES_MAX).contains(&bytes(&self.certificates))
            || !self.certificates.iter().all(is_authority)
        {
            return Err(format!(
                "the authorities must be certificates, one at least, and {AUTHORITIES_BYTES_MAX} bytes together at most"
            ));
        }
        let is_short = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
        let is_named = |name: &String| {
            let whole = name.strip_suffix('*').map(|start| format!("{start}x"));
            is_short(name) && super::person(whole.as_ref().unwrap_or(name)).is_some()
        };
        if self.signing_exempt.len() > SIGNING_EXEMPT_MAX || !self.signing_exempt.iter().all(is_named) {
            return Err(format!(
                "who need not sign must be at most {SIGNING_EXEMPT_MAX} names such as org/acme/approver/ada or org/acme/approver/*"
            ));
        }
        match is_short(&self.trust_domain) {
            true => Ok(()),
            false => Err(format!("the trust domain must be 1 to {NAME_BYTES_MAX} bytes")),
        }
    }

    /// Says whether a node's word is not enough for this order of this person.
    pub fn demand(&self, verb: CommandKind, by: &str) -> bool {
        let names = |name: &String| {
            name.strip_suffix('*')
                .map_or(name == by, |start| by.starts_with(start))
        };
        match verb {
            CommandKind::SetAuthorities => true,
            // Who has no key there can look, and stop.
            CommandKind::OpenConsole => false,
            _ => self.required && !self.signing_exempt.iter().any(names),
        }
    }

    /// Under whom an order has to hold: the present ones, and those that it names, so that no admin shuts the door from outside.
    /// Where a node's word is enough for everything, the present ones have no say in who follows them.
    pub fn judges<'a>(present: Option<&'a Self>, next: Option<&'a Self>) -> impl Iterator<Item = &'a Self> {
        let present = present.filter(|present| present.required || next.is_none());
        present.into_iter().chain(next)
    }

    /// Gives what a proof's certificate can be revoked by. It is judged at the time of the last statement.
    ///
    /// # Errors
    /// Whom it names did not sign it, as far as these authorities can tell.
    pub fn check(&self, proof: &Proof) -> Result<Vec<String>, SignatureError> {
        let (Some((first, signature)), Some((last, _))) = (proof.signed.first(), proof.signed.last()) else {
            return Err(SignatureError::Signature);
        };
        let chain = Vec::from_iter(
            proof
                .certificates
                .iter()
                .map(|der| CertificateDer::from(der.as_slice())),
        );
        let fits = bytes(&proof.certificates) <= CHAIN_BYTES_MAX;
        let (der, between) = chain
            .split_first()
            .filter(|_| fits)
            .ok_or(SignatureError::Unreadable)?;
        let own = EndEntityCert::try_from(der).map_err(|_| SignatureError::Unreadable)?;
        self.trust(&own, between, last)?;
        let text = first.to_string();
        if !WAYS
            .iter()
            .any(|way| own.verify_signature(*way, text.as_bytes(), signature).is_ok())
        {
            return Err(SignatureError::Signature);
        }
        if proof.signed.len() > SIGNED_MAX {
            return Err(SignatureError::SignIn);
        }
        for ((before, _), (next, signature)) in proof.signed.iter().zip(proof.signed.iter().skip(1)) {
            let goes_on = before.order.verb == CommandKind::OpenConsole
                && before.by == next.by
                && before.cluster == next.cluster;
            let key = before.order.values("key").next().filter(|_| goes_on);
            let key = key
                .and_then(|key| unhex(key)?.try_into().ok())
                .ok_or(SignatureError::SignIn)?;
            if !verifies(&key, next.to_string().as_bytes(), signature) {
                return Err(SignatureError::Signature);
            }
        }
        Ok(marks(der))
    }

    fn trust(
        &self,
        own: &EndEntityCert<'_>,
        between: &[CertificateDer<'_>],
        statement: &Statement,
    ) -> Result<(), SignatureError> {
        let known = Vec::from_iter(
            self.certificates
                .iter()
                .map(|der| CertificateDer::from(der.as_slice())),
        );
        let anchors = Vec::from_iter(known.iter().filter_map(|der| anchor_from_trusted_cert(der).ok()));
        let at = UnixTime::since_unix_epoch(Duration::from_nanos(statement.at.nanos()));
        own.verify_for_usage(WAYS, &anchors, between, at, KeyUsage::client_auth(), None, None)
            .map_err(|_| SignatureError::Untrusted)?;
        let name = format!("spiffe://{}/{}", self.trust_domain, statement.by);
        match own.valid_uri_names().eq([name.as_str()]) {
            true => Ok(()),
            false => Err(SignatureError::OtherPerson),
        }
    }

    /// The order that makes them the cluster's.
    pub fn order(&self) -> AdminCommand {
        AdminCommand::new(CommandKind::SetAuthorities)
            .with("trust_domain", &self.trust_domain)
            .with_each(
                "authority",
                self.certificates.iter().map(|der| Base64::encode_string(der)),
            )
            .with("require_signed_commands", self.required)
            .with_each("signing_exempt", &self.signing_exempt)
    }

    /// Those that an order names.
    pub fn of(order: &AdminCommand) -> Option<Self> {
        (order.verb == CommandKind::SetAuthorities).then_some(())?;
        let certificates = order
            .values("authority")
            .map(|digits| Some(Base64::decode_vec(digits).ok()?.into()));
        Some(Self {
            trust_domain: order.values("trust_domain").next()?.to_owned(),
            certificates: certificates.collect::<Option<_>>()?,
            required: order.values("require_signed_commands").next()?.parse().ok()?,
            signing_exempt: order.values("signing_exempt").map(str::to_owned).collect(),
        })
    }
}

fn bytes(certificates: &[ByteVec]) -> usize {
    // An empty one takes room, too.
    certificates.iter().map(|der| der.len().max(64)).sum()
}

/// What a certificate can be revoked by besides its name: its serial number, and its public key (docs/internals/specification.md 3).
pub fn marks(der: &[u8]) -> Vec<String> {
    let der = CertificateDer::from(der);
    let Ok(certificate) = EndEntityCert::try_from(&der) else {
        return Vec::new();
    };
    let key = Digest::sha256(&certificate.subject_public_key_info());
    vec![serial_mark(certificate.serial()), format!("spki/{key}")]
}

/// A serial number as it is revoked by.
pub fn serial_mark(raw: &[u8]) -> String {
    format!("serial/{}", hex(raw).trim_start_matches('0'))
}
