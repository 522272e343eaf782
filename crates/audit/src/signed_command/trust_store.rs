//! The certificate authorities (CAs) for signed commands, and the verification of proofs.
//!
//! A user signs a statement, which is the text of an admin command with the cluster, the user and
//! the time. A proof consists of one or more signed statements and the user's certificate chain.
//! The certificate's key signs the first statement. For a command from the web console, each
//! statement except the last delegates signing to a browser key, which signs the next one.
//!
//! INVARIANT: all replicas validate in the same way. The version of `rustls-webpki` is therefore
//! pinned, and its error messages never appear in an audit entry.

use core::time::Duration;

use base64ct::{Base64, Encoding as _};
use haltgate_decision::{Digest, hex, unhex};
use minicbor::bytes::ByteVec;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert, ring};

use super::{AdminCommand, CHAIN_BYTES_MAX, CommandKind, Proof, Statement};
use crate::crypto::signer::verifies;

/// The maximum total size of the CA certificates. It fits about a dozen typical certificates and
/// keeps the command that sets them within the size limit for small commands.
pub const AUTHORITIES_BYTES_MAX: usize = 16 << 10;
/// The maximum number of signing exemptions. A pattern that ends in `*` counts as one.
pub const SIGNING_EXEMPT_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 256;
/// The maximum number of statements in a proof: a certificate authorizes a sign-in link, the link
/// authorizes a console session, and the session signs the command.
const STATEMENTS_MAX: usize = 3;

/// INVARIANT: Every replica must accept the same signatures, so adding an algorithm requires a new
/// state machine version.
static ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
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

haltgate_decision::stored! {
    /// The CAs and settings for verifying signed commands. They are stored in the replicated state,
    /// because configuration files can differ between nodes.
    pub struct TrustStore {
        /// The SPIFFE trust domain of the users' certificates.
        0 trust_domain: String,
        /// The CA certificates in DER format.
        1 certificates: Vec<ByteVec>,
        /// Whether unsigned commands are rejected.
        2 required: bool,
        /// The users who may send unsigned commands, such as those who sign in through an identity
        /// provider or Slack. Each item is an identity, or a prefix followed by `*`.
        3 signing_exempt: Vec<String>,
    }
}

/// The reason why a proof is invalid.
///
/// These messages are hashed into the audit log, so they must not include text from a library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The certificate chain is missing, malformed or larger than [`CHAIN_BYTES_MAX`].
    #[error("the signer's certificate is malformed or too large")]
    Unreadable,
    /// Certificate path validation failed.
    #[error(
        "the signer's certificate was not issued by a command-signing CA or was not valid at the time of signing; \
         run `haltgate access command-signing show` to list the CAs"
    )]
    Untrusted,
    /// The certificate does not name the user in the statement.
    #[error("the signer's certificate belongs to a different identity")]
    IdentityMismatch,
    /// A signature does not match its statement.
    #[error("the signature is not valid for this command")]
    Signature,
    /// The delegation from the certificate to the browser key is broken or too long.
    #[error("the signing key was not authorized by a console sign-in of this user")]
    SignIn,
}

/// The reason why a [`TrustStore`] is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TrustStoreError {
    /// The CA certificates are missing, malformed or too large.
    #[error("expected one or more valid CA certificates of at most {AUTHORITIES_BYTES_MAX} bytes in total")]
    Certificates,
    /// There are too many exemptions, or one of them does not name a user or a role.
    #[error(
        "invalid signing exemptions: each must name a user (org/acme/approver/ada) or a role (org/acme/approver/*), and there can be at most {SIGNING_EXEMPT_MAX}"
    )]
    Exemptions,
    /// The trust domain is empty or too long.
    #[error("the trust domain must be 1 to {NAME_BYTES_MAX} bytes")]
    TrustDomain,
}
impl TrustStore {
    /// Validates the trust store before it is stored.
    ///
    /// # Errors
    /// Fails if the certificates, the exemptions or the trust domain are malformed or too large.
    pub fn check_well_formed(&self) -> Result<(), TrustStoreError> {
        let is_authority =
            |der: &ByteVec| anchor_from_trusted_cert(&CertificateDer::from(der.as_slice())).is_ok();
        if !(1..=AUTHORITIES_BYTES_MAX).contains(&total_size(&self.certificates))
            || !self.certificates.iter().all(is_authority)
        {
            return Err(TrustStoreError::Certificates);
        }
        let is_short = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
        let is_user = |name: &String| {
            // Check a pattern such as `org/acme/approver/*` by parsing a name that it would match.
            let example = name.strip_suffix('*').map(|prefix| format!("{prefix}x"));
            is_short(name) && super::parse_user(example.as_ref().unwrap_or(name)).is_some()
        };
        if self.signing_exempt.len() > SIGNING_EXEMPT_MAX || !self.signing_exempt.iter().all(is_user) {
            return Err(TrustStoreError::Exemptions);
        }
        is_short(&self.trust_domain)
            .then_some(())
            .ok_or(TrustStoreError::TrustDomain)
    }

    /// Returns whether `user` must sign this kind of command. If not, it is enough that a node
    /// authenticated the user.
    pub fn requires_signature(&self, kind: CommandKind, user: &str) -> bool {
        match kind {
            CommandKind::SetAuthorities => true,
            // A user without a signing key may still open the console to view state and stop
            // agents.
            CommandKind::OpenConsole => false,
            _ => !self.accepts_unsigned(user),
        }
    }

    /// Returns whether signatures are optional for `identity`. A service token must be exempted by
    /// its exact identity, so that a pattern for users does not extend to their tokens.
    pub fn accepts_unsigned(&self, identity: &str) -> bool {
        let matches = |exemption: &String| match exemption.strip_suffix('*') {
            Some(prefix) => identity.starts_with(prefix) && !super::is_token(identity),
            None => exemption == identity,
        };
        !self.required || self.signing_exempt.iter().any(matches)
    }

    /// Returns the trust stores against which a command's signature must be verified.
    ///
    /// `next` is set only for a command that replaces the CAs. That command must be valid under the
    /// new CAs, so that admins cannot lock themselves out. It must also be valid under the
    /// `current` CAs, unless those do not require signatures.
    pub fn applicable<'a>(
        current: Option<&'a Self>,
        next: Option<&'a Self>,
    ) -> impl Iterator<Item = &'a Self> {
        let current = current.filter(|current| current.required || next.is_none());
        current.into_iter().chain(next)
    }

    /// Verifies a proof and returns the revocation keys of its certificate. The certificate must be
    /// valid at the time of the last statement.
    ///
    /// # Errors
    /// Fails unless the proof shows, under these CAs, that the named user signed the command.
    pub fn check(&self, proof: &Proof) -> Result<Vec<String>, SignatureError> {
        let (Some((first, signature)), Some((last, _))) = (proof.signed.first(), proof.signed.last()) else {
            return Err(SignatureError::Signature);
        };
        if total_size(&proof.certificates) > CHAIN_BYTES_MAX {
            return Err(SignatureError::Unreadable);
        }
        let chain = parse_chain(&proof.certificates);
        let (der, intermediates) = chain.split_first().ok_or(SignatureError::Unreadable)?;
        let leaf = EndEntityCert::try_from(der).map_err(|_| SignatureError::Unreadable)?;
        self.check_certificate(&leaf, intermediates, last)?;
        // Verify the first statement with the certificate's key. The proof does not name the
        // algorithm, so try each one.
        let text = first.to_string();
        let mut results = ALGORITHMS
            .iter()
            .map(|algorithm| leaf.verify_signature(*algorithm, text.as_bytes(), signature));
        if !results.any(|result| result.is_ok()) {
            return Err(SignatureError::Signature);
        }
        if proof.signed.len() > STATEMENTS_MAX {
            return Err(SignatureError::SignIn);
        }
        // Each further statement must be signed by the browser key that the previous one names.
        for ((previous, _), (next, signature)) in proof.signed.iter().zip(proof.signed.iter().skip(1)) {
            let delegates = previous.command.kind == CommandKind::OpenConsole
                && previous.by == next.by
                && previous.cluster == next.cluster;
            let key = previous.command.values("key").next().filter(|_| delegates);
            let key = key
                .and_then(|key| unhex(key)?.try_into().ok())
                .ok_or(SignatureError::SignIn)?;
            if !verifies(&key, next.to_string().as_bytes(), signature) {
                return Err(SignatureError::Signature);
            }
        }
        Ok(revocation_keys(der))
    }

    /// Checks that a trusted CA issued the certificate, that it was valid when `statement` was
    /// signed, and that it names only the statement's user.
    fn check_certificate(
        &self,
        leaf: &EndEntityCert<'_>,
        intermediates: &[CertificateDer<'_>],
        statement: &Statement,
    ) -> Result<(), SignatureError> {
        let authorities = parse_chain(&self.certificates);
        let anchors: Vec<_> = authorities.iter().flat_map(anchor_from_trusted_cert).collect();
        let time = UnixTime::since_unix_epoch(Duration::from_nanos(statement.at.nanos()));
        let usage = KeyUsage::client_auth();
        leaf.verify_for_usage(ALGORITHMS, &anchors, intermediates, time, usage, None, None)
            .map_err(|_| SignatureError::Untrusted)?;
        let name = format!("spiffe://{}/{}", self.trust_domain, statement.by);
        if !leaf.valid_uri_names().eq([name.as_str()]) {
            return Err(SignatureError::IdentityMismatch);
        }
        Ok(())
    }

    /// Returns the command that installs this trust store.
    pub fn to_command(&self) -> AdminCommand {
        let authorities = self.certificates.iter().map(|der| Base64::encode_string(der));
        AdminCommand::new(CommandKind::SetAuthorities)
            .with("trust_domain", &self.trust_domain)
            .with_each("authority", authorities)
            .with("require_signed_commands", self.required)
            .with_each("signing_exempt", &self.signing_exempt)
    }

    /// Extracts the trust store from a `SetAuthorities` command. Returns `None` for other or
    /// malformed commands.
    pub fn from_command(command: &AdminCommand) -> Option<Self> {
        (command.kind == CommandKind::SetAuthorities).then_some(())?;
        let certificates = command
            .values("authority")
            .map(|encoded| Some(Base64::decode_vec(encoded).ok()?.into()));
        Some(Self {
            trust_domain: command.values("trust_domain").next()?.to_owned(),
            certificates: certificates.collect::<Option<_>>()?,
            required: command.values("require_signed_commands").next()?.parse().ok()?,
            signing_exempt: command.values("signing_exempt").map(str::to_owned).collect(),
        })
    }
}

fn parse_chain(certificates: &[ByteVec]) -> Vec<CertificateDer<'_>> {
    certificates.iter().map(|der| der.as_slice().into()).collect()
}

fn total_size(certificates: &[ByteVec]) -> usize {
    // Count each certificate as at least 64 bytes, so that a size limit also limits their number.
    certificates.iter().map(|der| der.len().max(64)).sum()
}

/// Returns the two identifiers, other than the user's identity, by which a certificate can be
/// revoked: its serial number and the digest of its public key. The list is empty if the
/// certificate is malformed.
pub fn revocation_keys(der: &[u8]) -> Vec<String> {
    let der = CertificateDer::from(der);
    let Ok(certificate) = EndEntityCert::try_from(&der) else {
        return Vec::new();
    };
    let key = Digest::sha256(&certificate.subject_public_key_info());
    vec![serial_revocation_key(certificate.serial()), format!("spki/{key}")]
}

/// Formats a certificate's serial number as a revocation key.
pub fn serial_revocation_key(raw: &[u8]) -> String {
    format!("serial/{}", hex(raw).trim_start_matches('0'))
}
