//! Checkpoints, which are signed statements of an audit log's length and Merkle root.
//!
//! The text format is a *signed note*, as defined by the [C2SP](https://c2sp.org) specifications
//! tlog-checkpoint and signed-note.

use base64ct::{Base64, Encoding as _};

use crate::crypto::keyring::{KeyRing, PublicKey};
use crate::crypto::signer::Signer;
use crate::error::Error;
use crate::transparency::signed_note::{ED25519, NoteSignature, is_name, key_hash, verifier_key};

/// The maximum size of a note in bytes. It meets C2SP's requirements and fits about 600 signatures.
pub const NOTE_BYTES_MAX: usize = 65_536;
/// The maximum number of signature lines in a note, enough for every replica and several witnesses.
pub const NOTE_SIGNATURES_MAX: usize = 64;

const ORIGIN_PREFIX: &str = "haltgate/";
const HEAD_PREFIX: &str = "head ";

haltgate_decision::stored! {
    /// A signed commitment to the length and contents of a chain.
    ///
    /// Its text form is a C2SP signed note. The lines are the origin `haltgate/<chain ID>`, the
    /// size, the Merkle root, the extension `head <hash>`, an empty line and the signatures. Nodes
    /// use the origin as their key name. Hashes are Base64.
    pub struct Checkpoint {
        /// The ID of the chain.
        0 chain_id: String,
        /// The number of entries, which is also the sequence number of the last entry.
        1 size: u64,
        /// The Merkle [root](crate::Frontier::root) over the hashes of these entries.
        #[cbor(with = "minicbor::bytes")]
        2 root: [u8; 32],
        /// The hash of the last entry.
        #[cbor(with = "minicbor::bytes")]
        3 head: [u8; 32],
        /// The signatures of nodes and the cosignatures of witnesses.
        4 signatures: Vec<NoteSignature>,
    }
}

impl Checkpoint {
    /// Creates an unsigned checkpoint. Fails if the chain ID is not a valid key name for a note.
    pub fn new(chain_id: &str, size: u64, root: [u8; 32], head: [u8; 32]) -> Result<Self, Error> {
        if !is_name(chain_id) {
            return Err(Error::ChainIdUnusable {
                chain_id: chain_id.to_owned(),
            });
        }
        Ok(Self {
            chain_id: chain_id.to_owned(),
            size,
            root,
            head,
            signatures: Vec::new(),
        })
    }

    /// Signs the checkpoint, unless it already has a signature by this key.
    pub fn sign(&mut self, signer: &Signer) {
        self.add(self.signed_by(signer));
    }

    /// Returns a signature without adding it. A replica that agrees with a checkpoint sends this
    /// signature to the other nodes.
    pub fn signed_by(&self, signer: &Signer) -> NoteSignature {
        let key_hash = key_hash(&self.origin(), ED25519, &signer.public());
        let signature = signer.sign(self.body().as_bytes()).to_vec();
        NoteSignature {
            name: self.origin(),
            key_hash,
            signature,
        }
    }

    /// Adds a signature over the same body without verifying it. The signature is ignored if its
    /// key has already signed or if the note is full.
    pub fn add(&mut self, signature: NoteSignature) {
        let has_same_key =
            |other: &NoteSignature| other.name == signature.name && other.key_hash == signature.key_hash;
        if !self.signatures.iter().any(has_same_key) && self.signatures.len() < NOTE_SIGNATURES_MAX {
            self.signatures.push(signature);
        }
    }

    /// Verifies the signatures and returns the IDs of the known keys that signed.
    ///
    /// Signatures by unknown keys are ignored, as C2SP requires. A key that was retired before
    /// entry `size` is treated as unknown.
    ///
    /// # Errors
    /// Fails if no known key has signed, or if the signature of a known key is invalid.
    pub fn verify(&self, ring: &KeyRing) -> Result<Vec<String>, Error> {
        let signers = self.signed(ring)?;
        Ok(signers.iter().map(|(key, _)| key.key_id.clone()).collect())
    }

    /// Like [`Checkpoint::verify`], but returns each distinct key with its signature line.
    pub fn signed<'k>(&self, ring: &'k KeyRing) -> Result<Vec<(&'k PublicKey, &NoteSignature)>, Error> {
        let origin = self.origin();
        let body = self.body();
        let mut signers = Vec::new();
        for line in self.signatures.iter().filter(|line| line.name == origin) {
            let matches_line = |key: &&PublicKey| key_hash(&origin, ED25519, &key.public) == line.key_hash;
            for key in ring.iter().filter(matches_line) {
                let is_duplicate = signers.iter().any(|(signer, _)| *signer == key);
                if is_duplicate || ring.signing(&key.key_id, self.size).is_err() {
                    continue;
                }
                if !key.verifies(body.as_bytes(), &line.signature) {
                    let key_id = key.key_id.clone();
                    return Err(Error::CheckpointSignature { key_id });
                }
                signers.push((key, line));
            }
        }
        if signers.is_empty() {
            return Err(Error::CheckpointUnsigned);
        }
        Ok(signers)
    }

    /// Returns the text that is signed, including its final newline.
    pub fn body(&self) -> String {
        let root = Base64::encode_string(&self.root);
        let head = Base64::encode_string(&self.head);
        format!("{}\n{}\n{root}\n{HEAD_PREFIX}{head}\n", self.origin(), self.size)
    }

    /// Returns the complete signed note.
    pub fn to_note(&self) -> String {
        let mut note = self.body();
        note.push('\n');
        note.extend(self.signatures.iter().map(ToString::to_string));
        note
    }

    /// Parses a note in exactly the form that [`Checkpoint::to_note`] writes. It does not verify
    /// the signatures.
    pub fn parse(note: &str) -> Result<Self, Error> {
        if note.len() > NOTE_BYTES_MAX {
            return Err(malformed("the note is too long"));
        }
        let (body, signatures) = note
            .split_once("\n\n")
            .ok_or(malformed("missing empty line after the body"))?;
        let mut lines = body.split('\n');
        let too_short = || malformed("the body has fewer than four lines");
        let mut line = || lines.next().ok_or_else(too_short);
        let chain_id = line()?
            .strip_prefix(ORIGIN_PREFIX)
            .ok_or(malformed("the origin does not start with haltgate/"))?;
        let size = line()?
            .parse()
            .map_err(|_| malformed("the size is not a number"))?;
        let root = parse_hash(line()?)?;
        let head = parse_hash(
            line()?
                .strip_prefix(HEAD_PREFIX)
                .ok_or(malformed("missing head hash"))?,
        )?;
        let mut checkpoint = Self::new(chain_id, size, root, head)?;
        let signatures = signatures.strip_suffix('\n');
        for line in signatures.ok_or(malformed("missing signature"))?.split('\n') {
            let signature = NoteSignature::parse(line).ok_or(malformed("invalid signature line"))?;
            checkpoint.signatures.push(signature);
        }
        if checkpoint.signatures.len() > NOTE_SIGNATURES_MAX {
            return Err(malformed("too many signatures"));
        }
        if checkpoint.to_note() == note {
            Ok(checkpoint)
        } else {
            Err(malformed("the note is not in canonical form"))
        }
    }

    /// Formats a node's key as a C2SP verifier key, for use with other tools.
    pub fn verifier_key(&self, key: &PublicKey) -> String {
        verifier_key(&self.origin(), ED25519, &key.public)
    }

    /// Returns the origin, which is the first line of every checkpoint of a chain.
    pub fn origin_for_chain(chain_id: &str) -> String {
        format!("{ORIGIN_PREFIX}{chain_id}")
    }

    fn origin(&self) -> String {
        Self::origin_for_chain(&self.chain_id)
    }

    /// Returns the size and root of the Merkle tree.
    pub(crate) fn tree(&self) -> (u64, [u8; 32]) {
        (self.size, self.root)
    }
}

fn parse_hash(text: &str) -> Result<[u8; 32], Error> {
    crate::crypto::keyring::from_base64(text).ok_or(malformed("a hash is not 32 bytes in Base64"))
}

fn malformed(reason: &'static str) -> Error {
    Error::CheckpointMalformed { reason }
}

#[cfg(test)]
mod tests {
    use super::{Checkpoint, NOTE_BYTES_MAX};
    use crate::crypto::keyring::KeyRing;
    use crate::crypto::signer::Signer;
    use crate::error::Error;

    fn signed_checkpoint() -> (Checkpoint, Signer, KeyRing) {
        let signer = Signer::from_seed(&[1; 32]);
        let mut ring = KeyRing::default();
        ring.trust(signer.public(), "a").unwrap();
        let mut checkpoint = Checkpoint::new("prod-1", 12, [3; 32], [4; 32]).unwrap();
        checkpoint.sign(&signer);
        (checkpoint, signer, ring)
    }

    #[test]
    fn note_matches_openssl_output_and_round_trips() {
        let (checkpoint, signer, ring) = signed_checkpoint();
        let note = checkpoint.to_note();
        let golden = [
            "haltgate/prod-1",
            "12",
            "AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwM=",
            "head BAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQ=",
            "",
            "\u{2014} haltgate/prod-1 IYKvqJC4qALeO2jDqvCHU+xfeifQ0A1rU02Q0abrKFCFay/23itnAjrZ76kmlOBl1DmzrQVNqHHB/LF9lw7qOyr8vAI=",
            "",
        ]
        .join("\n");
        assert_eq!(note, golden);
        let parsed = Checkpoint::parse(&note).unwrap();
        assert_eq!(parsed, checkpoint);
        assert_eq!(parsed.verify(&ring), Ok(vec![signer.key_id().to_owned()]));
        let stored = minicbor::to_vec(&parsed).unwrap();
        assert_eq!(minicbor::decode::<Checkpoint>(&stored).unwrap(), parsed);
    }

    #[test]
    fn signature_covers_every_field() {
        let (checkpoint, signer, ring) = signed_checkpoint();
        let expected = Err(Error::CheckpointSignature {
            key_id: signer.key_id().to_owned(),
        });
        let size = Checkpoint {
            size: 13,
            ..checkpoint.clone()
        };
        let root = Checkpoint {
            root: [9; 32],
            ..checkpoint.clone()
        };
        let head = Checkpoint {
            head: [9; 32],
            ..checkpoint.clone()
        };
        for modified in [size, root, head] {
            assert_eq!(modified.verify(&ring), expected);
        }
        // The key hash includes the chain ID, so the signature no longer matches any known key.
        let chain = Checkpoint {
            chain_id: "other".into(),
            ..checkpoint
        };
        assert_eq!(chain.verify(&ring), Err(Error::CheckpointUnsigned));
    }

    #[test]
    fn signatures_by_unknown_keys_are_ignored() {
        let (mut checkpoint, signer, ring) = signed_checkpoint();
        checkpoint.sign(&Signer::from_seed(&[2; 32]));
        checkpoint.sign(&signer);
        assert_eq!(checkpoint.signatures.len(), 2);
        assert_eq!(checkpoint.verify(&ring), Ok(vec![signer.key_id().to_owned()]));
        checkpoint.signatures.remove(0);
        assert_eq!(checkpoint.verify(&ring), Err(Error::CheckpointUnsigned));
    }

    #[test]
    fn retired_key_cannot_sign_later_checkpoints() {
        let (checkpoint, signer, mut ring) = signed_checkpoint();
        ring.retire(signer.key_id(), 11).unwrap();
        assert_eq!(checkpoint.verify(&ring), Err(Error::CheckpointUnsigned));
    }

    #[test]
    fn malformed_notes_are_rejected() {
        let note = signed_checkpoint().0.to_note();
        let long = " ".repeat(NOTE_BYTES_MAX + 1);
        for (case, text) in [
            ("nothing", String::new()),
            ("too long", long),
            (
                "no signature",
                note.split_once("\n\n").unwrap().0.to_owned() + "\n\n",
            ),
            ("other origin", note.replacen("haltgate", "other", 1)),
            ("leading zero", note.replacen("\n12\n", "\n012\n", 1)),
            ("negative size", note.replacen("\n12\n", "\n-12\n", 1)),
            ("short root", note.replacen("AwMDAwMD", "AwMD", 1)),
            ("no head", note.replacen("\nhead ", "\n", 1)),
            ("hyphen", note.replacen('\u{2014}', "-", 1)),
            ("cut signature", note[..note.len() - 10].to_owned()),
            ("extra line", note.replacen("\n\n", "\nmore\n\n", 1)),
        ] {
            assert!(Checkpoint::parse(&text).is_err(), "{case}");
        }
        for chain_id in ["", "a b", "a+b", "a\nb"] {
            assert!(
                Checkpoint::new(chain_id, 1, [0; 32], [0; 32]).is_err(),
                "{chain_id:?}"
            );
        }
    }
}
