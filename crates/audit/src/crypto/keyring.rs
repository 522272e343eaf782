//! The set of public keys that may sign an audit log.
//!
//! Key registrations, rotations and retirements are audit entries. A verifier can therefore start
//! with one trusted key and learn the others from the log. A retired key remains in the ring,
//! because its earlier signatures must still verify.
//!
//! A sequence number is the position of an entry in an audit chain. A rotation replaces a key with
//! a new one, and must be signed by the old key.

use std::collections::BTreeMap;

use base64ct::{Base64, Encoding as _};
use minicbor::{Decode, Encode};

use crate::canonical_encoding::push_with_length;
use crate::crypto::signer::{Signer, is_valid_key, key_id, verifies};
use crate::detail::Detail;
use crate::entry::Entry;
use crate::error::Error;
use crate::kind::Kind;

/// The maximum number of keys for one chain, including retired keys. It allows several hundred
/// rotations for each node of a small cluster.
pub const KEYS_MAX: u64 = 4096;

/// The domain separator for key rotation signatures.
const ROTATION_LABEL: &[u8] = b"haltgate audit key rotation v1\n";

/// The public keys that may sign a chain, indexed by key ID. The cluster stores one key ring in its
/// replicated state, and an auditor builds a separate one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRing {
    #[n(0)]
    keys: BTreeMap<String, PublicKey>,
}

haltgate_decision::stored! {
    /// A public key with its owner and the range of entries for which it is valid.
    pub struct PublicKey {
        /// The ID that [`key_id`] derives from the key.
        0 key_id: String,
        /// The Ed25519 public key.
        #[cbor(with = "minicbor::bytes")]
        1 public: [u8; 32],
        /// The node that has the private key.
        2 node: String,
        /// The sequence number of the entry that registered the key, or 0 if the key was supplied
        /// from outside the chain.
        3 registered_at: u64,
        /// The sequence number of the entry that rotated or retired the key. The key may not sign
        /// later entries.
        4 retired_at: Option<u64>,
    }
}

impl KeyRing {
    /// Adds a trusted key that was obtained outside the chain. Adding a key again is not an error.
    pub fn trust(&mut self, public: [u8; 32], node: impl Into<String>) -> Result<(), Error> {
        self.insert(PublicKey {
            key_id: key_id(&public),
            public,
            node: node.into(),
            registered_at: 0,
            retired_at: None,
        })
    }

    /// Applies the key registration, rotation or retirement that an entry records. Entries of other
    /// kinds are ignored.
    pub fn learn(&mut self, entry: &Entry) -> Result<(), Error> {
        if !matches!(
            entry.kind,
            Kind::KeyRegistered | Kind::KeyRotated | Kind::KeyRetired
        ) {
            return Ok(());
        }
        // A rotation must name the key that it replaces, and a registration must not.
        if !entry.detail.is_valid_for(entry.kind) {
            return Err(Error::KeyChangeMalformed);
        }
        if let Detail::KeyRetired { key_id } = &entry.detail {
            return self.retire(key_id, entry.sequence);
        }
        let change = KeyChange::from_detail(&entry.detail).ok_or(Error::KeyChangeMalformed)?;
        self.change(&change, &entry.chain_id, entry.sequence)
    }

    /// Registers or rotates a key at the given sequence number. On error, the ring is unchanged.
    pub fn change(&mut self, change: &KeyChange, chain_id: &str, sequence: u64) -> Result<(), Error> {
        let key = PublicKey {
            key_id: key_id(&change.public),
            public: change.public,
            node: change.node.clone(),
            registered_at: sequence,
            retired_at: None,
        };
        let Some(replaced) = &change.replaces else {
            return self.insert(key);
        };
        let old = self.signing(&replaced.key_id, sequence)?;
        if old.key_id == key.key_id {
            return Err(Error::KeyIdTaken { key_id: key.key_id });
        }
        let message = rotation_message(chain_id, &change.public, &change.node);
        if !old.verifies(&message, &replaced.signature) {
            return Err(Error::KeyChangeSignature);
        }
        self.insert(key)?;
        if let Some(old) = self.keys.get_mut(&replaced.key_id) {
            old.retired_at = Some(sequence);
        }
        Ok(())
    }

    /// Retires a key so that it may not sign entries after `sequence`. Fails if the key is unknown
    /// or was retired at an earlier entry.
    pub fn retire(&mut self, key_id: &str, sequence: u64) -> Result<(), Error> {
        self.signing(key_id, sequence)?;
        if let Some(key) = self.keys.get_mut(key_id) {
            key.retired_at = Some(sequence);
        }
        Ok(())
    }

    /// Returns the key if it may sign the entries up to and including `to`. Fails if the key is
    /// unknown or was retired before that entry.
    pub fn signing(&self, key_id: &str, to: u64) -> Result<&PublicKey, Error> {
        let key = self.keys.get(key_id).ok_or_else(|| Error::UnknownKey {
            key_id: key_id.to_owned(),
        })?;
        match key.retired_at {
            Some(retired_at) if retired_at < to => Err(Error::RetiredKey {
                key_id: key_id.to_owned(),
                retired_at,
            }),
            _ => Ok(key),
        }
    }

    /// Iterates over the keys in key ID order.
    pub fn iter(&self) -> impl Iterator<Item = &PublicKey> {
        self.keys.values()
    }

    /// Adds a key, or updates a known one. Fails if the key is invalid or retired, if its ID
    /// belongs to another key, or if the ring is full.
    fn insert(&mut self, key: PublicKey) -> Result<(), Error> {
        if let Some(known) = self.keys.get(&key.key_id) {
            if known.public != key.public {
                return Err(Error::KeyIdTaken { key_id: key.key_id });
            }
            // Registering a known key again is allowed, unless the key has been retired.
            self.signing(&key.key_id, key.registered_at)?;
            // The key may have been trusted before its registration appeared in the log. Take the
            // node and sequence number from the registration, but keep any known retirement.
            if known.registered_at == 0 {
                let retired_at = known.retired_at;
                self.keys
                    .insert(key.key_id.clone(), PublicKey { retired_at, ..key });
            }
            return Ok(());
        }
        if u64::try_from(self.keys.len()).unwrap_or(u64::MAX) >= KEYS_MAX {
            return Err(Error::TooManyKeys { max: KEYS_MAX });
        }
        if !is_valid_key(&key.public) {
            return Err(Error::InvalidKey { key_id: key.key_id });
        }
        self.keys.insert(key.key_id.clone(), key);
        Ok(())
    }
}

impl PublicKey {
    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        verifies(&self.public, message, signature)
    }
}

/// A key registration or rotation, as recorded in the `detail` of a `KeyRegistered` or `KeyRotated`
/// entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The new public key.
    pub public: [u8; 32],
    /// The node that has the new private key.
    pub node: String,
    /// The key that is being rotated out, or `None` for a registration.
    pub replaces: Option<Replaced>,
}

/// The old key's authorization of a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    /// The ID of the old key.
    pub key_id: String,
    /// The old key's signature over the chain ID, the new key and the node.
    pub signature: [u8; 64],
}

impl KeyChange {
    /// Creates the registration of an additional key for a node.
    pub fn register(public: [u8; 32], node: impl Into<String>) -> Self {
        Self {
            public,
            node: node.into(),
            replaces: None,
        }
    }

    /// Creates a rotation from `old` to `public`. It is signed by `old` and is valid only for the
    /// given chain.
    pub fn rotate(old: &Signer, public: [u8; 32], node: impl Into<String>, chain_id: &str) -> Self {
        let node = node.into();
        let signature = old.sign(&rotation_message(chain_id, &public, &node));
        Self {
            public,
            node,
            replaces: Some(Replaced {
                key_id: old.key_id().to_owned(),
                signature,
            }),
        }
    }

    /// Returns the registration or rotation that a detail records, if any.
    pub fn from_detail(detail: &Detail) -> Option<Self> {
        match detail.clone() {
            Detail::KeyRegistered { public_key, node } => Some(Self::register(public_key, node)),
            Detail::KeyRotated {
                public_key,
                node,
                replaces,
                signature,
            } => Some(Self {
                public: public_key,
                node,
                replaces: Some(Replaced {
                    key_id: replaces,
                    signature,
                }),
            }),
            _ => None,
        }
    }

    /// Returns the detail that records this change.
    pub fn to_detail(&self) -> Detail {
        let (public_key, node) = (self.public, self.node.clone());
        match self.replaces.clone() {
            None => Detail::KeyRegistered { public_key, node },
            Some(Replaced { key_id, signature }) => Detail::KeyRotated {
                public_key,
                node,
                replaces: key_id,
                signature,
            },
        }
    }
}

/// Decodes padded Base64 that contains exactly `N` bytes.
pub(crate) fn from_base64<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0_u8; N];
    let length = Base64::decode(text, &mut bytes).ok()?.len();
    (length == N).then_some(bytes)
}

fn rotation_message(chain_id: &str, public: &[u8; 32], node: &str) -> Vec<u8> {
    let mut message = ROTATION_LABEL.to_vec();
    push_with_length(&mut message, chain_id.as_bytes());
    message.extend_from_slice(public);
    push_with_length(&mut message, node.as_bytes());
    message
}

#[cfg(test)]
mod tests {
    use super::{Detail, Entry, KeyChange, KeyRing, Kind};
    use crate::crypto::signer::Signer;
    use crate::error::Error;

    fn ring_with(signer: &Signer) -> KeyRing {
        let mut ring = KeyRing::default();
        ring.trust(signer.public(), "a").unwrap();
        ring
    }

    #[test]
    fn key_changes_round_trip_through_details() {
        let (old, new) = (Signer::from_seed(&[1; 32]), Signer::from_seed(&[2; 32]));
        for change in [
            KeyChange::register(new.public(), "node a"),
            KeyChange::rotate(&old, new.public(), "node=b replaces=c", "chain"),
        ] {
            assert_eq!(KeyChange::from_detail(&change.to_detail()), Some(change));
        }
    }

    #[test]
    fn key_entry_with_the_wrong_detail_is_rejected() {
        let registration = KeyChange::register(Signer::from_seed(&[1; 32]).public(), "a").to_detail();
        for (kind, detail) in [
            (Kind::KeyRegistered, Detail::Empty),
            (Kind::KeyRotated, registration.clone()),
            (Kind::KeyRetired, registration),
        ] {
            let entry = Entry {
                detail,
                ..Entry::blank(kind, haltgate_decision::Timestamp::ZERO)
            };
            assert_eq!(KeyRing::default().learn(&entry), Err(Error::KeyChangeMalformed));
        }
    }

    #[test]
    fn rotated_key_is_valid_only_up_to_its_rotation() {
        let (old, new) = (Signer::from_seed(&[1; 32]), Signer::from_seed(&[2; 32]));
        let mut ring = ring_with(&old);
        ring.change(&KeyChange::rotate(&old, new.public(), "a", "chain"), "chain", 9)
            .unwrap();
        assert!(ring.signing(old.key_id(), 9).is_ok());
        let retired = Error::RetiredKey {
            key_id: old.key_id().into(),
            retired_at: 9,
        };
        assert_eq!(ring.signing(old.key_id(), 10).unwrap_err(), retired);
        assert!(ring.signing(new.key_id(), 10).is_ok());
        let stored = minicbor::to_vec(&ring).unwrap();
        assert_eq!(minicbor::decode::<KeyRing>(&stored).unwrap(), ring);
    }

    #[test]
    fn rotation_signature_binds_chain_node_and_key() {
        let (old, new) = (Signer::from_seed(&[1; 32]), Signer::from_seed(&[2; 32]));
        let outsider = Signer::from_seed(&[3; 32]);
        let good = KeyChange::rotate(&old, new.public(), "a", "chain");
        let other_node = KeyChange {
            node: "b".into(),
            ..good.clone()
        };
        let other_key = KeyChange {
            public: outsider.public(),
            ..good.clone()
        };
        let other_chain = KeyChange::rotate(&old, new.public(), "a", "other");
        for change in [other_node, other_key, other_chain] {
            let mut ring = ring_with(&old);
            assert_eq!(ring.change(&change, "chain", 9), Err(Error::KeyChangeSignature));
            assert_eq!(ring, ring_with(&old));
        }
        let unknown = KeyChange::rotate(&outsider, new.public(), "a", "chain");
        let result = ring_with(&old).change(&unknown, "chain", 9);
        assert_eq!(
            result,
            Err(Error::UnknownKey {
                key_id: outsider.key_id().into()
            })
        );
    }

    #[test]
    fn rotated_key_cannot_be_registered_again() {
        let (old, new) = (Signer::from_seed(&[1; 32]), Signer::from_seed(&[2; 32]));
        let mut ring = ring_with(&old);
        ring.change(&KeyChange::rotate(&old, new.public(), "a", "chain"), "chain", 9)
            .unwrap();
        let retired = Err(Error::RetiredKey {
            key_id: old.key_id().into(),
            retired_at: 9,
        });
        assert_eq!(
            ring.change(&KeyChange::register(old.public(), "a"), "chain", 10),
            retired
        );
        assert_eq!(
            ring.change(&KeyChange::rotate(&new, old.public(), "a", "chain"), "chain", 10),
            retired
        );
        assert!(ring.signing(new.key_id(), 11).is_ok());
    }

    #[test]
    fn weak_and_malformed_public_keys_are_rejected() {
        let mut identity = [0; 32];
        identity[0] = 1;
        for public in [[0; 32], identity] {
            let result = KeyRing::default().trust(public, "a");
            assert!(matches!(result, Err(Error::InvalidKey { .. })));
        }
    }
}
