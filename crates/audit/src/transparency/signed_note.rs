//! Signature lines and public keys for *signed notes*, the text format of checkpoints.
//!
//! The formats are defined by the [C2SP](https://c2sp.org) specifications signed-note and
//! tlog-cosignature. The latter covers *cosignatures*, with which an external witness endorses a
//! checkpoint.
//!
//! A signature line consists of an em dash (U+2014), the key's name, and the Base64 encoding of the
//! key hash followed by the signature.

use std::fmt;
use std::str::FromStr;

use base64ct::{Base64, Encoding as _};
use haltgate_decision::{Digest, hex};

use crate::crypto::signer::{Signer, verifies};
use crate::error::Error;

/// The signature type for Ed25519 over the note's text.
pub(crate) const ED25519: u8 = 1;
/// The signature type for Ed25519 over a timestamp and the note's text.
const COSIGNATURE: u8 = 4;

haltgate_decision::stored! {
    /// One signature line of a note. Lines from unknown keys are preserved unchanged.
    pub struct NoteSignature {
        /// The name of the key.
        0 name: String,
        /// The first four bytes of a hash over the key's name, type and public key.
        #[cbor(with = "minicbor::bytes")]
        1 key_hash: [u8; 4],
        /// The bytes after the key hash. An Ed25519 signature has 64 bytes.
        #[cbor(with = "minicbor::bytes")]
        2 signature: Vec<u8>,
    }
}

impl NoteSignature {
    /// Parses a signature line without its trailing newline.
    pub fn parse(line: &str) -> Option<Self> {
        let (name, blob) = line.strip_prefix("\u{2014} ")?.split_once(' ')?;
        let blob = Base64::decode_vec(blob).ok()?;
        let (key_hash, signature) = blob.split_first_chunk()?;
        is_name(name).then(|| Self {
            name: name.to_owned(),
            key_hash: *key_hash,
            signature: signature.to_vec(),
        })
    }
}

/// Writes the line, including its trailing newline.
impl fmt::Display for NoteSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let blob = [self.key_hash.as_slice(), &self.signature].concat();
        writeln!(f, "\u{2014} {} {}", self.name, Base64::encode_string(&blob))
    }
}

/// Returns whether `name` is a valid key name.
pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c.is_control() || c == '+')
}

/// Computes the hash that, together with the name, identifies a key in a signature line.
pub(crate) fn key_hash(name: &str, kind: u8, public: &[u8; 32]) -> [u8; 4] {
    let [a, b, c, d, ..] = *Digest::sha256(&[name.as_bytes(), &[b'\n', kind], public].concat()).as_bytes();
    [a, b, c, d]
}

/// Formats a C2SP verifier key as `NAME+HASH+KEY`, where `KEY` includes the signature type.
pub(crate) fn verifier_key(name: &str, kind: u8, public: &[u8; 32]) -> String {
    let typed_key = Base64::encode_string(&[&[kind], public.as_slice()].concat());
    format!("{name}+{}+{typed_key}", hex(&key_hash(name, kind, public)))
}

/// Parses `NAME+HASH+KEY` into the name and the public key. Formatting the result again checks the
/// hash and the signature type.
fn parse_verifier_key(text: &str, kind: u8) -> Option<(&str, [u8; 32])> {
    let (name, rest) = text.split_once('+')?;
    let public = *Base64::decode_vec(rest.split_once('+')?.1).ok()?.last_chunk()?;
    (verifier_key(name, kind, &public) == text).then_some((name, public))
}

/// The name and public key of a witness. Its text form is a C2SP verifier key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessKey {
    name: String,
    public: [u8; 32],
}

impl WitnessKey {
    /// Creates a witness key. Fails if the name is empty or contains whitespace, a control
    /// character or `+`.
    pub fn new(name: &str, public: [u8; 32]) -> Result<Self, Error> {
        let key = Self {
            name: name.to_owned(),
            public,
        };
        is_name(name).then_some(key).ok_or(Error::WitnessKeyMalformed)
    }

    /// Returns the name of the witness.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Finds and verifies this witness's cosignature of a checkpoint body. Returns the line and its
    /// timestamp in seconds since the Unix epoch.
    pub fn cosignature<'l>(
        &self,
        body: &str,
        lines: &'l [NoteSignature],
    ) -> Result<(&'l NoteSignature, u64), Error> {
        let verified = |line: &'l NoteSignature| {
            // A cosignature is an 8-byte timestamp followed by the Ed25519 signature.
            let (time, signature) = line.signature.split_first_chunk()?;
            let time = u64::from_be_bytes(*time);
            verifies(&self.public, &cosigned_message(time, body), signature).then_some((line, time))
        };
        let line = lines
            .iter()
            .find(|line| line.name == self.name && line.key_hash == self.hash());
        line.and_then(verified).ok_or_else(|| Error::NotCosigned {
            name: self.name.clone(),
        })
    }

    pub(crate) fn cosign(&self, signer: &Signer, body: &str, time: u64) -> NoteSignature {
        let signature = signer.sign(&cosigned_message(time, body));
        NoteSignature {
            name: self.name.clone(),
            key_hash: self.hash(),
            signature: [time.to_be_bytes().as_slice(), &signature].concat(),
        }
    }

    fn hash(&self) -> [u8; 4] {
        key_hash(&self.name, COSIGNATURE, &self.public)
    }
}

fn cosigned_message(time: u64, body: &str) -> Vec<u8> {
    format!("cosignature/v1\ntime {time}\n{body}").into_bytes()
}

impl fmt::Display for WitnessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&verifier_key(&self.name, COSIGNATURE, &self.public))
    }
}

impl FromStr for WitnessKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (name, public) = parse_verifier_key(text, COSIGNATURE).ok_or(Error::WitnessKeyMalformed)?;
        Self::new(name, public)
    }
}

#[cfg(test)]
mod tests {
    use super::{ED25519, NoteSignature, Signer, WitnessKey, key_hash, parse_verifier_key, verifies};

    #[test]
    fn c2sp_signed_note_example_verifies() {
        let key = "example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k";
        let line = "— example.com/foo Uw2QOkn8srV1yJGh2VYRlL1Tnagv1YEq6TfXppzi2ONncAlTgK7Ztg1ERYNZXsYjOBH3mFXmRKuwHjG1Yu72IneyaQM=";
        let ((name, public), line) = (
            parse_verifier_key(key, ED25519).unwrap(),
            NoteSignature::parse(line).unwrap(),
        );
        assert_eq!(
            (line.name.as_str(), line.key_hash),
            (name, key_hash(name, ED25519, &public))
        );
        assert!(verifies(
            &public,
            b"This is an example message.\n",
            &line.signature
        ));
        assert!(
            key.parse::<WitnessKey>().is_err(),
            "a log's key must not parse as a witness key"
        );
    }

    /// The body comes from the example in C2SP tlog-cosignature, which does not include a key.
    #[test]
    fn cosignature_matches_openssl_output_and_detects_changes() {
        let body = "example.com/behind-the-sofa\n20852163\nCsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=\n";
        let key: WitnessKey = "w+a01f4db1+BP0XJDhaoMdbZPt4zWAvodmR/ev3axPFjtcC6sg16fYY"
            .parse()
            .unwrap();
        let lines = [key.cosign(&Signer::from_seed(&[9; 32]), body, 1_679_315_147)];
        assert_eq!(
            lines[0].to_string(),
            "— w oB9NsQAAAABkGFDLSEwbtADY9t5XeSzDTVuiqYN5nZfoc9NQOUgkPYm4wwjIUL68Nczz1tpzCjnpmnRXttgqVVwOg3WfE7AXqa+DAg==\n"
        );
        assert_eq!(key.cosignature(body, &lines), Ok((&lines[0], 1_679_315_147)));
        assert!(key.cosignature(&body.replace("163", "164"), &lines).is_err());
        for index in 0..72 {
            let mut changed = lines.clone();
            changed[0].signature[index] ^= 1;
            assert!(key.cosignature(body, &changed).is_err());
        }
    }
}
