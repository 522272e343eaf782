//! An order with its signature, and all that leads from there to a certificate.

use std::fmt;

use base64ct::{Base64, Encoding as _};
use decision::{Digest, Timestamp};
use minicbor::bytes::ByteVec;

use super::Statement;
use crate::crypto::signer::Signer;

/// A person's certificate and those between it and an authority: they stand in the entry of each order.
pub const CHAIN_BYTES_MAX: usize = 8 << 10;

decision::stored! {
    /// What travels with a command. The words that it is over are made again from the command.
    pub struct Signature {
        0 at: Timestamp,
        #[cbor(with = "minicbor::bytes")]
        1 bytes: Vec<u8>,
        /// DER, the person's own first; none where a browser's key signed.
        2 certificates: Vec<ByteVec>,
    }
}

/// The key of a link to the console, or of a browser's session. It follows from the secret that the browser keeps; the cluster
/// keeps another digest of that.
pub fn browser_key(secret: &str) -> Signer {
    Signer::from_seed(Digest::sha256(format!("haltgate browser key v1\n{secret}").as_bytes()).as_bytes())
}

impl Signature {
    pub fn of_browser(key: &Signer, statement: &Statement) -> Self {
        Self {
            at: statement.at,
            bytes: key.sign(statement.to_string().as_bytes()).to_vec(),
            certificates: Vec::new(),
        }
    }
}

/// Shows by itself who ordered what.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proof {
    /// The certificate's key signed the first. Each but the last opened the console, and names the key that signed the next.
    pub signed: Vec<(Statement, Vec<u8>)>,
    pub certificates: Vec<ByteVec>,
}

impl Proof {
    /// Reads what `Display` wrote.
    pub fn parse(text: &str) -> Option<Self> {
        let (mut proof, mut statement) = (Self::default(), String::new());
        for line in text.split_inclusive('\n') {
            let bytes = |digits: &str| Base64::decode_vec(digits.trim_end()).ok();
            match line.split_once(' ')? {
                ("certificate", digits) => proof.certificates.push(bytes(digits)?.into()),
                ("signature", digits) => {
                    let signed = Statement::parse(&std::mem::take(&mut statement))?;
                    proof.signed.push((signed, bytes(digits)?));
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
