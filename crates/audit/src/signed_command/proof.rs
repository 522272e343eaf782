//! Command signatures, and the proofs that connect them to a user's certificate.
//!
//! A statement is the text of an admin command, together with the cluster, the user and the time. A
//! user of the CLI signs it with the key of their certificate. A browser that shows the web console
//! has no access to that key, so the user first signs an `OpenConsole` statement that delegates
//! signing to a browser key.

use std::fmt;

use base64ct::{Base64, Encoding as _};
use haltgate_decision::{Digest, Timestamp};
use minicbor::bytes::ByteVec;

use super::Statement;
use crate::crypto::signer::Signer;

/// The maximum total size of a user's certificate and its intermediate certificates. They are
/// stored in the audit entry of every signed command.
pub const CHAIN_BYTES_MAX: usize = 8 << 10;

haltgate_decision::stored! {
    /// The signature that accompanies a command. The signed text is not included, because the
    /// verifier rebuilds it from the command.
    pub struct Signature {
        /// The time of signing, according to the signer's clock.
        0 at: Timestamp,
        /// The signature.
        #[cbor(with = "minicbor::bytes")]
        1 bytes: Vec<u8>,
        /// The DER certificate chain, starting with the user's certificate. It is empty if a
        /// browser key made the signature.
        2 certificates: Vec<ByteVec>,
    }
}

/// Derives the signing key of a console sign-in link or a browser session from the secret that the
/// browser stores. The cluster stores a different digest of the secret, from which this key cannot
/// be derived.
pub fn browser_key(secret: &str) -> Signer {
    Signer::from_seed(Digest::sha256(format!("haltgate browser key v1\n{secret}").as_bytes()).as_bytes())
}

impl Signature {
    /// Signs a statement with a [`browser_key`].
    pub fn from_browser_key(key: &Signer, statement: &Statement) -> Self {
        Self {
            at: statement.at,
            bytes: key.sign(statement.to_string().as_bytes()).to_vec(),
            certificates: Vec::new(),
        }
    }
}

/// Self-contained evidence that a user issued a command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proof {
    /// The statements and their signatures. The certificate's key signs the first statement. Every
    /// statement except the last is an `OpenConsole` command that names the key that signs the
    /// next.
    pub signed: Vec<(Statement, Vec<u8>)>,
    /// The DER certificate chain, starting with the user's certificate.
    pub certificates: Vec<ByteVec>,
}

impl Proof {
    /// Parses the text that `Display` writes. Returns `None` unless it is in canonical form.
    pub fn parse(text: &str) -> Option<Self> {
        // Lines accumulate in `statement` until a `signature` line ends it. The `certificate` lines
        // come last.
        let (mut proof, mut statement) = (Self::default(), String::new());
        for line in text.split_inclusive('\n') {
            let bytes = |encoded: &str| Base64::decode_vec(encoded.trim_end()).ok();
            match line.split_once(' ')? {
                ("certificate", encoded) => proof.certificates.push(bytes(encoded)?.into()),
                ("signature", encoded) => {
                    let signed = Statement::parse(&std::mem::take(&mut statement))?;
                    proof.signed.push((signed, bytes(encoded)?));
                }
                _ => statement.push_str(line),
            }
        }
        (proof.to_string() == text).then_some(proof)
    }
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (statement, signature) in &self.signed {
            writeln!(f, "{statement}signature {}", Base64::encode_string(signature))?;
        }
        let mut certificates = self.certificates.iter();
        certificates.try_for_each(|der| writeln!(f, "certificate {}", Base64::encode_string(der)))
    }
}
